package http_test

import (
	_ "embed"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

//go:embed testdata/registry.txt
var registryScript string

// Each request goes to another node than the one before, which must have the same state.
func TestRegistryScript(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.Leader()
	script := regexp.MustCompile(`<.*?>`).ReplaceAllStringFunc(registryScript,
		func(s string) string { return strconv.Quote(s[1 : len(s)-1]) })
	lines := slices.DeleteFunc(strings.Split(script, "\n"), func(l string) bool { return l == "" || l[0] == '#' })
	for i := 0; i < len(lines); i += 2 {
		request, a := append(strings.SplitN(lines[i], " ", 3), ""), servertest.NewAPI(t, c.Nodes[i%3].Address)
		failure, fails := strings.CutPrefix(lines[i+1], "!")
		if !fails {
			require.JSONEq(t, lines[i+1], a.Want(http.StatusOK, request[0]+" "+request[1], request[2]), lines[i])
			continue
		}
		a.Want(http.StatusOK, "GET /mode", "") // a lookup by id does not wait for a deletion
		code, message, _ := strings.Cut(failure, " ")
		response := a.Want(servertest.Decoded[int](t, code[:3]), request[0]+" "+request[1], request[2])
		require.Contains(t, response, `{"error_code":`+code+",", lines[i])
		require.Contains(t, response, message, lines[i])
	}
}

// Clients fetch a schema in their preferred format, and then send it back to learn its version.
func TestFetchedSchemasAreFoundAgain(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	body := func(d api.SchemaDefinition) string {
		text, _ := json.Marshal(map[string]any{"schemaType": d.Type, "schema": d.Text, "references": d.References})
		return string(text)
	}
	for _, file := range []string{"a.proto", "b.proto"} {
		imported := api.SchemaDefinition{Type: api.Protobuf, Text: "message " + strings.ToUpper(file[:1]) + " {}"}
		a.Want(http.StatusOK, "POST /subjects/"+file+"/versions", body(imported))
	}
	for _, d := range []api.SchemaDefinition{
		{Type: api.Avro, Text: `{"type":"int","z":1,"a":2}`},
		{Type: api.JSONSchema, Text: `{"type":"null","title":"t"}`},
		{
			Type: api.Protobuf,
			Text: `syntax = "proto3"; package shop; import "b.proto"; import "a.proto";
				message Order { Item item = 2; A a = 1; B b = 3; map<string, Item> more = 4; } message Item {}`,
			References: []api.SchemaReference{
				{Name: "b.proto", Subject: "b.proto", Version: 1}, {Name: "a.proto", Subject: "a.proto", Version: 1},
			},
		},
	} {
		subject := "/subjects/" + d.Type
		a.Want(http.StatusOK, "POST "+subject+"/versions", body(d))
		for _, form := range []string{"", "serialized", "resolved"} {
			d.Text = a.Want(http.StatusOK, "GET "+subject+"/versions/1/schema?format="+form, "")
			for _, route := range []string{"", "?normalize=true", "/versions"} {
				require.Contains(t, a.Want(http.StatusOK, "POST "+subject+route, body(d)), `"version":1,"id"`,
					"%s as %q to %q", d.Type, form, route)
			}
		}
	}
}

func TestRegistryGuardsItsInput(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	const route = "POST /subjects/a/versions"
	a.With("Content-Type", "text/plain").Want(http.StatusUnsupportedMediaType, route, servertest.SchemaBody(`"int"`))
	a.With("Origin", "https://evil.example").Want(http.StatusForbidden, route, servertest.SchemaBody(`"int"`))
	for _, size := range []int{1<<20 + 1, 3 << 20} {
		require.Contains(t,
			a.Want(http.StatusUnprocessableEntity, route, servertest.SchemaBody(strings.Repeat("x", size))), "42209")
	}
	require.Contains(t,
		a.Want(http.StatusUnprocessableEntity, route, servertest.SchemaBody(strings.Repeat("[", 1<<19))), "42201")
	for accepted, want := range map[string]string{
		"*/*": servertest.RegistryType, "application/json": "application/json",
	} {
		response, err := a.With("Accept", accepted).Send("GET /subjects", "")
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, want, response.Header.Get("Content-Type"))
	}
}

func TestSchemaIDsAreUniqueAcrossNodesAndLeaders(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	var texts sync.Map // by id
	var sizes, registered atomic.Int64
	var done atomic.Bool
	var clients sync.WaitGroup
	stopClients := func() {
		done.Store(true)
		clients.Wait()
	}
	defer stopClients()
	for i := range 6 {
		a := servertest.NewAPI(t, c.Nodes[i%3].Address)
		clients.Go(func() {
			for !done.Load() {
				size := int(sizes.Add(1))
				response, err := a.Send(fmt.Sprintf("POST /subjects/s%d/versions", size),
					servertest.SchemaBody(servertest.FixedSchema(size)))
				if err != nil {
					return // the node was stopped
				}
				var result struct{ ID int }
				if json.NewDecoder(response.Body).Decode(&result) == nil && result.ID != 0 {
					_, taken := texts.LoadOrStore(result.ID, servertest.FixedSchema(size))
					assert.False(t, taken, "id %d", result.ID)
					registered.Add(1)
				}
				response.Body.Close()
			}
		})
	}
	awaitMore := func() {
		goal := registered.Load() + 30
		c.Eventually("registrations", func() error { return servertest.ErrorUnless(registered.Load() >= goal) })
	}
	awaitMore()
	led.Shutdown()
	awaitMore()
	stopClients()
	led.Start()
	c.AwaitWhole(c.Leader().Status().EndOffset)
	for _, n := range c.Nodes {
		a := servertest.NewAPI(t, n.Address)
		for id, text := range texts.Range {
			require.Equal(t, text, a.Want(http.StatusOK, fmt.Sprintf("GET /schemas/ids/%d/schema", id), ""))
		}
	}
}

func TestRegistryWithoutQuorumDoesNotGuess(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	a := servertest.NewAPI(t, led.Address)
	a.Register("a", `"int"`)
	for _, n := range c.Followers(led) {
		n.Shutdown()
	}
	var requests sync.WaitGroup // each one waits for an election
	defer requests.Wait()
	for path, want := range map[string]int{
		"/schemas/ids/1": 200, "/subjects/a/versions/1": 200, "/v1/subjects?stale=true": 200,
		"/schemas/ids/2": 500, "/subjects/a/versions/latest": 500, "/subjects": 500,
	} {
		requests.Go(func() {
			status, response := a.Call("GET "+path, "")
			assert.Equal(t, want, status, "%s: %s", path, response)
		})
	}
}

// TestPermissionMatrix covers the subjects that have ACLs of their own.
func TestSubjectsFollowTheirTopics(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 1, false)
	a := servertest.NewAPI(t, c.Led.Address)
	token, _, err := c.Root.CreateToken(ctx, "writer", client.TokenOptions{})
	require.NoError(t, err)
	root, reader, writer := a.As("root"), a.As("reader"), a.Bearer(token)
	root.Register("theirs-value", servertest.FixedSchema(1))
	require.NotContains(t, reader.Want(http.StatusForbidden, "GET /schemas/ids/1", ""), "theirs")
	reader.Want(http.StatusForbidden, "GET /schemas/ids/1?subject=mine-value", "")
	reader.Want(http.StatusForbidden, "POST /subjects/mine-key/versions", servertest.SchemaBody(`"int"`))
	writer.Want(http.StatusForbidden, "POST /subjects/mine/versions", servertest.SchemaBody(`"int"`))
	require.Equal(t, 1, writer.Register("mine-key", servertest.FixedSchema(1)))
	require.Equal(t, `["mine-key"]`, reader.Want(http.StatusOK, "GET /schemas/ids/1/subjects", ""))
	require.NotContains(t, reader.Want(http.StatusOK, "GET /schemas/ids/1?subject=theirs-value", ""), "theirs")
	reader.Want(http.StatusForbidden, "GET /v1/topics/"+wire.SchemasTopic+"/records", "")

	// A reference must not reveal another team's schema, not even through a comparison.
	theirs := api.SchemaReference{Name: "F", Subject: "theirs-value", Version: 1}
	writer.Want(http.StatusForbidden, "POST /subjects/mine-value/versions", servertest.SchemaBody(`["F"]`, theirs))
	root.Register("mine-value", `["F"]`, theirs)
	reader.Want(http.StatusOK, "GET /schemas/ids/2", "")
	reader.Want(http.StatusForbidden, "GET /schemas/ids/2?format=resolved", "")
	reader.Want(http.StatusForbidden, "GET /v1/schemas/2?imports=true", "")
	reader.Want(http.StatusForbidden, "POST /compatibility/subjects/mine-value/versions",
		servertest.SchemaBody(`"int"`))
	described := servertest.Decoded[api.Subject](t, root.Want(http.StatusOK, "GET /v1/subjects/theirs-value", ""))
	require.Equal(t, []string{"mine", "theirs"}, described.Topics)

	grant := func(on string) error {
		return c.Root.Grant(ctx, "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: on})
	}
	require.ErrorContains(t, grant("subject:theirs-value"), `use the topic "theirs"`)
	require.NoError(t, grant("subject:*"))
	reader.Want(http.StatusForbidden, "GET /subjects/theirs-value/versions/1", "")
	const anyValue = 1
	all := kmsg.DescribeACLsRequest{
		ResourceType: anyValue, ResourcePatternType: anyValue, Operation: anyValue, PermissionType: anyValue,
	}
	acls, err := all.RequestWith(ctx, c.Kafka("root"))
	require.NoError(t, err)
	require.Len(t, acls.Resources, 2, "Kafka's clients fail on an unknown type of resource")
}

func TestSchemaValidationInEachProtocol(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), servertest.StartSecure(t, 3, false)
	root, mine := servertest.NewAPI(t, c.Followers(c.Led)[0].Address).As("root"), c.Partitions["mine"]
	root.Register("mine-value", `"bytes"`)
	root.Register("mine-key", `"int"`)
	root.Want(http.StatusNoContent, "PATCH /v1/topics/mine",
		`{"settings":{"confluent.value.schema.validation":"true"}}`)
	require.Contains(t, root.Want(http.StatusOK, "GET /v1/topics/mine", ""), "confluent.value.schema.validation")
	c.Led.Shutdown()
	c.Led = c.Leader()

	const route, ofKey = "POST /v1/topics/mine/records", "\x00\x00\x00\x00\x02a"
	good := "\x00\x00\x00\x00\x01" + strings.Repeat("compressible", 50)
	p, producer := c.ConnectAs(c.Led, "writer"), c.Kafka("writer", kgo.ProducerBatchCompression(kgo.ZstdCompression()))
	produce := func(value []byte) error {
		return producer.ProduceSync(ctx, &kgo.Record{Topic: "mine", Value: value}).FirstErr()
	}
	for _, bad := range []string{"", "plain text", good[:4], ofKey + good, "\x00\x00\x00\x00\x09"} {
		require.ErrorIs(t, produce([]byte(bad)), kerr.InvalidRecord)
		p.SendBatch(servertest.Produced(p.Producer(), 0, 0, good, bad).To(mine))
		require.Contains(t, p.Refused(wire.CodeSerialization), `subject "mine-value"`)
		p.Send(servertest.SingleRecord{Partition: mine, Value: bad})
		p.Refused(wire.CodeSerialization)
		root.Want(http.StatusUnprocessableEntity, route,
			fmt.Sprintf(`{"records":[{"value":%s}]}`, servertest.Marshaled(t, bad)))
	}
	system := c.Led.Instance().Broker.System()
	_, err := system.CheckRecord(broker.Numbered(mine), &storage.Record{Value: []byte("dead letter")})
	require.ErrorIs(t, err, errcode.NoSchema, "one bad dead letter must not hold up the others of its batch")
	require.EqualValues(t, 1, p.AppendTo(mine, good), "nothing else was appended")
	require.NoError(t, produce([]byte(good)))
	require.NoError(t, produce(nil))

	root.Want(http.StatusNoContent, "PATCH /v1/topics/mine",
		`{"settings":{"confluent.value.schema.validation":"false","confluent.key.schema.validation":"true"}}`)
	for key, want := range map[string]int{good: http.StatusUnprocessableEntity, ofKey: http.StatusOK} {
		root.Want(want, route, fmt.Sprintf(`{"records":[{"key":%s,"value":"v"}]}`, servertest.Marshaled(t, key)))
	}
}

// A hostile schema makes each conversion slow, so one user must not be able to run many, or to hold up others.
func TestConversionsOfOneUserDelayNobodyElse(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	a := servertest.NewAPI(t, c.Led.Address)
	a.As("root").Register("mine-value", `"int"`)
	const route, record = "POST /v1/topics/mine/records", `{"records":[{"value_subject":"mine-value","value_decoded":1}]}`
	leave, err := c.Led.Instance().Broker.Limits.Conversions.Enter(t.Context(), "writer")
	require.NoError(t, err)
	queued := make(chan string)
	go func() {
		_, response := a.As("writer").Call(route, record)
		queued <- response
	}()
	a.As("writer").Put("mine", 0, "plain")
	a.As("root").Want(http.StatusOK, route, record)
	require.Len(t, a.As("reader").Page("/v1/topics/mine/records").Records, 3)
	leave()
	require.Regexp(t, `"offset":3|too many records wait`, <-queued) // the latter on a very slow machine
}
