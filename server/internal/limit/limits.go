package limit

import (
	"context"
	"math"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
)

const (
	// runnablePerProcessor limits how many of a user's connections may wait in Go's run queue after yielding, for each
	// processor.
	runnablePerProcessor = 16
	// MaxScans is the number of scans that a user may run at a time. A scan is a slow request that visits all topics or
	// group members, or searches a partition. It needs its own limit, because it uses too little memory to be held back
	// by the budget, and runs for longer than a time slice.
	MaxScans = 4
	// MaxChanges is the number of requests to change topics or users that one user may have in progress. The leader
	// applies them one by one, in the order of their arrival.
	MaxChanges = 2
	// maxForwarded is the number of one user's requests that a node forwards to the leader at a time.
	maxForwarded = 64
	// maxConversions is the number of users for whom a node decodes or encodes a value at a time. With a hostile schema,
	// a value of one byte can take a second and 64 MiB, which no reservation by its length covers.
	maxConversions = 2
	// PartitionsPerSecond is the rate at which a user may create partitions, after the first [Plan.Partitions]. The log
	// has 2^32 numbers for partitions, and never uses one again. Without a rate, a user could use them up in an hour.
	PartitionsPerSecond = 10
	// noticeableWait is the shortest wait for a per-user semaphore that the metrics count as reaching a limit.
	noticeableWait = time.Second
)

// Plan has the sizes of a server's limits. Memory is in bytes.
type Plan struct {
	Requests     int64 // memory of the requests of all connections
	Request      int64 // memory of the largest one, which can come on top of the others
	Appends      int64 // memory of appends in flight
	Direct       int64 // memory of the batches of direct topics that wait for the bucket
	Members      int64 // memory of the members of consumer groups
	Offsets      int64 // memory of the offsets that consumer groups have committed
	Sessions     int64 // memory of the fetch sessions of Kafka's clients
	Transactions int64 // memory of transactional ids and their open transactions
	Schemas      int64 // memory of the schema registry
	Scheduled    int64 // memory of the scheduled records that are pending

	Connections, Partitions int
	Uploads                 int // number of bundles of direct topics that are uploaded at a time
}

// Timeouts limit how long a server waits. Only tests change them.
type Timeouts struct {
	// Measure is how long one measurement of the bytes that a prefix stores may read indexes.
	Measure         time.Duration
	Frame           time.Duration // for a client that pauses within a request; also for memory and semaphores
	Write           time.Duration // for a client to receive 256 KiB
	Unauthenticated time.Duration // for a connection's TLS handshake and authentication
	AuthDelay       time.Duration // delays the response to a wrong password, and the client's next attempt
	Search          time.Duration // for a search by time in a partition
	Fetch           time.Duration // for reading further records into the response to a fetch that has some
	Page            time.Duration // for reading records into a page of the HTTP API
	BackupIdle      time.Duration // between two reads of a snapshot, which keeps the disk space of removed segments
	StuckWrite      time.Duration // for the disk, before the server counts as not alive
	Direct          time.Duration // for a write to a direct topic, from its arrival until the leader appends its stubs
	CutOff          time.Duration // for a leader, before a node stops trusting its users and their permissions
}

// Reached counts, for the status and the metrics, how often clients have run into each of the server's limits.
type Reached struct {
	Connections  Counter // number of connections
	Busy         Counter // a user's concurrent slow requests
	Direct       Counter // memory for the batches of direct topics
	Members      Counter // memory for group members
	Offsets      Counter // memory for committed offsets
	StaleOffsets Counter // the same memory: groups that have lost unused offsets
	Partitions   Counter // number of partitions
	PrefixQuota  Counter // the stored bytes that a quota allows the topics with a prefix
	Producers    Counter // number of idempotent producers
	Sessions     Counter // memory for fetch sessions
	Transactions Counter // memory for transactional ids
	Schemas      Counter // memory for the schema registry
	Scheduled    Counter // memory for scheduled records
	Aborted      Counter // number of aborted transactions whose records await removal
	Unread       Counter // memory for responses that clients do not read
	Panics       Counter // not a limit: requests that have panicked
}

// Limits holds the resource limits that all clients of a server share. Its fields do not change while the server runs.
type Limits struct {
	Plan     Plan     // the sizes of the limits
	Timeouts Timeouts // how long the server waits
	Reached  Reached  // how often clients have run into each limit

	Requests        *Budget    // memory of the requests in progress
	Appends         *Window    // bytes of the appends in flight
	UserConnections *Quota     // number of connections of each user
	Sessions        *Quota     // memory of fetch sessions
	Direct          *Quota     // memory of the batches of direct topics
	TimeSlices      *Semaphore // a user's busy connections that may wait in Go's run queue at a time
	Scans           *Semaphore // a user's concurrent slow requests, such as searches
	Changes         *Semaphore // a user's concurrent changes of topics or users
	Forwarded       *Semaphore // requests that this node passes to the leader
	Conversions     *Workers   // keys and values that are being decoded or encoded with their schemas
	Created         *Rate      // partitions that a user may create per second

	// Slow times the requests, which includes their waits for these limits. With nil, they are not timed.
	Slow *slow.Log

	// Stopping ends when the server begins to shut down, which interrupts optional waits such as long polls. Aborted
	// ends when the server gives up on the remaining requests. Stop and Abort cancel these contexts.
	Stopping, Aborted context.Context
	Stop, Abort       context.CancelFunc

	// Started is when the limits were created, with the server.
	Started time.Time
}

// New returns the limits of a server.
func New(p Plan) *Limits {
	l := &Limits{
		Plan: p, Started: time.Now(),
		Timeouts: Timeouts{
			Frame:           30 * time.Second,
			Write:           30 * time.Second,
			Unauthenticated: 10 * time.Second,
			Measure:         500 * time.Millisecond,
			AuthDelay:       500 * time.Millisecond,
			Search:          5 * time.Second,
			Fetch:           2 * time.Second,
			Page:            time.Second,
			BackupIdle:      time.Minute,
			StuckWrite:      30 * time.Second,
			Direct:          10 * time.Second,
			CutOff:          5 * time.Minute,
		},
		Requests:    NewBudget(p.Requests, p.Request),
		Appends:     &Window{size: p.Appends, free: semaphore.NewWeighted(p.Appends)},
		TimeSlices:  NewSemaphore(runnablePerProcessor * runtime.GOMAXPROCS(0)),
		Scans:       NewSemaphore(MaxScans),
		Changes:     NewSemaphore(MaxChanges),
		Forwarded:   NewSemaphore(maxForwarded),
		Conversions: NewWorkers(maxConversions),
		Created:     NewRate(PartitionsPerSecond, min(p.Partitions, math.MaxInt32)),
	}
	l.UserConnections = NewQuota(int64(max(p.Connections, 2)), &l.Reached.Connections)
	l.Sessions = NewQuota(p.Sessions, &l.Reached.Sessions)
	l.Direct = NewQuota(p.Direct, &l.Reached.Direct)
	l.Stopping, l.Stop = context.WithCancel(context.Background())
	l.Aborted, l.Abort = context.WithCancel(context.Background())
	return l
}

var errBusy = errcode.New(errcode.Overloaded,
	"this client has too many slow requests in progress: retry, with fewer at a time")

// Enter acquires a slot of a per-user semaphore for owner, a user or client address, and returns the function that
// releases it. It counts failures and long waits for the metrics. The error is an [errcode.Error].
func (l *Limits) Enter(ctx context.Context, slots *Semaphore, owner string) (leave func(), err error) {
	began := time.Now()
	leave, err = slots.Enter(ctx, owner)
	if err != nil || time.Since(began) >= noticeableWait {
		l.Reached.Busy.Add()
	}
	if err != nil {
		return nil, errBusy
	}
	return leave, nil
}

// Window bounds the bytes of all appends in flight, so that the node never has to refuse one. Appends wait in the order
// of their arrival. Its methods may be called concurrently.
type Window struct {
	// Delayed counts the appends that had to wait.
	Delayed Counter

	size  int64
	taken atomic.Int64
	free  *semaphore.Weighted
}

// Take waits until n more bytes of appends may be in flight, and returns the amount to pass to GiveBack. If it has to
// wait, it first calls beforeWait. If ctx ends, it reserves nothing and lets the append proceed.
func (w *Window) Take(ctx context.Context, n int, beforeWait func()) (reserved int64) {
	// An append that is larger than the whole limit takes all of it, or it could never proceed.
	reserved = min(int64(n), w.size)
	if !w.free.TryAcquire(reserved) {
		w.Delayed.Add()
		beforeWait()
		if w.free.Acquire(ctx, reserved) != nil {
			return 0
		}
	}
	w.taken.Add(reserved)
	return reserved
}

// GiveBack releases the bytes that Take has reserved for an append.
func (w *Window) GiveBack(reserved int64) {
	w.taken.Add(-reserved)
	w.free.Release(reserved)
}

// Taken returns the bytes of the appends in flight.
func (w *Window) Taken() int64 { return w.taken.Load() }

// Sleep waits for d, and returns nil. If ctx ends first, it returns its error.
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
