package records_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// Only failures of the server count. tests/monitoring causes the other reasons.
func TestReasonsOfFailedAppends(t *testing.T) {
	t.Parallel()
	_, in, _ := servertest.Start(t, storage.Options{})
	fail := func(err error) (counts map[string]uint64, warnings string) {
		caller := in.Broker.System()
		caller.Append(&broker.Append{Batches: []broker.Batch{{Err: in.Broker.Error(err)}}, Done: func() {}})
		st, counts := in.Member.Status(), map[string]uint64{}
		for _, r := range st.Refusals {
			if r.Count > 0 {
				counts[r.Reason] = r.Count
			}
		}
		return counts, strings.Join(st.Warnings, "\n")
	}
	for _, err := range []error{
		catalog.ErrNoTransaction, catalog.ErrUnknown, storage.ErrTooLarge, core.ErrQuorumFailed, core.ErrNoLeader,
	} {
		counts, warnings := fail(err)
		require.Empty(t, counts, err)
		require.Empty(t, warnings, err)
	}
	counts, warnings := fail(core.ErrOverloaded)
	require.Equal(t, map[string]uint64{"overloaded": 1}, counts)
	require.Contains(t, warnings, "appends have just failed (too many appends are in flight")
}
