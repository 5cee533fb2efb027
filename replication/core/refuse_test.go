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
	first.Batches[0].Conditional, first.Batches[0].EndOffset = true, 2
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
	last := s.nodes[0].core.Status().Last
	a := s.nodes[0].do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "a", Partitions: 1}, catalog.Change{Op: catalog.Delete, Name: "b"}))
	require.NoError(t, a.Err)
	require.ErrorIs(t, a.ChangeErrors[0], catalog.ErrExists)
	require.ErrorIs(t, a.ChangeErrors[1], catalog.ErrUnknown)
	require.Equal(t, last, s.nodes[0].core.Status().Last)
}

// An append of one kind never becomes an entry of another kind.
func TestInvalidAppends(t *testing.T) {
	led := startThree(t).nodes[0]
	last := led.core.Status().Last
	mixed, records := core.NewProducerID(), values("a")
	mixed.Data, mixed.Batches = records.Data, records.Batches
	for _, a := range []*core.Append{{}, core.NewChanges(), core.NewStarts(0), mixed} {
		require.ErrorIs(t, led.do(a).Err, core.ErrInvalidAppend)
	}
	require.Equal(t, last, led.core.Status().Last)
}
