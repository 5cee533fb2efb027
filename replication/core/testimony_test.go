package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// One node whose bucket knows an earlier cluster is enough, whether it asks for the promises or gives one.
func TestBootstrapNeedsPermissionOfEachNode(t *testing.T) {
	for held := range 3 {
		s, allowed := startThree(t), false
		s.nodes[held].mayBootstrap = func() bool { return allowed }
		for _, n := range s.nodes {
			n.crash()
			n.disk = vfs.NewMem()
		}
		for _, n := range s.nodes {
			n.boot()
		}
		s.tick(nil, 30)
		for _, n := range s.nodes {
			require.Equal(t, core.RoleWaiting, n.core.Status().Role, "a new cluster has started")
		}
		allowed = true
		s.tick(nil, 10)
		require.Equal(t, core.RoleLeader, s.nodes[0].core.Status().Role)
	}
}

func TestClusterWithChangedNodesIgnoresOtherClusters(t *testing.T) {
	s := startThree(t)
	leader, foreign := s.nodes[0].core, core.Testimony{Cluster: 2}
	require.Equal(t, core.VerdictBootstrapped, leader.Judge(foreign))
	require.NoError(t, leader.AddNode(core.Node{ID: 3, Address: "moved:1"}, ""))
	s.tick(nil, 3)
	for _, n := range s.nodes {
		require.Equal(t, core.VerdictNone, n.core.Judge(foreign))
	}
}
