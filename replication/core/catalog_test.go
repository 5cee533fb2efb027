package core_test

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
)

// fill appends a record to each partition until the log has this number of segments.
func (n *testNode) fill(segments int, partitions ...uint32) {
	n.t.Helper()
	for len(n.log.SegmentStarts()) < segments {
		require.NoError(n.t, n.do(to(partitions...)).Err)
	}
}

// A node refuses a log of the storage library that was not converted.
func TestUnconvertedLogIsRefused(t *testing.T) {
	_, n := newSolo(t)
	n.appendByLibrary("a", "b")
	log, err := storage.Open("log", storage.Options{FS: n.disk, ManualCommit: true})
	require.NoError(t, err)
	defer log.Close()
	for _, nodes := range [][]core.Node{{{ID: 1}}, {{ID: 1}, {ID: 2}, {ID: 3}}} {
		_, err = core.New(core.Config{
			Self:          1,
			Nodes:         nodes,
			Preferred:     1,
			ElectionTicks: 10,
			ReportTicks:   5,
			TimeoutTicks:  30,
			Log:           log,
			Rand:          rand.New(rand.NewPCG(1, 1)),
		})
		require.ErrorContains(t, err, "it has no partition table")
	}
}

// A single server only serves reads if a damaged entry may have changed topics, or begins the checkpoint that it needs.
func TestSoloNodeWithDamagedCatalog(t *testing.T) {
	for name, damaged := range map[string]func(n *testNode, created uint64) uint64{
		"change":     func(_ *testNode, created uint64) uint64 { return created },
		"checkpoint": func(n *testNode, _ uint64) uint64 { return n.log.State().KeepFromIndex },
	} {
		t.Run(name, func(t *testing.T) {
			s, n := newSolo(t)
			if name == "checkpoint" {
				n.checkpoint = 2000
			}
			n.boot()
			create := n.do(core.NewChanges(catalog.Change{
				Op: catalog.Create, Name: strings.Repeat("a", 200), Partitions: 1,
			}))
			require.NoError(t, create.Err)
			for range 50 {
				require.NoError(t, n.do(to(0, 1)).Err)
				s.tick(nil, 1)
			}
			n.fill(len(n.log.SegmentStarts())+2, 0, 1)
			at := damaged(n, create.Index)
			n.stop()
			n.corrupt(at, false)
			n.boot()
			a := n.do(to(0, 1))
			require.ErrorIs(t, a.Err, core.ErrOverloaded)
			require.ErrorContains(t, a.Err, "only serves reads")
		})
	}
}

// A node loads the part of its catalog that damage has delayed from entries that are still in its log, not from entries
// that a write is about to remove.
func TestCatalogAfterRepairAndTruncation(t *testing.T) {
	s := full(t)
	led, n := s.nodes[0], s.nodes[2]
	s.cut[[2]core.NodeID{1, 2}], s.cut[[2]core.NodeID{3, 1}] = true, true
	led.held = true
	for range 5 {
		led.do(to(0)) // only node 3 keeps these records
	}
	end := n.core.Status().EndOffset
	n.stop()
	led.crash()
	led.held = false
	clear(s.cut)
	led.boot()
	s.tick(nil, 40)
	led = s.leader()
	for range 2 {
		require.NoError(t, led.do(values("1", "2", "3", "4")).Err)
	}

	n.corrupt(5, false)
	var copies *core.Message
	s.intercept = func(m *core.Message) bool {
		if m.To == n.id && m.Kind == core.KindEntries {
			copies = m
			return true
		}
		// The first write saves the term, so that the next one, which truncates the log, must wait.
		return m.To == n.id && m.Kind == core.KindRaft && m.Raft.GetType() == pb.MsgApp && n.begun == 0
	}
	n.boot()
	n.held = true
	for i := 0; copies == nil || n.core.Status().EndOffset == end; i++ {
		require.Less(t, i, 100)
		s.tick(nil, 1)
	}
	s.intercept = nil
	require.NoError(t, n.core.Step(copies))
	s.settle()
	n.held = false
	s.tick(nil, 20)
	require.NoError(t, led.do(to(0)).Err)
	s.tick(nil, 2)
	require.Equal(t, led.end(0), n.end(0))
}

// A leader that cannot read its catalog transfers its leadership, and completes all appends.
func TestLeaderWithoutCatalog(t *testing.T) {
	s := full(t)
	for _, n := range s.nodes {
		n.stop()
	}
	damaged := s.nodes[0]
	damaged.corrupt(10, false)
	s.intercept = func(m *core.Message) bool { return m.Kind == core.KindEntries }
	for _, n := range s.nodes {
		n.boot()
	}
	s.tick(nil, 40)
	if led := s.leader(); led != damaged {
		_, err := led.core.Transfer(damaged.id)
		require.NoError(t, err)
		s.tick(nil, 1)
	}
	require.Equal(t, damaged, s.leader())
	s.tick(nil, 20)
	a := damaged.do(to(0))
	s.tick(nil, 15)
	require.ErrorIs(t, a.Err, core.ErrNotLeader)
	require.NotEqual(t, damaged, s.leader())
	require.NoError(t, s.leader().do(to(0)).Err)
}

// Nodes that join a single server get its topics, even if its log has lost its beginning.
func TestJoinSingleServer(t *testing.T) {
	for _, topics := range []bool{false, true} {
		for _, truncated := range []bool{false, true} {
			s, n := newSolo(t)
			for range 100 {
				n.appendByLibrary(string(make([]byte, 500)))
			}
			if truncated {
				log, err := storage.Open("log", storage.Options{
					FS: n.disk, Executor: executor.NewManual(n.now), SegmentBytes: storage.MinSegmentBytes,
				})
				require.NoError(t, err)
				require.NoError(t, log.TruncatePrefix(log.LastPosition().Index))
				require.NotZero(t, log.FirstOffset())
				require.NoError(t, log.Close())
			}
			n.checkpoint = 1000
			n.convert()
			n.boot()
			require.NoError(t, n.do(to(0)).Err)
			if topics {
				n.create("a")
				for range 30 {
					require.NoError(t, n.do(to(0, 1)).Err)
					s.tick(nil, 1)
				}
			}
			n.grow(2, 3)
			led := s.leader()
			led.create("b")
			require.NoError(t, led.do(to(0, 1)).Err)
			s.tick(nil, 2)
			for _, m := range s.nodes {
				require.Len(t, m.core.Status().Voters, 3)
				require.True(t, m.core.Catalog().FullyLoaded())
				require.Equal(t, led.core.Catalog().List("", 10), m.core.Catalog().List("", 10))
				require.Equal(t, led.end(0), m.end(0))
				require.Equal(t, led.end(1), m.end(1))
			}
			_, err := led.core.Catalog().Usage(9)
			require.ErrorIs(t, err, catalog.ErrUnknown)
		}
	}
}

// After a clean stop, a server without syncs need not read more than the newest checkpoint.
func TestCleanStopKeepsNewestCheckpoint(t *testing.T) {
	s, n := newSolo(t)
	n.unsynced, n.checkpoint = true, 1000
	n.boot()
	for range 30 {
		require.NoError(t, n.do(to(0)).Err)
		s.tick(nil, 1)
	}
	require.Len(t, n.log.SegmentStarts(), 1, "no segment was synced")
	n.stop()
	n.boot()
	require.Greater(t, n.log.State().KeepFromIndex, uint64(20))
}

// While a log is idle, the leader appends neither checkpoints nor marks.
func TestIdleLogDoesNotGrow(t *testing.T) {
	s, n := newSolo(t)
	n.checkpoint, n.unsynced = 1000, true
	n.boot()
	n.create("a")
	n.fill(4, 0, 1)
	s.tick(nil, 300)
	_, latest := n.core.Catalog().Clock().Time()
	require.Positive(t, latest)
	last := n.core.Status().LastIndex
	s.tick(nil, 1000)
	require.Equal(t, last, n.core.Status().LastIndex)
}
