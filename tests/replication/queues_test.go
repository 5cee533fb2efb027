//go:build faults

package replication

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// On full disks, a queue delivers records and takes outcomes. Results are refused, and dead letters wait for space.
func TestQueueOnFullDisks(t *testing.T) {
	t.Parallel()
	c := newSmallCluster(t)
	cl := c.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "jobs", "dead"))
	// want repeats a request until it has this status.
	want := func(status int, method, path, body string) (response []byte) {
		c.eventually(path, func() error {
			request, err := http.NewRequestWithContext(t.Context(), method, "http://"+c.leader().Address()+path,
				strings.NewReader(body))
			require.NoError(t, err)
			r, err := http.DefaultClient.Do(request)
			if err != nil {
				return err
			}
			defer r.Body.Close()
			require.False(t, status == http.StatusOK && r.StatusCode == http.StatusConflict, "the receipt is lost")
			if response, err = io.ReadAll(r.Body); err == nil && r.StatusCode != status {
				err = fmt.Errorf("%s: %s", r.Status, response)
			}
			return err
		})
		return response
	}
	want(http.StatusOK, "POST", "/v1/topics/jobs/records", `{"records":[{"value":"a"},{"value":"b"}]}`)
	want(http.StatusOK, "POST", "/v1/queues/other/receive", `{"topic":"jobs"}`)
	c.leader().ask("group", "alter", "g", "errors.deadletterqueue.topic.name=dead",
		"share.record.lock.duration.ms=600000")
	c.eventually("full disks", func() error {
		for {
			if _, err := cl.Append(t.Context(), nil, make([]byte, 50_000)); codeOf(err) == wire.CodeLogFull {
				return nil
			} else if err != nil {
				return err // on a slow machine, the leader may change
			}
		}
	})
	var got struct{ Deliveries []struct{ Receipt string } }
	require.NoError(t, json.Unmarshal(want(http.StatusOK, "POST", "/v1/queues/g/receive", `{"topic":"jobs","from":"start","limit":2}`), &got))
	require.Len(t, got.Deliveries, 2)
	const acknowledge = "/v1/queues/g/acknowledge"
	accept := fmt.Sprintf(`{"accept":[%q]`, got.Deliveries[0].Receipt)
	const result = `,"appends":[{"topic":"default","records":[{"value":"v"}]}]}`
	// An invalid receipt gets 409 until the coordinator knows that the disks are full.
	want(http.StatusInsufficientStorage, "POST", acknowledge, `{"accept":["`+strings.Repeat("A", 42)+`"]`+result)
	want(http.StatusInsufficientStorage, "POST", acknowledge, accept+result)
	want(http.StatusOK, "POST", acknowledge, accept+"}")
	want(http.StatusOK, "POST", acknowledge, fmt.Sprintf(`{"reject":[%q]}`, got.Deliveries[1].Receipt))
	require.Contains(t, string(want(http.StatusOK, "GET", "/v1/groups/g", "")), `"unwritten_dead_letters":1`)
	c.eventually("trimming", func() error {
		end, err := cl.EndOffset(t.Context())
		if err == nil {
			_, err = cl.Trim(t.Context(), end)
		}
		return err
	})
	require.Contains(t, string(want(http.StatusOK, "GET", "/v1/topics/dead/records?wait=60", "")), "rejected by client")
}
