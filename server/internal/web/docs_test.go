package web

import (
	_ "embed"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/quota"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/tests/harness/reference"
)

var (
	//go:embed metrics.go
	metricsSource string
	//go:embed metrics_labels.go
	labelsSource string
)

const metricsHead = `# Metrics

Each server has these metrics at ` + "`/metrics`, besides the usual `go_*` and `process_*`" + ` of Go programs.
[Monitoring](../guides/monitoring.md) has the alerts and the dashboard.
`

// docs/reference/metrics.md has each metric with its help text. A metric is compatible with the last release if it has
// the same type and labels, because an additional label changes the result of queries.
func TestMetricsReferencePage(t *testing.T) {
	st := state{limits: limit.New(limit.Plan{})}
	st.Busiest = []admin.Load{{}}
	st.BusiestUsers, st.MostRead = []*quota.Counter{{}}, []*quota.Counter{{}}
	st.Prefixes = []api.QuotaUsage{{Used: new(int64)}}
	st.groupCounts = map[*prometheus.Desc]map[string]int{}
	for _, metric := range []*prometheus.Desc{
		deadLetters, droppedJobs, failingJobs, lostRecords, uncommittedPartitions, blockedKeys, fullPartitions,
	} {
		st.groupCounts[metric] = map[string]int{"": 0}
	}
	st.dropTotals = map[share.State]uint64{share.Rejected: 0}
	st.lags = []coordinator.Lag{{Locked: 1, Partitions: []coordinator.PartitionLag{{Queue: &coordinator.QueueState{}}}}}
	st.Limits, st.Refusals = []api.LimitStatus{{}}, []api.RefusalStatus{{}}
	st.Bucket = &api.BucketStatus{Uploading: true}
	st.Uploads.Leading, st.Uploads.NewestBaseBackup = true, time.Unix(1, 0)
	st.groups = map[coordinator.GroupClass]int{{}: 0}
	st.Cluster = &api.ClusterStatus{
		Nodes: []api.NodeStatus{{Node: 2}}, Standbys: []uint16{3},
		Replicas: []api.ReplicaStatus{
			{Lag: new(uint64)}, {Node: 3, Kind: api.RoleStandby, LagSeconds: new(float64), LagBytes: new(int64)},
		},
	}
	st.Role, st.Standby = api.RoleStandby, &api.StandbyStatus{}
	m := NewMetrics("")
	m.registry.MustRegister(stateCollector(func() *state { return &st }))
	families, err := m.registry.Gather()
	require.NoError(t, err)
	page := metricsHead + reference.Header("metric", "type", "labels", "meaning")
	var facts []string
	for _, f := range families {
		if !strings.HasPrefix(f.GetName(), "zue_") {
			continue
		}
		var labels []string
		for _, l := range f.GetMetric()[0].GetLabel() {
			labels = append(labels, l.GetName())
		}
		kind := strings.ToLower(f.GetType().String())
		page += reference.Row(reference.Code(f.GetName()), kind, strings.Join(labels, ", "), f.GetHelp())
		facts = append(facts, fmt.Sprintf("%s is a %s with the labels %v", f.GetName(), kind, labels))
	}
	for _, name := range regexp.MustCompile(`"(zue_\w+)"`).FindAllStringSubmatch(metricsSource+labelsSource, -1) {
		require.Contains(t, page, "`"+name[1]+"`", "the state in this test must have a value for each metric")
	}
	reference.Check(t, "metrics.md", page)
	reference.CheckInterface(t, "metrics", facts)
}

func TestRegistryInterface(t *testing.T) {
	reference.CheckInterface(t, "registry", slices.Collect(maps.Keys(registryRoutes)))
}
