package speed_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// The yardsticks of the jobs that write and read records.
const writes, reads = "usual/produce", "usual/consume"

func sections() []section {
	flat := shape{copies: 1}
	all := []section{
		plainSection("usual", 12, flat.value),
		plainSection("partitions", scaled(1000), flat.value),
		plainSection("tiny", 12, func(r *rand.Rand) string { return fmt.Sprintf(`{"total":%d}`, r.IntN(501)) }),
		plainSection("huge", 12, shape{copies: 16, depth: 7}.value), // 500 kB
	}
	for _, s := range []struct {
		name string
		shape
	}{{"flat", flat}, {"wide", shape{copies: 40}}, {"nested", shape{copies: 1, depth: 4}}} {
		all = append(all,
			schemaSection("avro-"+s.name, api.Avro, s.avro(), s.value),
			schemaSection("protobuf-"+s.name, api.Protobuf, s.protobuf(), s.value),
			schemaSection("jsonschema-"+s.name, api.JSONSchema, s.jsonSchema(), s.value))
	}
	return append(all, commandSection(), listSection(), userSection(), librarySection())
}

func command(text string) func(*bench) { return func(b *bench) { b.shell(text) } }

func get(path string) func(*bench) { return func(b *bench) { b.http("GET", path, "") } }

func ask(r kmsg.Request) func(*bench) {
	return func(b *bench) {
		b.kafka(func(c *kgo.Client) {
			_, err := c.Request(b.Context(), r)
			b.check(err)
		})
	}
}

// generate creates the topics "in" and "out", and the values. They are at most as many as those of the yardsticks, and
// have at most about as many bytes.
func (b *bench) generate(partitions int, value func(*rand.Rand) string) {
	b.check(b.zue.CreateTopics(b.Context(), partitions, "in", "out"))
	r, count := rand.New(rand.NewPCG(1, 2)), scaled(100_000)
	for size := 0; len(b.values) < count && size < 130*count; size += len(b.values[len(b.values)-1]) {
		b.values = append(b.values, []byte(value(r)))
	}
	b.write("values", bytes.Join(b.values, []byte("\n")))
}

func plainSection(name string, partitions int, value func(*rand.Rand) string) section {
	s := section{name: name, jobs: []job{
		{"produce", writes, command("$zue produce out <values")},
		{"consume", reads, command("$zue consume in")},
		{"produce --json", writes, command("$zue produce out --json <records")},
		{"produce zstd", writes, command("$zue produce out -z zstd <values")},
		{"consume --json", reads, command("$zue consume in --json")},
		{"consume --group", reads, command("$zue consume in --group g$run")},
		{"consume --search", reads, command("$zue consume in --search c-000017")},
		{"consume --filter", reads, command("$zue consume in --filter 'value.total > 499'")},
		{"HTTP append", writes, httpAppend(`"value":`)},
		{"HTTP read", reads, httpRead("")},
		{"HTTP read with a filter", reads, httpRead("&filter=value.total%3E499")},
		{"Go append", writes, goAppend},
		{"Go read", reads, goRead},
		{"Kafka produce", writes, kafkaProduce},
		{"Kafka consume", reads, kafkaConsume},
	}}
	s.prepare = func(b *bench) {
		b.generate(partitions, value)
		b.shell("$zue produce in <values && $zue consume in --json >records")
	}
	return s
}

func schemaSection(name, language, schema string, value func(*rand.Rand) string) section {
	s := section{name: name, jobs: []job{
		{"produce", writes, command("$zue produce out --value-subject s <values")},
		{"consume", reads, command("$zue consume in")},
		{"HTTP append", writes, httpAppend(`"value_subject":"s","value_decoded":`)},
		{"HTTP read", reads, httpRead("")},
	}}
	s.prepare = func(b *bench) {
		b.generate(12, value)
		b.check(b.register("s", language, schema))
		b.shell("$zue produce in --value-subject s <values")
	}
	return s
}

func (b *bench) register(subject, language, schema string) error {
	_, err := client.Call(b.Context(), b.zue, api.RegisterSchema,
		api.Registration{Subject: subject, SchemaDefinition: api.SchemaDefinition{Type: language, Text: schema}})
	return err
}

// httpAppend sends one request at a time, with up to 1,000 records or 500 kB. fields precedes each value.
func httpAppend(fields string) func(*bench) {
	return func(b *bench) {
		var records []byte
		for i, value := range b.values {
			records = append(append(append(append(records, ",{"...), fields...), value...), '}')
			if len(records) > 500_000 || i%1000 == 999 || i == len(b.values)-1 {
				b.http("POST", "/v1/topics/out/records", `{"records":[`+string(records[1:])+"]}")
				records = records[:0]
			}
		}
	}
}

var cursorField, atEnd = regexp.MustCompile(`"cursor":"([^"]+)"`), regexp.MustCompile(`"remaining":0\b`)

func httpRead(query string) func(*bench) {
	return func(b *bench) {
		for cursor := ""; ; {
			page := b.http("GET", "/v1/topics/in/records?limit=10000"+query+cursor, "")
			end := page[max(len(page)-2000, 0):] // decoding the records would take longer than the server does
			if atEnd.Match(end) {
				return
			}
			cursor = "&cursor=" + string(cursorField.FindSubmatch(end)[1])
		}
	}
}

func goAppend(b *bench) {
	topic, err := b.zue.Topic(b.Context(), "out")
	b.check(err)
	producer, err := topic.Producer(client.ProducerOptions{})
	b.check(err)
	defer producer.Close()
	ctx, done := b.Context(), func(_ uint64, err error) { b.report(err) }
	for _, value := range b.values {
		_, err := producer.Send(ctx, client.Record{Value: value}, done)
		b.report(err)
	}
	b.check(producer.Flush(ctx))
}

// report fails the test after an error. Unlike check, it is cheap, and any goroutine may call it.
func (b *bench) report(err error) {
	if err != nil {
		b.Error(err)
	}
}

func goRead(b *bench) {
	topic, err := b.zue.Topic(b.Context(), "in")
	b.check(err)
	ctx, tail := b.Context(), topic.Tail(nil, client.TailOptions{})
	defer tail.Close()
	for n := 0; n < len(b.values) && tail.Next(ctx); n++ {
	}
	b.check(tail.Err())
}

func kafkaProduce(b *bench) {
	b.kafka(func(c *kgo.Client) {
		ctx, done := b.Context(), func(_ *kgo.Record, err error) { b.report(err) }
		for _, value := range b.values {
			c.Produce(ctx, &kgo.Record{Topic: "out", Value: value}, done)
		}
		b.check(c.Flush(ctx))
	}, kgo.ProducerBatchCompression(kgo.NoCompression()))
}

func kafkaConsume(b *bench) {
	b.kafka(func(c *kgo.Client) {
		for n := 0; n < len(b.values); {
			fetches := c.PollFetches(b.Context())
			b.check(fetches.Err())
			n += fetches.NumRecords()
		}
	}, kgo.ConsumeTopics("in"))
}

func commandSection() section {
	s := section{name: "short", prepare: command("$zue topic create a")}
	if _, err := exec.LookPath("kcat"); err == nil && *harness.Measure {
		s.jobs = append(s.jobs, job{"kcat -L", "", command("kcat -L -b $ZUE_NODES")})
	}
	for _, text := range []string{"topic list", "topic describe a", "status"} {
		s.jobs = append(s.jobs, job{text, "short/kcat -L", command("$zue " + text)})
	}
	return s
}

// concurrently calls do with 0 to n-1.
func (b *bench) concurrently(n int, do func(i int) error) {
	began := time.Now()
	var g errgroup.Group
	g.SetLimit(4)
	for i := range n {
		g.Go(func() error { return do(i) })
	}
	b.check(g.Wait())
	b.Logf("%d requests of the preparation took %v", n, time.Since(began))
}

func avroVersion(i int) string {
	return fmt.Sprintf(`{"type":"record","name":"R","fields":[{"name":"f%d","type":"int","default":0}]}`, i)
}

// fillLists creates many topics, groups, transactional ids, subjects, and versions of the subject "old".
func fillLists(b *bench) {
	var topics []string
	for i := range scaled(1000) {
		topics = append(topics, fmt.Sprint("t", i))
	}
	b.write("topics", []byte(strings.Join(topics, "\n")))
	b.shell("$zue topic create --stdin --partitions 4 <topics && echo x | $zue produce t0")
	b.kafka(func(c *kgo.Client) {
		b.concurrently(scaled(3000), func(i int) error {
			var offsets kadm.Offsets
			for p := range int32(4) {
				offsets.AddOffset(topics[i%min(len(topics), 10)], p, 0, -1)
			}
			return kadm.NewClient(c).CommitAllOffsets(b.Context(), fmt.Sprint("g", i), offsets)
		})
		b.concurrently(scaled(1000), func(i int) error {
			r := kmsg.NewPtrInitProducerIDRequest()
			r.TransactionalID, r.TransactionTimeoutMillis = new(fmt.Sprint("x", i)), 60_000
			response, err := r.RequestWith(b.Context(), c)
			if err != nil {
				return err
			}
			return kerr.ErrorForCode(response.ErrorCode)
		})
	})
	b.concurrently(scaled(1000), func(i int) error { return b.register(fmt.Sprint("s", i), api.Avro, avroVersion(0)) })
	for i := range min(scaled(1000), 9000) { // a subject can have 10,000 versions
		b.check(b.register("old", api.Avro, avroVersion(i)))
	}
}

// register10 registers ten new schemas. Unless old is set, their subject is new too.
func register10(old bool) func(*bench) {
	return func(b *bench) {
		subject := fmt.Sprint("new", b.runs)
		if old {
			subject = "old"
		}
		for i := range 10 {
			b.check(b.register(subject, api.Avro, avroVersion(10_000+10*b.runs+i)))
		}
	}
}

func listSection() section {
	s := section{name: "lists", flags: []string{"--sync", "never"}, prepare: fillLists, jobs: []job{
		{"10 first versions", "", register10(false)},
		{"10 late versions", "lists/10 first versions", register10(true)},
		{"Kafka Metadata", "", ask(&kmsg.MetadataRequest{})},
		{"Kafka ListGroups", "", ask(&kmsg.ListGroupsRequest{})},
		{"Kafka DescribeGroups", "", ask(&kmsg.DescribeGroupsRequest{Groups: []string{"g0"}})},
		{"Kafka ListTransactions", "", ask(kmsg.NewPtrListTransactionsRequest())},
		{"group list", "", command("$zue group list")},
		{"topic list", "", command("$zue topic list")},
	}}
	for _, path := range []string{
		"/metrics", "/v1/node/status", "/v1/transactions",
		"/v1/groups?limit=50", "/v1/groups?limit=50&sort=lag", "/v1/groups?limit=50&topic=t0", "/v1/groups/g0",
		"/v1/topics?limit=50", "/v1/topics?limit=50&sort=bytes", "/v1/topics/t0",
		"/v1/subjects?limit=50", "/v1/subjects/old", "/subjects/old/versions/latest", "/subjects",
	} {
		s.jobs = append(s.jobs, job{"GET " + path, "", get(path)})
	}
	return s
}

func userSection() section {
	one := kmsg.DescribeACLsRequest{
		Principal: new("User:oidc:u0"), ResourceType: kmsg.ACLResourceTypeAny, ResourcePatternType: kmsg.ACLResourcePatternTypeAny,
		Operation: kmsg.ACLOperationAny, PermissionType: kmsg.ACLPermissionTypeAny,
	}
	s := section{name: "users", withUsers: true, flags: []string{"--sync", "never"}, jobs: []job{
		{"GET /v1/users", "", get("/v1/users")},
		{"GET /v1/roles", "", get("/v1/roles")},
		{"user list", "", command("$zue user list")},
		{"grant", "", command("$zue grant oidc:u0 read new$run")},
		{"Kafka DescribeACLs of one user", "", ask(&one)},
	}}
	s.prepare = func(b *bench) {
		b.concurrently(scaled(100), func(i int) error {
			var acls []api.ACL
			for k := range 10 {
				acls = append(acls, api.ACL{Permission: api.PermissionRead, Pattern: fmt.Sprint("t", i+k)})
			}
			return b.zue.Grant(b.Context(), fmt.Sprint("User:oidc:u", i), acls...)
		})
	}
	return s
}

// librarySection runs the cases of libzue's own benchmark, which reports processor time. It has jobs only with -measure
// and a C compiler, because building the library takes long.
func librarySection() section {
	s := section{name: "libzue"}
	if _, err := exec.LookPath("cc"); err != nil || !*harness.Measure {
		return s
	}
	s.prepare = func(b *bench) {
		archive := filepath.Join(b.dir, "raw.a")
		harness.Command(b, "go", "build", "-buildmode=c-archive", "-o", archive, "../../storage/libzue")
		harness.Command(b, "cc", "-O2", "-I../..", "-o", filepath.Join(b.dir, "bench"),
			"../../storage/libzue/bench/bench.c", archive, "-pthread")
	}
	for _, c := range [][2]string{{"append", writes}, {"append-100", writes}, {"read", reads}, {"iterate-100", reads}} {
		s.jobs = append(s.jobs, job{c[0], c[1], func(b *bench) {
			count := scaled(100_000)
			out := harness.Command(b, filepath.Join(b.dir, "bench"), c[0], strconv.Itoa(count), b.TempDir())
			nanoseconds, err := strconv.ParseFloat(strings.TrimSpace(out), 64)
			b.check(err)
			b.reported = time.Duration(nanoseconds * float64(count))
		}})
	}
	return s
}
