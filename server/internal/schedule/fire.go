package schedule

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/partitioner"
	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// One log entry fires up to maxRoundSize records. It takes no further one once they have maxRoundBytes.
	maxRoundSize, maxRoundBytes = 10_000, 2 << 20
	// maxRecordBytes limits a scheduled record, so that it fits into a log entry together with the others of its round.
	maxRecordBytes = 5 << 20
	// maxAttempts is how often one turn tries to append, while other appends get ahead of it.
	maxAttempts = 10
	// The pauses in which a firing waits for an append that has got ahead of it double from minSyncPause to maxSyncPause.
	minSyncPause, maxSyncPause = 250 * time.Microsecond, 128 * time.Millisecond
)

// round is a log entry that fires records.
type round struct {
	entries []entry
	rows    []core.Batch // the first one has the tombstones
	bodies  [][]byte
}

// fire appends some records that are due to the target, together with their tombstones.
func (t *topic) fire(reader *broker.Caller) error {
	s, b := t.service, t.service.broker
	policy, _ := b.Policy(t.number)
	now := s.now()
	if t.book.waiting.firstAt() > now {
		return nil
	}
	if err := reader.CheckNotDrill(); err != nil {
		return err
	}
	if policy.Importing {
		return errcode.New(errcode.Importing, "the schedule topic is being imported or copied: finish that")
	}
	to, err := s.targetOf(t.number)
	if err != nil {
		return err
	}
	if err := to.checkMayFire(b); err != nil {
		return err
	}
	writer := b.OnBehalfOf(to.Author)
	defer writer.Meter.Close()
	defer writer.ReleaseStorage()

	var r *round
	var building time.Duration
	defer t.change(func() { t.restUntil = b.Scheduler.Now().Add(building) })
	for range maxAttempts {
		if r == nil {
			writer.ReleaseStorage()
			began := b.Scheduler.Now()
			if r, err = t.prepare(reader, &writer, to, now); r == nil {
				return err
			}
			building = b.Scheduler.Now().Sub(began)
		}
		if err = t.commit(r); !errors.Is(err, storage.ErrNotAtEnd) {
			return b.Error(err)
		}
		if err := t.closeGate(); err != nil {
			return err
		}
		continued, err := t.follow(reader)
		if err != nil {
			return err
		}
		if planted.Bug("replacement overlooked") {
			continue
		}
		if !continued || slices.ContainsFunc(r.entries, func(e entry) bool { return !t.book.mayFire(e) }) {
			r = nil
		}
	}
	return nil
}

// closeGate makes new appends wait, after another append has got ahead of a firing. It waits until that one can be read.
func (t *topic) closeGate() error {
	b := t.service.broker
	t.change(func() { t.gate.closed = true })
	// A single server refuses the firing before the other append is durable, so all attempts could fail during one fsync.
	for pause := minSyncPause; pause <= maxSyncPause; pause *= 2 {
		if view, err := b.Catalog.View(t.number); err != nil || view.End != t.book.next {
			break
		}
		if err := b.Scheduler.Sleep(b.Limits.Stopping, pause); err != nil {
			return b.Error(err)
		}
	}
	return nil
}

// checkMayFire returns an error if the schedule topic is paused, or its creator may not write to the target.
func (to target) checkMayFire(b *broker.Broker) error {
	command := rebind(to.Name + api.ScheduleSuffix)
	if to.Paused {
		return errcode.New(errcode.ChangeRefused, "the schedule topic was restored, salvaged or copied, so its records may "+
			"have been appended or cancelled already: review them, and run %s", command)
	}
	creator := b.OnBehalfOf(to.Author)
	defer creator.Meter.Close()
	if err := creator.Authorizer.CheckTopic(api.PermissionWrite, to.Name); err != nil { // not audited, because it repeats
		return fmt.Errorf("as %q, the creator of the schedule topic: %w; to use your own permissions, run %s",
			ownerOf(to.Schedule), err, command)
	}
	return nil
}

// commit appends a round, on the condition that the book has seen the whole schedule topic.
func (t *topic) commit(r *round) error {
	b := t.service.broker
	r.rows[0].Conditional, r.rows[0].ExpectedEnd = true, t.book.next
	a := core.NewAppend(slices.Clone(r.rows), r.bodies...)
	if planted.Bug("unconditional firing") {
		a.Batches[0].Conditional = false
	}
	if planted.Bug("firing not atomic") {
		a.Independent = true
	}
	b.Scheduler.Yield()
	if err := b.Node.Append(b.Limits.Aborted, &a); err != nil {
		return err
	}
	if planted.Bug("own tombstones skipped") {
		t.change(func() { t.book.next += uint64(len(r.entries)) })
	}
	t.service.fired.Add(uint64(len(r.entries)))
	return nil
}

// retryRefused gives the records that the target has refused another chance, if it is time for that.
func (t *topic) retryRefused() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.refusal.err != nil && !t.service.broker.Scheduler.Now().Before(t.refusal.retryAt) {
		t.book.releaseRefused()
		t.refusal = setback{}
	}
}

// prepare builds the round for the earliest records that are due. It returns nil if none of them can fire.
func (t *topic) prepare(reader, writer *broker.Caller, to target, now int64) (*round, error) {
	checker, err := broker.NewRecordChecker(writer, to.Partition(0))
	if err != nil {
		return nil, err
	}
	entries := t.book.waiting.dueBy(now, t.roundSize)
	defer reader.Meter.Keep(reader.Meter.Taken())
	records, bytes := make([]batch.Record, len(entries)), 0
	var copies arena
	upTo, err := t.readRecords(reader, entries, func(i int, r *batch.Record) bool {
		records[i] = copies.clone(r)
		bytes += batch.Size(records[i:i+1], 0)
		return bytes < maxRoundBytes
	})
	if err = cmp.Or(err, reader.Meter.Take(limit.GrowthFactor*bytes)); err != nil {
		return nil, err
	}
	read := 0
	for _, e := range entries {
		if e.offset < upTo {
			read++
		}
	}
	d := draft{target: to, checker: checker, now: t.service.broker.Scheduler.Now().UnixMilli(), batches: map[int]*batch.Builder{}}
	for i, e := range entries {
		if e.offset >= upTo {
			break
		}
		if records[i].Key == nil { // compaction has removed it, so a later record has overridden it
			t.change(func() { t.book.waiting.remove(e.id) })
			continue
		}
		fits, err := d.add(e, &records[i])
		if err != nil {
			t.refuse(e, fmt.Errorf("the record with the id %.50q: %w", records[i].Key, err))
		} else if !fits {
			read = i
			break
		}
	}
	// Large records, and those of a target with small batches, would be read again and again.
	if read < len(entries) {
		t.roundSize = max(read*3/4, 1)
	} else if len(entries) == t.roundSize {
		t.roundSize = min(t.roundSize+t.roundSize/4+1, maxRoundSize)
	}
	return d.finish(writer, t.number)
}

// change calls fn with t.mu held.
func (t *topic) change(fn func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	fn()
}

// refuse sets a record aside that the target does not accept, so that the others can fire.
func (t *topic) refuse(e entry, err error) {
	t.change(func() {
		if planted.Bug("refused record dropped") {
			t.book.waiting.remove(e.id)
		}
		t.book.hold(e.id)
		if t.refusal.err == nil {
			t.refusal = setback{err, t.service.broker.Scheduler.Now().Add(refusedInterval)}
		}
		t.refusal.retryAt = t.refusal.retryAt.Add(refusedCost)
	})
}

// draft collects the records of a round.
type draft struct {
	target  target
	checker broker.RecordChecker
	now     int64 // the timestamp of the records

	entries    []entry
	tombstones batch.Builder
	batches    map[int]*batch.Builder // by the index of the target's partition
}

// add adds a record of the schedule topic, unless the target refuses it, or its partition's batch is full.
func (d *draft) add(e entry, stored *batch.Record) (fits bool, err error) {
	r, _, err := scheduled.Decode(stored)
	if err == nil {
		err = d.target.check(&d.checker, &r)
	}
	if err != nil {
		return false, err
	}
	index := int(r.Partition)
	switch {
	case index != scheduled.AnyPartition:
	case r.Key != nil:
		index = partitioner.Of(r.Key, len(d.target.Partitions))
	default:
		index = int(e.offset % uint64(len(d.target.Partitions)))
	}
	records := []batch.Record{r.Record}
	b := d.batches[index]
	if b == nil {
		b = new(batch.NewBuilder(nil))
		d.batches[index] = b
	} else if b.Size()+batch.Size(records, d.now) > d.checker.MaxBody {
		return false, nil
	}
	b.Add(records, d.now)
	d.tombstones.Add([]batch.Record{{Key: r.ID}}, d.now)
	d.entries = append(d.entries, e)
	return true, nil
}

// check returns an error unless the target accepts a scheduled record.
func (to target) check(checker *broker.RecordChecker, r *scheduled.Record) error {
	if int(r.Partition) >= len(to.Partitions) {
		return errcode.New(errcode.InvalidRecord, "%s=%d: the last partition of %s is %d",
			scheduled.PartitionHeader, r.Partition, to.Name, len(to.Partitions)-1)
	}
	if size := batch.Size([]batch.Record{r.Record}, 0); size > maxRecordBytes {
		return errcode.New(errcode.TooLarge, "it has %d bytes, but a scheduled record can have at most %d", size, maxRecordBytes)
	}
	if err := checker.Check(&r.Record); err != nil {
		return fmt.Errorf("topic %s refuses it: %w", to.Name, err)
	}
	return nil
}

// finish validates the batches for the target, and returns the round, or nil if it has no records.
func (d *draft) finish(writer *broker.Caller, schedule uint32) (*round, error) {
	if len(d.entries) == 0 {
		return nil, nil
	}
	tombstones := d.tombstones.Body()
	r := &round{d.entries, []core.Batch{{Partition: schedule, Checksum: batch.Checksum(tombstones)}}, [][]byte{tombstones}}
	for _, index := range slices.Sorted(maps.Keys(d.batches)) {
		b := broker.Batch{To: d.target.Partition(index), Body: d.batches[index].Body()}
		b.Checksum = batch.Checksum(b.Body)
		if err := writer.CheckBatch(&b); err != nil {
			return nil, err
		}
		r.rows = append(r.rows, core.Batch{Partition: d.target.Partitions[index], Checksum: b.Checksum})
		r.bodies = append(r.bodies, b.Body)
	}
	return r, nil
}

// readRecords calls visit with the record of each entry and the entry's index, in the order of the offsets, until it returns
// false. It returns the offset before which it has visited all records that still exist.
func (t *topic) readRecords(
	reader *broker.Caller, entries []entry, visit func(i int, r *batch.Record) (more bool),
) (upTo uint64, err error) {
	order := make([]int, len(entries))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Compare(entries[a].offset, entries[b].offset) })
	wanted := make([]broker.OffsetRange, len(order))
	for k, i := range order {
		wanted[k] = broker.OffsetRange{First: entries[i].offset, End: entries[i].offset + 1}
	}
	return broker.EachRecord(reader, broker.Numbered(t.number), wanted, false, func(r *batch.Record) bool {
		for entries[order[0]].offset < r.Offset {
			order = order[1:]
		}
		return visit(order[0], r)
	})
}

// arena holds copies of records. It allocates for many at a time, so no copy may be modified.
type arena struct{ bytes []byte }

const arenaBytes = 32 << 10

// clone copies a record from a batch reader, which allocates the list of headers anew for each record.
func (a *arena) clone(r *batch.Record) batch.Record {
	for i, h := range r.Headers {
		r.Headers[i] = batch.RecordHeader{Key: a.copy(h.Key), Value: a.copy(h.Value)}
	}
	return batch.Record{Key: a.copy(r.Key), Value: a.copy(r.Value), Headers: r.Headers}
}

func (a *arena) copy(data []byte) []byte {
	if data == nil {
		return nil
	}
	if len(data) >= cap(a.bytes)-len(a.bytes) {
		a.bytes = make([]byte, 0, max(len(data), min(2*cap(a.bytes), arenaBytes)))
	}
	a.bytes = append(a.bytes, data...)
	return a.bytes[len(a.bytes)-len(data):]
}
