package cluster

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
)

func TestPrintSlowRequests(t *testing.T) {
	newest := api.SlowRequest{
		Time: time.Unix(60, 0).UTC(), Node: 1, Protocol: "kafka", Request: "Produce", Topic: "orders", TotalMillis: 412.3,
		Cause: "disk", Causes: api.SlowTimes{Queue: 2, Disk: 410, Unknown: 0.3},
		SlowClient: api.SlowClient{User: "shop", Address: "10.0.0.7:1", ClientID: "a\tb\x1b[2J"},
	}
	list := api.SlowRequests{
		Requests: []api.SlowRequest{newest, {Node: 1}},
		Nodes: []api.SlowNode{
			{Node: 1, ThresholdMillis: 250, Total: 9, LeftOut: 7}, {Node: 2, Error: "it has not responded"},
		},
	}
	var stdout, stderr strings.Builder
	a := new(cli.App)
	a.Stdout, a.Stderr = &stdout, &stderr
	require.EqualError(t, printSlowRequests(a, list, 1), "the slow requests of node 2 are missing: it has not responded")
	lines := strings.Split(strings.TrimSpace(stdout.String()), "\n")
	require.Len(t, lines, 2)
	require.Equal(t,
		`1970-01-01T00:01:00Z 1 412ms disk kafka Produce orders - shop 10.0.0.7:1 a\tb\x1b[2J disk 410ms, queue 2ms`,
		strings.Join(strings.Fields(lines[1]), " "))
	require.Contains(t, stderr.String(), "the newest 1 of 2")
	require.Contains(t, stderr.String(), "node 1 has left out 7 of its 9 slow requests")

	stdout.Reset()
	a.JSON = true
	require.Error(t, printSlowRequests(a, list, 0))
	var printed api.SlowRequests
	require.NoError(t, json.Unmarshal([]byte(stdout.String()), &printed))
	require.Equal(t, list, printed)
}
