package kafka

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var flinkJob = &javaProgram{name: "flink", classes: []string{"FlinkJob"}, artifacts: []string{
	"org.apache.flink:flink-clients:2.2.1", "org.apache.flink:flink-streaming-java:2.2.1", "org.apache.flink:flink-connector-base:2.2.1",
	"org.apache.flink:flink-connector-kafka:5.0.0-2.2",
}}

func init() {
	programs = append(programs, program{
		name: "Flink", checks: "exact counts after a restart from a checkpoint, new partitions; a sink with at least once",
		version: func(t *testing.T) string {
			return flinkJob.longVersion(t) + " with connector " + flinkJob.jarVersion(t, "flink-connector-kafka")
		},
	})
}

// TestFlink runs java/FlinkJob.java while leaders are killed, its topic gets more partitions, and the job restarts from a checkpoint.
// A record that the source skips or repeats would change the counts.
func TestFlink(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s, poison := newShop(t, "orders", "counts"), filepath.Join(t.TempDir(), "poison")
	flinkJob.start(t, strings.Join(s.servers, ","), poison)
	s.sell()
	s.awaitCounts()

	s.sell()
	s.killLeader()()
	added, err := s.admin.CreatePartitions(t.Context(), 2, "orders")
	require.NoError(t, err)
	require.NoError(t, added.Error())
	s.client = s.newClient() // knows the new partitions
	s.sell()
	s.awaitCounts()

	require.NoError(t, os.WriteFile(poison, nil, 0o600))
	s.sell()
	s.killLeader()()
	s.sell()
	s.awaitCounts()
	require.NoFileExists(t, poison)
}

// awaitCounts waits until Flink has counted all orders, and a checkpoint has committed their offsets.
func (s *shop) awaitCounts() {
	s.t.Helper()
	want := map[string]string{}
	for i := range customers {
		want[string(s.order(i).Value)] = fmt.Sprint((s.orders - i + customers - 1) / customers)
	}
	s.awaitTable("counts", want)
	flink := group{cluster: *s.cluster, name: "flink"}
	require.Equal(s.t, s.orders, flink.awaitCommitted(s.orders))
}
