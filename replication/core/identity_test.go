package core_test

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

func TestIdentity(t *testing.T) {
	id, err := core.ReadIdentity(nil)
	require.NoError(t, err)
	require.Zero(t, id)
	_, err = core.ReadIdentity([]byte("rubbish"))
	require.ErrorIs(t, err, core.ErrState)

	s := startThree(t)
	n := s.nodes[1]
	st := n.core.Status()
	id, err = core.ReadIdentity(n.log.State().Data)
	require.NoError(t, err)
	require.Equal(t, st.Self, id.Peer)
	require.Equal(t, st.Cluster, id.Cluster)
	require.True(t, id.Member)
	require.False(t, id.Alone)
	require.Equal(t, n.core.Nodes(), id.Nodes)
	require.Len(t, id.Nodes, 3)

	// With the state of Rejoin, the node gets a new incarnation in the same cluster.
	s.nodes[0].core.Append(values("a"))
	s.settle()
	n.crash()
	n.disk = vfs.NewMem()
	log, err := storage.Open("log",
		storage.Options{FS: n.disk, ManualCommit: true, SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	require.NoError(t, log.SetState(storage.State{Data: id.Rejoin(rand.New(rand.NewPCG(1, 1)))}))
	require.NoError(t, log.Close())
	n.boot()
	s.tick(nil, 20)
	again := n.core.Status()
	require.Equal(t, core.RoleFollower, again.Role)
	require.Equal(t, st.Cluster, again.Cluster)
	require.NotEqual(t, st.Self, again.Self)
	require.EqualValues(t, 1, n.log.EndOffset())
}

func TestIdentityOfOnlyVoter(t *testing.T) {
	s := &cluster{t: t, quorum: 1, names: map[core.PeerID]string{}}
	n := &testNode{cluster: s, id: 1, disk: vfs.NewMem()}
	s.nodes = append(s.nodes, n)
	n.boot()
	s.tick(nil, 10)
	require.Equal(t, core.RoleLeader, n.core.Status().Role)
	id, err := core.ReadIdentity(n.log.State().Data)
	require.NoError(t, err)
	require.True(t, id.Alone)
}

func TestBackupState(t *testing.T) {
	s := startThree(t)
	n := s.nodes[1]
	saved := n.log.State().Data
	backup, err := core.BackupState(saved)
	require.NoError(t, err)
	_, err = core.ReadIdentity(backup)
	require.ErrorIs(t, err, core.ErrBackup)
	require.ErrorIs(t, err, core.ErrState)
	_, err = core.BackupState(backup)
	require.ErrorIs(t, err, core.ErrBackup)
	_, err = core.BackupState(nil)
	require.ErrorIs(t, err, core.ErrState, "the log was never used by a node")

	// A node does not open a backup.
	log, err := storage.Open("backup",
		storage.Options{FS: vfs.NewMem(), ManualCommit: true, SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	defer log.Close()
	require.NoError(t, log.SetState(storage.State{Data: backup, Replicated: true}))
	_, err = core.New(core.Config{
		Self:          2,
		Preferred:     1,
		Nodes:         []core.Node{{ID: 1}, {ID: 2}, {ID: 3}},
		Log:           log,
		ElectionTicks: 10,
		ReportTicks:   1,
		TimeoutTicks:  100,
		Rand:          rand.New(rand.NewPCG(1, 1)),
	})
	require.ErrorIs(t, err, core.ErrBackup)
}
