package limit

import (
	"context"
	"math"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// turnsPerProcessor is the number of places that an owner has in the queue of Go's scheduler, for each processor.
	turnsPerProcessor = 16
	// MaxScans is the number of an owner's requests at a time that visit all topics or members, or search a partition. Such a
	// request is too small to wait for memory, and too long for a turn.
	MaxScans = 4
	// MaxChanges is the number of an owner's changes of topics and users at a time. The leader makes them one by one, in the
	// order of their arrival.
	MaxChanges = 2
	// maxForwarded is the number of an owner's requests that a node passes to the leader at a time.
	maxForwarded = 64
	// PartitionsPerSecond is the rate at which a user may create partitions, after the first [Plan.Partitions]. The log has
	// 2^32 numbers for partitions, and never uses one again. Without a rate, a user could use them up in an hour.
	PartitionsPerSecond = 10
	// noticeableWait is the shortest wait at a gate that counts as a limit that was reached.
	noticeableWait = time.Second
)

// Plan has the sizes of a server's limits. Memory is in bytes.
type Plan struct {
	Requests     int64 // memory of the requests of all connections
	Request      int64 // memory of the largest one, which can come on top of the others
	Appends      int64 // memory of appends in flight
	Members      int64 // memory of the members of consumer groups
	Offsets      int64 // memory of the offsets that consumer groups have committed
	Sessions     int64 // memory of the fetch sessions of Kafka's clients
	Transactions int64 // memory of transactional ids and their open transactions

	Connections, Partitions int
}

// Timeouts bound how long a server waits. Only tests change them.
type Timeouts struct {
	Frame           time.Duration // for a client that pauses within a request; also for memory, and at a gate
	Write           time.Duration // for a client to receive 256 KiB
	Unauthenticated time.Duration // for the handshake and the login of a connection
	AuthDelay       time.Duration // after a wrong password, for its answer and for other logins with the same name and origin
	Search          time.Duration // for a search by time in a partition
	Fetch           time.Duration // for reading further records into the answer to a fetch that has some
	Page            time.Duration // for reading records into a page of the HTTP API
	BackupIdle      time.Duration // between two reads of a snapshot, which keeps the disk space of removed segments
	StuckWrite      time.Duration // for the disk, before the server counts as not alive
}

// Reached counts how often clients have reached the limits that have no counter of their own.
type Reached struct {
	Connections, Busy, Members, Offsets, Partitions, Producers, Sessions, Transactions, Aborted, Unread, Panics Counter
}

// Limits has what all clients of a server share. Its fields do not change while the server runs.
type Limits struct {
	Plan     Plan
	Timeouts Timeouts
	Reached  Reached

	Requests        *Budget
	Appends         *Window
	Authentications *Quota     // connections of users
	Sessions        *Quota     // see [Meter.HoldSession]
	TimeSlices      *Semaphore // see [Meter.TakeTimeSlice]
	Scans           *Semaphore // see MaxScans
	Changes         *Semaphore // see MaxChanges
	Forwarded       *Semaphore // requests that this node passes to the leader
	Created         *Rate      // see PartitionsPerSecond

	// Stopping ends when the server begins to stop, and with it all waits that a request can do without. Aborted ends when
	// the server gives up the remaining requests. Stop and Abort end them.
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
			Frame: 30 * time.Second, Write: 30 * time.Second, Unauthenticated: 10 * time.Second, AuthDelay: 500 * time.Millisecond,
			Search: 5 * time.Second, Fetch: 2 * time.Second, Page: time.Second, BackupIdle: time.Minute, StuckWrite: 30 * time.Second,
		},
		Requests: NewBudget(p.Requests, p.Request), Appends: &Window{size: p.Appends, free: semaphore.NewWeighted(p.Appends)},
		TimeSlices: NewGate(turnsPerProcessor * runtime.GOMAXPROCS(0)), Scans: NewGate(MaxScans), Changes: NewGate(MaxChanges),
		Forwarded: NewGate(maxForwarded), Created: NewRate(PartitionsPerSecond, min(p.Partitions, math.MaxInt32)),
	}
	l.Authentications = NewQuota(int64(max(p.Connections, 2)), &l.Reached.Connections)
	l.Sessions = NewQuota(p.Sessions, &l.Reached.Sessions)
	l.Stopping, l.Stop = context.WithCancel(context.Background())
	l.Aborted, l.Abort = context.WithCancel(context.Background())
	return l
}

var errBusy = errcode.New(errcode.Overloaded, "this client has too many slow requests in progress: retry, with fewer at a time")

// Enter is like [Semaphore.Enter], and counts refusals and long waits. The error is a fault.
func (l *Limits) Enter(ctx context.Context, g *Semaphore, owner string) (leave func(), err error) {
	began := time.Now()
	leave, err = g.Enter(ctx, owner)
	if err != nil || time.Since(began) >= noticeableWait {
		l.Reached.Busy.Add()
	}
	if err != nil {
		return nil, errBusy
	}
	return leave, nil
}

// Window bounds the bytes of all appends in flight, so that the node never has to refuse one. Appends wait in the order of
// their arrival. Its methods may be called concurrently.
type Window struct {
	// Delayed counts the appends that had to wait.
	Delayed Counter

	size  int64
	taken atomic.Int64
	free  *semaphore.Weighted
}

// Take waits until an append of n bytes may begin, and returns the argument for GiveBack. If it must wait, it first calls
// beforeWait. When ctx ends, the append may begin, too.
func (w *Window) Take(ctx context.Context, n int, beforeWait func()) (held int64) {
	held = min(int64(n), w.size)
	if !w.free.TryAcquire(held) {
		w.Delayed.Add()
		beforeWait()
		if w.free.Acquire(ctx, held) != nil {
			return 0
		}
	}
	w.taken.Add(held)
	return held
}

// GiveBack ends an append.
func (w *Window) GiveBack(held int64) {
	w.taken.Add(-held)
	w.free.Release(held)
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
