package kafka

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/tests/harness"
)

// TestSchemaClients lets each client of the schema registry register, evolve, write and read in each schema language.
// The clients work at the same time and without administrator's permissions, in topics that validate their records. The
// leader is killed during each of the three phases.
func TestSchemaClients(t *testing.T) {
	t.Parallel()
	s := newSchemaTest(t)
	s.whileLeaderIsKilled("register", (*schemaSession).start)
	s.whileLeaderIsKilled("evolve", (*schemaSession).evolve)
	s.checkVersions()
	s.fetchWritten()
	s.whileLeaderIsKilled("read", (*schemaSession).readAll)

	for _, u := range s.users {
		call := schemaCall{
			URLs: s.urls, Password: "a guess", Subject: "guessed", Schema: languages[0].customerSchema(),
		}
		_, err := u.client.register(t.Context(), call)
		require.Equal(t, http.StatusUnauthorized, statusOf(err), "%s with a wrong password: %v", u.name, err)
	}
}

// schemaTest is the state of [TestSchemaClients].
type schemaTest struct {
	*cluster
	urls   []string
	users  []*schemaUser
	topics []string

	mu      sync.Mutex
	written map[string]*writtenRecord // by the record's key
	ids     map[string][]int          // of each subject's versions, as the clients were told
}

// schemaUser is a running client, which authenticates with its own name.
type schemaUser struct {
	name   string
	client schemaClient
	calls  int
}

// writtenRecord is a record whose append was acknowledged.
type writtenRecord struct {
	writer string
	call   schemaCall
	id     int // of the schema that the record must have, or 0 if the serializer has registered the schema
}

func newSchemaTest(t *testing.T) *schemaTest {
	s := &schemaTest{cluster: newClusterWithUsers(t), written: map[string]*writtenRecord{}, ids: map[string][]int{}}
	for _, server := range s.servers {
		s.urls = append(s.urls, "http://"+server)
	}
	admin := func(stdin string, args ...string) {
		_, err := zueClient{s.cluster, root.User}.run(root.Pass, stdin, args...)
		require.NoError(t, err)
	}
	for name, start := range schemaClients {
		permissions := "read,write"
		if name == kafkajsRegistry { // it sets the compatibility level of each subject that it creates
			permissions += ",alter-configs"
		}
		admin(root.Pass, "user", "add", name)
		admin("", "grant", name, permissions, name+".*", "subject:customer.*")
		admin("", "grant", name, "read", "*")
		s.users = append(s.users, &schemaUser{name: name, client: start(s.cluster, name)})
		for _, l := range languages {
			s.topics = append(s.topics, l.topic(name), l.topic(name)+autoSuffix)
		}
	}
	admin(strings.Join(s.topics, "\n"), "topic", "create", "--stdin", "confluent.value.schema.validation=true")
	refused := s.client.ProduceSync(oneCall(t), &kgo.Record{Topic: s.topics[0], Value: []byte("no schema")})
	require.ErrorIs(t, refused.FirstErr(), kerr.InvalidRecord)
	return s
}

// whileLeaderIsKilled runs a phase for each client and language. It kills the leader when the first call has returned,
// and starts that node again when all clients are done.
func (s *schemaTest) whileLeaderIsKilled(name string, phase func(*schemaSession)) {
	running, progress := context.WithCancel(s.t.Context())
	defer progress()
	var clients sync.WaitGroup
	defer clients.Wait()
	for _, u := range s.users {
		clients.Go(func() {
			defer progress()
			for _, l := range languages {
				s.t.Run(name+"/"+l.topic(u.name), func(t *testing.T) {
					phase(&schemaSession{t: t, test: s, user: u, language: l, progress: progress})
				})
			}
		})
	}
	<-running.Done()
	restart := s.killLeader()
	clients.Wait()
	if s.t.Failed() {
		s.t.FailNow()
	}
	restart()
}

// checkVersions checks that each node has exactly the versions that the clients were told about, so that neither a
// repeated registration nor a refused one has added any, and that no two schemas have the same id.
func (s *schemaTest) checkVersions() {
	var all []int
	for subject, want := range s.ids {
		for _, id := range want {
			require.NotContains(s.t, all, id, subject)
			all = append(all, id)
		}
		for _, url := range s.urls {
			registry, err := sr.NewClient(sr.URLs(url), sr.BasicAuth(root.User, root.Pass))
			require.NoError(s.t, err)
			var versions []sr.SubjectSchema
			require.NoError(s.t, whileUnavailable(s.t, func() (err error) {
				versions, err = registry.Schemas(s.t.Context(), subject)
				return err
			}))
			var got []int
			for _, v := range versions {
				got = append(got, v.ID)
			}
			// Python and Node.js have sent customer.proto again, as a descriptor, which must not add a version either.
			require.Equal(s.t, want, got, "the ids of %s at %s", subject, url)
		}
	}
}

// fetchWritten fills in the bytes of all written records, and checks their schema ids.
func (s *schemaTest) fetchWritten() {
	consumer := s.newClient(kgo.ConsumeTopics(s.topics...))
	defer consumer.Close()
	ctx := oneCall(s.t)
	for missing := len(s.written); missing > 0; {
		fetches := consumer.PollFetches(ctx)
		require.NoError(s.t, fetches.Err(), "missing records: %d", missing)
		for _, r := range fetches.Records() {
			w := s.written[string(r.Key)]
			require.NotNil(s.t, w, "nobody has written the key %q", r.Key)
			if w.call.Data == nil { // a repeated call may have written the record twice
				missing--
			}
			w.call.Data = r.Value
			id, _, err := new(sr.ConfluentHeader).DecodeID(r.Value)
			require.NoError(s.t, err)
			if w.id != 0 {
				require.Equal(s.t, w.id, id, "the schema of %s", r.Key)
			}
		}
	}
}

// whileUnavailable repeats a call as an application would, until it succeeds or the registry refuses it. A status such
// as 404 is final, because a change of leader must never cause one.
func whileUnavailable(t *testing.T, call func() error) (err error) {
	t.Helper()
	logged := map[string]bool{}
	harness.Eventually(t, "a response", func() error {
		err = call()
		if err == nil || statusOf(err)/100 == 4 {
			return nil
		}
		if !logged[err.Error()] {
			logged[err.Error()] = true
			t.Log("trying again:", err)
		}
		return err
	})
	return err
}

// schemaSession is the work of one client with one language in one phase.
type schemaSession struct {
	t        *testing.T
	test     *schemaTest
	user     *schemaUser
	language language
	progress func() // reports that a call has returned
}

// autoSuffix ends the name of a topic whose schema is registered by a serializer, and not as text.
const autoSuffix = ".auto"

func (s *schemaSession) topic() string { return s.language.topic(s.user.name) }

// do makes a call. Each attempt has another node's URL first, so that the client reads from one node what it has just
// registered through another.
func (s *schemaSession) do(call schemaCall, method func(context.Context, schemaCall) error) error {
	defer s.progress()
	call.Password = root.Pass
	return whileUnavailable(s.t, func() error {
		s.user.calls++
		first := s.user.calls % len(s.test.urls)
		call.URLs = slices.Concat(s.test.urls[first:], s.test.urls[:first])
		return method(oneCall(s.t), call)
	})
}

func (s *schemaSession) register(subject string, schema sr.Schema) (id int, err error) {
	err = s.do(schemaCall{Subject: subject, Schema: schema}, func(ctx context.Context, call schemaCall) error {
		id, err = s.user.client.register(ctx, call)
		return err
	})
	if err != nil {
		return 0, err
	}
	s.test.mu.Lock()
	defer s.test.mu.Unlock()
	if !slices.Contains(s.test.ids[subject], id) {
		s.test.ids[subject] = append(s.test.ids[subject], id)
	}
	return id, nil
}

// write writes a sample, which must get the schema with this id, unless id is 0.
func (s *schemaSession) write(topic string, mode serializerMode, schema sr.Schema, id int, sample sample) {
	call := schemaCall{
		Topic: topic, Subject: topic + "-value", Mode: mode, Schema: schema,
		Key:     fmt.Sprintf("%s/%s/%s/%d", topic, mode, sample.message, id),
		Message: sample.message, Value: sample.value,
	}
	if schema.Type == sr.TypeProtobuf {
		call.Descriptors = descriptorsOf(s.t, schema.Schema)
	}
	require.NoError(s.t, s.do(call, s.user.client.write), call.Key)
	s.test.mu.Lock()
	defer s.test.mu.Unlock()
	s.test.written[call.Key] = &writtenRecord{writer: s.user.name, call: call, id: id}
}

// start registers the first version as text and writes with it. In another topic, it leaves that to the serializer.
func (s *schemaSession) start() {
	l := s.language
	_, err := s.register(l.reference.Subject, l.customerSchema())
	require.NoError(s.t, err)
	schema := l.orderSchema(s.user.name, "")
	id, err := s.register(s.topic()+"-value", schema)
	require.NoError(s.t, err)
	s.write(s.topic(), useLatest, schema, id, l.order(""))

	sample := l.order("")
	if l.kind != sr.TypeProtobuf {
		// Some serializers derive these schemas from the value, so they cannot have a reference.
		schema, sample = l.customerSchema(), customerSample
	}
	s.write(s.topic()+autoSuffix, autoRegister, schema, 0, sample)
}

// evolve registers a compatible version and an incompatible one, and then writes with the old and the new version.
func (s *schemaSession) evolve() {
	l := s.language
	subject := s.topic() + "-value"
	second := l.orderSchema(s.user.name, l.note)
	secondID, err := s.register(subject, second)
	require.NoError(s.t, err)

	_, err = s.register(subject, l.orderSchema(s.user.name, l.incompatibleNote))
	require.Equal(s.t, http.StatusConflict, statusOf(err), "an incompatible schema: %v", err)
	require.ErrorContains(s.t, err, "note", "the error must name the field")

	s.write(s.topic(), useLatest, second, secondID, l.order(`, "note": "für Zoë <3"`))
	if s.user.name != kafkajsRegistry { // it supports only the first message of a .proto file
		for _, sample := range l.otherMessages {
			// With useLatest, Python's serializer does not find a nested message.
			s.write(s.topic(), lookUp, second, secondID, sample)
		}
	}

	// A producer that has not been upgraded yet continues with the first version.
	first := l.orderSchema(s.user.name, "")
	firstID, err := s.register(subject, first)
	require.NoError(s.t, err)
	require.Less(s.t, firstID, secondID)
	s.write(s.topic(), lookUp, first, firstID, l.order(""))
}

// readAll reads what all clients have written in the session's language.
func (s *schemaSession) readAll() {
	count := 0
	for key, w := range s.test.written {
		if w.call.Schema.Type != s.language.kind || !w.readableBy(s.user.name) {
			continue
		}
		// The reader gets neither the value nor the schema's text.
		call := w.call
		call.Value = ""
		call.Schema = sr.Schema{Type: call.Schema.Type}
		var got string
		require.NoError(s.t, s.do(call, func(ctx context.Context, call schemaCall) (err error) {
			got, err = s.user.client.read(ctx, call)
			return err
		}), key)
		require.JSONEq(s.t, quoteNumbers(w.call.Value), quoteNumbers(got), key)
		count++
	}
	require.NotZero(s.t, count)
	s.t.Logf("records read: %d", count)
}

// readableBy reports whether a client can be expected to read the record. In Confluent's wire format for Protobuf, the
// index of the message follows the schema's id. The library for KafkaJS does not write that index, and can skip it only
// for the first message of a file.
func (w *writtenRecord) readableBy(reader string) bool {
	switch {
	case w.call.Schema.Type != sr.TypeProtobuf:
		return true
	case reader == kafkajsRegistry:
		return w.call.Message == orderMessage
	}
	return w.writer != kafkajsRegistry || reader == "zue-client"
}
