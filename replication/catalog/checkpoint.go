package catalog

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
)

// checkpointPart is one decoded log entry of a checkpoint. A checkpoint is a snapshot of the catalog, which the leader
// splits into parts so that it can append them between other entries.
type checkpointPart struct {
	level         Level  // like Kafka's metadata.version
	number        uint64 // 0 for the first part
	last          bool
	nextPartition uint32         // the cluster-wide number that the next new partition will get
	ids           idSpace        // determines the producer ids that the log issues
	ancestors     formerClusters // former clusters from which the log was restored; only in part 0
	clock         clockState     // the leader's time and the cleaning limits; only in part 0
	timeline      timeline       // when entries were appended; only in part 0
	bucket        BucketState    // who writes to the backup bucket; only in part 0
	topics        []checkpointTopic
	floors        []evictionFloor // upper bounds for the ids of evicted producers
	producers     []producer
}

// checkpointTopic is a topic as a checkpoint of the catalog stores it.
type checkpointTopic struct {
	name       string
	settings   settings
	partitions []uint32
	usage      []Usage // offsets and size of each partition
}

// hasAncestors reports whether this part of a metadata snapshot lists the former clusters from which the log was
// restored. Only the first part of a restored log's snapshot does. Every restore skips some producer ids, so a non-zero
// p.ids.skipped serves as the flag.
func (p *checkpointPart) hasAncestors() bool { return p.number == 0 && p.ids.skipped > 0 }

// appendHeader encodes the fields of a checkpoint part that precede its topics.
func (p *checkpointPart) appendHeader(dst []byte) []byte {
	// Bit 0 marks the last part. The other bits hold the format level, which is like Kafka's metadata.version.
	flags := byte(p.level-FirstLevel) << 1
	if p.last {
		flags |= 1
	}
	dst = append(dst, controlCheckpoint, flags)
	dst = field.AppendUvarints(dst, p.number, uint64(p.nextPartition), p.ids.origin, p.ids.skipped)
	if p.number == 0 {
		dst = appendClock(dst, &p.clock, p.timeline)
		dst = p.bucket.appendTo(dst)
	}
	if p.hasAncestors() {
		dst = p.ancestors.appendTo(dst)
	}
	return dst
}

// appendTopic encodes a topic for a checkpoint. The caller must end the list of topics with an empty name.
func appendTopic(dst []byte, t *checkpointTopic) []byte {
	dst = append(append(dst, byte(len(t.name))), t.name...)
	dst = t.settings.appendTo(dst)
	dst = binary.AppendUvarint(dst, uint64(len(t.partitions)))
	for i, n := range t.partitions {
		dst = field.AppendUvarints(dst, uint64(n), t.usage[i].Start, t.usage[i].End, t.usage[i].Bytes)
	}
	return dst
}

// appendFloors encodes floors for a checkpoint (a metadata snapshot). A floor says for one partition or user (its
// scope): "producers with ids issued before this one may have been evicted from memory, so they may not be new".
func appendFloors(dst []byte, floors []evictionFloor) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(floors)))
	for _, f := range floors {
		dst = field.AppendUvarints(dst, uint64(f.scope), f.issueOrder)
	}
	return dst
}

// appendProducer encodes a producer's latest batches in one partition for a checkpoint. The list of producers has no
// count, because it extends to the end of the entry.
func appendProducer(dst []byte, p *producer) []byte {
	dst = field.AppendUvarints(dst, uint64(p.id), uint64(p.partition), uint64(uint16(p.epoch)))
	dst = append(dst, p.batchCount)
	for _, b := range p.batches[:p.batchCount] {
		dst = field.AppendUvarints(dst, uint64(uint32(b.baseSequence)), uint64(b.count), b.baseOffset, b.index)
	}
	return dst
}

// maxOffset is the largest offset or byte count that a control entry may contain.
const maxOffset = math.MaxInt64

// parsePart decodes one part of a checkpoint, a snapshot of the metadata that is spread over several log entries.
func parsePart(body []byte) (*checkpointPart, error) {
	d := field.NewReader(body[1:])
	flags := d.Byte()
	p := &checkpointPart{
		level:         LevelIn(body),
		last:          flags&1 == 1,
		number:        d.UvarintUpTo(math.MaxUint32),
		nextPartition: uint32(d.UvarintUpTo(math.MaxUint32)),
	}
	// These two numbers determine which producer ids the log issues.
	p.ids = idSpace{origin: d.UvarintUpTo(numSerials - 1), skipped: d.UvarintUpTo(math.MaxInt64)}
	if p.number == 0 {
		p.clock, p.timeline = readClock(&d)
		p.bucket = readBucketState(&d)
	}
	if p.hasAncestors() {
		p.ancestors = readAncestors(&d) // the earlier clusters from which the log was restored
	}
	// The topics are sorted by name, and an empty name ends the list.
	last := ""
	for length := d.Byte(); length > 0 && !d.Failed(); length = d.Byte() {
		t := checkpointTopic{name: readName(&d, length), settings: readSettings(&d)}
		n := int(d.UvarintUpTo(MaxPartitions))
		// Each partition takes at least one byte, so the check against d.Len bounds the allocations below.
		if n == 0 || n > d.Len() || t.name <= last || t.settings.unsets() {
			d.Fail("invalid topic")
			break
		}
		last = t.name
		t.partitions, t.usage = make([]uint32, n), make([]Usage, n)
		for i := range n {
			t.partitions[i] = uint32(d.UvarintUpTo(math.MaxUint32))
			t.usage[i] = Usage{d.UvarintUpTo(maxOffset), d.UvarintUpTo(maxOffset), d.UvarintUpTo(maxOffset)}
			if t.usage[i].Start > t.usage[i].End {
				d.Fail("a partition starts after its end")
			}
		}
		p.topics = append(p.topics, t)
	}
	// The upper bounds for the ids of evicted producers follow.
	for n := d.UvarintUpTo(math.MaxUint32); n > 0 && !d.Failed(); n-- {
		p.floors = append(p.floors, evictionFloor{evictionScope(d.Uvarint()), d.UvarintUpTo(numSerials)})
	}
	// The producers fill the rest of the entry.
	for d.Len() > 0 {
		q := producer{
			producerPartition: producerPartition{int64(d.Uvarint()), uint32(d.UvarintUpTo(math.MaxUint32))},
			epoch:             int16(d.UvarintUpTo(math.MaxUint16)),
			batchCount:        d.Byte(),
		}
		if q.batchCount == 0 || q.batchCount > MaxBatches {
			d.Fail("invalid number of batches")
			break
		}
		for i := range q.batchCount {
			q.batches[i] = storedBatch{
				baseSequence: int32(d.UvarintUpTo(math.MaxUint32)),
				count:        int32(d.UvarintUpTo(math.MaxInt32)),
				baseOffset:   d.UvarintUpTo(maxOffset),
				index:        d.Uvarint(),
			}
		}
		p.producers = append(p.producers, q)
	}
	if d.Failed() {
		return nil, fmt.Errorf("%w: part of a checkpoint", ErrMalformed)
	}
	return p, nil
}

// checkpointDraft is one part of a metadata snapshot, while it is being built. A snapshot is split into parts, each of
// which is one log entry. Each table of the catalog (topics, producers and so on) adds as much as fits. It starts from
// its beginning in part 0, and otherwise continues where it stopped in the previous part.
type checkpointDraft struct {
	checkpointPart                  // the contents, except for topics and producers, which are kept in encoded form
	encodedTopics, encodedProducers []byte

	maxBytes   int  // the size at which the part is full
	unfinished bool // a table needs another part
	// attachments generate extra log entries that follow part 0, for tables that have their own entry format.
	attachments []attachment
}

// attachment generates extra control entries that follow the first part of a checkpoint, such as the list of tiered
// objects. Each call returns the body of the next entry, of about maxBytes, and whether that entry is the last one.
type attachment func(maxBytes int) (body []byte, last bool)

// freeBytes returns how many more bytes fit into this log entry of a metadata snapshot.
func (d *checkpointDraft) freeBytes() int {
	return max(d.maxBytes-len(d.encodedTopics)-len(d.encodedProducers), 0)
}

// checkpointCursor records how much of the current checkpoint this leader has written.
type checkpointCursor struct {
	parts       uint64       // number of parts (log entries) written so far
	attachments []attachment // generators of extra entries that must be written before the next part
}

// CheckpointPart returns the body of the next control entry of a checkpoint (a snapshot of the catalog), and whether it
// is the last one. If first is set, a new checkpoint begins. The entry describes the current end of the log, so the
// caller must append it before any other entry, or else begin a new checkpoint. The body is about maxBytes long, but a
// topic is never split, and one with 10,000 partitions may take 200 KB.
//
// The body is nil while a proposed batch or topic change has not been passed to [Catalog.Add] yet. Try again later.
func (c *Catalog) CheckpointPart(first bool, maxBytes int) (body []byte, last bool) {
	if len(c.topics.reservedEndOffsets) > 0 || c.topics.changeInFlight {
		return nil, false
	}
	at := &c.cursor
	if first {
		*at = checkpointCursor{}
	}
	// Transactions and tiered objects have their own entries, which come between the first part and the second. Each
	// attachment is a function that returns the next such entry.
	if len(at.attachments) > 0 {
		body, finished := at.attachments[0](maxBytes)
		if finished {
			at.attachments = slices.Delete(at.attachments, 0, 1)
		}
		return body, false
	}
	// Each table of the catalog adds as much of its remaining state to d as fits.
	d := checkpointDraft{checkpointPart: checkpointPart{number: at.parts}, maxBytes: maxBytes}
	for _, t := range c.all {
		t.checkpoint(&d)
	}
	at.parts++
	at.attachments = d.attachments
	d.last = !d.unfinished && len(d.attachments) == 0
	// The zero byte ends the list of topics. The floors are upper bounds for the ids of evicted producers.
	body = slices.Concat(d.appendHeader(nil), d.encodedTopics, []byte{0}, appendFloors(nil, d.floors),
		d.encodedProducers)
	return body, d.last
}

// CheckpointBytes returns the approximate length of a checkpoint in bytes.
func (c *Catalog) CheckpointBytes() (bytes int) {
	for _, t := range c.all {
		bytes += t.checkpointBytes()
	}
	return bytes
}
