package broker

import (
	"cmp"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// AllPartitions makes a [Reader] read all partitions of its topics.
	AllPartitions = -1
	// maxReaderPartitions is the number of partitions that a Reader can have.
	maxReaderPartitions = MaxPartitions
	// Approximate memory, in bytes, for a topic of a Reader besides its name, and for a partition.
	readerTopicMemory  = 96
	readPositionMemory = 32
)

// Cursor is a resumable read position across several partitions, which HTTP clients receive as a token. It is valid on
// any node, for a [Reader] of the same partitions. docs/internals/http.md has its invariants.
type Cursor struct {
	// GlobalOffset counts the records of all partitions in the shared log.
	GlobalOffset uint64
	// ReaderID is a checksum of the cluster id and the partitions, to reject a cursor from another reader.
	ReaderID uint32
	// SummedTopics is a checksum of the non-compacted topics, which change with cleanup.policy, or else notSummed.
	SummedTopics uint32
	// Check reveals that unread records were deleted. With notSummed, it is the index of the last [catalog.Removal] in
	// the partitions when the read began.
	//
	// Below [catalog.SafeDefaultsLevel], the catalog has no removals, so Check adds up the next offsets to read in the
	// non-compacted topics. For example, a client stops at the offsets 5 and 7, so the sum is 12. Retention then moves
	// the first partition's start to 8. The resumed read begins at 8 and 7, and finds that the sum has grown to 15.
	Check uint64
}

// notSummed marks a [Cursor] that relies on the catalog's removals.
const notSummed = math.MaxUint32

// Reader reads the committed records of several partitions in the order in which they were appended, forwards or
// backwards from a cursor. It requires the read permission, and picks up partitions that are added to its topics. It
// needs no closing, but the [Caller] that created it must stay valid.
type Reader struct {
	caller    *Caller
	partition int            // the index of the partition to read in each topic, or AllPartitions
	topics    []readerTopic  // sorted by name
	positions []readPosition // the current offset in each partition
	cursor    Cursor
	offsetSum uint64 // the sum of those offsets, without compacted topics; cursors use it to detect deletions

	usesRemovals bool   // the catalog records removals, so the sum is needed only to resume at an older cursor
	removedUpTo  uint64 // the removals up to this entry index happened before the read began, and are no loss

	failOnDeletion bool  // the client expects every record after the cursor, so deleting unread ones is an error
	deletionErr    error // that error, if a seek has detected such a deletion
}

// readerTopic is one of the topics that a [Reader] reads.
type readerTopic struct {
	Topic
	compacted bool // when the reader was created
}

// readPosition is a [Reader]'s current offset in one partition.
type readPosition struct {
	topic, index int32 // indexes into Reader.topics, and into that topic's partitions
	offset       uint64
}

// Visit is called by a [Reader] for each record, and returns whether to continue. The record is valid only during the
// call, and the reader's cursor is already past it.
type Visit func(topic string, partition int, r *batch.Record) (more bool)

// NewReader returns a reader of the given partition index in each topic, or of AllPartitions. One of the Seek methods
// must be called before reading. To avoid stale reads, first call [Caller.AwaitCurrent] or [Caller.CatchUp].
func (c *Caller) NewReader(topics []string, partition int) (*Reader, error) {
	if err := c.CheckMember(); err != nil {
		return nil, err
	}
	cluster := c.broker.Cluster.ID()
	if cluster == 0 || !c.broker.Catalog.FullyLoaded() {
		return nil, errBehind
	}
	r := &Reader{caller: c, partition: partition, usesRemovals: c.broker.Catalog.Level() >= catalog.SafeDefaultsLevel}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(topics))) {
		if err := r.addTopic(name); err != nil {
			return nil, err
		}
	}
	r.setCursorChecksums(cluster)
	r.acceptRemovals()
	return r, nil
}

// addTopic checks that the caller may read a topic, and starts tracking the reader's partitions in it.
func (r *Reader) addTopic(name string) error {
	c := r.caller
	if err := c.CheckTopic(api.PermissionRead, name); err != nil {
		return err
	}
	t, err := c.FindTopic(name)
	if err != nil {
		return err
	}
	if r.partition >= len(t.Partitions) {
		if !c.caughtUp {
			return errBehind // the leader may have the partition already
		}
		return errcode.New(errcode.UnknownTopic, "partition %d: %s has only the partitions 0 to %d",
			r.partition, name, len(t.Partitions)-1)
	}
	count := len(t.Partitions)
	if r.partition != AllPartitions {
		count = 1
	}
	if err := c.Meter.Take(readerTopicMemory + len(name) + count*readPositionMemory); err != nil {
		return err
	}
	policy, _ := c.broker.Policy(t.Partitions[0])
	r.topics = append(r.topics, readerTopic{Topic: t, compacted: policy.Compact})
	return r.addPositions(len(r.topics)-1, 0)
}

// setCursorChecksums stores two checksums in the cursor, the token with which a client resumes reading. One reveals
// that a cursor is for another cluster or other partitions, and the other that a topic's cleanup.policy has changed.
func (r *Reader) setCursorChecksums(clusterID uint64) {
	identity := binary.BigEndian.AppendUint64(nil, clusterID)
	identity = binary.BigEndian.AppendUint64(identity, uint64(r.partition))
	var nonCompacted []byte
	for _, t := range r.topics {
		id := t.Partitions[0] // identifies the topic, because a cluster never reuses a partition number
		identity = binary.BigEndian.AppendUint32(identity, id)
		if !t.compacted {
			nonCompacted = binary.BigEndian.AppendUint32(nonCompacted, id)
		}
	}
	r.cursor.ReaderID = crc32.ChecksumIEEE(identity)
	r.cursor.SummedTopics = crc32.ChecksumIEEE(nonCompacted)
}

// Memory returns the reader's approximate memory use in bytes.
func (r *Reader) Memory() (n int) {
	for _, t := range r.topics {
		n += readerTopicMemory + len(t.Name)
	}
	return n + len(r.positions)*readPositionMemory
}

// addPositions starts tracking the partitions of r.topics[topic] whose index is firstIndex or higher. If the reader
// was created for one partition index, it skips all others.
func (r *Reader) addPositions(topic, firstIndex int) error {
	for index := firstIndex; index < len(r.topics[topic].Partitions); index++ {
		if r.partition == AllPartitions || r.partition == index {
			r.positions = append(r.positions, readPosition{topic: int32(topic), index: int32(index)})
		}
	}
	if len(r.positions) > maxReaderPartitions {
		return errcode.New(errcode.InvalidPartitions, "a read can have at most %d partitions: name fewer topics",
			maxReaderPartitions)
	}
	return nil
}

// addNewPartitions starts tracking partitions that were added to the reader's topics, and reports whether there were
// any. It fails if a topic was deleted.
func (r *Reader) addNewPartitions() (added bool, err error) {
	before := len(r.positions)
	for i, old := range r.topics {
		t, err := r.caller.Topic(old.Name)
		recreated := err == nil && t.Partitions[0] != old.Partitions[0] // partition numbers are never reused
		if recreated || errors.Is(err, errcode.UnknownTopic) {
			return false, errcode.New(errcode.UnknownTopic, "topic %q was deleted", old.Name)
		}
		if err != nil {
			return false, err
		}
		r.topics[i].Topic = t
		if err := r.addPositions(i, len(old.Partitions)); err != nil {
			return false, err
		}
	}
	return len(r.positions) > before, nil
}

// ref returns a reference to the partition of a read position.
func (r *Reader) ref(p *readPosition) PartitionRef { return r.topics[p.topic].Partition(int(p.index)) }

// Cursor returns the reader's position.
func (r *Reader) Cursor() Cursor {
	c := r.cursor
	if r.usesRemovals {
		c.SummedTopics, c.Check = notSummed, r.removedUpTo
	}
	return c
}

// acceptRemovals makes the reader begin anew, so that it does not miss the records that have been removed so far.
func (r *Reader) acceptRemovals() {
	for i := range r.positions {
		r.acceptRemoval(&r.positions[i])
	}
}

func (r *Reader) acceptRemoval(p *readPosition) {
	view, _ := r.caller.broker.Catalog.View(r.ref(p).number) // it is empty if the topic was just deleted
	r.removedUpTo = max(r.removedUpTo, view.Removal.Index)
}

// missesRecords reports whether a partition has lost a record after the cursor since the read began.
func (r *Reader) missesRecords(p readPosition) bool {
	view, _ := r.caller.broker.Catalog.View(r.ref(&p).number) // it is empty if the topic was just deleted
	if view.Removal.Index <= r.removedUpTo || view.Removal.GlobalEnd <= r.cursor.GlobalOffset {
		return false
	}
	// GlobalEnd is too high if the leader could not locate the record. A record before the cursor disproves a loss.
	return p.offset <= view.Start
}

// Remaining returns how many readable offsets lie before and after the cursor, summed over the reader's partitions. It
// counts up to the last stable offsets.
func (r *Reader) Remaining() (before, after uint64) {
	for i := range r.positions {
		p := &r.positions[i]
		b, _ := r.caller.broker.Catalog.View(r.ref(p).number) // it is empty if the topic was just deleted
		offset := min(max(p.offset, b.Start), b.LastStableOffset)
		before += offset - b.Start
		after += b.LastStableOffset - offset
	}
	return before, after
}

// eachPosition calls do for each of the reader's partitions, with its cluster-wide number and its readable range. It
// counts as a slow request ([limit.MaxScans]). do must be idempotent, because calls are repeated after a download from
// tiered storage or the repair of corrupt data.
func (r *Reader) eachPosition(do func(p *readPosition, number uint32, b Bounds) error) error {
	c := r.caller
	return c.runSlowRead(func() error {
		began := time.Now()
		topics := resolver{caller: c, permission: api.PermissionRead}
		c.downloads.waited = 0
		return c.EachPartition(len(r.positions), func(i int) error {
			// The time spent waiting for tiered storage does not count towards the timeout.
			if time.Since(began)-c.downloads.waited > c.broker.Limits.Timeouts.Frame {
				return errcode.New(errcode.SearchTooLong, "the search in %s has taken too long: retry, or read fewer",
					units.Count(len(r.positions), "partition"))
			}
			ref := r.ref(&r.positions[i])
			bounds, err := topics.bounds(&ref)
			if err = cmp.Or(err, c.Meter.Account.Err()); err != nil {
				return err
			}
			return do(&r.positions[i], ref.number, bounds)
		})
	})
}

// move sets the reader's offset in one partition, and updates the sum of the offsets in non-compacted
// partitions. The client's cursor stores that sum. If the sum is higher when the client resumes, retention may have
// deleted records that it has not read.
func (r *Reader) move(p *readPosition, to uint64) {
	if !r.topics[p.topic].compacted {
		r.offsetSum += to - p.offset
	}
	p.offset = to
}

// seek moves the reader to a global (log-wide) offset, by finding the corresponding offset in each partition.
func (r *Reader) seek(global uint64) error {
	err := r.eachPosition(func(p *readPosition, number uint32, b Bounds) (err error) {
		offset := b.Start
		if global > 0 {
			offset, err = r.caller.committedReader().OffsetAt(number, global, b.Start, b.End)
		}
		r.move(p, offset)
		r.acceptRemoval(p)
		return err
	})
	r.cursor.GlobalOffset = global
	r.cursor.Check = r.offsetSum
	return err
}

// SeekStart moves the reader before the first record.
func (r *Reader) SeekStart() error { return r.seek(0) }

// SeekEnd moves the reader after the last record, or else before the first one of an open transaction.
func (r *Reader) SeekEnd() error {
	return r.seekFirst(func(_ *readPosition, b Bounds) (uint64, error) { return b.LastStableOffset, nil })
}

// SeekTime moves the reader before the first record with a timestamp of at least ms, but not past the first record of
// an open transaction.
func (r *Reader) SeekTime(ms int64) error {
	return r.seekFirst(func(p *readPosition, b Bounds) (uint64, error) {
		offset, _, err := r.caller.search(new(r.ref(p)), ms)
		return min(offset, b.LastStableOffset), searchError(err, ms, offset)
	})
}

// seekFirst calls choose to pick an offset in each partition, and moves the reader before whichever of those records
// was appended first.
func (r *Reader) seekFirst(choose func(*readPosition, Bounds) (uint64, error)) error {
	// Find the lowest global (log-wide) offset among the chosen records. If there are none, seek to the end of the log.
	first := r.caller.broker.appliedEnd()
	err := r.eachPosition(func(p *readPosition, number uint32, b Bounds) error {
		offset, err := choose(p, b)
		if err != nil || offset == b.End {
			return err
		}
		global, _, err := r.caller.committedReader().GlobalOffset(number, offset)
		if err == nil {
			first = min(first, global)
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.seek(first)
}

// appliedEnd returns the global (log-wide) offset up to which records are reflected in the partitions' end offsets. The
// log itself can be further ahead, because the metadata is derived from it.
func (b *Broker) appliedEnd() uint64 {
	if position, err := b.Log.PositionAfter(b.Catalog.AppliedIndex()); err == nil {
		return min(position.Offset, b.Log.EndOffset())
	}
	return b.Log.EndOffset()
}

// SeekOffset moves the reader before an offset of its only partition. With several partitions, the offset must be 0.
func (r *Reader) SeekOffset(offset uint64) error {
	if len(r.positions) > 1 && offset > 0 {
		return errcode.New(errcode.OutOfRange, "offset %d: name one of the %s, which have their own offsets",
			offset, units.Count(len(r.positions), "partition"))
	}
	r.failOnDeletion = true // a client that names an exact offset expects every record from there on
	// The cursor is a position in the log that all partitions share. Move it to the earliest of the records at offset.
	r.cursor.GlobalOffset = math.MaxUint64
	return r.eachPosition(func(p *readPosition, number uint32, b Bounds) error {
		if offset > b.End && !r.caller.caughtUp {
			return errBehind
		}
		if offset < b.Start || offset > b.End {
			return &storage.OffsetError{Offset: offset, First: b.Start, End: b.End}
		}
		global, _, err := r.caller.committedReader().GlobalOffset(number, offset)
		if err != nil {
			return err
		}
		r.move(p, offset)
		r.cursor.GlobalOffset = min(r.cursor.GlobalOffset, global)
		r.cursor.Check = r.offsetSum
		return nil
	})
}

// SeekCursor resumes reading at a cursor, which must come from a reader of the same partitions.
func (r *Reader) SeekCursor(c Cursor) error {
	otherPartitions := c.ReaderID != r.cursor.ReaderID
	beyondLog := c.GlobalOffset > r.caller.broker.Log.EndOffset()
	if otherPartitions || beyondLog {
		if !r.caller.caughtUp {
			return errBehind // the cursor may be valid on an up-to-date node
		}
		return errcode.New(errcode.OutOfRange, "the cursor is not for these partitions, "+
			"or a topic was created again, or the cluster was restored: begin without it")
	}
	if err := r.seek(c.GlobalOffset); err != nil {
		return err
	}
	r.failOnDeletion = true
	r.removedUpTo = 0 // a cursor with a sum is older than all removals
	if c.SummedTopics == notSummed {
		r.usesRemovals, r.removedUpTo = true, c.Check
	}
	if slices.ContainsFunc(r.positions, r.missesRecords) {
		r.deletionErr = errRemoved
	}
	// A sum of offsets also reveals the deletions that the catalog has not recorded. But it covers only non-compacted
	// topics, so it is useless after a change of cleanup.policy.
	if c.SummedTopics != r.cursor.SummedTopics {
		return nil
	}
	r.cursor.Check = c.Check
	return r.detectDeletedRecords(c.Check)
}

// detectDeletedRecords makes the next read fail if unread records were deleted after the client received its cursor.
// It compares the sum of the partitions' read offsets then and now. For example, the client stopped at the offsets 5
// and 7, and retention then moved the first partition's start to 8. The sum has grown from 12 to 15.
func (r *Reader) detectDeletedRecords(cursorSum uint64) error {
	if r.offsetSum <= cursorSum {
		return nil
	}
	someAtLogStart := slices.ContainsFunc(r.positions, r.atAdvancedLogStart)
	// A larger sum can also be harmless. If the node that issued the cursor had already removed an aborted batch, its
	// offset lay before that batch, while ours lies after it. So move back over aborted batches, and compare again.
	if err := r.eachPosition(r.backOverAborted); err != nil {
		return err
	}
	switch {
	case r.offsetSum > cursorSum:
		r.deletionErr = errRemoved
	case r.offsetSum < cursorSum && someAtLogStart:
		// The aborted batches do not match the difference, and a deletion has reached a read offset, so blame that.
		r.deletionErr = errRemoved
	}
	return nil
}

// atAdvancedLogStart reports whether a partition's log start offset has advanced up to the reader's offset. Only then
// can retention or a trim have deleted unread records. Compacted topics never count, because their readers expect gaps.
func (r *Reader) atAdvancedLogStart(p readPosition) bool {
	if r.topics[p.topic].compacted {
		return false
	}
	bounds, _ := r.caller.broker.Catalog.View(r.ref(&p).number) // it is empty if the topic was just deleted
	return bounds.Start > 0 && p.offset <= bounds.Start
}

var errRemoved = errcode.New(errcode.OutOfRange,
	"retention or a trim has removed records that were not read yet: begin again at the start")

// Forward calls visit for the next records after the cursor, as many as one fetch returns. If there are none, it blocks
// until timeout. The result moved is true if the reader has advanced, or if the caller should call again at once. The
// error may be a write error of the connection. After errcode.Throttled, the reader can continue.
func (r *Reader) Forward(timeout time.Duration, visit Visit) (moved bool, err error) {
	if r.deletionErr != nil {
		return false, r.deletionErr
	}
	c := r.caller
	if c.id != nil && c.id.Expired() { // an event stream is a request that would never finish
		return false, auth.ErrAuthExpired
	}
	c.refreshPermissions()
	// On return, release the memory that this call has reserved.
	defer c.Meter.Keep(c.Meter.Taken())
	// Reserve the memory now, because the fetch would do so only after allocating its partitions.
	if err := c.Meter.Take(len(r.positions) * (waitingMemory + fetchedPartitionMemory)); err != nil {
		return false, err
	}
	f := c.NewFetch(len(r.positions), FetchOptions{
		MaxBytes: longResponse, MinBytes: 1, Wait: timeout, InOrder: true, chargedByRecord: true,
	})
	defer f.Release()
	for i := range r.positions {
		f.Partitions = append(f.Partitions, FetchPartition{Ref: r.ref(&r.positions[i]), Offset: r.positions[i].offset})
	}
	if err := f.Read(); err != nil {
		return false, err
	}
	waits := f.Waits()
	if waits {
		if err := c.Meter.BeforeWait(); err != nil {
			return false, err
		}
	}
	if err := f.Finish(); err != nil {
		return false, err
	}
	if waits && c.Meter.Gone() {
		return false, nil // do not decompress records for a client that has disconnected
	}
	// The fetch has refreshed only its own copy of the caller, but visit may check permissions too, such as on schemas.
	c.refreshPermissions()
	if added, err := r.addNewPartitions(); added || err != nil { // a new partition may have earlier records
		return added, err
	}
	moved, err = r.visitResponse(f.Response, visit)
	return moved, c.broker.Error(err)
}

// visitResponse calls visit for the records in a fetch response. It reports whether the reader has advanced, or has
// stopped before the end of the response.
func (r *Reader) visitResponse(response []Fetched, visit Visit) (moved bool, err error) {
	for i := range response {
		p := &r.positions[response[i].Position]
		before := p.offset
		if more, err := r.visitFetched(p, &response[i], visit); !more || err != nil {
			return true, err
		}
		moved = moved || p.offset != before
	}
	return moved, nil
}

// visitFetched calls visit for the records that a fetch has returned for one partition, and advances the reader past
// them.
func (r *Reader) visitFetched(p *readPosition, fetched *Fetched, visit Visit) (more bool, err error) {
	removed := errors.Is(fetched.Err, errcode.OutOfRange) && p.offset < fetched.Start
	switch {
	case removed && r.failOnDeletion && r.isLoss(p):
		// Unread records were deleted, and the client expects every record after its cursor.
		return false, errRemoved
	case removed:
		if !r.failOnDeletion {
			r.acceptRemoval(p)
		}
		r.advance(p, fetched.Start, r.cursor.GlobalOffset) // skip to the log start offset
		return true, nil
	case fetched.Err != nil:
		return false, fetched.Err
	}
	for i := range fetched.Batches {
		if more, err := r.visitBatch(p, &fetched.Batches[i], visit); !more {
			return false, err
		}
	}
	if fetched.Next <= p.offset {
		return true, nil
	}
	err = r.skipTo(p, fetched.Ref.number, fetched.Next)
	return err == nil, err
}

// isLoss reports whether the reader has missed records, given that the log start offset has passed its offset p.
func (r *Reader) isLoss(p *readPosition) bool {
	return r.missesRecords(*p) || !r.usesRemovals && !r.topics[p.topic].compacted
}

// skipTo advances the reader to an offset of a partition, past aborted or removed records. The reader's position in the
// whole log follows only if the last skipped record is still stored, and so has a known position there.
func (r *Reader) skipTo(p *readPosition, number uint32, offset uint64) error {
	lastSkipped, stored, err := r.globalOffset(r.caller.committedReader(), number, offset-1)
	if err != nil {
		return err
	}
	globalOffset := r.cursor.GlobalOffset
	if stored {
		globalOffset = lastSkipped + 1
	}
	r.advance(p, offset, globalOffset)
	return nil
}

// advance moves the reader to an offset in one partition, and its cursor to globalOffset, which counts the records of
// all partitions. The cursor never moves backwards.
func (r *Reader) advance(p *readPosition, offset, globalOffset uint64) {
	r.move(p, offset)
	r.cursor.GlobalOffset = max(r.cursor.GlobalOffset, globalOffset)
	r.cursor.Check = max(r.cursor.Check, r.offsetSum)
}

// visitBatch calls visit for each unread record of a batch, and advances the reader past it.
func (r *Reader) visitBatch(p *readPosition, b *storage.PartitionBatch, visit Visit) (more bool, err error) {
	ref := r.ref(p)
	globalBaseOffset, stored, err := r.globalOffset(r.caller.committedReader(), ref.number, b.Offset)
	if !stored { // the next fetch finds out why the batch was just removed
		return false, err
	}
	defer r.caller.Meter.FreeBatch()
	records, err := r.open(b)
	if err != nil {
		return false, err
	}
	rec := new(batch.Record)
	readBytes := 0
	defer func() { r.caller.countRead(&ref, readBytes) }()
	for {
		if ok, err := records.Next(rec); !ok {
			return err == nil, err
		}
		if rec.Offset < p.offset {
			continue
		}
		cost := recordCost(rec)
		if err := r.caller.Rates().Try(api.ConsumerByteRate, cost); err != nil {
			return false, err
		}
		readBytes += cost
		// The client's cursor is a global offset, which counts the records of all partitions. If this node was lagging
		// when the client resumed, the reader starts before the cursor, at records that the client has already read.
		global := globalBaseOffset + rec.Offset - b.Offset
		unread := global >= r.cursor.GlobalOffset
		r.advance(p, rec.Offset+1, global+1)
		r.failOnDeletion = true // from its first record on, the client expects all of them
		if unread && !visit(ref.topic, int(ref.index), rec) {
			return false, nil
		}
	}
}

// globalOffset converts a partition's offset to an offset in the whole log. stored is false if the record is not
// stored. If the lookup finds corrupt data, it is retried once after the repair.
func (r *Reader) globalOffset(
	committed partition.Reader, number uint32, offset uint64,
) (global uint64, stored bool, err error) {
	if global, stored, err = committed.GlobalOffset(number, offset); r.caller.ShouldRetryAfterRepair(err) {
		return committed.GlobalOffset(number, offset)
	}
	return global, stored, err
}

// open returns a reader for the records of a batch. The caller must release the memory for decompression with
// [limit.Meter.FreeBatch].
func (r *Reader) open(b *storage.PartitionBatch) (batch.Reader, error) {
	if err := r.caller.Meter.ReserveBatch(batch.DecompressedSize(b.Body, storage.MaxDecompressedBytes)); err != nil {
		return batch.Reader{}, err
	}
	return batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
}
