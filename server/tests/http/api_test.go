package server

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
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
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// httpAPI is a client of the HTTP API of one node.
type httpAPI struct {
	t      testing.TB
	addr   string
	header http.Header
	client *http.Client
}

func newAPI(t testing.TB, addr string) *httpAPI {
	transport := &http.Transport{MaxIdleConnsPerHost: 100}
	t.Cleanup(transport.CloseIdleConnections)
	return &httpAPI{t, addr, http.Header{}, &http.Client{Transport: transport}}
}

// with returns a client with a further header, and the same connections.
func (a *httpAPI) with(name, value string) *httpAPI {
	b := *a
	b.header = a.header.Clone()
	b.header.Set(name, value)
	return &b
}

func (a *httpAPI) as(user string) *httpAPI {
	r := http.Request{Header: http.Header{}}
	r.SetBasicAuth(user, passwordOf(user))
	return a.with("Authorization", r.Header.Get("Authorization"))
}

// send sends a request such as "GET /v1/topics". The caller closes the response's body.
func (a *httpAPI) send(route, body string) (*http.Response, error) {
	method, path, _ := strings.Cut(route, " ")
	r, err := http.NewRequestWithContext(a.t.Context(), method, "http://"+a.addr+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header = a.header
	return a.client.Do(r)
}

func (a *httpAPI) call(route, body string) (status int, response string) {
	a.t.Helper()
	r, err := a.send(route, body)
	require.NoError(a.t, err)
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	require.NoError(a.t, err)
	if r.StatusCode >= 400 {
		want := "application/problem+json"
		if registryRoute.MatchString(route) {
			want = registryType
		}
		require.Equal(a.t, want, r.Header.Get("Content-Type"))
	}
	return r.StatusCode, string(b)
}

var registryRoute = regexp.MustCompile(`^\w+ /(subjects|schemas|compatibility|config|mode|exporters)`)

// want returns the response to a request, which must have this status.
func (a *httpAPI) want(status int, route, body string) string {
	a.t.Helper()
	got, response := a.call(route, body)
	require.Equal(a.t, status, got, "%s: %.1000s", route, response)
	return response
}

func decoded[T any](t testing.TB, text string) (v T) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(text), &v), "%.1000s", text)
	return v
}

type apiRecord struct {
	Topic, Key, Value string
	Partition, Offset int
}

type apiPage struct {
	Records            []apiRecord
	Cursor             string
	StartCursor        string `json:"start_cursor"`
	Scanned, Remaining int
	FilterErrors       int    `json:"filter_errors"`
	FilterError        string `json:"filter_error"`
}

func (a *httpAPI) page(path string) apiPage {
	a.t.Helper()
	return decoded[apiPage](a.t, a.want(http.StatusOK, "GET "+path, ""))
}

func (p apiPage) values() (values []string) {
	for _, r := range p.Records {
		values = append(values, r.Value)
	}
	return values
}

// put appends a record to a partition.
func (a *httpAPI) put(topic string, partition int, value string) {
	a.t.Helper()
	a.want(http.StatusOK, "POST /v1/topics/"+topic+"/records",
		fmt.Sprintf(`{"records":[{"partition":%d,"key":"k","value":%q}]}`, partition, value))
}

// stream is a response with server-sent events.
type stream struct {
	io.Closer
	in *bufio.Reader
	id string // of the last event
}

func (a *httpAPI) follow(path string) *stream {
	a.t.Helper()
	r, err := a.with("Accept", "text/event-stream").send("GET "+path, "")
	require.NoError(a.t, err)
	a.t.Cleanup(func() { _ = r.Body.Close() })
	require.Equal(a.t, http.StatusOK, r.StatusCode)
	return newStream(r, "")
}

func newStream(r *http.Response, id string) *stream {
	return &stream{r.Body, bufio.NewReader(r.Body), id}
}

// next returns the data of the next event that has some.
func (s *stream) next() (data string, err error) {
	for id := s.id; ; {
		line, err := s.in.ReadString('\n')
		if err != nil {
			return "", err
		}
		switch name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": "); name {
		case "id":
			id = value
		case "data":
			data = value
		case "":
			s.id = id
			if data != "" {
				return data, nil
			}
		}
	}
}

func (s *stream) want(t testing.TB, text string) {
	t.Helper()
	data, err := s.next()
	require.NoError(t, err)
	require.Contains(t, data, text)
}

// Each node appends, all or none, and says where.
func TestAPIAppend(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	for i, n := range c.nodes {
		a, other, topic := newAPI(t, n.addr), newAPI(t, c.nodes[(i+1)%3].addr), fmt.Sprint("t", i)
		other.want(http.StatusCreated, "POST /v1/topics",
			`{"name":"`+topic+`","partitions":1000,"settings":{"cleanup.policy":"compact"}}`)
		records := "/v1/topics/" + topic + "/records"
		require.JSONEq(t, `{"offsets":[{"partition":340,"offset":0},{"partition":7,"offset":0},{"partition":340,"offset":1}]}`, a.want(http.StatusOK, "POST "+records,
			`{"records":[{"key":"21","value":"a"},{"partition":7.0,"key_base64":"/w==","value":null,"headers":[{"key":"h","value":"é"}],"timestamp":0},{"key":"21","value":""}]}`))
		require.Contains(t, other.want(http.StatusOK, "GET "+records+"?partition=7", ""),
			`"partition":7,"offset":0,"timestamp":"1970-01-01T00:00:00.000Z","key_base64":"/w==","value":null,"headers":[{"key":"h","value":"é"}]}`)

		both := func(expected int, record string) string {
			return fmt.Sprintf(`{"appends":[{"topic":"default","expected_offset":%d,"records":[{"value":"d"}]},
				{"topic":%q,"partition":340,"expected_offset":%d,"records":[%s]}]}`, i, topic, expected, record)
		}
		require.JSONEq(t, fmt.Sprintf(`{"type":"urn:zue:problem:unexpected-offset","title":"A partition does not end at the expected offset","status":409,
			"detail":"partition 340 of %s ends at offset 2, not at 1; nothing was appended","maybe_applied":false,"end_offsets":[
			{"topic":"default","partition":0,"expected_offset":%d,"end_offset":%[2]d},{"topic":%[1]q,"partition":340,"expected_offset":1,"end_offset":2}]}`, topic, i),
			a.want(http.StatusConflict, "POST /v1/append", both(1, `{"key":"k","value":"b"}`)))
		require.Contains(t, a.want(http.StatusUnprocessableEntity, "POST /v1/append", both(2, `{"value":"no key"}`)),
			`"maybe_applied":false`)
		require.JSONEq(t, fmt.Sprintf(`{"offsets":[{"topic":"default","partition":0,"offset":%d},{"topic":%q,"partition":340,"offset":2}]}`, i, topic),
			a.want(http.StatusOK, "POST /v1/append", both(2, `{"key":"k","value":"b"}`)))
	}
}

func TestAPIRefusals(t *testing.T) {
	t.Parallel()
	addr, _, log := start(t, storage.Options{})
	a := newAPI(t, addr)
	a.want(http.StatusCreated, "POST /v1/topics",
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
		{409, "GET /v1/topics/two/records?cursor=" + a.page("/v1/topics/default/records").Cursor, ``,
			"not for these partitions"},
		{404, "GET /v1/records?topics=two,default&partition=1", ``, "default has only"},
		{409, "POST /v1/topics", `{"name":"two"}`, "topic-exists"},
		{422, "PATCH /v1/topics/two", `{"partitions":3,"settings":{"retention.ms":"soon"}}`, "retention.ms"},
		{404, "GET /v1/groups/none", ``, "does not exist"},
		{404, "GET /v1/none", ``, "openapi.json"},
		{405, "PUT /v1/topics", ``, "GET, HEAD, POST"},
		{413, "GET /v1/topics?search=" + strings.Repeat("a", 20_000), ``, "the URL and the headers"},
	} {
		require.Contains(t, a.want(c.status, c.route, c.body), c.detail)
	}
	require.Zero(t, log.EndOffset())
	require.Len(t, decoded[struct{ Partitions []any }](t, a.want(http.StatusOK, "GET /v1/topics/two", "")).Partitions, 2)
}

// A follower has all changes that the leader has acknowledged, also right after its start.
func TestAPIFollowerIsCurrent(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	n := c.followers(c.leader())[0]
	led, a := newAPI(t, c.leader().addr), newAPI(t, n.addr)
	for i := range 20 {
		topic := fmt.Sprint("t", i)
		led.want(http.StatusCreated, "POST /v1/topics", `{"name":"`+topic+`"}`)
		a.put(topic, 0, "v")
		led.want(http.StatusNoContent, "PATCH /v1/topics/"+topic, `{"partitions":8}`)
		require.Contains(t, a.want(http.StatusOK, "POST /v1/topics/"+topic+"/records", `{"records":[{"key":"a","value":""}]}`), `"partition":4`)
	}
	n.stop()
	led.want(http.StatusCreated, "POST /v1/topics", `{"name":"missed"}`)
	led.put("missed", 0, "v")
	n.start()
	status, response := newAPI(t, n.addr).call("GET /v1/topics/missed/records", "")
	require.True(t, status == http.StatusServiceUnavailable || strings.Contains(response, `"value":"v"`), response)
}

// Writers on all nodes race for the same offsets. Exactly one gets each.
func TestAPIConditionalAppendsRace(t *testing.T) {
	t.Parallel()
	const writers, events = 9, 60
	c := startCluster(t, 3, func(o *MemberOptions) { o.test.tune = fullPages })
	c.whole(0)
	newAPI(t, c.nodes[0].addr).want(http.StatusCreated, "POST /v1/topics", `{"name":"events"}`)
	var tasks sync.WaitGroup
	for i := range writers {
		a := newAPI(t, c.nodes[i%3].addr)
		tasks.Go(func() {
			for end := 0; end < events; end++ {
				status, response := a.call("POST /v1/append", fmt.Sprintf(`{"appends":[{"topic":"events","expected_offset":%d,"records":[{"value":"%[1]d"}]}]}`, end))
				if status == http.StatusConflict {
					type partitionEnd struct {
						EndOffset int `json:"end_offset"`
					}
					type conflict struct {
						EndOffsets []partitionEnd `json:"end_offsets"`
					}
					actual := decoded[conflict](t, response).EndOffsets[0].EndOffset
					assert.Greater(t, actual, end)
					end = actual - 1
				} else if status != http.StatusOK { // an election on a busy machine
					end = -1
				}
			}
		})
	}
	tasks.Wait()
	got := newAPI(t, c.nodes[1].addr).page("/v1/topics/events/records").Records
	require.Len(t, got, events)
	for i, r := range got {
		require.Equal(t, fmt.Sprint(i), r.Value)
	}
}

// The largest record passes through a follower. Its JSON is six times as long, and more than a request may have of
// memory.
func TestAPILargestRecord(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := startCluster(t, 3, func(o *MemberOptions) { o.Server.MaxMemory = 320 << 20 })
	c.whole(0)
	a := newAPI(t, c.followers(c.leader())[0].addr)
	post := func(status, size int) {
		value, err := json.Marshal(make([]byte, size))
		require.NoError(t, err)
		a.want(status, "POST /v1/topics/default/records", fmt.Sprintf(`{"records":[{"value_base64":%s}]}`, value))
	}
	const size = batch.MaxRecordBytes - 100
	post(http.StatusRequestEntityTooLarge, size+200)
	post(http.StatusOK, size)
	require.True(t, a.page("/v1/topics/default/records").Records[0].Value == string(make([]byte, size)))
	require.Contains(t, a.want(http.StatusOK, "GET /v1/topics/default/records?order=newest&cut=1", ""),
		fmt.Sprintf(`"value":"\u0000","headers":[],"size":%d}`, size))
}

// Without a quorum, an append says that it was not applied, stale reads work, and the cluster's state says why.
func TestAPIWithoutQuorum(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	led := c.leader()
	a := newAPI(t, led.addr)
	a.put("default", 0, "before")
	require.Contains(t, a.want(http.StatusOK, "GET /v1/cluster", ""), `"refusing":""`)
	for _, n := range c.followers(led) {
		n.stop()
	}
	c.eventually("a certain refusal", func() error {
		status, response := a.call("POST /v1/topics/default/records", `{"records":[{"value":"after"}]}`)
		require.Contains(t, response, fmt.Sprintf(`"maybe_applied":%t`, status == http.StatusGatewayTimeout))
		if status != http.StatusServiceUnavailable {
			return fmt.Errorf("status %d", status)
		}
		return nil
	})
	require.Equal(t, []string{"before"}, a.page("/v1/topics/default/records?stale=true").values())
	require.NotContains(t, a.want(http.StatusOK, "GET /v1/cluster", ""), `"refusing":""`)
	a.want(http.StatusOK, "GET /v1/topics?stale=true", "")
	a.want(http.StatusServiceUnavailable, "GET /v1/groups", "")
	a.want(http.StatusServiceUnavailable, "GET /v1/topics/unknown/records?stale=true", "")
}

// A follower checks permissions as the leader does. Requests of several users share the connection.
func TestAPIRights(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	offsets := kadm.Offsets{}
	offsets.AddOffset("mine", 0, 0, -1)
	offsets.AddOffset("theirs", 0, 0, -1)
	require.NoError(t, c.root.Grant(t.Context(), "User:*", api.ACL{
		Permission: api.PermissionAdmin, Pattern: "group:secret", Deny: true,
	}))
	for _, group := range []string{"g", "secret"} {
		require.NoError(t, kadm.NewClient(c.kafka("root")).CommitAllOffsets(t.Context(), group, offsets))
	}
	c.whole(c.led.Status().EndOffset)
	for _, n := range []*testNode{c.led, c.followers(c.led)[0]} {
		a := newAPI(t, n.addr)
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
			a.want(http.StatusUnauthorized, r.route, r.body)
			for _, user := range []string{"reader", "writer", "root"} {
				status, response := a.as(user).call(r.route, r.body)
				allowed := user == "root" || strings.Contains(r.allowed, user)
				require.True(t, allowed && status < 300 || !allowed && status == http.StatusForbidden, "%s as %s: %s",
					r.route, user, response)
			}
		}
		a.as("writer").want(http.StatusForbidden, "POST /v1/topics/none/records", `{`+record+`}`)
		a.as("writer").want(http.StatusForbidden, "DELETE /v1/topics/mine", "")
		for _, route := range []string{
			"DELETE /v1/groups/g", "DELETE /v1/groups/g/offsets/theirs", "POST /v1/transactions/any/abort",
		} {
			a.as("reader").want(http.StatusForbidden, route, "")
		}
		a.as("writer").want(http.StatusForbidden, "POST /v1/topics", `{"name":"new"}`)
		for _, path := range []string{"/v1/groups", "/v1/groups/g", "/v1/topics", "/v1/users"} {
			require.NotRegexp(t, "theirs|secret|root", a.as("reader").want(http.StatusOK, "GET "+path, ""))
			require.Regexp(t, "theirs|root", a.as("root").want(http.StatusOK, "GET "+path, ""))
		}
		require.Contains(t, a.as("reader").want(http.StatusOK, "GET /v1/groups/g", ""),
			`"lag_samples":[],"hidden_offsets":1`)
		key := withKey(t, n.dir, nil)
		_, response := fetch(t, "http://"+url.UserPassword(key.User, key.Password).String()+"@"+n.addr+"/v1/groups/secret")
		require.Contains(t, response, "theirs")
	}
	require.Contains(t, c.led.log.String(),
		`msg="offsets set" group=g count=1 offsets=mine/0:0 by=reader client=127.0.0.1:`)
}

// A stream ends with its token or its right, before it sends a further record.
func TestAPIStreamEndsWithItsAuthentication(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	a, ctx := newAPI(t, c.led.addr), t.Context()
	token, id, err := c.root.CreateToken(ctx, "reader", client.TokenOptions{Label: "till"})
	require.NoError(t, err)
	bearer := a.with("Authorization", "Bearer "+token)
	require.Contains(t, bearer.want(http.StatusOK, "GET /v1/users", ""), `"id":"`+id+`","label":"till"`)
	a.with("Authorization", "Bearer "+token+"x").want(http.StatusUnauthorized, "GET /v1/users", "")
	byToken, byPassword := bearer.follow("/v1/topics/mine/records?from=end"), a.as("reader").follow("/v1/topics/mine/records?from=end")

	require.NoError(t, c.root.RevokeToken(ctx, "reader", id))
	a.as("writer").put("mine", 0, "first")
	byToken.want(t, `"status":401`)
	byPassword.want(t, `"first"`)
	bearer.want(http.StatusUnauthorized, "GET /v1/users", "")

	require.NoError(t, c.root.Revoke(ctx, "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mi*"}))
	a.as("writer").put("mine", 0, "second")
	byPassword.want(t, `"status":403`)
	_, err = byPassword.next()
	require.ErrorIs(t, err, io.EOF)
}

func TestAPIOrigins(t *testing.T) {
	t.Parallel()
	const listed = "https://app.example"
	n := startCluster(t, 1, func(o *MemberOptions) { o.HTTP.Origins = []string{listed} }).nodes[0]
	for origin, want := range map[string][2]int{
		listed: {204, 200}, "https://app.example.evil": {403, 403}, "null": {403, 403},
	} {
		for i, method := range []string{"OPTIONS", "POST"} {
			r, err := newAPI(t, n.addr).with("Origin", origin).with("Content-Type", "text/plain").send(method+" /v1/topics/default/records", `{"records":[{"value":"v"}]}`)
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
	n := startCluster(t, 1, func(o *MemberOptions) { o.HTTP.ReadOnly = true }).nodes[0]
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, 0, -1)
	require.NoError(t, kadm.NewClient(kafkaClient(t, n.addr)).CommitAllOffsets(t.Context(), "g", offsets))
	a := newAPI(t, n.addr)
	changes := map[string]string{
		"POST /v1/topics/{topic}/records": `{"records":[{"value":""}]}`, "POST /v1/append": `{"appends":[{"topic":"default","records":[{"value":""}]}]}`,
		"POST /v1/topics": `{"name":"t"}`, "PATCH /v1/topics/{topic}": `{}`, "DELETE /v1/topics/{topic}": ``, "POST /v1/groups/{group}/reset": `{"to":"end"}`,
		"POST /v1/queues/{group}/redrive": `{}`, "POST /v1/queues/{group}/forget": `{}`,
		"POST /v1/queues/{group}/receive": `{"topic":"default"}`, "POST /v1/queues/{group}/acknowledge": `{"accept":["AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"]}`,
	}
	for path, methods := range decoded[struct{ Paths map[string]map[string]any }](t, a.want(http.StatusOK, "GET /v1/openapi.json", "")).Paths {
		for method := range methods {
			if route := strings.ToUpper(method) + " " + path; method != "get" {
				require.Contains(t, a.want(http.StatusForbidden, strings.NewReplacer("{topic}", "default", "{group}", "g").Replace(route), changes[route]), "read-only")
			}
		}
	}
	a.want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"end","dry_run":true}`)
}

func TestAPIListsTopics(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{Sync: storage.SyncNever()})
	var names []string
	for i := range 5000 {
		names = append(names, fmt.Sprintf("T-%04d", i))
	}
	require.NoError(t, connect(t, addr, client.Options{}).CreateTopics(t.Context(), 1, names...))
	a := newAPI(t, addr)
	a.want(http.StatusNoContent, "PATCH /v1/topics/T-2500", `{"partitions":3,"settings":{"retention.ms":"12345"}}`)
	require.Contains(t, a.want(http.StatusOK, "GET /v1/topics/T-2500", ""),
		`{"name":"retention.ms","value":"12345","default":"-1","overridden":true,`+
			`"doc":"Records are removed this long after their append, whatever their timestamps say.","unit":"milliseconds",`+
			`"values":"a number of at least 0, or -1 for no limit",`+
			`"default_meaning":"no limit","may_change":true}`)
	a.put("T-0007", 0, strings.Repeat("v", 1000))
	a.put("T-4000", 0, "v")
	a.put("T-4000", 0, "v")
	a.want(http.StatusNoContent, "DELETE /v1/topics/T-0001", "")
	for query, want := range map[string]string{
		"": "{5000 [{T-0000} {T-0002}]}", "&skip=4998": "{5000 [{T-4999} {default}]}", "&skip=9999": "{5000 []}", "&descending=true&search=t-123": "{10 [{T-1239} {T-1238}]}",
		"&sort=partitions&descending=true": "{5000 [{T-2500} {T-0000}]}", "&sort=records&descending=true": "{5000 [{T-4000} {T-0007}]}",
		"&sort=bytes&descending=true": "{5000 [{T-0007} {T-4000}]}",
	} {
		require.Equal(t, want, fmt.Sprint(decoded[struct {
			Count  int
			Topics []struct{ Name string }
		}](t, a.want(http.StatusOK, "GET /v1/topics?limit=2"+query, ""))), query)
	}
}

// A follower describes and resets groups.
func TestAPIGroups(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	a := newAPI(t, c.followers(c.leader())[0].addr)
	a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":2}`)
	a.want(http.StatusOK, "POST /v1/topics/t/records", `{"records":[{"value":"","partition":0,"timestamp":1000},{"value":"","partition":0,"timestamp":2000},
		{"value":"","partition":0,"timestamp":3000},{"value":"","partition":1,"timestamp":1000}]}`)
	const name, path = "a/b c", "/v1/groups/a%2Fb%20c"
	offsets := kadm.Offsets{}
	offsets.AddOffset("t", 0, 1, -1)
	require.NoError(t, kadm.NewClient(kafkaClient(t, c.nodes[0].addr)).CommitAllOffsets(t.Context(), name, offsets))
	require.Regexp(t, `^{"count":1,"groups":\[{"name":"a/b c","type":"classic","state":"Empty","members":0,"lag":2,`+
		`"topics":\["t"\],"lag_time":{"seconds":[\d.]+},"status":"stopped","uncommitted_partitions":1}\]}\s*$`,
		a.want(http.StatusOK, "GET /v1/groups?topic=t&search=B", ""))
	require.JSONEq(t, `{"count":0,"groups":[]}`, a.want(http.StatusOK, "GET /v1/groups?topic=default", ""))
	for to, want := range map[string][5]int{ // both offsets, and the lag, the repeated and the skipped records
		"start": {0, 0, 4, 1, 0}, "end": {3, 1, 0, 0, 3}, "1": {1, 1, 2, 0, 1}, "1970-01-01T00:00:02Z": {1, 1, 2, 0, 1},
	} {
		require.JSONEq(t, fmt.Sprintf(`{"offsets":[{"topic":"t","partition":0,"from":1,"to":%d},{"topic":"t","partition":1,"from":null,"to":%d}],
			"effect":{"lag":%d,"repeated":%d,"skipped":%d,"cleared_failed_jobs":0}}`, want[0], want[1], want[2], want[3], want[4]),
			a.want(http.StatusOK, "POST "+path+"/reset", `{"dry_run":true,"to":"`+to+`"}`))
	}
	require.Contains(t, a.want(http.StatusConflict, "POST "+path+"/reset", `{"to":"2"}`), "offset 2 of t/1")
	for _, body := range []string{`{}`, `{"to":"soon"}`, `{"to":"end","shift":1}`, `{"to":"end","share":true}`} {
		a.want(http.StatusUnprocessableEntity, "POST "+path+"/reset", body)
	}
	a.want(http.StatusNoContent, "PATCH "+path+"/settings",
		`{"settings":{"share.delivery.count.limit":"7","share.isolation.level":null}}`)
	require.Contains(t, a.want(http.StatusOK, "GET "+path+"/settings", ""), `"value":"7"`)
	a.want(http.StatusOK, "POST /v1/groups/other/reset", `{"to_group":"a/b c","create":true}`)
	require.Contains(t, a.want(http.StatusOK, "GET /v1/groups?after=b", ""), `{"count":1,"groups":[{"name":"other"`)
	a.want(http.StatusNoContent, "DELETE /v1/groups/other", "")
	require.JSONEq(t, `{"count":0,"transactions":[]}`, a.want(http.StatusOK, "GET /v1/transactions", ""))
	a.want(http.StatusNotFound, "POST /v1/transactions/none/abort", "")
	a.want(http.StatusOK, "POST "+path+"/reset", `{"to":"start"}`)
	require.Contains(t, a.want(http.StatusOK, "GET "+path, ""),
		`"lag":4,"members":[],"offsets":[{"topic":"t","partition":0,"offset":0,"end_offset":3,"lag":3,"lag_time":`)

	for kind, options := range map[string][]kgo.Opt{"classic": nil, "consumer": {kgo.ServerSideBalancer()}} {
		options = append(options, kgo.ConsumerGroup(name), kgo.ConsumeTopics("t"), kgo.ClientID("worker"),
			kgo.DisableAutoCommit())
		member := kafkaClient(t, c.nodes[0].addr, options...)
		require.NoError(t, member.PollRecords(t.Context(), 1).Err())
		require.Contains(t, a.want(http.StatusOK, "GET /v1/groups", ""),
			`"type":"`+kind+`","state":"Stable","members":1,"lag":4`)
		described := a.want(http.StatusOK, "GET "+path, "")
		require.Contains(t, described, `"type":"`+kind+`","state":"Stable"`)
		require.Regexp(t, `"lag":4,.*"client_id":"worker","host":"[^"]+","assignment":\[\{"topic":"t","partitions":\[0,1\]\}\]`, described)
		require.Contains(t, a.want(http.StatusConflict, "POST "+path+"/reset", `{"to":"end"}`), "stop them first")
		metrics := newAPI(t, c.leader().addr).want(http.StatusOK, "GET /metrics", "")
		for _, line := range []string{
			`zue_groups{state="Stable",type="` + kind + `"} 1`, `zue_groups{state="Empty",type="` + kind + `"} 0`,
			`zue_group_members{group="a/b c"} 1`, `zue_group_lag_records{group="a/b c",topic="t"} 4`,
		} {
			require.Contains(t, metrics, line+"\n")
		}
		require.NoError(t, member.LeaveGroupContext(t.Context()))
		a.want(http.StatusOK, "POST "+path+"/reset", `{"to":"start"}`)
	}
}

// The server reads pipelined requests, chunked bodies and HTTP/1.0, and never takes a body for a request.
func TestHTTPFraming(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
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
		c := dial(t, addr)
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
	n := startCluster(t, 1, func(o *MemberOptions) { o.Server.MaxConnections = 2 }).nodes[0]
	a := newAPI(t, n.addr)
	a.follow("/v1/topics/default/records")
	open := a.follow("/v1/topics/default/records")
	require.Contains(t, a.want(http.StatusServiceUnavailable, "GET /v1/topics", ""), "maximum of 2 connections")
	require.Contains(t, a.with("Accept", "text/event-stream").with("Last-Event-ID", "a").want(http.StatusOK, "GET /v1/topics/default/records", ""), "event: problem")
	a.want(http.StatusOK, "GET /readyz", "")
	require.Contains(t, a.want(http.StatusOK, "GET /metrics", ""), "zue_http_streams 2\n")
	require.NoError(t, open.Close())
	awaitHTTP(t, "http://"+n.addr+"/v1/topics", http.StatusOK, "default")
}

// A server that stops ends its streams and long polls.
func TestAPIStop(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	s := newAPI(t, n.addr).follow("/v1/topics/default/records")
	poll := dial(t, n.addr)
	_, err := io.WriteString(poll, "GET /v1/topics/default/records?wait=1m HTTP/1.1\r\nHost: localhost\r\n\r\n")
	require.NoError(t, err)
	require.NoError(t, poll.SetDeadline(time.Now().Add(patience)))
	n.stop()
	require.NotContains(t, n.log.String(), "unanswered")
	_, err = s.next()
	require.ErrorIs(t, err, io.EOF)
	response, err := io.ReadAll(poll)
	require.NoError(t, err)
	require.Contains(t, string(response), "Connection: close")
}
