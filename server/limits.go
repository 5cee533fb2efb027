package server

import (
	"context"
	"math"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server/limit"
)

// docs/limits.md lists the limits, and MEMORY.md explains them.

// Bounds of [Options.MaxMemory], in bytes.
const (
	DefaultMaxMemory = 512 << 20
	MinMaxMemory     = 64 << 20
)

// minRequestMemory is enough for the largest batch, compressed and decompressed.
const minRequestMemory = 56 << 20

// memoryPlan divides Options.MaxMemory. All values are bytes. The rest is for connections, partitions and garbage.
type memoryPlan struct {
	requests int64 // of all connections
	request  int64 // the largest one, which can come on top of the others
	node     int64 // replication and storage
	appends  int64 // in flight; a part of node
	members  int64 // of consumer groups
	offsets  int64 // that consumer groups have committed
}

func planMemory(total int64) memoryPlan {
	node := max(total/4, replication.MinMemoryBytes)
	return memoryPlan{
		requests: total / 8, request: max(total/4, minRequestMemory), members: total / 16, offsets: total / 8,
		node: node, appends: int64(replication.MaxInFlightBytes(int(node))) / 4 * 3, // the rest is for entries of the node itself
	}
}

// tlsConnectionCost is the memory of a connection with TLS, as a multiple of that of a plain one.
const tlsConnectionCost = 4

// defaultConnections returns the default of Options.MaxConnections without TLS.
func defaultConnections(maxMemory int64) int {
	return int(DefaultMaxConnections * min(maxMemory, DefaultMaxMemory) / DefaultMaxMemory)
}

// limits has what the clients of a server share, and counts how often they have reached a limit.
type limits struct {
	plan      memoryPlan
	requests  *limit.Budget
	appends   *appendBudget
	logins    *limit.Quota // connections of users
	turns     *limit.Gate  // see session.takeTurn
	forwarded *limit.Gate  // requests that this node passes on to the leader
	scans     *limit.Gate  // see maxScans
	changes   *limit.Gate  // see maxChanges
	created   *limit.Rate  // partitions: see partitionsPerSecond

	connections, busy, members, offsets, partitions, producers, unread, panics limit.Counter
}

func newLimits(o *Options) *limits {
	l := &limits{plan: planMemory(o.MaxMemory)}
	l.requests = limit.NewBudget(l.plan.requests, l.plan.request)
	l.appends = &appendBudget{size: l.plan.appends, free: semaphore.NewWeighted(l.plan.appends)}
	l.logins = limit.NewQuota(int64(max(o.MaxConnections, 2)), &l.connections)
	l.turns = limit.NewGate(turnsPerProcessor * runtime.GOMAXPROCS(0))
	l.forwarded = limit.NewGate(maxForwarded)
	l.scans, l.changes = limit.NewGate(maxScans), limit.NewGate(maxChanges)
	l.created = limit.NewRate(partitionsPerSecond, min(o.MaxPartitions, math.MaxInt32))
	return l
}

// status returns how often each limit was reached.
func (l *limits) status() []wire.LimitStatus {
	const raise = ": look for a client that misbehaves, or raise --max-memory"
	var all []wire.LimitStatus
	for _, row := range []struct {
		name    string
		counter *limit.Counter
		problem string
	}{
		{"request_memory", &l.requests.Delayed, "requests have waited for memory" + raise},
		{"slow_request", &l.requests.Evicted, "slow requests were ended, because others needed their memory" + raise},
		{"unread_answers", &l.unread, "connections were closed, because their unread answers found no memory" + raise},
		{"request_size", &l.requests.TooLarge, "requests were refused, because they need too much memory" + raise},
		{"append_memory", &l.appends.delayed, "appends have waited for earlier ones: the disks or the network between the nodes are at their limit"},
		{"connections", &l.connections, "connections were refused: look for a client that does not close them, or raise --max-connections"},
		{"busy_user", &l.busy, "requests have waited for other slow requests of their user, or were refused: look for a client that floods the server"},
		{"group_memory", &l.members, "members of consumer groups were refused" + raise},
		{"offset_memory", &l.offsets, "commits of offsets were refused: delete unused consumer groups, or raise --max-memory"},
		{"partitions", &l.partitions, "new partitions were refused: delete unused topics, or raise --max-partitions"},
		{"producers", &l.producers, "active idempotent producers were forgotten, so their retries can be stored twice: use fewer producers for each partition"},
		{"panic", &l.panics, "requests have ended with a panic: please report this bug, with the stack in the server's log"},
	} {
		count, ago := row.counter.Load()
		st := wire.LimitStatus{Name: row.name, Count: count, SecondsAgo: ago.Seconds()}
		if count > 0 {
			st.Problem = row.problem
		}
		all = append(all, st)
	}
	return all
}

// appendBudget bounds the bytes of all appends in flight, so that the node never has to refuse one. Appends wait in the
// order of their arrival.
type appendBudget struct {
	size    int64
	taken   atomic.Int64
	free    *semaphore.Weighted
	delayed limit.Counter
}

// take waits until an append of n bytes may begin, and returns the argument for giveBack. If it must wait, it first calls
// beforeWait, unless that is nil. When ctx ends, the append may begin, too.
func (b *appendBudget) take(ctx context.Context, n int, beforeWait func()) (held int64) {
	held = min(int64(n), b.size)
	if !b.free.TryAcquire(held) {
		b.delayed.Add()
		if beforeWait != nil {
			beforeWait()
		}
		if b.free.Acquire(ctx, held) != nil {
			return 0
		}
	}
	b.taken.Add(held)
	return held
}

func (b *appendBudget) giveBack(held int64) {
	b.taken.Add(-held)
	b.free.Release(held)
}

// owner returns the name under which the session uses the limits: its user, or else its address.
func (c *session) owner() string {
	if name := c.identity.name; name != "" {
		return name
	}
	return c.origin
}

const (
	// maxScans is the number of an owner's requests at a time that visit all topics or members, or search a partition. Such a
	// request is too small to wait for memory, and too long for a turn.
	maxScans = 4
	// maxChanges is the number of an owner's changes of topics and users at a time. The leader makes them one by one, in the
	// order of their arrival.
	maxChanges = 2
)

var errOwnerBusy = &wire.Error{Code: wire.CodeOverloaded, Message: "this client has too many slow requests in progress: retry, with fewer at a time"}

// enter waits for a place of the session's owner at a gate. It gives up like a wait for memory, and if the client has gone.
func (c *session) enter(g *limit.Gate) (leave func(), err error) {
	if err := c.flush(); err != nil { // the answers to earlier requests must not wait
		return nil, err
	}
	c.parkBuffers()
	timeout, stop := context.WithTimeout(c.server.waits, c.server.frameTimeout)
	defer stop()
	ctx, cancel := c.watch(timeout)
	defer cancel()
	c.memory.OnEviction(cancel)
	defer c.memory.OnEviction(nil)
	return c.server.limits.enter(ctx, g, c.owner())
}

// noticeableWait is the shortest wait at a gate that counts as a limit that was reached.
const noticeableWait = time.Second

// enter is like [limit.Gate.Enter], and counts refusals and long waits.
func (l *limits) enter(ctx context.Context, g *limit.Gate, owner string) (leave func(), err error) {
	began := time.Now()
	leave, err = g.Enter(ctx, owner)
	if err != nil || time.Since(began) >= noticeableWait {
		l.busy.Add()
	}
	if err != nil {
		return nil, errOwnerBusy
	}
	return leave, nil
}

// A session begins requests for turnTime, and then needs a new turn. An owner has turnsPerProcessor places in the queue of Go's
// scheduler for each processor.
const (
	turnTime          = time.Millisecond
	turnsPerProcessor = 16
)

// takeTurn lets other goroutines run first, if the session's turn is over. Go's scheduler gives each goroutine 10 ms, so a
// thousand busy connections would otherwise delay the node's heartbeats by seconds.
func (c *session) takeTurn() {
	if time.Since(c.server.started) < c.turnEnd {
		return
	}
	_ = c.flush() // the answers to earlier requests; write keeps the error
	c.parkBuffers()
	if leave, err := c.server.limits.turns.Enter(c.server.aborted, c.owner()); err == nil {
		runtime.Gosched()
		leave()
	}
	c.turnEnd = time.Since(c.server.started) + turnTime
}
