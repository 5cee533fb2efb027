package http_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// A JSON value keeps its digits and the order of its members on each route that writes or reads records.
func TestAPIJSONValues(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{}, fullPages)
	a := servertest.NewAPI(t, addr)
	const path = "/v1/topics/default/records"
	const value = `"value":{"z": 12345678901234567890.10,"a":[1e400,"<\u00e9>"]}`
	const appends = `"appends":[{"topic":"default","records":[{` + value + `}]}]`
	a.Want(http.StatusOK, "POST "+path, `{"records":[{`+value+`}]}`)
	a.Want(http.StatusOK, "POST /v1/append", `{`+appends+`}`)

	received := a.Want(http.StatusOK, "POST /v1/queues/g/receive?values=json",
		`{"topic":"default","from":"start","wait":"1m","limit":1.0}`)
	require.Contains(t, received, value)
	receipt := servertest.Decoded[struct{ Deliveries []struct{ Receipt string } }](t, received).Deliveries[0].Receipt
	a.Want(http.StatusOK, "POST /v1/queues/g/acknowledge", `{"accept":["`+receipt+`"],`+appends+`}`)

	require.Equal(t, 3, strings.Count(a.Want(http.StatusOK, "GET /v1/records?topics=default&values=json", ""), value))
	require.Equal(t, value, `"value":`+a.Page(path).Records[0].Value)

	s := a.Follow(path + "?values=json&from=end")
	a.Want(http.StatusOK, "POST "+path, "{\"records\":[{\"value\":[1,\r\n\r\n2]},{\"value\":12345}]}")
	s.Want(t, `"value":[1,2],"value_exact":"[1,\r\n\r\n2]"`)
	require.Contains(t, a.Want(http.StatusOK, "GET "+path+"?values=json&offset=4&cut=2", ""), `"value":"12"`,
		"a part of a number is not a number")

	// The server does not decode the elements of a value, so they must not count against the memory of the request.
	a.Want(http.StatusOK, "POST "+path, `{"records":[{"value":[`+strings.Repeat("0,", 1<<20)+`0]}]}`)
}

// The server refuses input that it would otherwise have to change or to ignore.
func TestAPIRefusesAmbiguousInput(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":2,"settings":{"cleanup.policy":null}}`)
	require.Contains(t, a.Want(http.StatusOK, "GET /v1/topics/t", ""), `"cleanup.policy","value":"delete"`,
		"null is not an empty string")
	check := func(a *servertest.API, want int, route, body string) {
		t.Helper()
		response, err := a.Send(route, body)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		assert.Equal(t, want, response.StatusCode, "%s %q %v", route, body, a.Header)
	}
	const post, get, one = "POST /v1/topics/t/records", "GET /v1/topics/t/records", `"records":[{"value":"é"}]`
	for route, bodies := range map[string][]string{
		post: {`{"records":[{"value":"\ud83d"}]}`, `{` + one + `,` + one + `}`, `{"Records":[{"value":""}]}`,
			`{` + one + `}]`},
		"POST /v1/append": {
			`{"appends":[{"topic":"default","expected_offset":1e-400,` + one + `}]}`,
			`{"appends":[{"topic":"default","expected_offset":7,"expected_offset":null,` + one + `}]}`,
		},
		"POST /v1/topics": {
			`{"name":"a","name":"b"}`, `{"Name":"c"}`, `{"name":"d","partitions":2.00000000000000000001}`, `{"name":"e"}{}`,
			`{"name":"f","settings":{"retention.ms":"-1","retention.ms":"1"}}`,
		},
		"PATCH /v1/topics/t":            {`{"settings":{"retention.ms":"\udc00"}}`, "{\"settings\":{\"\xff\":\"1\"}}"},
		"POST /v1/groups/g/reset":       {`{"to":"end","dry_run":true,"DRY_RUN":false}`},
		"POST /v1/queues/g/receive":     {`{"topic":"t","limit":1,"Limit":1000000}`},
		"POST /v1/queues/g/acknowledge": {`{"accept":[],"accept":[]}`},
		"POST /v1/queues/%FF/receive":   {`{"topic":"t"}`},
		"GET /v1/groups?search=%FF":     {``},
		"DELETE /v1/topics/other":       {`{"dry_run":true}`},
		post + "?partition=1":           {`{` + one + `}`},
		get + "?partition=65536":        {``},
		get + "?limit=1&limit=2":        {``},
	} {
		for _, body := range bodies {
			check(a, http.StatusBadRequest, route, body)
		}
	}
	check(a, http.StatusUnprocessableEntity, "POST /v1/append",
		`{"appends":[{"topic":"t","partition":0,"records":[{"partition":1,"value":""}]}]}`)
	check(a, http.StatusUnprocessableEntity, get+"?offset=0&from=end", ``)
	check(a.With("Accept", "text/event-stream"), http.StatusUnprocessableEntity, get+"?order=newest", ``)
	check(a.With("Accept", "text/event-stream"), http.StatusUnprocessableEntity, get+"?limit=1", ``)
	check(a.With("Content-Type", "application/json; charset=ISO-8859-1"), http.StatusUnsupportedMediaType,
		post, `{`+one+`}`)
	check(a.With("Content-Encoding", "gzip"), http.StatusUnsupportedMediaType, post, `{`+one+`}`)
	twice := a.With("Last-Event-ID", a.Page("/v1/topics/t/records").Cursor)
	twice.Header.Add("Last-Event-ID", "another")
	check(twice, http.StatusBadRequest, get, ``)
	require.Zero(t, log.EndOffset())
	check(a.With("Content-Type", `application/json; charset="UTF-8"`), http.StatusOK, post, `{`+one+`}`)
}

// A time between two milliseconds does not select the record that is older than that time.
func TestAPITimeBetweenMilliseconds(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	const between = "1970-01-01T00:00:01.0005Z"
	a.Want(http.StatusOK, "POST /v1/topics/default/records",
		`{"records":[{"value":"a","timestamp":1000},{"value":"b","timestamp":1001}]}`)
	require.Equal(t, []string{"b"}, a.Page("/v1/topics/default/records?since="+between).Values())
	createGroupAtStart(t, addr, "g")
	require.Contains(t, a.Want(http.StatusOK, "POST /v1/groups/g/reset", `{"to":"`+between+`"}`), `"to":1`)
}

func createGroupAtStart(t *testing.T, addr, group string) {
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, 0, -1)
	require.NoError(t, kadm.NewClient(servertest.KafkaClient(t, addr)).CommitAllOffsets(t.Context(), group, offsets))
}

// Browsers remove ".." from a path, even if it is escaped.
func TestAPIGroupNamedWithDots(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	createGroupAtStart(t, addr, "..")
	require.Contains(t, a.Want(http.StatusOK, "GET /v1/groups/-?name=..", ""), `"name":".."`)
	a.Want(http.StatusOK, "POST /v1/groups/-/reset?name=..", `{"to":"end"}`)
	a.Want(http.StatusUnprocessableEntity, "POST /v1/groups/other/reset?name=..", `{"to":"end"}`)
}
