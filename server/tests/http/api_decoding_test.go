package server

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
	"github.com/zue-log/zue/storage"
)

// addCountSchema registers an Avro record whose only field is "count".
func (a *httpAPI) addCountSchema(subject string) {
	a.t.Helper()
	const text = `{"type":"record","name":"Count","fields":[{"name":"count","type":"long"}]}`
	a.want(http.StatusOK, "POST /v1/subjects/"+subject+"/versions", fmt.Sprintf(`{"schema":%q}`, text))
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
	c := startCluster(t, 1)
	c.whole(0)
	a := newAPI(t, c.nodes[0].addr)
	const path = "/v1/topics/default/records"
	get := func(query string) string { return a.want(http.StatusOK, "GET "+path+query, "") }
	a.want(http.StatusOK, "POST "+path, `{"records":[{"key_base64":"AAAAAAE=","value_base64":"AAAAAGM="}]}`)
	require.Equal(t, get("?raw=true"), get(""), "the cluster has no schemas")
	a.want(http.StatusNotFound, "POST "+path, countRecords("1"))

	a.addCountSchema("counts")
	require.Regexp(t, `"key_schema_id":1,"key_decode_error":.*"value_schema_id":99,"value_decode_error":`, get(""))
	require.Regexp(t, `record 2 .*count.*"maybe_applied":false`,
		a.want(http.StatusUnprocessableEntity, "POST "+path, countRecords("1", `"x"`)))
	require.Len(t, a.page(path).Records, 1)

	a.want(http.StatusOK, "POST "+path, countRecords("3", "9007199254740993"))
	const large = `"value_schema_id":1,"value_decoded":{"count":9007199254740993}`
	require.Contains(t, get("?order=newest&limit=1"), large)
	require.Equal(t, []string{"\x00\x00\x00\x00\x01\x06"}, a.page(path+"?search=COUNT%22:3").values())
	require.Empty(t, a.page(path+"?search=count&raw=true").Records)
	const hasLargeCount = path + "?filter=value.count==9007199254740993"
	require.Equal(t, 2, a.page(hasLargeCount).Records[0].Offset)
	require.Contains(t, a.page(hasLargeCount).FilterError, "cannot decode the value")
	require.Empty(t, a.page(hasLargeCount+"&raw=true").Records)
	require.Contains(t, get("?offset=1&cut=7"), `"value_decoded_prefix":"{\"count","headers":[],"size":6}`)
	const jobs = `{"topic":"default","from":"start","limit":3}`
	require.Contains(t, a.want(http.StatusOK, "POST /v1/queues/a/receive", jobs), large)
	require.NotContains(t, a.want(http.StatusOK, "POST /v1/queues/b/receive?raw=true", jobs), "schema_id")

	export, _, _ := strings.Cut(get(""), `,"cursor"`)
	a.want(http.StatusOK, "POST "+path, export+"}")
	a.want(http.StatusUnprocessableEntity, "POST "+path, strings.Replace(export, `"count":3`, `"count":4`, 1)+"}")
}

func TestAPIDecodesOnlyWithPermission(t *testing.T) {
	t.Parallel()
	a := newAPI(t, startSecure(t, 1, false).led.addr)
	const path = "/v1/topics/mine/records"
	root := a.as("root")
	s := a.as("reader").follow(path + "?from=end") // before the cluster has a schema
	root.addCountSchema("counts")
	a.as("writer").want(http.StatusForbidden, "POST "+path, countRecords("1"))

	const acl = `{"principal":"User:reader","acls":[{"permission":"read","on":"subject:counts"}]}`
	for _, step := range [][2]string{{"/v1/acls", `"value_decoded":`}, {"/v1/acls/delete", `"value_decode_error":`}} {
		status, response := root.call("POST "+step[0], acl)
		require.Less(t, status, 300, response)
		root.want(http.StatusOK, "POST "+path, countRecords("1"))
		s.want(t, step[1])
	}
	require.Empty(t, a.as("reader").page(path+"?search=count").Records)
}

// A search that has no memory to decode a record must not move its cursor past that record.
func TestAPIDecodesAfterTemporaryFailure(t *testing.T) {
	t.Parallel()
	budget := limit.NewBudget(400<<10, 64<<20) // enough to read, but decoding must exceed it
	addr, _, _ := start(t, storage.Options{}, fullPages, func(o *broker.Options) {
		o.Limits.Requests = budget
		o.Limits.Timeouts.Frame = time.Second
	})
	a := newAPI(t, addr)
	a.addCountSchema("counts")
	a.put("default", 0, "count before")
	a.want(http.StatusOK, "POST /v1/topics/default/records", countRecords("3"))
	a.put("default", 0, "count after")
	hog := budget.Open("hog")
	require.NoError(t, hog.Take(t.Context(), 1<<20))

	const search = "/v1/topics/default/records?search=count"
	s := a.follow(search)
	forward, backward := a.page(search), a.page(search+"&order=newest")
	require.Equal(t, []string{"count before", "count after"}, append(forward.values(), backward.values()...))
	s.want(t, "count before")
	s.want(t, `"status":503`)
	_, err := s.next()
	require.ErrorIs(t, err, io.EOF)

	hog.Close()
	for _, cursor := range []string{forward.Cursor, s.id, backward.Cursor + "&order=newest"} {
		require.Equal(t, 1, a.page(search + "&cursor=" + cursor).Records[0].Offset)
	}
}
