package statelog

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// counter counts its records.
type counter struct {
	records int
	closed  bool
}

func (c *counter) Apply(*storage.Record) error {
	c.records++
	return nil
}

func (c *counter) Tick(time.Time) Change { return Change{} }
func (c *counter) Close()                { c.closed = true }

// manualNode has an empty topic, and leaves it to the test to complete barriers and appends.
type manualNode struct {
	*Leader[*counter]
	term, end         uint64
	refusal           error
	barriers, appends []func(error)
	read              func()
	ends              []uint64 // that the appends have required
}

func (n *manualNode) Now() time.Time           { return time.Time{} }
func (n *manualNode) Term() uint64             { return n.term }
func (n *manualNode) End() uint64              { return n.end }
func (n *manualNode) Refusal() error           { return n.refusal }
func (n *manualNode) Barrier(done func(error)) { n.barriers = append(n.barriers, done) }

func (n *manualNode) Read(_ func(*storage.Record) error, done func(uint64, error)) {
	n.read = func() { done(0, nil) }
}

func (n *manualNode) Append(_, end uint64, _ Change, done func(error)) {
	n.appends, n.ends = append(n.appends, done), append(n.ends, end)
}

var errWaiting = errors.New("no answer yet")

// answer returns a function that stores its argument in the returned error.
func answer() (*error, func(error)) {
	result := errWaiting
	return &result, func(err error) { result = err }
}

// load returns a node that leads, and its machine.
func load(t *testing.T) (*manualNode, *counter) {
	n, m := &manualNode{term: 1}, &counter{}
	n.Leader = NewLeader(n, func() *counter { return m })
	loaded, done := answer()
	n.Load(done)
	require.Nil(t, n.read, "before the barrier")
	n.barriers[0](nil)
	n.barriers = nil
	n.read()
	require.NoError(t, *loaded)
	return n, m
}

// reload loads the next machine.
func (n *manualNode) reload() {
	n.Load(func(error) {})
	n.barriers[len(n.barriers)-1](nil)
	n.read()
}

func (n *manualNode) write(t *testing.T) *error {
	result, done := answer()
	require.NoError(t, n.Write(func(*counter, time.Time) Change {
		return Change{Records: make([]storage.Record, 2), Answers: []func(error){done}}
	}))
	return result
}

func (n *manualNode) look(t *testing.T) *error {
	result, done := answer()
	require.NoError(t, n.Leader.Read(func(*counter, time.Time) {}, done))
	return result
}

func TestChangesPipeline(t *testing.T) {
	n, m := load(t)
	first, second, read := n.write(t), n.write(t), n.look(t)
	require.Equal(t, 4, m.records)
	require.Equal(t, []uint64{0, 2}, n.ends)
	n.barriers[0](nil)
	n.appends[0](nil)
	require.Equal(t, []error{nil, errWaiting, errWaiting}, []error{*first, *second, *read})
	n.appends[1](nil)
	require.Equal(t, []error{nil, nil}, []error{*second, *read})
}

// After a timeout, a later append can succeed, but the next machine may have been loaded without it.
func TestFailedAppendFailsLaterChanges(t *testing.T) {
	n, m := load(t)
	first, second, read := n.write(t), n.write(t), n.look(t)
	n.barriers[0](nil)
	n.appends[0](core.ErrReplicationTimeout)
	n.appends[1](nil)
	require.Equal(t, []error{core.ErrReplicationTimeout, errDropped, errDropped}, []error{*first, *second, *read})
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrNotLeader)
	require.True(t, m.closed)
}

func TestMachineEndsWithItsTerm(t *testing.T) {
	n, m := load(t)
	read := n.look(t)
	n.term = 3
	n.barriers[0](nil)
	require.Equal(t, errDropped, *read)
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrNotLeader)
	require.True(t, m.closed)
}

func TestKnownRefusalKeepsTheMachine(t *testing.T) {
	n, m := load(t)
	n.refusal = core.ErrDiskFull
	require.Equal(t, core.ErrDiskFull, n.Write((*counter).Tick))
	read := n.look(t)
	n.barriers[0](nil)
	require.NoError(t, *read)
	require.False(t, m.closed)
}

// The appends of a dropped machine may still get into the log. Then the first append of the next machine fails, but a later
// one could require just the end that the log has by then. Seed 1226447700 of the simulator has found this.
func TestOneAppendInFlightAfterFailure(t *testing.T) {
	n, _ := load(t)
	n.write(t)
	n.appends[0](core.ErrReplicationTimeout)
	n.reload()
	n.write(t)
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrOverloaded)

	n.appends[1](storage.ErrNotAtEnd)
	n.reload()
	n.term++ // a machine without appends proves nothing
	n.reload()
	n.write(t)
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrOverloaded)
	n.appends[2](nil)
	n.write(t)
	n.write(t)

	n.appends[3](nil)
	n.appends[4](nil)
	n.term++
	n.reload()
	n.write(t)
	n.write(t)
}

// If the late append begins a transaction, a machine that stayed would never abort it, and would refuse its commit.
func TestLateAppendDropsAnIdleMachine(t *testing.T) {
	n, _ := load(t)
	n.write(t)
	n.appends[0](core.ErrReplicationTimeout)
	n.reload()
	read := n.look(t)
	n.end = 2
	n.barriers[1](nil)
	require.Equal(t, errDropped, *read)
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrNotLeader)
}

// The machine's own append in flight can make it expect just the end that a late append has caused. Seed 1229702226 has found this.
func TestReadWaitsForTheAppendThatEndsTheDoubt(t *testing.T) {
	n, _ := load(t)
	n.write(t)
	n.appends[0](core.ErrReplicationTimeout)
	n.reload()
	read := n.look(t)
	n.write(t)
	n.end = 2
	n.barriers[1](nil)
	n.appends[1](storage.ErrNotAtEnd)
	require.ErrorIs(t, *read, storage.ErrNotAtEnd)
}

// A single server that grows into a cluster leads again at once, so an append from its last term can be committed after the next machine
// was loaded. That machine must not respond without the append. (Found by the simulator, seed 1229004008.)
func TestAppendCommittedInTheNextTerm(t *testing.T) {
	n, _ := load(t)
	n.write(t)
	n.term++
	n.reload()
	read := n.look(t)
	n.end = 2
	n.appends[0](nil)
	n.barriers[1](nil)
	require.Equal(t, errDropped, *read)
}
