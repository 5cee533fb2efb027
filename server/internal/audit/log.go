package audit

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

const (
	// DefaultInterval is the time between two calls of [Log.Flush] outside tests.
	DefaultInterval = 5 * time.Second
	// commitTimeout is how long a Rescue or a shutdown waits for the commit of audit records.
	commitTimeout = 2 * time.Second
	// maxPostponedBytes limits the records of changes that wait until the cluster accepts appends again.
	maxPostponedBytes = 4 << 20

	// Each user's budget for the records of each kind of change, in stored bytes. A single change takes about 600.
	auditBurstBytes     = 4 << 20
	auditBytesPerSecond = 256
	// The smaller budget applies while the disks are full, or the audit topic takes more than a tenth of the disk.
	reserveBurstBytes     = 32 << 10
	reserveBytesPerSecond = 1
)

// Store is the cluster's log, in which a [Log] keeps its records. Its errors are of type [errcode.Error].
type Store interface {
	// Append commits records if this node is the leader, and Send does so from any node.
	Append(ctx context.Context, records Batch) error
	Send(ctx context.Context, records Batch) error
	// DiskFull reports whether this node leads, and refuses the records of users for lack of space.
	DiskFull() bool
	// TooLarge reports whether the records of changes take more than a tenth of the disk.
	TooLarge() bool
	// Error converts an error of the replication or storage layer to the one that a client gets.
	Error(err error) error
}

// Log is a node's state of the audit log. Its methods may be called concurrently.
type Log struct {
	// Tally counts authentications, refusals and routine changes.
	Tally Tally

	store  Store
	node   uint16
	logger *slog.Logger

	budget, reserveBudget *limit.Rate

	flushing          sync.Mutex // held by the one goroutine that may remove batches from the queues
	changes, accesses queue
	taken             []Record // from the tally; accesses holds the last of them, or none
	takenAt           time.Time

	written, lost, refusedChanges atomic.Uint64 // see Stats
}

// NewLog returns the audit log of a node.
func NewLog(store Store, node uint16, logger *slog.Logger) *Log {
	return &Log{
		store:         store,
		node:          node,
		logger:        logger,
		budget:        limit.NewRate(auditBytesPerSecond, auditBurstBytes),
		reserveBudget: limit.NewRate(reserveBytesPerSecond, reserveBurstBytes),
	}
}

// queue holds batches until they are committed.
type queue struct {
	mu             sync.Mutex
	batches        []Batch
	records, bytes atomic.Int64
}

func (q *queue) add(batches []Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, b := range batches {
		q.batches = append(q.batches, b)
		q.records.Add(int64(b.Count))
		q.bytes.Add(int64(len(b.Body)))
	}
}

// Stats are a node's metrics of the audit log. All but Pending count since the node's start.
type Stats struct {
	Written        uint64 // records that the node has committed as the leader
	Pending        int64  // records that wait until the cluster accepts them
	Lost           uint64 // records that are only in the log output
	Summarized     uint64 // authentications and refusals that were counted without their details
	RefusedChanges uint64 // because their users had no budget left
}

// CountWritten counts records that this node has committed as the leader.
func (l *Log) CountWritten(records Batch) { l.written.Add(uint64(records.Count)) }

// Stats returns the node's metrics of the audit log.
func (l *Log) Stats() Stats {
	return Stats{
		Written:        l.written.Load(),
		Pending:        l.changes.records.Load() + l.accesses.records.Load(),
		Lost:           l.lost.Load(),
		Summarized:     l.Tally.Summarized(),
		RefusedChanges: l.refusedChanges.Load(),
	}
}

// postpone queues records of changes that cannot be committed now. It also logs them, because a crash would lose
// the queue.
func (l *Log) postpone(records []Record) {
	for i := range records {
		l.logger.Info("audit record postponed", "record", string(records[i].Encode().Value))
	}
	if l.changes.bytes.Load() >= maxPostponedBytes {
		l.lost.Add(uint64(len(records)))
		return
	}
	l.changes.add(Batches(wire.AuditTopic, records))
}

// Flush commits this node's postponed records, and its new authentications and refusals. After an error, the next
// call sends the same records again, unless they were given up.
func (l *Log) Flush(ctx context.Context) error {
	l.flushing.Lock()
	defer l.flushing.Unlock()
	changesErr := l.drain(ctx, &l.changes)
	// New events stay in the tally until the earlier ones are committed, which bounds the queue.
	err := l.drain(ctx, &l.accesses)
	if err == nil {
		l.taken, l.takenAt = l.Tally.Take(l.node), time.Now()
		l.accesses.add(Batches(wire.AccessAuditTopic, l.taken))
		err = l.drain(ctx, &l.accesses)
	}
	// Clients may be served for days in these states, so the tally must keep moving.
	if errors.Is(err, errcode.DiskFull) || time.Since(l.takenAt) >= Window {
		l.giveUpAccesses()
	}
	return cmp.Or(changesErr, err)
}

// giveUpAccesses moves the records of the tally and its queue to the log output. The caller must hold flushing.
func (l *Log) giveUpAccesses() {
	committed := len(l.taken) - int(l.accesses.records.Swap(0))
	l.accesses.batches = nil
	l.accesses.bytes.Store(0)
	for _, r := range append(l.taken[committed:], l.Tally.Take(l.node)...) {
		l.logger.Info("audit record lost", "record", string(r.Encode().Value))
		l.lost.Add(1)
	}
}

// drain commits the batches of a queue in order, until one fails.
func (l *Log) drain(ctx context.Context, q *queue) error {
	q.mu.Lock()
	batches := q.batches
	q.mu.Unlock()
	for _, records := range batches {
		if err := l.store.Send(ctx, records); err != nil {
			return err
		}
		q.mu.Lock()
		q.batches = q.batches[1:]
		q.mu.Unlock()
		q.records.Add(-int64(records.Count))
		q.bytes.Add(-int64(len(records.Body)))
	}
	return nil
}

// FlushRegularly calls [Log.Flush] at an interval, until ctx ends.
func (l *Log) FlushRegularly(ctx context.Context, interval time.Duration) {
	for limit.Sleep(ctx, interval) == nil {
		_ = l.Flush(ctx) // the metrics show the records that are still pending
	}
}

// FlushFinally commits all that a stopping node has counted. If that fails, as it does on the last nodes of a
// cluster that is shut down, it logs the records.
func (l *Log) FlushFinally() {
	ctx, cancel := context.WithTimeout(context.Background(), commitTimeout)
	defer cancel()
	l.Tally.EndWindow()
	if err := l.Flush(ctx); err != nil {
		l.flushing.Lock()
		defer l.flushing.Unlock()
		l.giveUpAccesses()
		l.logger.Warn("audit records not written before the shutdown", "err", err)
	}
}
