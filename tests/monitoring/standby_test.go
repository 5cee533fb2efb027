//go:build console

package monitoring

import (
	"fmt"
	"log/slog"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
)

const (
	standbyLagAlert        = "ZueStandbyLag"
	standbyCutOffAlert     = "ZueStandbyCutOff"
	standbyIncompleteAlert = "ZueStandbyIncomplete"
)

// newSceneWithStandby starts three voters, and adds node 4 as a standby.
func newSceneWithStandby(t *testing.T) (s *scene, standby *node) {
	s = (&fault{nodes: 3}).begin(t)
	standby = &node{Node: harness.NewNode(t, 4)}
	standby.options = server.MemberOptions{Dir: standby.Dir, Join: true, Self: 4}
	standby.options.Storage.Logger = slog.New(slog.NewTextHandler(standby.Log, nil))
	s.start(standby)
	s.nodes = append(s.nodes, standby)
	require.NoError(t, succeeded(s.run("cluster add", "4", standby.Address(), "--standby")))
	s.append(s.dial(client.Options{}), 10)
	s.awaitGreen()
	return s, standby
}

// requireOnlyAlerts checks that exactly these alerts fire after the metrics have stayed the same for 20 minutes.
func requireOnlyAlerts(t *testing.T, metrics samples, alerts ...string) {
	t.Helper()
	var selectors []string
	for _, name := range alerts {
		selectors = append(selectors, fmt.Sprintf("alertname=%q", name))
	}
	requireAlerts(t, metrics, metrics, 20, selectors...)
	checkAlerts(t, stretch(metrics, metrics, 20), []object{{
		"expr": fmt.Sprintf(`ALERTS{alertname!~%q}`, strings.Join(alerts, "|")), "eval_time": "20m",
	}})
}

// A standby that is down fires its own alert, and does not make the voters look degraded.
func TestStandbyIsDown(t *testing.T) {
	t.Parallel()
	s, standby := newSceneWithStandby(t)
	s.await(`zue_standby_complete.*instance="4"`, 1, 1)
	s.requireGreen()
	s.awaitOutput("cluster verify", "the same: nodes 1, 2, 3, 4")
	s.awaitOutput("status", "standby 4 is behind by 0s (0 B); its log is complete up to 2")

	standby.stop()
	s.append(s.dial(client.Options{}), 5000)
	s.await(`zue_standby_lag_bytes.*peer="4"`, 5000, math.MaxFloat64)
	s.awaitText("it is a standby, so appends continue")
	for series := range s.scrape() {
		require.NotRegexp(t, `^zue_replica_.*peer="4"`, series)
	}
	harness.Eventually(t, "verify", func() error { return succeeded(s.run("cluster verify")) })
	harness.Eventually(t, "can-stop", func() error { return succeeded(s.run("cluster can-stop", "2")) })
	request := &kmsg.DescribeClusterRequest{IncludeFencedBrokers: true, EndpointType: 1}
	described, err := request.RequestWith(t.Context(), s.kafka())
	require.NoError(t, err)
	require.Len(t, described.Brokers, 3, "Kafka's tools must not report the standby as a broker that is down")
	// Only librdkafka sees the standby as a broker. It would hang after a switch if its coordinator disappeared.
	for software, brokers := range map[string]int{"kgo": 3, "librdkafka": 4} {
		metadata, err := (&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: new("default")}}}).
			RequestWith(t.Context(), s.kafka(kgo.SoftwareNameAndVersion(software, "1")).SeedBrokers()[0])
		require.NoError(t, err)
		require.Len(t, metadata.Brokers, brokers, software)
	}

	// The next leader has never heard from the standby.
	harness.Eventually(t, "a transfer", func() error { return succeeded(s.run("cluster transfer", "0")) })
	s.awaitOutput("status", "standby 4 is behind by an unknown amount")
	requireOnlyAlerts(t, s.await(`zue_standby_overdue.*peer="4"`, 0, 0), standbyLagAlert, "ZueServerDown")
}

// A Prometheus at the second site reaches only the standby, so it cannot know whether the cluster accepts appends.
func TestStandbyIsCutOff(t *testing.T) {
	t.Parallel()
	s, standby := newSceneWithStandby(t)
	s.awaitOutput("status", "its log is complete up to 2") // the time is unknown until the first clock entry
	for _, n := range s.nodes[:3] {
		n.stop()
	}
	s.nodes = []*node{standby}
	s.awaitText("standby 4 has not heard from a leader")
	s.awaitOutput("status", "its log is complete up to 2")
	page, err := s.get(standby, "/v1/cluster")
	require.NoError(t, err)
	require.Contains(t, page, `"refusing":""`)
	_, err = s.get(standby, "/livez")
	require.NoError(t, err, "a restart does not help")
	_, err = s.get(standby, "/readyz")
	require.Error(t, err)

	// After 3 seconds without a leader, a voter would report that it refuses appends.
	metrics := s.await("zue_standby_leader_silent_seconds", 5, math.MaxFloat64)
	metrics[`zue_standby_leader_silent_seconds{job="zue",instance="4",}`] += 60
	requireOnlyAlerts(t, metrics, standbyCutOffAlert)
}

func TestStandbyAlertThresholds(t *testing.T) {
	t.Parallel()
	healthy := func() samples {
		return samples{
			`zue_standby_lag_seconds{peer="4"}`: 60, `zue_standby_last_contact_seconds{peer="4"}`: 60,
			`zue_standby_overdue{peer="4"}`: 0, `zue_standby_complete{instance="4"}`: 1,
		}
	}
	requireOnlyAlerts(t, healthy())
	for _, c := range []struct {
		series string
		value  float64
		alert  string
	}{
		{`zue_standby_lag_seconds{peer="4"}`, 61, standbyLagAlert},
		{`zue_standby_last_contact_seconds{peer="4"}`, 61, standbyLagAlert},
		{`zue_standby_overdue{peer="4"}`, 1, standbyLagAlert},
		{`zue_standby_complete{instance="4"}`, 0, standbyIncompleteAlert},
	} {
		metrics := healthy()
		metrics[c.series] = c.value
		requireOnlyAlerts(t, metrics, c.alert)
	}
}
