package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// An append that is refused is not tried again after later appends.
func TestRefusedAppendsStayInOrder(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	require.NoError(t, led.do(to(0)).Err)
	first, second := values("first"), values("second")
	first.Batches[0].Conditional, first.Batches[0].ExpectedEnd = true, 2
	led.core.Append(first)
	led.core.Append(second)
	s.settle()
	require.NoError(t, second.Err)
	require.ErrorIs(t, first.Err, storage.ErrNotAtEnd)
}

// A deposed leader does not know the topics of its successor.
func TestDeposedLeaderRefusesNothing(t *testing.T) {
	s := startThree(t)
	old := s.nodes[0]
	for _, n := range []core.NodeID{2, 3} {
		s.cut[[2]core.NodeID{1, n}], s.cut[[2]core.NodeID{n, 1}] = true, true
	}
	s.tick([]core.NodeID{2, 3}, 40)
	for _, n := range s.nodes[1:] {
		if n.core.Status().Role == core.RoleLeader {
			n.create("a")
		}
	}
	require.Equal(t, core.RoleLeader, old.core.Status().Role)
	single, several, gathered := to(1), to(0, 1), to(1)
	gathered.Independent = true
	for _, a := range []*core.Append{single, several, gathered} {
		old.do(a)
	}
	clear(s.cut)
	s.tick(nil, 5)
	for _, a := range []*core.Append{single, several, gathered} {
		require.ErrorIs(t, a.Err, core.ErrNotLeader)
	}
}

// A refusal waits for the entries that are the reason for it. They may still get lost.
func TestRefusalWaitsForItsReason(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	s.nodes[1].held, s.nodes[2].held = true, true
	led.core.Append(values("a"))
	late := values("b")
	late.Batches[0].Conditional = true
	led.do(late)
	s.tick(nil, 2)
	require.NoError(t, late.Err)
	require.NotContains(t, s.out.String(), "append: ")
	s.nodes[1].held, s.nodes[2].held = false, false
	s.settle()
	require.ErrorIs(t, late.Err, storage.ErrNotAtEnd)
}

// If no change of an append is possible, it needs no entry.
func TestRefusedChanges(t *testing.T) {
	s := startThree(t)
	s.nodes[0].create("a")
	last := s.nodes[0].core.Status().LastIndex
	a := s.nodes[0].do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "a", Partitions: 1}, catalog.Change{Op: catalog.Delete, Name: "b"}))
	require.NoError(t, a.Err)
	require.ErrorIs(t, a.ChangeErrors[0], catalog.ErrExists)
	require.ErrorIs(t, a.ChangeErrors[1], catalog.ErrUnknown)
	require.Equal(t, last, s.nodes[0].core.Status().LastIndex)
}

// An append of one kind never becomes an entry of another kind.
func TestInvalidAppends(t *testing.T) {
	led := startThree(t).nodes[0]
	last := led.core.Status().LastIndex
	mixed, records := core.NewControl(catalog.IssueProducerID()), values("a")
	mixed.Data, mixed.Batches = records.Data, records.Batches
	for _, a := range []*core.Append{{}, core.NewChanges(), core.NewControl(catalog.AdvanceLogStarts(0)), mixed} {
		require.ErrorIs(t, led.do(a).Err, core.ErrInvalidAppend)
	}
	require.Equal(t, last, led.core.Status().LastIndex)
}

// On a nearly full disk, the commits of offsets are appended although they share an entry with other records.
func TestFullDiskRefusesBatchesOneByOne(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	led.create("a", reservedTopic)
	for _, n := range s.nodes {
		n.core.SetFreeSpace(core.SpaceForReserved)
	}
	s.settle()
	a := to(1, 2, 1, 2)
	a.Independent = true
	require.NoError(t, led.do(a).Err)
	for i, want := range []error{core.ErrDiskFull, nil, core.ErrDiskFull, nil} {
		require.Equal(t, want, a.Batches[i].Err)
	}
	require.Equal(t, []uint64{0, 2}, []uint64{led.end(1), led.end(2)})
}

// besideDuplicate returns an append with the first batch of a producer, and a batch for a partition that does not
// exist.
func besideDuplicate(t *testing.T, producer int64) *core.Append {
	again := idempotent(t, producer, 0, 10)
	unknown, body := one(7, "a")
	a := core.NewAppend([]core.Batch{again.Batches[0], unknown}, again.Data[core.Headroom(1):], body)
	a.Independent, a.Tag = true, "beside"
	return &a
}

// One client's duplicate does not let a deposed leader refuse the batch of another client.
func TestRefusalBesideDuplicateIsConfirmed(t *testing.T) {
	s := startThree(t)
	led := s.nodes[0]
	producer := led.newProducer()
	require.NoError(t, led.do(idempotent(t, producer, 0, 10)).Err)
	a := led.do(besideDuplicate(t, producer))
	require.NotZero(t, a.Copies)
	require.True(t, a.Batches[0].Duplicate)
	require.ErrorIs(t, a.Batches[1].Err, catalog.ErrUnknown)

	led.isolate()
	a = led.do(besideDuplicate(t, producer))
	s.tick(nil, 40)
	require.ErrorIs(t, a.Err, core.ErrNotLeader)
}
