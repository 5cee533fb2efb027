package kafka

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

var flinkJob = &javaProgram{name: "flink", classes: []string{"FlinkJob"}, artifacts: []string{
	"org.apache.flink:flink-clients:2.2.1", "org.apache.flink:flink-streaming-java:2.2.1", "org.apache.flink:flink-connector-base:2.2.1",
	"org.apache.flink:flink-connector-kafka:5.0.0-2.2",
}}

func init() {
	programs = append(programs, program{
		name: "Flink", checks: "exact counts after a restart from a checkpoint, new partitions; a sink with at least once, and with exactly once",
		version: func(t *testing.T) string {
			return flinkJob.longVersion(t) + " with connector " + flinkJob.jarVersion(t, "flink-connector-kafka")
		},
	})
}

// TestFlink runs java/FlinkJob.java while leaders are killed, its topic gets more partitions, and the job restarts from
// a checkpoint. A record that the source skips or repeats would change the counts.
func TestFlink(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s, poison := newShop(t, "orders", "counts"), filepath.Join(t.TempDir(), "poison")
	flinkJob.start(t, strings.Join(s.servers, ","), poison, "AT_LEAST_ONCE", t.TempDir())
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

// TestFlinkExactlyOnce runs java/FlinkJob.java with a transactional sink. A new process commits the transactions of the
// last checkpoint again, and aborts the later ones.
func TestFlinkExactlyOnce(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s, dir := newShop(t, "orders", "counts"), t.TempDir()
	s.countExactlyOnce(func() *harness.Process {
		return flinkJob.start(t, strings.Join(s.servers, ","), "", "EXACTLY_ONCE", dir)
	})
	s.awaitCounts()
}

// counts returns the number of orders of each customer.
func (s *shop) counts() map[string]string {
	counts := map[string]string{}
	for i := range customers {
		counts[string(s.order(i).Value)] = fmt.Sprint((s.orders - i + customers - 1) / customers)
	}
	return counts
}

// awaitCounts waits until Flink has counted all orders, and a checkpoint has committed their offsets.
func (s *shop) awaitCounts() {
	s.t.Helper()
	s.awaitTable("counts", s.counts())
	flink := group{cluster: *s.cluster, name: "flink"}
	require.Equal(s.t, s.orders, flink.awaitCommitted(s.orders))
}
