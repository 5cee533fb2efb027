package broker

import (
	"cmp"
	"context"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the steps of reads and appends for the coordinator of share groups, which chooses the offsets and builds the entries.

// AsUser returns a caller with the present rights of a user, or [Broker.System] for the name "". Close its Meter.
func (b *Broker) AsUser(name string) Caller {
	if name == "" {
		return b.System()
	}
	return b.As(&auth.Identity{Name: name, Certified: true}, b.Limits.NewMeter(name))
}

// KeepTopics waits for the deletions of topics that are in flight, and delays further ones until release is called. So a partition that
// the catalog has in the meantime still exists when the node gets an append for it.
func (b *Broker) KeepTopics() (release func()) {
	b.deleting.RLock()
	return b.deleting.RUnlock
}

// Forwarded reports whether another node has passed the request to this one.
func (c *Caller) Forwarded() bool { return c.origin != nil }

// Span selects the batches of a partition that have offsets from From to End, without End.
type Span struct {
	Partition PartitionRef
	From, End uint64
	// Committed hides the batches of aborted transactions. Then End must not be after the stable end.
	Committed bool
	// Bytes limits the batches of one call, except for the first one.
	Bytes int
}

// Batches passes the first batches of a span to visit. They are valid during the call. It returns the offset at which the span continues:
// visit has got all records before it. It needs the right read.
func (c *Caller) Batches(s Span, visit func([]storage.PartitionBatch)) (next uint64, err error) {
	bounds, err := c.bounds(api.PermissionRead, &s.Partition)
	if err != nil {
		return s.From, err
	}
	s.End = min(s.End, bounds.End)
	if s.From < bounds.Start {
		return min(bounds.Start, s.End), nil
	}
	reader := c.uncommitted()
	if s.Committed {
		reader = c.committed()
	}
	read := func() error {
		batches, after, lease, err := reader.Visible(nil, s.Partition.number, s.From, s.End, storage.Limit{Bytes: s.Bytes})
		defer lease.Release()
		if err != nil {
			return err
		}
		visit(batches)
		next = after
		return nil
	}
	if err = read(); c.retry(err) {
		err = read()
	}
	if err != nil {
		return s.From, c.broker.Error(err)
	}
	return next, nil
}

// Compacted reports whether a resolved partition belongs to a compacted topic.
func (c *Caller) Compacted(p PartitionRef) bool {
	policy, _ := c.broker.policy(p.number)
	return policy.Compact
}

// DecompressedSize is [batch.DecompressedSize] for a batch of the log.
func DecompressedSize(body []byte) int {
	return batch.DecompressedSize(body, storage.MaxDecompressedBytes)
}

// OpenBatch returns a reader of a batch. The request pays for its decompression until the next one, or [limit.Meter.FreeBatch].
func (c *Caller) OpenBatch(b *batch.Framed) (batch.Reader, error) {
	if err := c.Meter.ReserveBatch(DecompressedSize(b.Body)); err != nil {
		return batch.Reader{}, err
	}
	return batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
}

// CountSent counts records that a client gets.
func (c *Caller) CountSent(records int) { c.broker.sentRecords.Add(uint64(records)) }

// Await waits until a partition has a record at its position, ctx ends, or for about wait. It ends early if other requests need the
// memory of this one. It reports whether the request should go on: it has time left, its client is connected, and the server runs.
func (c *Caller) Await(ctx context.Context, wait time.Duration, positions []catalog.Position) bool {
	m := c.Meter
	if wait <= 0 || m.Account.InTheWay() || m.BeforeWait() != nil {
		return false
	}
	watched, cancel := m.Watch(c.broker.deadlines.after(min(wait, maxWait)))
	defer cancel()
	waiting, wake := context.WithCancel(watched)
	defer wake()
	defer context.AfterFunc(ctx, wake)()
	m.Account.AwaitClient(cancel)
	_ = c.broker.catalog.Wait(waiting, positions...) // it fails only when waiting ends
	m.Account.Resume(0)
	c.refresh()
	return watched.Err() == nil && !m.Gone()
}

// CheckBatch checks a batch like [Caller.Append], and appends nothing. It also refuses the batch if the node would do so now.
func (c *Caller) CheckBatch(b *Batch) error {
	defer c.Meter.FreeBatch()
	var a Append
	c.admit(&a, b, new(batchChecks))
	return cmp.Or(a.Err, c.broker.Error(c.broker.Node.RefusalOfRecords()))
}

// CheckRecord returns an error unless the caller may append a record without a timestamp to a partition. It returns the length of the
// longest batch that the partition accepts, without its frame.
func (c *Caller) CheckRecord(p PartitionRef, rec *batch.Record) (maxBody int, err error) {
	number, err := c.Resolve(api.PermissionWrite, &p)
	if err != nil {
		return 0, err
	}
	policy, _ := c.broker.policy(number)
	r := Run{maxMessage: policy.MaxMessageBytes, keyRequired: policy.Compact}
	return int(policy.MaxMessageBytes - batch.FrameSize), r.checkRecord(rec, batch.Size([]batch.Record{*rec}, 0))
}
