package http_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// The partitions are filled one after another, so old records follow the first new one in the log.
func TestAPISinceLeavesOutEarlierRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()}, fullPages)
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":2}`)
	now := time.Now()
	for partition := range 2 {
		for _, hours := range []time.Duration{30, 10, 20, 1} {
			a.Want(http.StatusOK, "POST /v1/topics/t/records", fmt.Sprintf(
				`{"records":[{"partition":%d,"value":"%[1]d: %d h","timestamp":%d}]}`,
				partition, hours, now.Add(-hours*time.Hour).UnixMilli()))
		}
	}
	want := []string{"0: 10 h", "0: 1 h", "1: 10 h", "1: 1 h"}
	absolute := fmt.Sprint("/v1/topics/t/records?since=", now.Add(-10*time.Hour).UnixMilli())
	const relative = "/v1/topics/t/records?since=15h"
	for _, path := range []string{absolute, relative} {
		require.Equal(t, want, a.Page(path).Values(), path)
		events := a.Follow(path)
		for _, value := range want {
			events.Want(t, value)
		}
	}
	cursor := "&cursor=" + a.Page(absolute+"&limit=2").Cursor
	require.Equal(t, want[2:], a.Page(absolute+cursor).Values())

	// The page says which time a duration has meant. The duration itself moves on, and so must not hide records from a
	// client that continues later.
	since := servertest.GetJSON[struct{ Since string }](a, relative).Since
	require.Equal(t, want[2:], a.Page("/v1/topics/t/records?since="+since+cursor).Values())
	require.Len(t, a.Page("/v1/topics/t/records?since=1s"+cursor).Records, 4)

	require.Equal(t, []string{"0: 30 h"}, a.Page(absolute+"&order=newest").Values())
}
