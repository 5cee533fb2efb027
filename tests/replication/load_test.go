package replication

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/history"
	"github.com/zue-log/zue/tests/harness"
)

// load is a group of clients. Each client sends one request at a time: appends, reads and read index requests. All
// responses are recorded.
type load struct {
	*cluster
	start time.Time
	stop  context.CancelFunc
	tasks sync.WaitGroup

	mu           sync.Mutex
	operations   []*history.Operation
	read         map[uint64]string // values that readers got, by offset
	acked        int
	maybeApplied int            // number of appends that may have been applied
	failures     map[string]int // their errors, with counts
	lastAck      time.Time
	longest      time.Duration // the longest time between two acknowledgements
}

// startLoad starts the clients.
func (c *cluster) startLoad(clients int) *load {
	c.t.Helper()
	ctx, stop := context.WithCancel(c.t.Context())
	l := &load{
		cluster:  c,
		start:    time.Now(),
		stop:     stop,
		read:     map[uint64]string{},
		failures: map[string]int{},
		lastAck:  time.Now(),
	}
	for id := range clients {
		cl := c.dial()
		l.tasks.Go(func() { l.run(ctx, id, cl) })
	}
	c.t.Cleanup(func() {
		stop()
		l.tasks.Wait()
	})
	return l
}

// called records the call of an operation, and returned records its response.
func (l *load) called(o *history.Operation) *history.Operation {
	l.mu.Lock()
	defer l.mu.Unlock()
	o.Called = time.Since(l.start)
	l.operations = append(l.operations, o)
	return o
}

func (l *load) returned(o *history.Operation, offset uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	o.Offset, o.Returned = offset, time.Since(l.start)
	if o.Kind == history.Append {
		l.acked++
		now := time.Now()
		l.longest = max(l.longest, now.Sub(l.lastAck))
		l.lastAck = now
	}
}

// run runs one client.
func (l *load) run(ctx context.Context, id int, c *client.Client) {
	rng := rand.New(rand.NewPCG(uint64(id), 1))
	for i := 0; ctx.Err() == nil; i++ {
		switch n := rng.IntN(10); {
		case n < 7:
			l.append(ctx, c, id, fmt.Sprintf("%d/%d", id, i))
		case n < 9:
			l.readSome(ctx, id, rng)
		default:
			o := l.called(&history.Operation{Client: id, Kind: history.ReadIndex})
			if end, err := c.EndOffset(ctx); err == nil {
				l.returned(o, end)
			}
		}
	}
}

// append appends a value, and returns whether it was acknowledged.
func (l *load) append(ctx context.Context, c *client.Client, id int, value string) bool {
	o := l.called(&history.Operation{Client: id, Kind: history.Append, Values: []string{value}})
	offset, err := c.Append(ctx, nil, []byte(value))
	if err == nil {
		l.returned(o, offset)
		return true
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	o.Rejected = errors.Is(err, client.ErrNotApplied)
	if !o.Rejected {
		l.maybeApplied++
		l.failures[err.Error()]++
	}
	return false
}

// appendAll appends values, one after the other. A busy machine causes elections, so an append can fail. It may be in
// the log then, so the next attempt has a longer value.
func (l *load) appendAll(values ...string) {
	l.t.Helper()
	c := l.dial()
	for _, v := range values {
		l.eventually("an acknowledgement", func() error {
			if l.append(l.t.Context(), c, -1, v) {
				return nil
			}
			v += "+"
			return errors.New("the append has failed")
		})
	}
}

// readSome reads a random acknowledged offset from a random node.
func (l *load) readSome(ctx context.Context, id int, rng *rand.Rand) {
	l.mu.Lock()
	acked := l.acked
	l.mu.Unlock()
	if acked == 0 {
		return
	}
	n := l.nodes[rng.IntN(len(l.nodes))]
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	c, err := client.Dial(ctx, []string{n.Address()}, client.Options{NoRetry: true})
	if err != nil {
		return // the node is down
	}
	defer c.Close()
	offset := uint64(rng.IntN(acked))
	o := l.called(&history.Operation{Client: id, Kind: history.Read})
	rec, err := c.Read(ctx, offset)
	if err != nil {
		return
	}
	l.returned(o, offset)
	l.mu.Lock()
	defer l.mu.Unlock()
	if was, ok := l.read[offset]; ok && was != string(rec.Value) {
		l.t.Errorf("reads of offset %d returned %q and %q", offset, was, rec.Value)
	}
	l.read[offset] = string(rec.Value)
}

// acknowledged returns the number of acknowledged appends.
func (l *load) acknowledged() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.acked
}

// waitAppends waits until n more appends are acknowledged.
func (l *load) waitAppends(n int) {
	l.t.Helper()
	harness.AwaitCount(l.t, "acknowledged appends", l.acknowledged()+n, l.acknowledged)
}

// check stops the clients and restores the cluster. It checks that all nodes have the same records, and that all
// responses were correct.
func (l *load) check() {
	l.t.Helper()
	l.stop()
	l.tasks.Wait()
	l.network.Heal()
	for _, n := range l.nodes {
		if n.Process == nil {
			n.Start()
		}
	}
	end := l.waitEqual() // appends without a response may still be applied
	want := l.nodes[0].valuesBelow(end)
	for _, n := range l.nodes[1:] {
		require.Equal(l.t, want, n.valuesBelow(end), "node %d", n.ID)
	}
	where := map[string]uint64{}
	for i, v := range want {
		if at, ok := where[v]; ok {
			l.t.Errorf("%q is at offset %d and at offset %d", v, at, i)
		}
		where[v] = uint64(i)
	}
	for offset, v := range l.read {
		require.Equal(l.t, want[offset], v, "a read of offset %d returned another value", offset)
	}
	confirmed, err := history.Check(l.operations, where, time.Minute)
	require.NoError(l.t, err)
	l.t.Logf("%d records, %d acknowledged, %d maybe applied, %d operations, linearizable (confirmed by porcupine: %t); longest pause between acknowledgements %v",
		end, l.acked, l.maybeApplied, len(l.operations), confirmed, l.longest.Round(time.Millisecond))
}

// codeOf returns the code of a server's error, or 0 for other errors.
func codeOf(err error) wire.Code {
	var refusal *wire.Error
	if errors.As(err, &refusal) {
		return refusal.Code
	}
	return 0
}
