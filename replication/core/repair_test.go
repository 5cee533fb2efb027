package core_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// corrupt flips a bit of an entry on the node's disk, in its header or in its body.
func (n *testNode) corrupt(index uint64, inHeader bool) {
	found := errors.New("found")
	err := inspect.Walk(n.disk, "log", inspect.Options{}, func(item inspect.Item) error {
		e, ok := item.(*inspect.EntryItem)
		if !ok || e.Entry.Index != index {
			return nil
		}
		at := e.Position + e.Size/2
		if inHeader {
			at = e.Position + 20
		}
		f, err := n.disk.Open(e.Path, true)
		require.NoError(n.t, err)
		var b [1]byte
		_, err = f.ReadAt(b[:], at)
		require.NoError(n.t, err)
		b[0] ^= 4
		_, err = f.WriteAt(b[:], at)
		require.NoError(n.t, err)
		require.NoError(n.t, errors.Join(f.Sync(), f.Close()))
		return found
	})
	require.ErrorIs(n.t, err, found)
}

// damage returns what a scrub of the node's log finds.
func (n *testNode) damage() []*storage.CorruptionError {
	report, err := n.log.Verify(n.t.Context(), nil)
	require.NoError(n.t, err)
	return report.Damage
}

// scrub lets the node repair the damage that a scrub finds.
func (s *cluster) scrub(n *testNode) {
	for _, d := range n.damage() {
		n.core.Damaged(d)
	}
	s.settle()
}

// full starts a cluster of three whose logs have several segments.
func full(t *testing.T) *cluster {
	s := startThree(t)
	for i := range 60 {
		s.nodes[0].core.Append(values(fmt.Sprint(i) + string(make([]byte, 1000))))
		s.settle()
	}
	s.tick(nil, 2)
	for _, n := range s.nodes {
		require.Greater(t, len(n.log.SegmentStarts()), 3)
		require.EqualValues(t, 60, n.log.EndOffset())
	}
	return s
}

func TestDamageIsRepaired(t *testing.T) {
	for name, flip := range map[string]func(n *testNode, at uint64){
		"a body":   func(n *testNode, at uint64) { n.corrupt(at, false) },
		"a header": func(n *testNode, at uint64) { n.corrupt(at, true) },
		"several in a row": func(n *testNode, at uint64) {
			n.corrupt(at, false)
			n.corrupt(at+1, true)
			n.corrupt(at+2, false)
		},
		"two in a segment": func(n *testNode, at uint64) { n.corrupt(at, true); n.corrupt(at+3, false) },
		"in several segments": func(n *testNode, at uint64) {
			n.corrupt(at, true)
			n.corrupt(at+20, false)
			n.corrupt(at+40, true)
		},
		"two neighbours": func(n *testNode, at uint64) { n.corrupt(at, true); n.corrupt(at-1, true) },
	} {
		for id := range 3 {
			t.Run(fmt.Sprintf("%s of node %d", name, id+1), func(t *testing.T) {
				s := full(t)
				n := s.nodes[id]
				before := n.core.Status()
				at, err := n.log.FindEntry(5)
				require.NoError(t, err)
				flip(n, at)
				require.NotEmpty(t, n.damage())
				s.scrub(n)
				require.Empty(t, n.damage())
				st := n.core.Status()
				require.Zero(t, st.Damage)
				require.NotZero(t, st.Repaired)
				require.Equal(t, before.Self, st.Self, "it keeps its incarnation")
				require.Equal(t, before.Term, st.Term)
				for o := range n.log.EndOffset() {
					rec, lease, err := n.log.Read(o)
					require.NoError(t, err)
					require.Contains(t, string(rec.Value), fmt.Sprint(o))
					lease.Release()
				}
				a := values("more")
				s.nodes[0].core.Append(a)
				s.settle()
				require.NoError(t, a.Err)
				require.Equal(t, 3, a.Copies)
			})
		}
	}
}

// A leader with damaged entries that a follower needs keeps leading. It repairs them with copies from the third node,
// and the follower catches up.
func TestDamagedLeaderKeepsLeading(t *testing.T) {
	for _, wiped := range []bool{false, true} {
		s := startThree(t)
		led, behind := s.nodes[0], s.nodes[2]
		behind.crash()
		for i := range 40 {
			led.core.Append(values(fmt.Sprint(i) + string(make([]byte, 1000))))
			s.settle()
		}
		term := led.core.Status().Term
		at, err := led.log.FindEntry(20)
		require.NoError(t, err)
		led.corrupt(at, false)
		led.corrupt(at+3, true)
		if wiped {
			behind.disk = vfs.NewMem()
		}
		behind.boot()
		s.tick(nil, 60)
		require.NoError(t, led.core.Err())
		require.Equal(t, core.RoleLeader, led.core.Status().Role)
		require.Equal(t, term, led.core.Status().Term)
		require.Empty(t, led.damage())
		require.EqualValues(t, 2, led.core.Status().Repaired)
		require.EqualValues(t, 40, behind.log.EndOffset())
		require.Equal(t, core.RoleFollower, behind.core.Status().Role)
	}
}

// If a member cannot send the entries, the node asks another.
func TestRepairTriesAllMembers(t *testing.T) {
	s := full(t)
	n := s.nodes[1]
	at, err := n.log.FindEntry(30)
	require.NoError(t, err)
	n.corrupt(at, false)
	s.nodes[0].corrupt(at, true)       // the leader, which is asked first, has the same damage
	s.cut[[2]core.NodeID{3, 2}] = true // responses of node 3 get lost
	s.scrub(n)
	require.Len(t, n.damage(), 1)
	s.tick(nil, 5)
	clear(s.cut)
	s.tick(nil, 40)
	require.Empty(t, n.damage())
	// The leader has found its own damage when it was asked for the entry.
	require.Empty(t, s.nodes[0].damage())
}

// A repair accepts only the original entries, whatever a member sends.
func TestRepairRejectsOtherEntries(t *testing.T) {
	s := full(t)
	n := s.nodes[1]
	at, err := n.log.FindEntry(30)
	require.NoError(t, err)
	n.corrupt(at, false)
	other := values("30" + string(make([]byte, 999)) + "x")
	forged := 0
	s.intercept = func(m *core.Message) bool {
		if m.Kind != core.KindEntries || m.From != 1 || len(m.Entries) == 0 {
			return false
		}
		forged++
		forgery := *m
		forgery.Entries = append(forgery.Entries[:0:0], m.Entries...)
		e := proto.CloneOf(m.Entries[0])
		body := other.Data[core.Headroom(1):]
		table := batch.AppendTable(nil, []batch.Row{{
			Count: 1, Length: uint32(len(body)), Checksum: batch.Checksum(body),
		}})
		sum := binary.LittleEndian.AppendUint32(nil, batch.Checksum(table))
		e.Data = slices.Concat([]byte{byte(storage.KindBatches)}, sum, sum, table, body)
		forgery.Entries[0] = e
		require.NoError(t, n.core.Step(&forgery))
		return true
	}
	s.scrub(n)
	s.tick(nil, 30)
	require.NotZero(t, forged)
	require.Empty(t, n.damage(), "the third node has a copy")
	rec, lease, err := n.log.Read(30)
	require.NoError(t, err)
	require.Equal(t, "30"+string(make([]byte, 1000)), string(rec.Value))
	lease.Release()
}

// If no member has a good copy, the damaged entry stays, and the node continues.
func TestDamageWithoutGoodCopyStays(t *testing.T) {
	s := full(t)
	n := s.nodes[1]
	at, err := n.log.FindEntry(30)
	require.NoError(t, err)
	for _, n := range s.nodes {
		n.corrupt(at, false)
	}
	s.scrub(n)
	s.tick(nil, 100)
	require.Len(t, n.damage(), 1)
	require.Zero(t, n.core.Status().Damage, "the repair is postponed")
	require.NotZero(t, n.core.Status().FailedRepairs)
	require.NoError(t, n.core.Err())
	_, _, err = n.log.Read(30)
	require.ErrorIs(t, err, storage.ErrCorrupt)
	a := values("more")
	s.nodes[0].core.Append(a)
	s.settle()
	require.NoError(t, a.Err)
}

// If a producer repeats a batch whose entry is damaged, the leader repairs the entry, and then recognises the
// duplicate.
func TestRepeatedBatchWithDamagedEntry(t *testing.T) {
	for _, inHeader := range []bool{false, true} {
		s := startThree(t)
		led := s.nodes[0]
		id := led.newProducer()
		repeated := func() *core.Append {
			body := batch.Append(nil, []batch.Record{{Value: make([]byte, 500)}}, 1)
			require.NoError(t, batch.SetProducer(body, id, 0, 0))
			return tagged(body, "repeated")
		}
		first := repeated()
		led.core.Append(first)
		s.settle()
		require.NoError(t, first.Err)
		for i := range 60 {
			led.core.Append(values(fmt.Sprint(i) + string(make([]byte, 1000))))
			s.settle()
		}
		led.corrupt(first.Index, inHeader)
		again := repeated()
		for range 20 {
			again = repeated()
			led.core.Append(again)
			s.settle()
			if again.Err == nil {
				break
			}
			require.ErrorIs(t, again.Err, core.ErrOverloaded)
			s.tick(nil, 1)
		}
		require.NoError(t, again.Err)
		require.True(t, again.Batches[0].Duplicate)
		require.Equal(t, first.Batches[0].BaseOffset, again.Batches[0].BaseOffset)
		require.NoError(t, led.core.Err())
	}
}

// A read index request returns an offset after all acknowledged records, even if the last of them is damaged when the
// node learns that it is committed.
func TestReadIndexWithDamagedEntry(t *testing.T) {
	s := startThree(t)
	led, n := s.nodes[0], s.nodes[1]
	n.crash()
	n.recent = 1 << 20 // otherwise raft would read the entry, and the node would fail
	n.boot()
	s.tick(nil, 3)
	s.intercept = func(m *core.Message) bool { // node 2 does not learn the commit index
		if m.To == n.id && m.Kind == core.KindRaft && m.Raft.Commit != nil {
			*m.Raft.Commit = min(*m.Raft.Commit, 2)
		}
		return false
	}
	first, second := values("first"), values("second")
	led.core.Append(first)
	led.core.Append(second)
	s.settle()
	require.NoError(t, second.Err)
	s.cut[[2]core.NodeID{led.id, 3}] = true
	led.held = true // so that only node 2 has the third entry
	led.core.Append(values("third"))
	s.settle()
	require.Less(t, n.core.Status().CommitIndex, second.Index)
	require.Greater(t, n.log.LastPosition().Index, second.Index)

	n.corrupt(second.Index, true)
	s.intercept = nil
	s.out.Reset()
	n.core.ReadIndex(&core.ReadIndex{})
	s.tick(nil, 3)
	require.Equal(t, fmt.Sprintf("2: read-index: end %d, <nil>\n", second.Batches[0].BaseOffset+1), s.out.String())
	require.EqualValues(t, 1, n.core.Status().Repaired)
}

// A read index request that began without a leader completes as soon as there is one, not an election timeout later.
func TestReadIndexBeforeLeader(t *testing.T) {
	s := startThree(t)
	n := s.nodes[1]
	s.intercept = func(m *core.Message) bool { return m.To == n.id }
	n.crash()
	n.boot()
	s.tick(nil, 1)
	require.Zero(t, n.core.Status().Leader)
	n.core.ReadIndex(&core.ReadIndex{})
	s.intercept = nil
	s.out.Reset()
	s.tick(nil, 3)
	require.Contains(t, s.out.String(), "2: read-index: end 0, <nil>")
}

// A read index request whose request went to the old leader asks the new one at the next tick.
func TestReadIndexAfterChangeOfLeader(t *testing.T) {
	s := startThree(t)
	n := s.nodes[2]
	s.intercept = func(m *core.Message) bool { return m.From == n.id }
	n.core.ReadIndex(&core.ReadIndex{})
	s.settle()
	s.intercept = nil
	s.out.Reset()
	_, err := s.nodes[0].core.Transfer(2)
	require.NoError(t, err)
	s.tick(nil, 3)
	require.Contains(t, s.out.String(), "3: read-index: end 0, <nil>")
}

// An entry without a good copy does not keep the other entries of its segment from being repaired.
func TestRepairContinuesAfterLostEntry(t *testing.T) {
	s := full(t)
	at, err := s.nodes[0].log.FindEntry(5)
	require.NoError(t, err)
	for _, n := range s.nodes {
		n.corrupt(at, false)
	}
	n := s.nodes[1]
	n.corrupt(at+2, false)
	s.scrub(n)
	require.Len(t, n.damage(), 1)
	require.Error(t, n.outcomes[0].Err)
}

// Each other member has only a part of a damaged range.
func TestRepairFromSeveralMembers(t *testing.T) {
	s := full(t)
	at, err := s.nodes[0].log.FindEntry(5)
	require.NoError(t, err)
	for i := range uint64(4) {
		s.nodes[0].corrupt(at+i, false)
		s.nodes[1+i%2].corrupt(at+i, false)
	}
	s.intercept = func(m *core.Message) bool { return m.Kind == core.KindFetch && m.From != 1 } // the others stay damaged
	s.scrub(s.nodes[0])
	require.Empty(t, s.nodes[0].damage())
}

// A repair or the cleaner can make the log fail while the core writes nothing. A leader must not keep leading then.
func TestNodeStopsWhenIdleLogFails(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.core.Append(values("a"))
	s.settle()
	led.disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	require.ErrorIs(t, led.log.SetState(led.log.State()), storage.ErrFailed)
	led.core.Tick()
	require.ErrorIs(t, led.core.Err(), storage.ErrFailed)
}

// The entry of an append that has timed out can still be committed. An ordinary read index request does not wait for
// it, but Drain does.
func TestDrainWaitsForATimedOutAppend(t *testing.T) {
	s := startThree(t)
	leader, late := s.nodes[0], values("late")
	s.intercept = func(m *core.Message) bool { return m.Kind == core.KindRaft && len(m.Raft.Entries) > 0 }
	leader.core.Append(late)
	s.tick(nil, 31)
	require.ErrorIs(t, late.Err, core.ErrReplicationTimeout)

	s.out.Reset()
	leader.core.ReadIndex(&core.ReadIndex{})
	leader.core.Drain(&core.ReadIndex{})
	s.tick(nil, 3)
	require.Equal(t, "1: read-index: end 0, <nil>\n", s.out.String())

	s.out.Reset()
	s.intercept = nil
	s.tick(nil, 3)
	require.Equal(t, "1: read-index: end 1, <nil>\n", s.out.String())
}
