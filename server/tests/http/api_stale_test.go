package http_test

import (
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// A node without a quorum cannot know what the other nodes have done since. It does not claim that a list is complete,
// that a topic has ended, or that a partition, a permission or a token does not exist.
func TestAPIIsolatedNodeDoesNotGuess(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	a := servertest.NewAPI(t, c.Led.Address)
	root := a.As("root")
	otherCursor := root.Page("/v1/topics/theirs/records").Cursor
	for _, n := range c.Followers(c.Led) {
		n.Shutdown()
	}
	var requests sync.WaitGroup // each one waits for an election
	defer requests.Wait()
	unavailable := func(a *servertest.API, route, body string) {
		requests.Go(func() {
			status, response := a.Call(route, body)
			assert.Equal(t, http.StatusServiceUnavailable, status, "%s: %.200s", route, response)
		})
	}
	const records = "/v1/topics/mine/records"
	for _, path := range []string{
		"/v1/topics?", "/v1/topics/mine?", "/v1/users?", records + "?", records + "?order=newest&",
	} {
		unavailable(root, "GET "+path, "")
		requests.Go(func() {
			response, err := root.Send("GET "+path+"stale=true", "")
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
	unavailable(a.As("reader"), "POST "+records, `{"records":[{"value":""}]}`)
	unavailable(a.As("newcomer"), "GET /v1/cluster", "")
	unavailable(a.With("Authorization", "Bearer new"), "GET /v1/cluster", "")
}

// Aborted records that a cursor has passed in one partition do not hide that unread records of another partition were
// removed.
func TestAPICursorNoticesTrimBesideAbortedRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{}, fullPages)
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	producer := servertest.KafkaClient(t, addr, kgo.TransactionalID("aborted"))
	beginWithRecords(t, producer, "default", 5)
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	for i := range 3 {
		a.Put("t", 0, fmt.Sprint(i))
	}
	const path = "/v1/records?topics=t,default"
	cursor := a.Page(path + "&limit=1").Cursor
	for before, status := range []int{http.StatusOK, http.StatusOK, http.StatusConflict} {
		offsets := kadm.Offsets{}
		offsets.AddOffset("t", 0, int64(before), -1)
		_, err := kadm.NewClient(producer).DeleteRecords(t.Context(), offsets)
		require.NoError(t, err)
		a.Want(status, "GET "+path+"&cursor="+cursor, "")
	}
}

// The records that a node replays at its start are not new appends.
func TestAPINoRateAfterRestart(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	a := servertest.NewAPI(t, n.Address)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	a.Put("t", 0, "old")
	n.Shutdown()
	n.Start()
	require.Contains(t, servertest.NewAPI(t, n.Address).Want(http.StatusOK, "GET /v1/topics/t", ""),
		`"records_per_second":0,`)
}
