package server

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
	"github.com/zue-log/zue/storage"
)

const registryType = "application/vnd.schemaregistry.v1+json"

//go:embed testdata/registry.txt
var registryScript string

// Each request goes to another node than the one before, which must have the same state.
func TestRegistryScript(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.leader()
	script := regexp.MustCompile(`<.*?>`).ReplaceAllStringFunc(registryScript,
		func(s string) string { return strconv.Quote(s[1 : len(s)-1]) })
	lines := slices.DeleteFunc(strings.Split(script, "\n"), func(l string) bool { return l == "" || l[0] == '#' })
	for i := 0; i < len(lines); i += 2 {
		request, a := append(strings.SplitN(lines[i], " ", 3), ""), newAPI(t, c.nodes[i%3].addr)
		failure, fails := strings.CutPrefix(lines[i+1], "!")
		if !fails {
			require.JSONEq(t, lines[i+1], a.want(http.StatusOK, request[0]+" "+request[1], request[2]), lines[i])
			continue
		}
		a.want(http.StatusOK, "GET /mode", "") // a lookup by id does not wait for a deletion
		code, message, _ := strings.Cut(failure, " ")
		response := a.want(decoded[int](t, code[:3]), request[0]+" "+request[1], request[2])
		require.Contains(t, response, `{"error_code":`+code+",", lines[i])
		require.Contains(t, response, message, lines[i])
	}
}

// register returns the id of an Avro schema.
func (a *httpAPI) register(subject, text string, references ...api.SchemaReference) int {
	a.t.Helper()
	response := a.want(http.StatusOK, "POST /subjects/"+subject+"/versions", schemaBody(text, references...))
	return decoded[struct{ ID int }](a.t, response).ID
}

func schemaBody(text string, references ...api.SchemaReference) string {
	body, _ := json.Marshal(api.SchemaDefinition{Text: text, References: references})
	return string(body)
}

func fixedSchema(size int) string { return fmt.Sprintf(`{"type":"fixed","name":"F","size":%d}`, size) }

// Clients fetch a schema in their preferred format, and then send it back to learn its version.
func TestFetchedSchemasAreFoundAgain(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	a := newAPI(t, addr)
	body := func(d api.SchemaDefinition) string {
		text, _ := json.Marshal(map[string]any{"schemaType": d.Type, "schema": d.Text, "references": d.References})
		return string(text)
	}
	for _, file := range []string{"a.proto", "b.proto"} {
		imported := api.SchemaDefinition{Type: api.Protobuf, Text: "message " + strings.ToUpper(file[:1]) + " {}"}
		a.want(http.StatusOK, "POST /subjects/"+file+"/versions", body(imported))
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
		a.want(http.StatusOK, "POST "+subject+"/versions", body(d))
		for _, form := range []string{"", "serialized", "resolved"} {
			d.Text = a.want(http.StatusOK, "GET "+subject+"/versions/1/schema?format="+form, "")
			for _, route := range []string{"", "?normalize=true", "/versions"} {
				require.Contains(t, a.want(http.StatusOK, "POST "+subject+route, body(d)), `"version":1,"id"`,
					"%s as %q to %q", d.Type, form, route)
			}
		}
	}
}

func TestRegistryGuardsItsInput(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	a := newAPI(t, addr)
	const route = "POST /subjects/a/versions"
	a.with("Content-Type", "text/plain").want(http.StatusUnsupportedMediaType, route, schemaBody(`"int"`))
	a.with("Origin", "https://evil.example").want(http.StatusForbidden, route, schemaBody(`"int"`))
	for _, size := range []int{1<<20 + 1, 3 << 20} {
		require.Contains(t, a.want(http.StatusUnprocessableEntity, route, schemaBody(strings.Repeat("x", size))), "42209")
	}
	require.Contains(t, a.want(http.StatusUnprocessableEntity, route, schemaBody(strings.Repeat("[", 1<<19))), "42201")
	for accepted, want := range map[string]string{"*/*": registryType, "application/json": "application/json"} {
		response, err := a.with("Accept", accepted).send("GET /subjects", "")
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, want, response.Header.Get("Content-Type"))
	}
}

func TestSchemaIDsAreUniqueAcrossNodesAndLeaders(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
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
		a := newAPI(t, c.nodes[i%3].addr)
		clients.Go(func() {
			for !done.Load() {
				size := int(sizes.Add(1))
				response, err := a.send(fmt.Sprintf("POST /subjects/s%d/versions", size), schemaBody(fixedSchema(size)))
				if err != nil {
					return // the node was stopped
				}
				var result struct{ ID int }
				if json.NewDecoder(response.Body).Decode(&result) == nil && result.ID != 0 {
					_, taken := texts.LoadOrStore(result.ID, fixedSchema(size))
					assert.False(t, taken, "id %d", result.ID)
					registered.Add(1)
				}
				response.Body.Close()
			}
		})
	}
	awaitMore := func() {
		goal := registered.Load() + 30
		c.eventually("registrations", func() error { return errorUnless(registered.Load() >= goal) })
	}
	awaitMore()
	led.stop()
	awaitMore()
	stopClients()
	led.start()
	c.whole(c.leader().Status().EndOffset)
	for _, n := range c.nodes {
		a := newAPI(t, n.addr)
		for id, text := range texts.Range {
			require.Equal(t, text, a.want(http.StatusOK, fmt.Sprintf("GET /schemas/ids/%d/schema", id), ""))
		}
	}
}

func TestRegistryWithoutQuorumDoesNotGuess(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	a := newAPI(t, led.addr)
	a.register("a", `"int"`)
	for _, n := range c.followers(led) {
		n.stop()
	}
	var requests sync.WaitGroup // each one waits for an election
	defer requests.Wait()
	for path, want := range map[string]int{
		"/schemas/ids/1": 200, "/subjects/a/versions/1": 200, "/v1/subjects?stale=true": 200,
		"/schemas/ids/2": 500, "/subjects/a/versions/latest": 500, "/subjects": 500,
	} {
		requests.Go(func() {
			status, response := a.call("GET "+path, "")
			assert.Equal(t, want, status, "%s: %s", path, response)
		})
	}
}

// TestPermissionMatrix covers the subjects that have ACLs of their own.
func TestSubjectsFollowTheirTopics(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 1, false)
	a := newAPI(t, c.led.addr)
	token, _, err := c.root.CreateToken(ctx, "writer", client.TokenOptions{})
	require.NoError(t, err)
	root, reader, writer := a.as("root"), a.as("reader"), a.bearer(token)
	root.register("theirs-value", fixedSchema(1))
	require.NotContains(t, reader.want(http.StatusForbidden, "GET /schemas/ids/1", ""), "theirs")
	reader.want(http.StatusForbidden, "GET /schemas/ids/1?subject=mine-value", "")
	reader.want(http.StatusForbidden, "POST /subjects/mine-key/versions", schemaBody(`"int"`))
	writer.want(http.StatusForbidden, "POST /subjects/mine/versions", schemaBody(`"int"`))
	require.Equal(t, 1, writer.register("mine-key", fixedSchema(1)))
	require.Equal(t, `["mine-key"]`, reader.want(http.StatusOK, "GET /schemas/ids/1/subjects", ""))
	require.NotContains(t, reader.want(http.StatusOK, "GET /schemas/ids/1?subject=theirs-value", ""), "theirs")
	reader.want(http.StatusForbidden, "GET /v1/topics/"+wire.SchemasTopic+"/records", "")

	// A reference must not reveal another team's schema, not even through a comparison.
	theirs := api.SchemaReference{Name: "F", Subject: "theirs-value", Version: 1}
	writer.want(http.StatusForbidden, "POST /subjects/mine-value/versions", schemaBody(`["F"]`, theirs))
	root.register("mine-value", `["F"]`, theirs)
	reader.want(http.StatusOK, "GET /schemas/ids/2", "")
	reader.want(http.StatusForbidden, "GET /schemas/ids/2?format=resolved", "")
	reader.want(http.StatusForbidden, "GET /v1/schemas/2?imports=true", "")
	reader.want(http.StatusForbidden, "POST /compatibility/subjects/mine-value/versions", schemaBody(`"int"`))
	described := decoded[api.Subject](t, root.want(http.StatusOK, "GET /v1/subjects/theirs-value", ""))
	require.Equal(t, []string{"mine", "theirs"}, described.Topics)

	grant := func(on string) error {
		return c.root.Grant(ctx, "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: on})
	}
	require.ErrorContains(t, grant("subject:theirs-value"), `use the topic "theirs"`)
	require.NoError(t, grant("subject:*"))
	reader.want(http.StatusForbidden, "GET /subjects/theirs-value/versions/1", "")
	const anyValue = 1
	all := kmsg.DescribeACLsRequest{
		ResourceType: anyValue, ResourcePatternType: anyValue, Operation: anyValue, PermissionType: anyValue,
	}
	acls, err := all.RequestWith(ctx, c.kafka("root"))
	require.NoError(t, err)
	require.Len(t, acls.Resources, 2, "Kafka's clients fail on an unknown type of resource")
}

func TestSchemaValidationInEachProtocol(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), startSecure(t, 3, false)
	root, mine := newAPI(t, c.followers(c.led)[0].addr).as("root"), c.partitions["mine"]
	root.register("mine-value", `"bytes"`)
	root.register("mine-key", `"int"`)
	root.want(http.StatusNoContent, "PATCH /v1/topics/mine", `{"settings":{"confluent.value.schema.validation":"true"}}`)
	require.Contains(t, root.want(http.StatusOK, "GET /v1/topics/mine", ""), "confluent.value.schema.validation")
	c.led.stop()
	c.led = c.leader()

	const route, ofKey = "POST /v1/topics/mine/records", "\x00\x00\x00\x00\x02a"
	good := "\x00\x00\x00\x00\x01" + strings.Repeat("compressible", 50)
	p, producer := c.connectAs(c.led, "writer"), c.kafka("writer", kgo.ProducerBatchCompression(kgo.ZstdCompression()))
	produce := func(value []byte) error {
		return producer.ProduceSync(ctx, &kgo.Record{Topic: "mine", Value: value}).FirstErr()
	}
	for _, bad := range []string{"", "plain text", good[:4], ofKey + good, "\x00\x00\x00\x00\x09"} {
		require.ErrorIs(t, produce([]byte(bad)), kerr.InvalidRecord)
		p.sendBatch(produced(p.producer(), 0, 0, good, bad).to(mine))
		require.Contains(t, p.refused(wire.CodeSerialization), `subject "mine-value"`)
		p.send(singleRecord{mine, bad})
		p.refused(wire.CodeSerialization)
		root.want(http.StatusUnprocessableEntity, route, fmt.Sprintf(`{"records":[{"value":%s}]}`, marshaled(t, bad)))
	}
	system := c.led.current.broker.System()
	_, err := system.CheckRecord(broker.Numbered(mine), &storage.Record{Value: []byte("dead letter")})
	require.ErrorIs(t, err, errcode.NoSchema, "one bad dead letter must not hold up the others of its batch")
	require.EqualValues(t, 1, p.appendTo(mine, good), "nothing else was appended")
	require.NoError(t, produce([]byte(good)))
	require.NoError(t, produce(nil))

	root.want(http.StatusNoContent, "PATCH /v1/topics/mine",
		`{"settings":{"confluent.value.schema.validation":"false","confluent.key.schema.validation":"true"}}`)
	for key, want := range map[string]int{good: http.StatusUnprocessableEntity, ofKey: http.StatusOK} {
		root.want(want, route, fmt.Sprintf(`{"records":[{"key":%s,"value":"v"}]}`, marshaled(t, key)))
	}
}

// A hostile schema makes each conversion slow, so one user must not be able to run many, or to hold up others.
func TestConversionsOfOneUserDelayNobodyElse(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	a := newAPI(t, c.led.addr)
	a.as("root").register("mine-value", `"int"`)
	const route, record = "POST /v1/topics/mine/records", `{"records":[{"value_subject":"mine-value","value_decoded":1}]}`
	leave, err := c.led.current.broker.Limits.Conversions.Enter(t.Context(), "writer")
	require.NoError(t, err)
	queued := make(chan string)
	go func() {
		_, response := a.as("writer").call(route, record)
		queued <- response
	}()
	a.as("writer").put("mine", 0, "plain")
	a.as("root").want(http.StatusOK, route, record)
	require.Len(t, a.as("reader").page("/v1/topics/mine/records").Records, 3)
	leave()
	require.Regexp(t, `"offset":3|too many records wait`, <-queued) // the latter on a very slow machine
}
