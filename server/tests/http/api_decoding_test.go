package http_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// addCountSchema registers an Avro record whose only field is "count".
func addCountSchema(a *servertest.API, subject string) {
	a.T.Helper()
	const text = `{"type":"record","name":"Count","fields":[{"name":"count","type":"long"}]}`
	a.Want(http.StatusOK, "POST /v1/subjects/"+subject+"/versions", fmt.Sprintf(`{"schema":%q}`, text))
}

// countRecords returns the body of an append with the schema of the subject "counts".
func countRecords(counts ...string) string {
	var records []string
	for _, count := range counts {
		records = append(records, `{"value_subject":"counts","value_decoded":{"count":`+count+`}}`)
	}
	return `{"records":[` + strings.Join(records, ",") + `]}`
}

func TestAPIDecodesAndEncodes(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1)
	c.AwaitWhole(0)
	a := servertest.NewAPI(t, c.Nodes[0].Address)
	const path = "/v1/topics/default/records"
	get := func(query string) string { return a.Want(http.StatusOK, "GET "+path+query, "") }
	a.Want(http.StatusOK, "POST "+path, `{"records":[{"key_base64":"AAAAAAE=","value_base64":"AAAAAGM="}]}`)
	require.Equal(t, get("?raw=true"), get(""), "the cluster has no schemas")
	a.Want(http.StatusNotFound, "POST "+path, countRecords("1"))

	addCountSchema(a, "counts")
	require.Regexp(t, `"key_schema_id":1,"key_decode_error":.*"value_schema_id":99,"value_decode_error":`, get(""))
	require.Regexp(t, `record 2 .*count.*"maybe_applied":false`,
		a.Want(http.StatusUnprocessableEntity, "POST "+path, countRecords("1", `"x"`)))
	require.Len(t, a.Page(path).Records, 1)

	a.Want(http.StatusOK, "POST "+path, countRecords("3", "9007199254740993"))
	const large = `"value_schema_id":1,"value_decoded":{"count":9007199254740993}`
	require.Contains(t, get("?order=newest&limit=1"), large)
	require.Equal(t, []string{"\x00\x00\x00\x00\x01\x06"}, a.Page(path+"?search=COUNT%22:3").Values())
	require.Empty(t, a.Page(path+"?search=count&raw=true").Records)
	const hasLargeCount = path + "?filter=value.count==9007199254740993"
	require.Equal(t, 2, a.Page(hasLargeCount).Records[0].Offset)
	require.Contains(t, a.Page(hasLargeCount).FilterError, "cannot decode the value")
	require.Empty(t, a.Page(hasLargeCount+"&raw=true").Records)
	require.Contains(t, get("?offset=1&cut=7"), `"value_decoded_prefix":"{\"count","headers":[],"size":6}`)
	const jobs = `{"topic":"default","from":"start","limit":3}`
	require.Contains(t, a.Want(http.StatusOK, "POST /v1/queues/a/receive", jobs), large)
	require.NotContains(t, a.Want(http.StatusOK, "POST /v1/queues/b/receive?raw=true", jobs), "schema_id")

	export, _, _ := strings.Cut(get(""), `,"cursor"`)
	a.Want(http.StatusOK, "POST "+path, export+"}")
	a.Want(http.StatusUnprocessableEntity, "POST "+path, strings.Replace(export, `"count":3`, `"count":4`, 1)+"}")
}

func TestAPIDecodesOnlyWithPermission(t *testing.T) {
	t.Parallel()
	a := servertest.NewAPI(t, servertest.StartSecure(t, 1, false).Led.Address)
	const path = "/v1/topics/mine/records"
	root := a.As("root")
	s := a.As("reader").Follow(path + "?from=end") // before the cluster has a schema
	addCountSchema(root, "counts")
	a.As("writer").Want(http.StatusForbidden, "POST "+path, countRecords("1"))

	const acl = `{"principal":"User:reader","acls":[{"permission":"read","on":"subject:counts"}]}`
	for _, step := range [][2]string{{"/v1/acls", `"value_decoded":`}, {"/v1/acls/delete", `"value_decode_error":`}} {
		status, response := root.Call("POST "+step[0], acl)
		require.Less(t, status, 300, response)
		root.Want(http.StatusOK, "POST "+path, countRecords("1"))
		s.Want(t, step[1])
	}
	require.Empty(t, a.As("reader").Page(path+"?search=count").Records)
}

// A request keeps its schemas, its slot and its working memory from one record to the next, but not while it waits.
func TestAPIConvertsBesideWaitingStream(t *testing.T) {
	t.Parallel()
	budget := limit.NewBudget(64<<20, 64<<20)
	addr, _, _ := servertest.Start(t, storage.Options{}, fullPages, func(o *broker.Options) { o.Limits.Requests = budget })
	a := servertest.NewAPI(t, addr)
	addCountSchema(a, "counts")
	a.Register("names", `"string"`)
	const path = "/v1/topics/default/records"
	const record = `{"key_subject":"names","key_decoded":"k","value_subject":"counts","value_decoded":{"count":7}}`
	s := a.Follow(path)
	for range 2 { // the stream has the same owner, who has only one slot
		a.Want(http.StatusOK, "POST "+path, `{"records":[`+strings.Repeat(record+",", 99)+record+`]}`)
		for range 100 {
			data, err := s.Next()
			require.NoError(t, err)
			require.Regexp(t, `"key_schema_id":2,"key_decoded":"k",.*"value_schema_id":1,"value_decoded":{"count":7}`, data)
		}
	}
	require.Eventually(t, func() bool {
		taken, _ := budget.Usage()
		return taken < 128<<10
	}, time.Minute, time.Millisecond, "the working memory is released")
}

// A search that has no memory to decode a record must not move its cursor past that record.
func TestAPIDecodesAfterTemporaryFailure(t *testing.T) {
	t.Parallel()
	budget := limit.NewBudget(400<<10, 64<<20) // enough to read, but decoding must exceed it
	addr, _, _ := servertest.Start(t, storage.Options{}, fullPages, func(o *broker.Options) {
		o.Limits.Requests = budget
		o.Limits.Timeouts.Frame = time.Second
	})
	a := servertest.NewAPI(t, addr)
	addCountSchema(a, "counts")
	a.Put("default", 0, "count before")
	a.Want(http.StatusOK, "POST /v1/topics/default/records", countRecords("3"))
	a.Put("default", 0, "count after")
	hog := budget.Open("hog")
	require.NoError(t, hog.Take(t.Context(), 1<<20))

	const search = "/v1/topics/default/records?search=count"
	s := a.Follow(search)
	forward, backward := a.Page(search), a.Page(search+"&order=newest")
	require.Equal(t, []string{"count before", "count after"}, append(forward.Values(), backward.Values()...))
	s.Want(t, "count before")
	s.Want(t, `"status":503`)
	_, err := s.Next()
	require.ErrorIs(t, err, io.EOF)

	hog.Close()
	for _, cursor := range []string{forward.Cursor, s.ID, backward.Cursor + "&order=newest"} {
		require.Equal(t, 1, a.Page(search + "&cursor=" + cursor).Records[0].Offset)
	}
}
