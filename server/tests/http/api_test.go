package http_test

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Each node appends, all or none, and says where.
func TestAPIAppend(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	for i, n := range c.Nodes {
		a, other, topic := servertest.NewAPI(t, n.Address), servertest.NewAPI(t, c.Nodes[(i+1)%3].Address),
			fmt.Sprint("t", i)
		other.Want(http.StatusCreated, "POST /v1/topics",
			`{"name":"`+topic+`","partitions":1000,"settings":{"cleanup.policy":"compact"}}`)
		records := "/v1/topics/" + topic + "/records"
		require.JSONEq(t,
			`{"offsets":[{"partition":340,"offset":0},{"partition":7,"offset":0},{"partition":340,"offset":1}]}`,
			a.Want(http.StatusOK, "POST "+records,
				`{"records":[{"key":"21","value":"a"},{"partition":7.0,"key_base64":"/w==","value":null,"headers":[{"key":"h","value":"é"}],"timestamp":0},{"key":"21","value":""}]}`))
		require.Contains(t, other.Want(http.StatusOK, "GET "+records+"?partition=7", ""),
			`"partition":7,"offset":0,"timestamp":"1970-01-01T00:00:00.000Z","key_base64":"/w==","value":null,"headers":[{"key":"h","value":"é"}]}`)

		both := func(expected int, record string) string {
			return fmt.Sprintf(`{"appends":[{"topic":"default","expected_offset":%d,"records":[{"value":"d"}]},
				{"topic":%q,"partition":340,"expected_offset":%d,"records":[%s]}]}`, i, topic, expected, record)
		}
		require.JSONEq(t, fmt.Sprintf(`{"type":"urn:zue:problem:unexpected-offset","title":"A partition does not end at the expected offset","status":409,
			"detail":"partition 340 of %s ends at offset 2, not at 1; nothing was appended","maybe_applied":false,"end_offsets":[
			{"topic":"default","partition":0,"expected_offset":%d,"end_offset":%[2]d},{"topic":%[1]q,"partition":340,"expected_offset":1,"end_offset":2}]}`, topic, i),
			a.Want(http.StatusConflict, "POST /v1/append", both(1, `{"key":"k","value":"b"}`)))
		require.Contains(t, a.Want(http.StatusUnprocessableEntity, "POST /v1/append", both(2, `{"value":"no key"}`)),
			`"maybe_applied":false`)
		require.JSONEq(t, fmt.Sprintf(`{"offsets":[{"topic":"default","partition":0,"offset":%d},{"topic":%q,"partition":340,"offset":2}]}`, i, topic),
			a.Want(http.StatusOK, "POST /v1/append", both(2, `{"key":"k","value":"b"}`)))
	}
}

func TestAPIRefusals(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics",
		`{"name":"two","partitions":2,"settings":{"max.message.bytes":"1000"}}`)
	const records, one = "POST /v1/topics/two/records", `"records":[{"value":""}]`
	for _, c := range []struct {
		status              int
		route, body, detail string
	}{
		{400, records, ``, "body: "},
		{400, records, `{"expected_offset":0,` + one + `}`, "/v1/append"},
		{400, records, `{"records":[]}`, "must have an element"},
		{400, records, `{"records":[{"value":"a"},{"vaule":"b"}]}`, "vaule"},
		{400, records, `{"records":[{"value":"a"},{"key":"b"}]}`, "record 2 for two"},
		{400, records, `{"records":[{"value":"a","partition":0.5}]}`, "records/0/partition"},
		{400, records, "{\"records\":[{\"value\":\"\xff\"}]}", "not UTF-8"},
		{422, records, `{"records":[{"value":"a"},{"value":"b","partition":2}]}`, "only the partitions 0 to 1"},
		{404, "POST /v1/topics/none/records", `{` + one + `}`, "there is no topic"},
		{413, records, `{"records":[{"value":"a","partition":0},{"partition":1,"value":"` + strings.Repeat("v", 1000) + `"}]}`, "max.message.bytes"},
		{413, records, `{"records":[` + strings.Repeat("{},", 1<<20) + `{}]}`, "too much memory"},
		{422, records, `{"records":[{"value":"a","timestamp":"2999-01-01T00:00:00Z"}]}`, "timestamp"},
		{422, "POST /v1/append", `{"appends":[{"topic":"two","expected_offset":0,` + one + `}]}`,
			`needs \"partition\"`},
		{422, "POST /v1/append", `{"appends":[{"topic":"default",` + one + `},{"topic":"default","expected_offset":0,` + one + `}]}`, "only the first"},
		{400, "POST /v1/append", `{"appends":[{"topic":"default","expected_offset":-1,` + one + `}]}`, "negative"},
		{400, "GET /v1/topics/two/records?cursor=", ``, "query.cursor"},
		{400, "GET /v1/topics/two/records?cursor=abc", ``, "query.cursor"},
		{400, "GET /v1/topics/two/records?limt=1", ``, "query.limt"},
		{409, "GET /v1/topics/two/records?offset=1", ``, "name one of the 2 partitions"},
		{409, "GET /v1/topics/two/records?partition=0&offset=1", ``, "out-of-range"},
		{409, "GET /v1/topics/two/records?cursor=" + a.Page("/v1/topics/default/records").Cursor, ``,
			"not for these partitions"},
		{404, "GET /v1/records?topics=two,default&partition=1", ``, "default has only"},
		{409, "POST /v1/topics", `{"name":"two"}`, "topic-exists"},
		{422, "PATCH /v1/topics/two", `{"partitions":3,"settings":{"retention.ms":"soon"}}`, "retention.ms"},
		{404, "GET /v1/groups/none", ``, "does not exist"},
		{404, "GET /v1/none", ``, "openapi.json"},
		{405, "PUT /v1/topics", ``, "GET, HEAD, POST"},
		{413, "GET /v1/topics?search=" + strings.Repeat("a", 20_000), ``, "the URL and the headers"},
	} {
		require.Contains(t, a.Want(c.status, c.route, c.body), c.detail)
	}
	require.Zero(t, log.EndOffset())
	require.Len(t, servertest.Decoded[struct{ Partitions []any }](t,
		a.Want(http.StatusOK, "GET /v1/topics/two", "")).Partitions, 2)
}

// A follower has all changes that the leader has acknowledged, also right after its start.
func TestAPIFollowerIsCurrent(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	n := c.Followers(c.Leader())[0]
	led, a := servertest.NewAPI(t, c.Leader().Address), servertest.NewAPI(t, n.Address)
	for i := range 20 {
		topic := fmt.Sprint("t", i)
		led.Want(http.StatusCreated, "POST /v1/topics", `{"name":"`+topic+`"}`)
		a.Put(topic, 0, "v")
		led.Want(http.StatusNoContent, "PATCH /v1/topics/"+topic, `{"partitions":8}`)
		require.Contains(t, a.Want(http.StatusOK, "POST /v1/topics/"+topic+"/records",
			`{"records":[{"key":"a","value":""}]}`), `"partition":4`)
	}
	n.Shutdown()
	led.Want(http.StatusCreated, "POST /v1/topics", `{"name":"missed"}`)
	led.Put("missed", 0, "v")
	n.Start()
	status, response := servertest.NewAPI(t, n.Address).Call("GET /v1/topics/missed/records", "")
	require.True(t, status == http.StatusServiceUnavailable || strings.Contains(response, `"value":"v"`), response)
}

// Writers on all nodes race for the same offsets. Exactly one gets each.
func TestAPIConditionalAppendsRace(t *testing.T) {
	t.Parallel()
	const writers, events = 9, 60
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { servertest.TuneBroker(o, fullPages) })
	c.AwaitWhole(0)
	servertest.NewAPI(t, c.Nodes[0].Address).Want(http.StatusCreated, "POST /v1/topics", `{"name":"events"}`)
	var tasks sync.WaitGroup
	for i := range writers {
		a := servertest.NewAPI(t, c.Nodes[i%3].Address)
		tasks.Go(func() {
			for end := 0; end < events; end++ {
				status, response := a.Call("POST /v1/append", fmt.Sprintf(
					`{"appends":[{"topic":"events","expected_offset":%d,"records":[{"value":"%[1]d"}]}]}`, end))
				if status == http.StatusConflict {
					type partitionEnd struct {
						EndOffset int `json:"end_offset"`
					}
					type conflict struct {
						EndOffsets []partitionEnd `json:"end_offsets"`
					}
					actual := servertest.Decoded[conflict](t, response).EndOffsets[0].EndOffset
					assert.Greater(t, actual, end)
					end = actual - 1
				} else if status != http.StatusOK { // an election on a busy machine
					end = -1
				}
			}
		})
	}
	tasks.Wait()
	got := servertest.NewAPI(t, c.Nodes[1].Address).Page("/v1/topics/events/records").Records
	require.Len(t, got, events)
	for i, r := range got {
		require.Equal(t, fmt.Sprint(i), r.Value)
	}
}

// The largest record passes through a follower. Its JSON is six times as long, and more than a request may have of
// memory.
func TestAPILargestRecord(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Server.MaxMemory = 320 << 20 })
	c.AwaitWhole(0)
	a := servertest.NewAPI(t, c.Followers(c.Leader())[0].Address)
	post := func(status, size int) {
		value, err := json.Marshal(make([]byte, size))
		require.NoError(t, err)
		a.Want(status, "POST /v1/topics/default/records", fmt.Sprintf(`{"records":[{"value_base64":%s}]}`, value))
	}
	const size = batch.MaxRecordBytes - 100
	post(http.StatusRequestEntityTooLarge, size+200)
	post(http.StatusOK, size)
	require.True(t, a.Page("/v1/topics/default/records").Records[0].Value == string(make([]byte, size)))
	require.Contains(t, a.Want(http.StatusOK, "GET /v1/topics/default/records?order=newest&cut=1", ""),
		fmt.Sprintf(`"value":"\u0000","headers":[],"size":%d}`, size))
}

// Without a quorum, an append says that it was not applied, stale reads work, and the cluster's state says why.
func TestAPIWithoutQuorum(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	led := c.Leader()
	a := servertest.NewAPI(t, led.Address)
	a.Put("default", 0, "before")
	require.Contains(t, a.Want(http.StatusOK, "GET /v1/cluster", ""), `"refusing":""`)
	for _, n := range c.Followers(led) {
		n.Shutdown()
	}
	c.Eventually("a certain refusal", func() error {
		status, response := a.Call("POST /v1/topics/default/records", `{"records":[{"value":"after"}]}`)
		require.Contains(t, response, fmt.Sprintf(`"maybe_applied":%t`, status == http.StatusGatewayTimeout))
		if status != http.StatusServiceUnavailable {
			return fmt.Errorf("status %d", status)
		}
		return nil
	})
	require.Equal(t, []string{"before"}, a.Page("/v1/topics/default/records?stale=true").Values())
	require.NotContains(t, a.Want(http.StatusOK, "GET /v1/cluster", ""), `"refusing":""`)
	a.Want(http.StatusOK, "GET /v1/topics?stale=true", "")
	a.Want(http.StatusServiceUnavailable, "GET /v1/groups", "")
	a.Want(http.StatusServiceUnavailable, "GET /v1/topics/unknown/records?stale=true", "")
}

// A follower checks permissions as the leader does. Requests of several users share the connection.
func TestAPIRights(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	offsets := kadm.Offsets{}
	offsets.AddOffset("mine", 0, 0, -1)
	offsets.AddOffset("theirs", 0, 0, -1)
	require.NoError(t, c.Root.Grant(t.Context(), "User:*", api.ACL{
		Permission: api.PermissionAdmin, Pattern: "group:secret", Deny: true,
	}))
	for _, group := range []string{"g", "secret"} {
		require.NoError(t, kadm.NewClient(c.Kafka("root")).CommitAllOffsets(t.Context(), group, offsets))
	}
	c.AwaitWhole(c.Led.Status().EndOffset)
	for _, n := range []*servertest.Node{c.Led, c.Followers(c.Led)[0]} {
		a := servertest.NewAPI(t, n.Address)
		const record = `"records":[{"value":"v"}]`
		for _, r := range []struct {
			route, body string
			allowed     string
		}{
			{"POST /v1/topics/mine/records", `{` + record + `}`, "writer"},
			{"POST /v1/append", `{"appends":[{"topic":"mine",` + record + `},{"topic":"theirs",` + record + `}]}`, ""},
			{"GET /v1/topics/mine/records", "", "reader"},
			{"GET /v1/records?topics=mine,theirs&order=newest", "", ""},
			{"GET /v1/topics/mine", "", "reader writer"},
			{"GET /v1/topics/theirs", "", ""},
			{"PATCH /v1/topics/mine", `{"settings":{"retention.ms":null}}`, ""},
			{"GET /v1/groups/secret", "", ""},
			{"GET /v1/groups/secret/settings", "", ""},
			{"PATCH /v1/groups/g/settings", `{}`, ""},
			{"POST /v1/groups/g/reset", `{"to_group":"secret","dry_run":true}`, ""},
			{"POST /v1/groups/g/reset", `{"offsets":[{"topic":"theirs","partition":0,"offset":0}],"dry_run":true}`, ""},
			{"POST /v1/groups/g/reset", `{"to":"start","topic":"mine"}`, "reader"},
			{"POST /v1/groups/g/reset", `{"to":"start"}`, ""},
			{"POST /v1/groups/g/reset", `{"to":"start","topic":"theirs","dry_run":true}`, ""},
		} {
			a.Want(http.StatusUnauthorized, r.route, r.body)
			for _, user := range []string{"reader", "writer", "root"} {
				status, response := a.As(user).Call(r.route, r.body)
				allowed := user == "root" || strings.Contains(r.allowed, user)
				require.True(t, allowed && status < 300 || !allowed && status == http.StatusForbidden, "%s as %s: %s",
					r.route, user, response)
			}
		}
		a.As("writer").Want(http.StatusForbidden, "POST /v1/topics/none/records", `{`+record+`}`)
		a.As("writer").Want(http.StatusForbidden, "DELETE /v1/topics/mine", "")
		for _, route := range []string{
			"DELETE /v1/groups/g", "DELETE /v1/groups/g/offsets/theirs", "POST /v1/transactions/any/abort",
		} {
			a.As("reader").Want(http.StatusForbidden, route, "")
		}
		a.As("writer").Want(http.StatusForbidden, "POST /v1/topics", `{"name":"new"}`)
		for _, path := range []string{"/v1/groups", "/v1/groups/g", "/v1/topics", "/v1/users"} {
			require.NotRegexp(t, "theirs|secret|root", a.As("reader").Want(http.StatusOK, "GET "+path, ""))
			require.Regexp(t, "theirs|root", a.As("root").Want(http.StatusOK, "GET "+path, ""))
		}
		require.Contains(t, a.As("reader").Want(http.StatusOK, "GET /v1/groups/g", ""),
			`"lag_samples":[],"hidden_offsets":1`)
		key := servertest.WithKey(t, n.Dir, nil)
		_, response := servertest.Get(t,
			"http://"+url.UserPassword(key.User, key.Password).String()+"@"+n.Address+"/v1/groups/secret")
		require.Contains(t, response, "theirs")
	}
	require.Contains(t, c.Led.Log.String(),
		`msg="offsets set" group=g count=1 offsets=mine/0:0 by=reader client=127.0.0.1:`)
}

// A stream ends with its token or its right, before it sends a further record.
func TestAPIStreamEndsWithItsAuthentication(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	a, ctx := servertest.NewAPI(t, c.Led.Address), t.Context()
	token, id, err := c.Root.CreateToken(ctx, "reader", client.TokenOptions{Label: "till"})
	require.NoError(t, err)
	bearer := a.With("Authorization", "Bearer "+token)
	require.Contains(t, bearer.Want(http.StatusOK, "GET /v1/users", ""), `"id":"`+id+`","label":"till"`)
	a.With("Authorization", "Bearer "+token+"x").Want(http.StatusUnauthorized, "GET /v1/users", "")
	byToken, byPassword := bearer.Follow("/v1/topics/mine/records?from=end"),
		a.As("reader").Follow("/v1/topics/mine/records?from=end")

	require.NoError(t, c.Root.RevokeToken(ctx, "reader", id))
	a.As("writer").Put("mine", 0, "first")
	byToken.Want(t, `"status":401`)
	byPassword.Want(t, `"first"`)
	bearer.Want(http.StatusUnauthorized, "GET /v1/users", "")

	require.NoError(t, c.Root.Revoke(ctx, "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mi*"}))
	a.As("writer").Put("mine", 0, "second")
	byPassword.Want(t, `"status":403`)
	_, err = byPassword.Next()
	require.ErrorIs(t, err, io.EOF)
}

func TestAPIOrigins(t *testing.T) {
	t.Parallel()
	const listed = "https://app.example"
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.HTTP.Origins = []string{listed} }).Nodes[0]
	for origin, want := range map[string][2]int{
		listed: {204, 200}, "https://app.example.evil": {403, 403}, "null": {403, 403},
	} {
		for i, method := range []string{"OPTIONS", "POST"} {
			r, err := servertest.NewAPI(t, n.Address).With("Origin", origin).With("Content-Type", "text/plain").
				Send(method+" /v1/topics/default/records", `{"records":[{"value":"v"}]}`)
			require.NoError(t, err)
			require.NoError(t, r.Body.Close())
			require.Equal(t, want[i], r.StatusCode)
			require.Equal(t, origin == listed, r.Header.Get("Access-Control-Allow-Origin") != "")
		}
	}
	require.EqualValues(t, 1, n.Status().EndOffset)
}

func TestAPIReadOnly(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.HTTP.ReadOnly = true }).Nodes[0]
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, 0, -1)
	require.NoError(t, kadm.NewClient(servertest.KafkaClient(t, n.Address)).CommitAllOffsets(t.Context(), "g", offsets))
	a := servertest.NewAPI(t, n.Address)
	changes := map[string]string{
		"POST /v1/topics/{topic}/records": `{"records":[{"value":""}]}`, "POST /v1/append": `{"appends":[{"topic":"default","records":[{"value":""}]}]}`,
		"POST /v1/topics": `{"name":"t"}`, "PATCH /v1/topics/{topic}": `{}`, "DELETE /v1/topics/{topic}": ``, "POST /v1/groups/{group}/reset": `{"to":"end"}`,
		"POST /v1/queues/{group}/redrive": `{}`, "POST /v1/queues/{group}/forget": `{}`,
		"POST /v1/queues/{group}/receive": `{"topic":"default"}`, "POST /v1/queues/{group}/acknowledge": `{"accept":["AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"]}`,
	}
	for path, methods := range servertest.Decoded[struct{ Paths map[string]map[string]any }](t,
		a.Want(http.StatusOK, "GET /v1/openapi.json", "")).Paths {
		for method := range methods {
			if route := strings.ToUpper(method) + " " + path; method != "get" {
				require.Contains(t, a.Want(http.StatusForbidden, strings.NewReplacer("{topic}", "default", "{group}",
					"g").Replace(route), changes[route]), "read-only")
			}
		}
	}
	a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"end","dry_run":true}`)
}

func TestAPIListsTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()})
	var names []string
	for i := range 5000 {
		names = append(names, fmt.Sprintf("T-%04d", i))
	}
	require.NoError(t, servertest.Connect(t, addr, client.Options{}).CreateTopics(t.Context(), 1, names...))
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusNoContent, "PATCH /v1/topics/T-2500", `{"partitions":3,"settings":{"retention.ms":"12345"}}`)
	require.Contains(t, a.Want(http.StatusOK, "GET /v1/topics/T-2500", ""),
		`{"name":"retention.ms","value":"12345","default":"-1","overridden":true,`+
			`"doc":"Records are removed this long after their append, whatever their timestamps say.","unit":"milliseconds",`+
			`"values":"a number of at least 0, or -1 for no limit",`+
			`"default_meaning":"no limit","may_change":true}`)
	a.Put("T-0007", 0, strings.Repeat("v", 1000))
	a.Put("T-4000", 0, "v")
	a.Put("T-4000", 0, "v")
	a.Want(http.StatusNoContent, "DELETE /v1/topics/T-0001", "")
	for query, want := range map[string]string{
		"": "{5000 [{T-0000} {T-0002}]}", "&skip=4998": "{5000 [{T-4999} {default}]}", "&skip=9999": "{5000 []}", "&descending=true&search=t-123": "{10 [{T-1239} {T-1238}]}",
		"&sort=partitions&descending=true": "{5000 [{T-2500} {T-0000}]}", "&sort=records&descending=true": "{5000 [{T-4000} {T-0007}]}",
		"&sort=bytes&descending=true": "{5000 [{T-0007} {T-4000}]}",
	} {
		require.Equal(t, want, fmt.Sprint(servertest.Decoded[struct {
			Count  int
			Topics []struct{ Name string }
		}](t, a.Want(http.StatusOK, "GET /v1/topics?limit=2"+query, ""))), query)
	}
}

// A follower describes and resets groups.
func TestAPIGroups(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	a := servertest.NewAPI(t, c.Followers(c.Leader())[0].Address)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":2}`)
	a.Want(http.StatusOK, "POST /v1/topics/t/records",
		`{"records":[{"value":"","partition":0,"timestamp":1000},{"value":"","partition":0,"timestamp":2000},
		{"value":"","partition":0,"timestamp":3000},{"value":"","partition":1,"timestamp":1000}]}`)
	const name, path = "a/b c", "/v1/groups/a%2Fb%20c"
	offsets := kadm.Offsets{}
	offsets.AddOffset("t", 0, 1, -1)
	require.NoError(t,
		kadm.NewClient(servertest.KafkaClient(t, c.Nodes[0].Address)).CommitAllOffsets(t.Context(), name, offsets))
	require.Regexp(t, `^{"count":1,"groups":\[{"name":"a/b c","type":"classic","state":"Empty","members":0,"lag":2,`+
		`"topics":\["t"\],"lag_time":{"seconds":[\d.]+},"status":"stopped","uncommitted_partitions":1}\]}\s*$`,
		a.Want(http.StatusOK, "GET /v1/groups?topic=t&search=B", ""))
	require.JSONEq(t, `{"count":0,"groups":[]}`, a.Want(http.StatusOK, "GET /v1/groups?topic=default", ""))
	for to, want := range map[string][5]int{ // both offsets, and the lag, the repeated and the skipped records
		"start": {0, 0, 4, 1, 0}, "end": {3, 1, 0, 0, 3}, "1": {1, 1, 2, 0, 1}, "1970-01-01T00:00:02Z": {1, 1, 2, 0, 1},
	} {
		require.JSONEq(t, fmt.Sprintf(`{"offsets":[{"topic":"t","partition":0,"from":1,"to":%d},{"topic":"t","partition":1,"from":null,"to":%d}],
			"effect":{"lag":%d,"repeated":%d,"skipped":%d,"cleared_failed_jobs":0}}`, want[0], want[1], want[2], want[3], want[4]),
			a.Want(http.StatusOK, "POST "+path+"/reset", `{"dry_run":true,"to":"`+to+`"}`))
	}
	require.Contains(t, a.Want(http.StatusConflict, "POST "+path+"/reset", `{"to":"2"}`), "offset 2 of t/1")
	for _, body := range []string{`{}`, `{"to":"soon"}`, `{"to":"end","shift":1}`, `{"to":"end","share":true}`} {
		a.Want(http.StatusUnprocessableEntity, "POST "+path+"/reset", body)
	}
	a.Want(http.StatusNoContent, "PATCH "+path+"/settings",
		`{"settings":{"share.delivery.count.limit":"7","share.isolation.level":null}}`)
	require.Contains(t, a.Want(http.StatusOK, "GET "+path+"/settings", ""), `"value":"7"`)
	a.Want(http.StatusOK, "POST /v1/groups/other/reset", `{"to_group":"a/b c","create":true}`)
	require.Contains(t, a.Want(http.StatusOK, "GET /v1/groups?after=b", ""), `{"count":1,"groups":[{"name":"other"`)
	a.Want(http.StatusNoContent, "DELETE /v1/groups/other", "")
	require.JSONEq(t, `{"count":0,"transactions":[]}`, a.Want(http.StatusOK, "GET /v1/transactions", ""))
	a.Want(http.StatusNotFound, "POST /v1/transactions/none/abort", "")
	a.Want(http.StatusOK, "POST "+path+"/reset", `{"to":"start"}`)
	require.Contains(t, a.Want(http.StatusOK, "GET "+path, ""),
		`"lag":4,"members":[],"offsets":[{"topic":"t","partition":0,"offset":0,"end_offset":3,"lag":3,"lag_time":`)

	for kind, options := range map[string][]kgo.Opt{"classic": nil, "consumer": {kgo.ServerSideBalancer()}} {
		options = append(options, kgo.ConsumerGroup(name), kgo.ConsumeTopics("t"), kgo.ClientID("worker"),
			kgo.DisableAutoCommit())
		member := servertest.KafkaClient(t, c.Nodes[0].Address, options...)
		require.NoError(t, member.PollRecords(t.Context(), 1).Err())
		require.Contains(t, a.Want(http.StatusOK, "GET /v1/groups", ""),
			`"type":"`+kind+`","state":"Stable","members":1,"lag":4`)
		described := a.Want(http.StatusOK, "GET "+path, "")
		require.Contains(t, described, `"type":"`+kind+`","state":"Stable"`)
		require.Regexp(t, `"lag":4,.*"client_id":"worker","host":"[^"]+","assignment":\[\{"topic":"t","partitions":\[0,1\]\}\]`, described)
		require.Contains(t, a.Want(http.StatusConflict, "POST "+path+"/reset", `{"to":"end"}`), "stop them first")
		metrics := servertest.NewAPI(t, c.Leader().Address).Want(http.StatusOK, "GET /metrics", "")
		for _, line := range []string{
			`zue_groups{state="Stable",type="` + kind + `"} 1`, `zue_groups{state="Empty",type="` + kind + `"} 0`,
			`zue_group_members{group="a/b c"} 1`, `zue_group_lag_records{group="a/b c",topic="t"} 4`,
		} {
			require.Contains(t, metrics, line+"\n")
		}
		require.NoError(t, member.LeaveGroupContext(t.Context()))
		a.Want(http.StatusOK, "POST "+path+"/reset", `{"to":"start"}`)
	}
}

// The server reads pipelined requests, chunked bodies and HTTP/1.0, and never takes a body for a request.
func TestHTTPFraming(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	const body, post = `{"records":[{"value":"v"}]}`, "POST /v1/topics/default/records HTTP/1.1\r\nHost: localhost\r\n"
	sized := fmt.Sprintf("Content-Length: %d\r\n\r\n%s", len(body), body)
	const last = "GET /livez HTTP/1.0\r\n\r\n"
	for requests, want := range map[string][]int{
		post + sized + post + sized + last: {200, 200, 200},
		post + fmt.Sprintf("Transfer-Encoding: chunked\r\n\r\n5\r\n%s\r\n%x\r\n%s\r\n0\r\n\r\n", body[:5], len(body)-5, body[5:]) + last: {200, 200},
		post + "Expect: 100-continue\r\n" + sized + last:                                             {100, 200, 200},
		post + "Origin: null\r\n" + fmt.Sprintf("Content-Length: %d\r\n\r\n", len(last)) + last:      {403},
		fmt.Sprintf("GET /livez HTTP/1.1\r\nContent-Length: %d\r\n\r\n", len(last)) + last:           {200},
		post + "Transfer-Encoding : chunked\r\n" + sized + last:                                      {400},
		post + "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n" + last:             {400},
		"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n" + last: {400},
		post + "Content-Length: 1\r\n" + sized + last:                                                {400},
		post + "Content-Length: 99999999\r\n\r\n" + last:                                             {413},
	} {
		c := servertest.Dial(t, addr)
		_, err := io.WriteString(c, requests)
		require.NoError(t, err)
		responses, err := io.ReadAll(c)
		require.NoError(t, err)
		var got []int
		for in := bufio.NewReader(bytes.NewReader(responses)); len(got) <= len(want); {
			r, err := http.ReadResponse(in, nil)
			if err != nil {
				break
			}
			_, err = io.Copy(io.Discard, r.Body)
			require.NoError(t, err)
			got = append(got, r.StatusCode)
		}
		require.Equal(t, want, got, "%q", requests)
	}
}

// At the limit of connections, health checks and metrics work, and the API does not.
func TestHTTPAtTheLimitOfConnections(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.Server.MaxConnections = 2 }).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	a.Follow("/v1/topics/default/records")
	open := a.Follow("/v1/topics/default/records")
	require.Contains(t, a.Want(http.StatusServiceUnavailable, "GET /v1/topics", ""), "maximum of 2 connections")
	require.Contains(t, a.With("Accept", "text/event-stream").With("Last-Event-ID", "a").Want(http.StatusOK,
		"GET /v1/topics/default/records", ""), "event: problem")
	a.Want(http.StatusOK, "GET /readyz", "")
	require.Contains(t, a.Want(http.StatusOK, "GET /metrics", ""), "zue_http_streams 2\n")
	require.NoError(t, open.Close())
	servertest.AwaitHTTP(t, "http://"+n.Address+"/v1/topics", http.StatusOK, "default")
}

// A server that stops ends its streams and long polls.
func TestAPIStop(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	s := servertest.NewAPI(t, n.Address).Follow("/v1/topics/default/records")
	poll := servertest.Dial(t, n.Address)
	_, err := io.WriteString(poll, "GET /v1/topics/default/records?wait=1m HTTP/1.1\r\nHost: localhost\r\n\r\n")
	require.NoError(t, err)
	require.NoError(t, poll.SetDeadline(time.Now().Add(servertest.Patience)))
	n.Shutdown()
	require.NotContains(t, n.Log.String(), "unanswered")
	_, err = s.Next()
	require.ErrorIs(t, err, io.EOF)
	response, err := io.ReadAll(poll)
	require.NoError(t, err)
	require.Contains(t, string(response), "Connection: close")
}
