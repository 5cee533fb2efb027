package server

import (
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/storage"
)

// A node without a quorum cannot know what the other nodes have done since. It does not claim that a list is complete,
// that a topic has ended, or that a partition, a permission or a token does not exist.
func TestAPIIsolatedNodeDoesNotGuess(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	a := newAPI(t, c.led.addr)
	root := a.as("root")
	otherCursor := root.page("/v1/topics/theirs/records").Cursor
	for _, n := range c.followers(c.led) {
		n.stop()
	}
	var requests sync.WaitGroup // each one waits for an election
	defer requests.Wait()
	unavailable := func(a *httpAPI, route, body string) {
		requests.Go(func() {
			status, response := a.call(route, body)
			assert.Equal(t, http.StatusServiceUnavailable, status, "%s: %.200s", route, response)
		})
	}
	const records = "/v1/topics/mine/records"
	for _, path := range []string{
		"/v1/topics?", "/v1/topics/mine?", "/v1/users?", records + "?", records + "?order=newest&",
	} {
		unavailable(root, "GET "+path, "")
		requests.Go(func() {
			response, err := root.send("GET "+path+"stale=true", "")
			if assert.NoError(t, err) {
				defer response.Body.Close()
				assert.Equal(t, http.StatusOK, response.StatusCode, path)
				assert.Equal(t, "true", response.Header.Get("Zue-Stale"), path)
			}
		})
	}
	unavailable(root, "GET "+records+"?stale=true&partition=99", "")
	unavailable(root, "GET "+records+"?stale=true&cursor="+otherCursor, "")
	unavailable(root, "POST "+records, `{"records":[{"partition":99,"value":""}]}`)
	unavailable(root, "PATCH /v1/topics/mine", `{}`)
	unavailable(root, "DELETE /v1/topics/new", "")
	unavailable(root, "GET /v1/groups/new", "")
	unavailable(a.as("reader"), "POST "+records, `{"records":[{"value":""}]}`)
	unavailable(a.as("newcomer"), "GET /v1/cluster", "")
	unavailable(a.with("Authorization", "Bearer new"), "GET /v1/cluster", "")
}

// Aborted records that a cursor has passed in one partition do not hide that unread records of another partition were
// removed.
func TestAPICursorNoticesTrimBesideAbortedRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{}, fullPages)
	a := newAPI(t, addr)
	a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	producer := kafkaClient(t, addr, kgo.TransactionalID("aborted"))
	beginWithRecords(t, producer, "default", 5)
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	for i := range 3 {
		a.put("t", 0, fmt.Sprint(i))
	}
	const path = "/v1/records?topics=t,default"
	cursor := a.page(path + "&limit=1").Cursor
	for before, status := range []int{http.StatusOK, http.StatusOK, http.StatusConflict} {
		offsets := kadm.Offsets{}
		offsets.AddOffset("t", 0, int64(before), -1)
		_, err := kadm.NewClient(producer).DeleteRecords(t.Context(), offsets)
		require.NoError(t, err)
		a.want(status, "GET "+path+"&cursor="+cursor, "")
	}
}

// The records that a node replays at its start are not new appends.
func TestAPINoRateAfterRestart(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	a := newAPI(t, n.addr)
	a.want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	a.put("t", 0, "old")
	n.stop()
	n.start()
	require.Contains(t, newAPI(t, n.addr).want(http.StatusOK, "GET /v1/topics/t", ""), `"records_per_second":0,`)
}
