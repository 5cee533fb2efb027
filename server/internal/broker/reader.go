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
	"github.com/zue-log/zue/replication/partition"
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
	readerTopicMemory = 96
	placeMemory       = 32
)

// Cursor is a point in the log between two records. It is valid on all nodes, for readers of the same partitions.
// docs/internals/http.md has its invariants.
type Cursor struct {
	Global uint64 // offset of the point
	Sum    uint64 // of the offsets at the point, in the partitions that are not compacted
	Check  uint32 // identifies the cluster and the partitions
	Summed uint32 // identifies the partitions in Sum
}

// Reader reads the committed records of several partitions in the order of the log, forwards or backwards from a cursor. It needs
// the right read, and includes partitions that are added to its topics. It holds no resources, but its caller must stay valid.
type Reader struct {
	caller    *Caller
	partition int           // or AllPartitions
	topics    []readerTopic // sorted by name
	places    []place
	cursor    Cursor
	sum       uint64 // see Cursor.Sum
	// pinned says that the client expects the records after the cursor, so their removal is an error. lost is such an error.
	pinned bool
	lost   error
}

type readerTopic struct {
	Topic
	compacted bool // when the reader was created
}

// place is a partition of a [Reader], and its offset at the cursor.
type place struct {
	topic, index int32
	offset       uint64
}

// Visit gets a record, which is valid until it returns. The reader's cursor has passed the record. Visit returns whether it wants more.
type Visit func(topic string, partition int, r *batch.Record) (more bool)

// NewReader returns a reader of a partition of each topic, or of AllPartitions. One of its methods Seek must come first.
// The caller decides how current the records must be, with [Caller.AwaitCurrent] or [Caller.CatchUp].
func (c *Caller) NewReader(topics []string, partition int) (*Reader, error) {
	if err := c.CheckMember(); err != nil {
		return nil, err
	}
	cluster := c.broker.Cluster.ID()
	if cluster == 0 || !c.broker.catalog.Complete() {
		return nil, errBehind
	}
	r := &Reader{caller: c, partition: partition}
	identity := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(nil, cluster), uint64(partition))
	var summed []byte
	for _, name := range slices.Compact(slices.Sorted(slices.Values(topics))) {
		if err := c.CheckTopic(api.PermissionRead, name); err != nil {
			return nil, err
		}
		t, err := c.FindTopic(name)
		if err != nil {
			return nil, err
		}
		if partition >= len(t.Partitions) {
			if !c.caughtUp {
				return nil, errBehind
			}
			return nil, errcode.New(errcode.UnknownTopic, "partition %d: %s has only the partitions 0 to %d", partition, name, len(t.Partitions)-1)
		}
		places := len(t.Partitions)
		if partition != AllPartitions {
			places = 1
		}
		if err := c.Meter.Take(readerTopicMemory + len(name) + places*placeMemory); err != nil {
			return nil, err
		}
		policy, _ := c.broker.policy(t.Partitions[0])
		r.topics = append(r.topics, readerTopic{t, policy.Compact})
		if err := r.addPositions(len(r.topics)-1, 0); err != nil {
			return nil, err
		}
		identity = binary.BigEndian.AppendUint32(identity, t.Partitions[0]) // a cluster never uses a number again
		if !policy.Compact {
			summed = binary.BigEndian.AppendUint32(summed, t.Partitions[0])
		}
	}
	r.cursor.Check, r.cursor.Summed = crc32.ChecksumIEEE(identity), crc32.ChecksumIEEE(summed)
	return r, nil
}

// Memory returns about the bytes that the reader needs.
func (r *Reader) Memory() (n int) {
	for _, t := range r.topics {
		n += readerTopicMemory + len(t.Name)
	}
	return n + len(r.places)*placeMemory
}

// addPositions adds the selected partitions of a topic, from an index on.
func (r *Reader) addPositions(topic, from int) error {
	for index := from; index < len(r.topics[topic].Partitions); index++ {
		if r.partition == AllPartitions || r.partition == index {
			r.places = append(r.places, place{topic: int32(topic), index: int32(index)})
		}
	}
	if len(r.places) > maxReaderPartitions {
		return errcode.New(errcode.InvalidPartitions, "a read can have at most %d partitions: name fewer topics", maxReaderPartitions)
	}
	return nil
}

// addNewPartitions adds the partitions that the reader's topics have got, and reports whether there were any.
func (r *Reader) addNewPartitions() (added bool, err error) {
	before := len(r.places)
	for i, old := range r.topics {
		t, err := r.caller.Topic(old.Name)
		if errors.Is(err, errcode.UnknownTopic) || err == nil && t.Partitions[0] != old.Partitions[0] {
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
	return len(r.places) > before, nil
}

func (r *Reader) ref(p *place) PartitionRef { return r.topics[p.topic].Partition(int(p.index)) }

// Cursor returns the reader's position.
func (r *Reader) Cursor() Cursor { return r.cursor }

// Remaining returns the number of offsets before the cursor, and of those from the cursor to the stable ends.
func (r *Reader) Remaining() (before, after uint64) {
	for i := range r.places {
		p := &r.places[i]
		b, _ := r.caller.broker.catalog.View(r.ref(p).number) // it is empty if the topic was just deleted
		offset := min(max(p.offset, b.Start), b.Stable)
		before, after = before+offset-b.Start, after+b.Stable-offset
	}
	return before, after
}

// eachPosition calls do with each partition and its bounds, as a scan. It may repeat calls: see [Caller.EachPartition]. After damage, it
// begins again.
func (r *Reader) eachPosition(do func(p *place, number uint32, b Bounds) error) error {
	c := r.caller
	return c.scan(func() error {
		began, topics := time.Now(), resolver{caller: c, right: api.PermissionRead}
		c.downloads.waited = 0
		return c.EachPartition(len(r.places), func(i int) error {
			if time.Since(began)-c.downloads.waited > c.broker.Limits.Timeouts.Frame {
				return errcode.New(errcode.SearchTooLong, "the search in %s has taken too long: retry, or read fewer", units.Count(len(r.places), "partition"))
			}
			ref := r.ref(&r.places[i])
			bounds, err := topics.bounds(&ref)
			if err = cmp.Or(err, c.Meter.Account.Err()); err != nil {
				return err
			}
			return do(&r.places[i], ref.number, bounds)
		})
	})
}

// move sets the offset of a partition.
func (r *Reader) move(p *place, to uint64) {
	if !r.topics[p.topic].compacted {
		r.sum += to - p.offset
	}
	p.offset = to
}

// seek moves the reader to a global offset.
func (r *Reader) seek(global uint64) error {
	err := r.eachPosition(func(p *place, number uint32, b Bounds) (err error) {
		offset := b.Start
		if global > 0 {
			offset, err = r.caller.committed().OffsetAt(number, global, b.Start, b.End)
		}
		r.move(p, offset)
		return err
	})
	r.cursor.Global, r.cursor.Sum = global, r.sum
	return err
}

// SeekStart moves the reader before the first record.
func (r *Reader) SeekStart() error { return r.seek(0) }

// SeekEnd moves the reader after the last record, or else before the first one of an open transaction.
func (r *Reader) SeekEnd() error {
	return r.seekFirst(func(_ *place, b Bounds) (uint64, error) { return b.Stable, nil })
}

// SeekTime moves the reader before the first record with a timestamp of at least ms, unless SeekEnd moves it to an earlier point.
func (r *Reader) SeekTime(ms int64) error {
	return r.seekFirst(func(p *place, b Bounds) (uint64, error) {
		offset, _, err := r.caller.search(new(r.ref(p)), ms)
		return min(offset, b.Stable), searchFault(err, ms, offset)
	})
}

// seekFirst moves the reader to the earliest of the offsets that choose returns for the partitions.
func (r *Reader) seekFirst(choose func(*place, Bounds) (uint64, error)) error {
	first := r.caller.broker.appliedEnd()
	err := r.eachPosition(func(p *place, number uint32, b Bounds) error {
		offset, err := choose(p, b)
		if err != nil || offset == b.End {
			return err
		}
		global, _, err := r.caller.committed().GlobalOffset(number, offset)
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

// appliedEnd returns the global offset up to which the partitions' bounds include all records. The log can be ahead of the catalog.
func (b *Broker) appliedEnd() uint64 {
	if place, err := b.Log.PositionAfter(b.catalog.Applied()); err == nil {
		return min(place.Offset, b.Log.EndOffset())
	}
	return b.Log.EndOffset()
}

// SeekOffset moves the reader before an offset of its only partition. With several partitions, the offset must be 0.
func (r *Reader) SeekOffset(offset uint64) error {
	if len(r.places) > 1 && offset > 0 {
		return errcode.New(errcode.OutOfRange, "offset %d: name one of the %s, which have their own offsets", offset, units.Count(len(r.places), "partition"))
	}
	r.pinned, r.cursor.Global = true, math.MaxUint64
	return r.eachPosition(func(p *place, number uint32, b Bounds) error {
		if offset > b.End && !r.caller.caughtUp {
			return errBehind
		}
		if offset < b.Start || offset > b.End {
			return &storage.OffsetError{Offset: offset, First: b.Start, End: b.End}
		}
		global, _, err := r.caller.committed().GlobalOffset(number, offset)
		if err == nil {
			r.move(p, offset)
			r.cursor.Global, r.cursor.Sum = min(r.cursor.Global, global), r.sum
		}
		return err
	})
}

// SeekCursor moves the reader to a cursor of a reader of the same partitions.
func (r *Reader) SeekCursor(c Cursor) error {
	ahead := c.Global > r.caller.broker.Log.EndOffset()
	if c.Check != r.cursor.Check || ahead {
		if !r.caller.caughtUp {
			return errBehind
		}
		return errcode.New(errcode.OutOfRange, "the cursor is not for these partitions, or a topic was created again, or the cluster was restored: begin without it")
	}
	if err := r.seek(c.Global); err != nil {
		return err
	}
	r.pinned = true
	if c.Summed != r.cursor.Summed { // cleanup.policy has changed
		return nil
	}
	r.cursor.Sum = c.Sum
	return r.checkRemoved(c.Sum)
}

// checkRemoved sets r.lost if the offsets at the cursor have grown beyond the cursor's sum, because unread records were removed.
func (r *Reader) checkRemoved(cursorSum uint64) error {
	if r.sum <= cursorSum {
		return nil
	}
	removalReachesCursor := slices.ContainsFunc(r.places, r.atRaisedStart)
	// The cursor may be from a node that has already cleaned aborted records away, and so has not counted them.
	if err := r.eachPosition(r.backOverAborted); err != nil {
		return err
	}
	// If the sum is too small now, the cursor has counted the aborted records, so they do not explain why the sum was too large.
	unexplained := r.sum < cursorSum && removalReachesCursor
	if r.sum > cursorSum || unexplained {
		r.lost = errRemoved
	}
	return nil
}

// atRaisedStart reports whether retention or a trim has removed all of a partition's records before the cursor. Only then can
// it have removed unread records, too.
func (r *Reader) atRaisedStart(p place) bool {
	if r.topics[p.topic].compacted {
		return false
	}
	bounds, _ := r.caller.broker.catalog.View(r.ref(&p).number) // it is empty if the topic was just deleted
	return bounds.Start > 0 && p.offset <= bounds.Start
}

var errRemoved = errcode.New(errcode.OutOfRange, "retention or a trim has removed records that were not read yet: begin again at the start")

// Forward visits some of the records after the cursor. At the end of the log, it blocks for at most wait. It reports whether
// the reader has moved, or the caller should try again at once. The error may be that of the connection.
func (r *Reader) Forward(wait time.Duration, visit Visit) (moved bool, err error) {
	if r.lost != nil {
		return false, r.lost
	}
	c := r.caller
	c.refresh()
	defer c.Meter.Keep(c.Meter.Taken())
	// The fetch would pay only when it has its partitions.
	if err := c.Meter.Take(len(r.places) * (waitingMemory + answeredMemory)); err != nil {
		return false, err
	}
	f := c.NewFetch(len(r.places), FetchOptions{MaxBytes: longResponse, MinBytes: 1, Wait: wait, InOrder: true})
	defer f.Release()
	for i := range r.places {
		f.Partitions = append(f.Partitions, FetchPartition{Ref: r.ref(&r.places[i]), Offset: r.places[i].offset})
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
	if err := f.Finish(); err != nil || waits && c.Meter.Gone() { // a client that has gone needs no decompression
		return false, err
	}
	if added, err := r.addNewPartitions(); added || err != nil { // a new partition may have earlier records
		return added, err
	}
	more := true
	for i := 0; i < len(f.Answer) && more && err == nil; i++ {
		p := &r.places[f.Answer[i].Position]
		before := p.offset
		more, err = r.visitRun(p, &f.Answer[i], visit)
		moved = moved || p.offset != before
	}
	return moved || !more, c.broker.Error(err)
}

// visitRun visits the records that the answer to a fetch has for a partition.
func (r *Reader) visitRun(p *place, run *Fetched, visit Visit) (more bool, err error) {
	removed := errors.Is(run.Err, errcode.OutOfRange) && p.offset < run.Start
	switch {
	case removed && r.pinned && !r.topics[p.topic].compacted:
		return false, errRemoved
	case removed:
		r.pass(p, run.Start, 0)
		return true, nil
	case run.Err != nil:
		return false, run.Err
	}
	for i := range run.Batches {
		if more, err := r.visitBatch(p, &run.Batches[i], visit); !more {
			return false, err
		}
	}
	if run.Next <= p.offset {
		return true, nil
	}
	global, stored, err := r.globalOffset(r.caller.committed(), run.Ref.number, run.Next-1) // the last records are hidden, or were removed
	if err != nil {
		return false, err
	}
	after := uint64(0)
	if stored {
		after = global + 1
	}
	r.pass(p, run.Next, after)
	return true, nil
}

// pass moves a partition forwards to an offset, and the cursor to a global offset, unless it is further already.
func (r *Reader) pass(p *place, offset, global uint64) {
	r.move(p, offset)
	r.cursor.Global, r.cursor.Sum = max(r.cursor.Global, global), max(r.cursor.Sum, r.sum)
}

func (r *Reader) visitBatch(p *place, b *storage.PartitionBatch, visit Visit) (more bool, err error) {
	ref := r.ref(p)
	first, stored, err := r.globalOffset(r.caller.committed(), ref.number, b.Offset)
	if !stored { // the next fetch finds out why the batch was just removed
		return false, err
	}
	defer r.caller.Meter.FreeBatch()
	records, err := r.open(b)
	if err != nil {
		return false, err
	}
	for rec := new(batch.Record); ; {
		if ok, err := records.Next(rec); !ok {
			return err == nil, err
		}
		if rec.Offset < p.offset {
			continue
		}
		global := first + rec.Offset - b.Offset
		unread := global >= r.cursor.Global // otherwise this node was behind the cursor at the seek
		r.pass(p, rec.Offset+1, global+1)
		r.pinned = true
		if unread && !visit(ref.topic, int(ref.index), rec) {
			return false, nil
		}
	}
}

func (r *Reader) globalOffset(committed partition.Reader, number uint32, offset uint64) (global uint64, stored bool, err error) {
	if global, stored, err = committed.GlobalOffset(number, offset); r.caller.retry(err) {
		return committed.GlobalOffset(number, offset)
	}
	return global, stored, err
}

// open returns the records of a batch. The caller must call FreeBatch of the meter.
func (r *Reader) open(b *storage.PartitionBatch) (batch.Reader, error) {
	if err := r.caller.Meter.ReserveBatch(batch.DecompressedSize(b.Body, storage.MaxDecompressedBytes)); err != nil {
		return batch.Reader{}, err
	}
	return batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
}
