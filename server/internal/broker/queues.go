package broker

import (
	"cmp"
	"context"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file exposes individual steps of reads and appends to the share group coordinator, which chooses the offsets and
// builds the log entries itself.

// OnBehalfOf returns a caller with the current permissions of an earlier client, from which
// [auth.Authorizer.Delegate] has returned delegation. When you are done, close the result's Meter to release the memory
// that it has reserved.
func (b *Broker) OnBehalfOf(delegation string) Caller {
	if delegation == "" {
		return b.System()
	}
	id := auth.Delegated(delegation)
	return b.As(id, b.Limits.NewMeter(id.Name))
}

// BlockTopicDeletions waits for topic deletions in flight, and blocks new ones until release is called. In between, a
// partition that was found to exist still exists when an append for it reaches the node.
func (b *Broker) BlockTopicDeletions() (release func()) {
	b.topics.deleting.RLock()
	return b.topics.deleting.RUnlock
}

// BeginTopicDeletion waits for the requests that have called [Broker.BlockTopicDeletions], and blocks new ones until
// end is called.
func (b *Broker) BeginTopicDeletion() (end func()) {
	b.topics.deleting.Lock()
	return b.topics.deleting.Unlock
}

// Forwarded reports whether another node has passed the request to this one.
func (c *Caller) Forwarded() bool { return c.forwardedFor != nil }

// Span selects the batches of a partition in the offset range [From, End).
type Span struct {
	Partition PartitionRef
	From, End uint64
	// Committed hides the batches of aborted transactions. Then End must not be after the last stable offset.
	Committed bool
	// Bytes limits the batches of one call, except for the first one.
	Bytes int
	// KeepsStubs returns the stubs of a direct topic as they are, instead of downloading their batches.
	KeepsStubs bool
}

// Batches reads the first batches in a partition's offset range, and passes them to the callback visit. They are valid
// only during that call. Batches returns the offset at which to continue. It requires the read permission.
func (c *Caller) Batches(s Span, visit func([]storage.PartitionBatch)) (next uint64, err error) {
	bounds, err := c.bounds(api.PermissionRead, &s.Partition)
	if err != nil {
		return s.From, err
	}
	s.End = min(s.End, bounds.End)
	if s.From < bounds.Start {
		// These records were deleted, so skip to the log start offset.
		return min(bounds.Start, s.End), nil
	}
	reader := c.uncommittedReader()
	if s.Committed {
		reader = c.committedReader()
	}
	if s.KeepsStubs {
		reader = reader.KeepingStubs()
	}
	read := func() error {
		maxBytes := storage.Limit{Bytes: s.Bytes}
		batches, after, lease, err := reader.Visible(nil, s.Partition.number, s.From, s.End, maxBytes)
		defer lease.Release()
		if err != nil {
			return err
		}
		visit(batches)
		next = after
		return nil
	}
	if err = read(); c.ShouldRetryAfterRepair(err) {
		err = read()
	}
	if err != nil {
		return s.From, c.broker.Error(err)
	}
	return next, nil
}

// Compacted reports whether a resolved partition belongs to a compacted topic.
func (c *Caller) Compacted(p PartitionRef) bool {
	policy, _ := c.broker.Policy(p.number)
	return policy.Compact
}

// DecompressedSize returns the memory, in bytes, needed to decompress a stored batch: see [batch.DecompressedSize].
func DecompressedSize(body []byte) int {
	return batch.DecompressedSize(body, storage.MaxDecompressedBytes)
}

// OpenBatch returns a reader for the records of a batch. The memory for decompression stays reserved until the next
// batch is opened, or until [limit.Meter.FreeBatch].
func (c *Caller) OpenBatch(b *batch.Framed) (batch.Reader, error) {
	if err := c.Meter.ReserveBatch(DecompressedSize(b.Body)); err != nil {
		return batch.Reader{}, err
	}
	return batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
}

// CountSent adds to the metric of records sent to clients.
func (c *Caller) CountSent(records int) { c.broker.Traffic.SentRecords.Add(uint64(records)) }

// Await is a long poll. It blocks until a record arrives at one of the positions, ctx ends, or timeout has passed. It
// returns early if other requests need this request's memory. It reports whether the request should continue: it has
// time left, its client is still connected, and the server is not stopping.
func (c *Caller) Await(ctx context.Context, timeout time.Duration, positions []catalog.Position) bool {
	m := c.Meter
	timeout = c.id.LimitWait(timeout)
	if timeout <= 0 || m.Account.BlocksWaiters() || m.BeforeWait() != nil {
		return false
	}
	requestCtx, endRequest := m.Watch(c.broker.deadlines.after(min(timeout, maxWait)))
	defer endRequest()
	// The end of ctx only stops the wait. It does not end the request.
	waitCtx, endWait := context.WithCancel(requestCtx)
	defer endWait()
	unregister := context.AfterFunc(ctx, endWait)
	defer unregister()
	// Until Resume, the memory budget may end the request to reclaim its memory.
	m.Account.AwaitClient(endRequest)
	wait := m.Timer.Begin(slow.Idle)
	_ = c.broker.Catalog.Wait(waitCtx, positions...) // it fails only when waitCtx ends
	wait.End()
	m.Account.Resume(0)
	c.refreshPermissions()
	return requestCtx.Err() == nil && !m.Gone()
}

// CheckBatch validates a batch like [Caller.Append], without appending it. It also fails if the node is currently
// refusing records. The batch counts for the quotas of its topic until [Caller.ReleaseStorage].
func (c *Caller) CheckBatch(b *Batch) error {
	defer c.Meter.FreeBatch()
	var a Append
	admission := Admission{caller: c}
	admission.admit(&a, b, nil)
	c.holds = append(c.holds, a.holds...)
	return cmp.Or(a.Err, b.overQuota, c.broker.Error(c.broker.Node.RefusalOfRecords()))
}

// CheckRecord returns an error unless the caller may append rec to a partition. It checks the permission, the size, the
// key and the schemas, but not the timestamp. maxBody is the topic's max.message.bytes, minus the bytes that
// precede a batch's body.
func (c *Caller) CheckRecord(p PartitionRef, rec *batch.Record) (maxBody int, err error) {
	checker, err := NewRecordChecker(c, p)
	if err != nil {
		return 0, err
	}
	return checker.MaxBody, checker.Check(rec)
}

// RecordChecker is [Caller.CheckRecord] for many records of one topic, during one request.
type RecordChecker struct {
	// MaxBody is the topic's max.message.bytes, minus the bytes that precede a batch's body.
	MaxBody int
	rules   RecordBuffer
}

// NewRecordChecker returns the checker for a partition's topic, to which the caller must be allowed to write.
func NewRecordChecker(c *Caller, p PartitionRef) (RecordChecker, error) {
	number, err := c.Resolve(api.PermissionWrite, &p)
	if err != nil {
		return RecordChecker{}, err
	}
	policy, _ := c.broker.Policy(number)
	rules := RecordBuffer{maxMessageBytes: policy.MaxMessageBytes, keyRequired: policy.Compact}
	rules.schemas = c.newSchemaValidator(number, &policy)
	return RecordChecker{int(policy.MaxMessageBytes - batch.FrameSize), rules}, nil
}

// Check returns an error unless the topic accepts a record.
func (r *RecordChecker) Check(rec *batch.Record) error {
	return r.rules.checkRecord(rec, batch.Size([]batch.Record{*rec}, 0))
}
