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

// manualNode has an empty topic, and leaves it to the test to complete read index requests and appends.
type manualNode struct {
	*Leader[*counter]
	term, end                  uint64
	refusal                    error
	readIndexRequests, appends []func(error)
	drained                    func(error)
	read                       func()
	ends                       []uint64 // that the appends have required
}

func (n *manualNode) Now() time.Time         { return time.Time{} }
func (n *manualNode) Term() uint64           { return n.term }
func (n *manualNode) Refusal() error         { return n.refusal }
func (n *manualNode) Drain(done func(error)) { n.drained = done }
func (n *manualNode) ReadIndex(done func(error)) {
	n.readIndexRequests = append(n.readIndexRequests, done)
}

func (n *manualNode) Read(_ func(*storage.Record) error, done func(uint64, error)) {
	n.read = func() { done(n.end, nil) }
}

func (n *manualNode) Append(_, end uint64, _ Change, done func(error)) {
	n.appends, n.ends = append(n.appends, done), append(n.ends, end)
}

var errWaiting = errors.New("no response yet")

// respond returns a function that stores its argument in the returned error.
func respond() (*error, func(error)) {
	result := errWaiting
	return &result, func(err error) { result = err }
}

// load returns a node that leads, and its machine.
func load(t *testing.T) (*manualNode, *counter) {
	n, m := &manualNode{term: 1}, &counter{}
	n.Leader = NewLeader(n, func() *counter { return m })
	n.reload(t)
	return n, m
}

// reload loads the next machine.
func (n *manualNode) reload(t *testing.T) {
	n.read, n.drained = nil, nil
	loaded, done := respond()
	n.Load(done)
	require.Nil(t, n.read, "before the log is drained")
	n.drained(nil)
	n.read()
	require.NoError(t, *loaded)
}

func (n *manualNode) write(t *testing.T) *error {
	result, done := respond()
	require.NoError(t, n.Write(func(*counter, time.Time) Change {
		return Change{Records: make([]storage.Record, 2), Responses: []func(error){done}}
	}))
	return result
}

func (n *manualNode) look(t *testing.T) *error {
	result, done := respond()
	require.NoError(t, n.Leader.Read(func(*counter, time.Time) {}, done))
	return result
}

func TestChangesPipeline(t *testing.T) {
	n, m := load(t)
	first, second, read := n.write(t), n.write(t), n.look(t)
	require.Equal(t, 4, m.records)
	require.Equal(t, []uint64{0, 2}, n.ends)
	n.readIndexRequests[0](nil)
	n.appends[0](nil)
	require.Equal(t, []error{nil, errWaiting, errWaiting}, []error{*first, *second, *read})
	n.appends[1](nil)
	require.Equal(t, []error{nil, nil}, []error{*second, *read})
}

// After a timeout, a later append can succeed, but its machine was dropped.
func TestFailedAppendFailsLaterChanges(t *testing.T) {
	n, m := load(t)
	first, second, read := n.write(t), n.write(t), n.look(t)
	n.readIndexRequests[0](nil)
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
	n.readIndexRequests[0](nil)
	require.Equal(t, errDropped, *read)
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrNotLeader)
	require.True(t, m.closed)
}

func TestKnownRefusalKeepsTheMachine(t *testing.T) {
	n, m := load(t)
	n.refusal = core.ErrDiskFull
	require.Equal(t, core.ErrDiskFull, n.Write((*counter).Tick))
	read := n.look(t)
	n.readIndexRequests[0](nil)
	require.NoError(t, *read)
	require.False(t, m.closed)
}

// An append can outlast its machine. A machine that was loaded without it would, for example, deliver a record that the
// append locks.
func TestNoLoadWhileAppendsAreInFlight(t *testing.T) {
	for name, drop := range map[string]func(*manualNode){
		"a later append is refused first": func(n *manualNode) { n.appends[1](core.ErrDiskFull) },
		"a single server grows": func(n *manualNode) {
			n.term++
			n.appends[1](core.ErrNotLeader)
		},
	} {
		t.Run(name, func(t *testing.T) {
			n, _ := load(t)
			n.write(t)
			n.write(t)
			drop(n)
			loaded, done := respond()
			n.Load(done)
			require.ErrorIs(t, *loaded, core.ErrOverloaded)

			n.appends[0](nil)
			n.end = 2
			n.reload(t)
			n.write(t)
			n.write(t)
			require.Equal(t, []uint64{2, 4}, n.ends[2:])
		})
	}
}

// An append that has timed out may be committed later. If it begins a transaction, a machine without it would never
// abort that.
func TestNoLoadUntilTheLogIsDrained(t *testing.T) {
	n, _ := load(t)
	n.write(t)
	n.appends[0](core.ErrReplicationTimeout)
	loaded, done := respond()
	n.Load(done)
	n.drained(core.ErrNoLeader)
	require.ErrorIs(t, *loaded, core.ErrNoLeader)
	require.ErrorIs(t, n.Write((*counter).Tick), core.ErrNotLeader)

	n.end = 2
	n.reload(t)
	n.write(t)
	require.Equal(t, []uint64{0, 2}, n.ends)
}
