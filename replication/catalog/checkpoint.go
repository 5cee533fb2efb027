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
	level            Level  // like Kafka's metadata.version
	number           uint64 // 0 for the first part
	last             bool
	nextPartition    uint32           // the cluster-wide number that the next new partition will get
	producerIDs      idSpace          // determines the producer ids that the log issues
	formerClusters   formerClusters   // former clusters from which the log was restored; only in part 0
	promotions       Promotions       // only in part 0
	defaultRetention DefaultRetention // only in part 0
	generation       Generation       // only in part 0
	terms            Terms            // only in part 0
	clock            clockState       // the leader's time and the cleaning limits; only in part 0
	timeline         timeline         // when entries were appended; only in part 0
	bucket           BucketState      // who writes to the backup bucket; only in part 0
	topics           []checkpointTopic
	evictionFloors   []evictionFloor // upper bounds for the ids of evicted producers
	producers        []producer
}

// checkpointTopic is a topic as a checkpoint of the catalog stores it.
type checkpointTopic struct {
	name       string
	settings   settings
	partitions []uint32
	usage      []Usage // offsets and size of each partition
}

// isFirstPart reports whether p is the log entry with which a metadata snapshot begins.
func (p *checkpointPart) isFirstPart() bool { return p.number == 0 }

// hasFormerClusters reports whether this part of a metadata snapshot lists the clusters from which the log was
// restored.
func (p *checkpointPart) hasFormerClusters() bool {
	wasRestored := p.producerIDs.skipped > 0 // every restore skips some producer ids
	return p.isFirstPart() && wasRestored
}

// hasStandbyFields reports whether this part of a metadata snapshot has the promotions, the default retention and the
// terms.
func (p *checkpointPart) hasStandbyFields() bool { return p.isFirstPart() && p.level >= StandbyLevel }

// hasGeneration reports whether this part of a metadata snapshot has the generation of bundles.
func (p *checkpointPart) hasGeneration() bool { return p.isFirstPart() && p.level >= DirectLevel }

// appendHeader encodes the fields of a checkpoint part that precede its topics.
func (p *checkpointPart) appendHeader(dst []byte) []byte {
	// Bit 0 marks the last part. The other bits hold the format level, which is like Kafka's metadata.version.
	flags := byte(p.level-FirstLevel) << 1
	if p.last {
		flags |= 1
	}
	dst = append(dst, controlCheckpoint, flags)
	dst = field.AppendUvarints(dst, p.number, uint64(p.nextPartition), p.producerIDs.randomBase, p.producerIDs.skipped)
	if p.isFirstPart() {
		dst = appendClock(dst, &p.clock, p.timeline)
		dst = p.bucket.appendTo(dst)
	}
	if p.hasFormerClusters() {
		dst = p.formerClusters.appendTo(dst)
	}
	if p.hasStandbyFields() {
		dst = p.promotions.appendTo(dst)
		dst = p.defaultRetention.appendTo(dst)
		dst = p.terms.appendTo(dst)
	}
	if p.hasGeneration() {
		dst = p.generation.appendTo(dst)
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

// appendFloors encodes eviction floors for a metadata snapshot. Each floor is an upper bound for the ids of the
// producers whose state was evicted from memory, either in one partition or for one user.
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
	p.producerIDs = idSpace{randomBase: d.UvarintUpTo(numSerials - 1), skipped: d.UvarintUpTo(math.MaxInt64)}
	if p.isFirstPart() {
		p.clock, p.timeline = readClock(&d)
		p.bucket = readBucketState(&d)
	}
	if p.hasFormerClusters() {
		p.formerClusters = readFormerClusters(&d)
	}
	if p.hasStandbyFields() {
		p.promotions = readPromotions(&d)
		p.defaultRetention = readDefaultRetention(&d)
		p.terms = readTerms(&d)
	}
	if p.hasGeneration() {
		p.generation = readGeneration(&d)
	}
	p.topics = readTopics(&d)
	for n := d.UvarintUpTo(math.MaxUint32); n > 0 && !d.Failed(); n-- {
		scope := evictionScope(d.Uvarint())
		p.evictionFloors = append(p.evictionFloors, evictionFloor{scope, d.UvarintUpTo(numSerials)})
	}
	p.producers = readProducers(&d)
	if d.Failed() {
		return nil, fmt.Errorf("%w: part of a checkpoint", ErrMalformed)
	}
	return p, nil
}

// readTopics decodes the topics in a metadata snapshot. They are sorted by name, and an empty name ends the list.
func readTopics(d *field.Reader) (topics []checkpointTopic) {
	previousName := ""
	for nameLength := d.Byte(); nameLength > 0 && !d.Failed(); nameLength = d.Byte() {
		t := checkpointTopic{name: readName(d, nameLength), settings: readSettings(d)}
		count := int(d.UvarintUpTo(MaxPartitions))
		// Each partition takes at least one byte, so the check against d.Len bounds the allocations below.
		if count == 0 || count > d.Len() || t.name <= previousName || t.settings.unsets() {
			d.Fail("invalid topic")
			break
		}
		previousName = t.name
		t.partitions, t.usage = make([]uint32, count), make([]Usage, count)
		for i := range count {
			t.partitions[i] = uint32(d.UvarintUpTo(math.MaxUint32))
			t.usage[i] = Usage{d.UvarintUpTo(maxOffset), d.UvarintUpTo(maxOffset), d.UvarintUpTo(maxOffset)}
			if t.usage[i].Start > t.usage[i].End {
				d.Fail("a partition starts after its end")
			}
		}
		topics = append(topics, t)
	}
	return topics
}

// readProducers decodes the idempotent producers' latest batches, which fill the rest of a metadata snapshot's entry.
func readProducers(d *field.Reader) (producers []producer) {
	for d.Len() > 0 {
		p := producer{
			producerPartition: producerPartition{int64(d.Uvarint()), uint32(d.UvarintUpTo(math.MaxUint32))},
			epoch:             int16(d.UvarintUpTo(math.MaxUint16)),
			batchCount:        d.Byte(),
		}
		if p.batchCount == 0 || p.batchCount > MaxBatches {
			d.Fail("invalid number of batches")
			break
		}
		for i := range p.batchCount {
			p.batches[i] = storedBatch{
				baseSequence: int32(d.UvarintUpTo(math.MaxUint32)),
				count:        int32(d.UvarintUpTo(math.MaxInt32)),
				baseOffset:   d.UvarintUpTo(maxOffset),
				index:        d.Uvarint(),
			}
		}
		producers = append(producers, p)
	}
	return producers
}

// checkpointDraft is one part of a metadata snapshot, while it is being built. A snapshot is split into parts, each of
// which is one log entry. Each table of the catalog (topics, producers and so on) adds as much as fits. It starts from
// its beginning in part 0, and otherwise continues where it stopped in the previous part.
type checkpointDraft struct {
	checkpointPart                  // the contents, except for topics and producers, which are kept in encoded form
	encodedTopics, encodedProducers []byte

	maxBytes         int  // the size at which the part is full
	needsAnotherPart bool // a table needs another part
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

// encode returns the body of the log entry for this part of a metadata snapshot.
func (d *checkpointDraft) encode() []byte {
	endOfTopics := []byte{0} // an empty name
	floors := appendFloors(nil, d.evictionFloors)
	return slices.Concat(d.appendHeader(nil), d.encodedTopics, endOfTopics, floors, d.encodedProducers)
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
// The body is nil while a proposed batch or topic change has not been passed to [Catalog.Add] yet, and while a topic's
// rename is uncommitted. Try again later.
func (c *Catalog) CheckpointPart(first bool, maxBytes int) (body []byte, last bool) {
	if len(c.topics.reservedEndOffsets) > 0 || c.topics.proposed.changeInFlight || len(c.topics.renamed.byFirst) > 0 {
		return nil, false
	}
	cursor := &c.log.cursor
	if first {
		*cursor = checkpointCursor{}
	}
	// Transactions and tiered objects have their own entries, which come between the first part and the second.
	if len(cursor.attachments) > 0 {
		encodeNext := cursor.attachments[0]
		body, finished := encodeNext(maxBytes)
		if finished {
			cursor.attachments = slices.Delete(cursor.attachments, 0, 1)
		}
		return body, false
	}
	// Each table of the catalog adds as much of its remaining state as fits.
	draft := checkpointDraft{checkpointPart: checkpointPart{number: cursor.parts}, maxBytes: maxBytes}
	for _, t := range c.all {
		t.checkpoint(&draft)
	}
	cursor.parts++
	cursor.attachments = draft.attachments
	draft.last = !draft.needsAnotherPart && len(draft.attachments) == 0
	return draft.encode(), draft.last
}

// CheckpointBytes returns the approximate length of a checkpoint in bytes.
func (c *Catalog) CheckpointBytes() (bytes int) {
	for _, t := range c.all {
		bytes += t.checkpointBytes()
	}
	return bytes
}
