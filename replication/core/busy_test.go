package core_test

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// A leader that cannot map the segments for a lagging follower continues to lead, and sends the entries later.
func TestLeaderWithoutDescriptors(t *testing.T) {
	s := startThree(t, func(n *testNode) { n.mapped = 1 })
	leader, lagging := s.nodes[0], s.nodes[2]
	lagging.isolate()
	for range 60 {
		leader.core.Append(values(string(make([]byte, 1000))))
		s.settle()
	}
	s.tick(nil, 2)
	refused := 0
	leader.disk.Inject(func(op vfs.Op, _ string) error {
		if op != vfs.OpOpen {
			return nil
		}
		refused++
		return syscall.EMFILE
	})
	clear(s.cut)
	s.tick(nil, 10)
	require.Positive(t, refused)
	require.Less(t, lagging.log.EndOffset(), uint64(60))
	require.Equal(t, core.RoleLeader, leader.core.Status().Role)
	require.Zero(t, leader.core.Status().Damage)

	leader.disk.Inject(nil)
	s.tick(nil, 40)
	require.EqualValues(t, 60, lagging.log.EndOffset())
}
