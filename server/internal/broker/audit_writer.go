package broker

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// DefaultAuditInterval is the value of Options.AuditInterval outside tests.
	DefaultAuditInterval = 5 * time.Second
	// auditTimeout is how long a Rescue or a shutdown waits for the commit of audit records.
	auditTimeout = 2 * time.Second
	// maxPostponedBytes limits the records of changes that wait until the cluster accepts appends again.
	maxPostponedBytes = 4 << 20

	// Each user's budget for the records of each kind of change, in stored bytes. A single change takes about 600.
	auditBurstBytes     = 4 << 20
	auditBytesPerSecond = 256
	// The smaller budget applies while the disks are full, or the audit topic takes more than a tenth of the disk.
	reserveBurstBytes     = 32 << 10
	reserveBytesPerSecond = 1
)

// auditLog is a node's state of the audit log.
type auditLog struct {
	tally                 audit.Tally
	budget, reserveBudget *limit.Rate

	flushing          sync.Mutex // held by the one goroutine that may remove batches from the queues
	changes, accesses auditQueue
	taken             []audit.Record // from the tally; accesses holds the last of them, or none
	takenAt           time.Time

	written, lost, refusedChanges atomic.Uint64 // see AuditStats
}

func newAuditLog() *auditLog {
	return &auditLog{
		budget:        limit.NewRate(auditBytesPerSecond, auditBurstBytes),
		reserveBudget: limit.NewRate(reserveBytesPerSecond, reserveBurstBytes),
	}
}

// auditQueue holds batches until they are committed.
type auditQueue struct {
	mu             sync.Mutex
	batches        []audit.Batch
	records, bytes atomic.Int64
}

func (q *auditQueue) add(batches []audit.Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, b := range batches {
		q.batches = append(q.batches, b)
		q.records.Add(int64(b.Count))
		q.bytes.Add(int64(len(b.Body)))
	}
}

// AuditStats are a node's metrics of the audit log. All but Pending count since the node's start.
type AuditStats struct {
	Written        uint64 // records that the node has committed as the leader
	Pending        int64  // records that wait until the cluster accepts them
	Lost           uint64 // records that are only in the log output
	Summarized     uint64 // authentications and refusals that were counted without their details
	RefusedChanges uint64 // because their users had no budget left
}

func (l *auditLog) stats() AuditStats {
	return AuditStats{
		Written:        l.written.Load(),
		Pending:        l.changes.records.Load() + l.accesses.records.Load(),
		Lost:           l.lost.Load(),
		Summarized:     l.tally.Summarized(),
		RefusedChanges: l.refusedChanges.Load(),
	}
}

// AuditTally returns the tally to which connections add their authentications.
func (b *Broker) AuditTally() *audit.Tally { return &b.audit.tally }

// forwardAudit is the internal operation with which a follower sends its audit records to the leader.
var forwardAudit = api.Op[audit.Batch, api.None]{Name: "audit.append", OnLeader: true}

func appendForwardedAudit(c *Caller, records audit.Batch) (api.None, error) {
	if err := c.CheckAdministrator(); err != nil {
		return api.None{}, err
	}
	if !wire.IsAuditTopic(records.Topic) {
		return api.None{}, errcode.New(errcode.InvalidRequest, "%q is not an audit topic", records.Topic)
	}
	return api.None{}, c.broker.appendAudit(c.broker.Limits.Aborted, records)
}

// appendAudit commits audit records, if this node is the leader.
func (b *Broker) appendAudit(ctx context.Context, records audit.Batch) error {
	// Anyone can cause these records, so they must never be what fills the disk.
	if records.Topic == wire.AccessAuditTopic && (b.DiskTight() || b.diskFull()) {
		return b.Error(core.ErrDiskFull)
	}
	t, exists := b.catalog.Lookup(records.Topic)
	if !exists {
		both := []catalog.Change{audit.Creation(wire.AuditTopic), audit.Creation(wire.AccessAuditTopic)}
		refused, err := b.Node.ChangeTopics(ctx, both)
		if t, exists = b.catalog.Lookup(records.Topic); !exists {
			return b.Error(cmp.Or(err, errors.Join(refused...), catalog.ErrStillLoading))
		}
	}
	to := core.Batch{Partition: t.Partitions[0], Checksum: batch.Checksum(records.Body), Essential: records.Essential}
	a := core.NewAppend([]core.Batch{to}, records.Body)
	if err := b.Node.Append(ctx, &a); err != nil {
		return b.Error(err)
	}
	b.audit.written.Add(uint64(records.Count))
	return nil
}

// diskFull reports whether this node leads, and refuses the records of users for lack of space.
func (b *Broker) diskFull() bool { return errors.Is(b.Node.RefusalOfRecords(), core.ErrDiskFull) }

// sendAudit commits audit records from any node.
func (b *Broker) sendAudit(ctx context.Context, records audit.Batch) error {
	err := b.Cluster.CheckLeader()
	if err == nil {
		return b.appendAudit(ctx, records)
	}
	if errcode.Of(err).Leader == "" {
		return err
	}
	system := b.System()
	defer system.Meter.Close()
	return system.forward(ctx, b.Cluster.Leader(), forwardAudit.Name, records, new(api.None))
}

// postponeAudit queues records of changes that cannot be committed now. It also logs them, because a crash would lose
// the queue.
func (b *Broker) postponeAudit(records []audit.Record) {
	for i := range records {
		b.Logger.Info("audit record postponed", "record", string(records[i].Encode().Value))
	}
	if b.audit.changes.bytes.Load() >= maxPostponedBytes {
		b.audit.lost.Add(uint64(len(records)))
		return
	}
	b.audit.changes.add(audit.Batches(wire.AuditTopic, records))
}

// FlushAudit commits this node's postponed records, and its new authentications and refusals. After an error, the next
// call sends the same records again, unless they were given up.
func (b *Broker) FlushAudit(ctx context.Context) error {
	l := b.audit
	l.flushing.Lock()
	defer l.flushing.Unlock()
	changesErr := b.drainAudit(ctx, &l.changes)
	// New events stay in the tally until the earlier ones are committed, which bounds the queue.
	err := b.drainAudit(ctx, &l.accesses)
	if err == nil {
		l.taken, l.takenAt = l.tally.Take(uint16(b.Self)), time.Now()
		l.accesses.add(audit.Batches(wire.AccessAuditTopic, l.taken))
		err = b.drainAudit(ctx, &l.accesses)
	}
	// Clients may be served for days in these states, so the tally must keep moving.
	if errors.Is(err, errcode.DiskFull) || time.Since(l.takenAt) >= audit.Window {
		b.giveUpAccesses()
	}
	return cmp.Or(changesErr, err)
}

// giveUpAccesses moves the records of the tally and its queue to the log output. The caller must hold flushing.
func (b *Broker) giveUpAccesses() {
	l := b.audit
	committed := len(l.taken) - int(l.accesses.records.Swap(0))
	l.accesses.batches = nil
	l.accesses.bytes.Store(0)
	for _, r := range append(l.taken[committed:], l.tally.Take(uint16(b.Self))...) {
		b.Logger.Info("audit record lost", "record", string(r.Encode().Value))
		l.lost.Add(1)
	}
}

// drainAudit commits the batches of a queue in order, until one fails.
func (b *Broker) drainAudit(ctx context.Context, q *auditQueue) error {
	q.mu.Lock()
	batches := q.batches
	q.mu.Unlock()
	for _, records := range batches {
		if err := b.sendAudit(ctx, records); err != nil {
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

func (b *Broker) flushAuditRegularly() {
	for limit.Sleep(b.Limits.Stopping, b.AuditInterval) == nil {
		_ = b.FlushAudit(b.Limits.Stopping) // the metrics show the records that are still pending
	}
}

// flushAuditFinally commits all that a stopping node has counted. If that fails, as it does on the last nodes of a
// cluster that is shut down, it logs the records.
func (b *Broker) flushAuditFinally() {
	ctx, cancel := context.WithTimeout(context.Background(), auditTimeout)
	defer cancel()
	b.audit.tally.EndWindow()
	if err := b.FlushAudit(ctx); err != nil {
		b.audit.flushing.Lock()
		defer b.audit.flushing.Unlock()
		b.giveUpAccesses()
		b.Logger.Warn("audit records not written before the shutdown", "err", err)
	}
}
