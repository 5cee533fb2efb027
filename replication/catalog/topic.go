package catalog

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/storage/batch"
)

// Type bytes of metadata entries in the log.
var (
	controlChange = defineControl(0x11) // changes of topics
	controlStarts = defineControl(0x14) // log start offsets of partitions
)

// topicTable is the part of the catalog with the topics, their settings, and each partition's log start offset and end
// offset. Uncommitted topics are in the same topicIndex as the committed ones, which readers use concurrently. So this
// table, unlike the others, must lock mu even to add an uncommitted entry.
type topicTable struct {
	mu      *sync.RWMutex // the catalog's lock
	log     *logTable
	clock   *clockTable
	waiters *waiters

	limit   partitionLimit
	cluster uint64 // the cluster's id, which topic ids contain

	topicIndex                            // readers do not use partition.latestEndOffset and partition.uncommittedBytes
	policies             policies         // topic settings
	deletedSegmentMillis map[uint32]int64 // segment.ms of deleted partitions, within which they must be erased
	throughput           throughputMeter  // recent throughput
	counters             versioned[topicCounters]

	batches queue[addedBatch]  // uncommitted batches
	edits   effects[topicEdit] // other uncommitted changes
	found   []*partition       // scratch space for addBatches

	// The effects of entries that the leader has proposed, but not yet written to the log.
	reservedEndOffsets map[uint32]uint64 // end offsets of partitions
	proposed           struct {
		changeInFlight bool     // an entry that changes topics is in flight
		deleting       []uint32 // partitions that it deletes or hides
	}

	cursor topicCursor // how far the current metadata snapshot has come
}

// topicCounters holds the counters and other small values that describe all topics together.
type topicCounters struct {
	nextPartition                  uint32 // number of the next new partition
	topics, partitions             int    // including the hidden ones
	hiddenTopics, hiddenPartitions int
	renames                        uint64         // how many this catalog has seen
	tieredPurges                   uint64         // likewise, for purges of hidden topics that were tiered
	settingsIndex                  uint64         // index of the last entry that changed the settings of an existing topic
	formerClusters                 formerClusters // former clusters from which the log was restored
}

// takePartitionNumbers allocates the next count cluster-wide partition numbers.
func (c *topicCounters) takePartitionNumbers(count uint32) []uint32 {
	numbers := make([]uint32, count)
	for i := range numbers {
		numbers[i] = c.nextPartition
		c.nextPartition++
	}
	return numbers
}

// addedBatch is a batch that is not committed yet.
type addedBatch struct {
	partition *partition
	index     uint64
	count     uint64 // number of offsets, including the gap
	gap       uint64 // number of offsets between the previous batch and this one
	number    uint32 // of the partition
	bytes     uint32 // length
}

// topicEdit is the effect of a control entry on the topics.
type topicEdit struct {
	created, deleted []uint32 // partitions
	deletedTopics    []uint32 // first partitions of the deleted topics
	renames          []rename
	altered          []alteration
	starts           []Start // new log start offsets, capped at the end offsets
}

// assignSettings makes the edit apply a change to a topic's settings, and give the result to the listed partitions.
// firstPartition identifies the topic.
func (e *topicEdit) assignSettings(firstPartition uint32, partitions []uint32, change settings) {
	e.altered = append(e.altered, alteration{firstPartition, partitions, change})
}

// reset forgets all topics, but keeps the table's configuration. If the log is read from its beginning, the table
// starts with the topic "default" and its partition 0. Otherwise a metadata snapshot will supply the topics.
func (t *topicTable) reset(from *origin) {
	*t = topicTable{
		mu:                   t.mu,
		log:                  t.log,
		clock:                t.clock,
		waiters:              t.waiters,
		limit:                t.limit,
		cluster:              t.cluster,
		topicIndex:           topicIndex{partitionLists: map[uint32][]uint32{}},
		policies:             newPolicies(t.policies.defaults),
		deletedSegmentMillis: map[uint32]int64{},
		throughput:           throughputMeter{period: 1, previousStart: time.Now(), currentStart: time.Now()},
		reservedEndOffsets:   map[uint32]uint64{},
	}
	s := &t.counters.committed
	s.nextPartition = 1
	if from.fullyLoaded {
		s.topics, s.partitions = 1, 1
		t.create(0, from.defaultUsage)
		t.publish(0)
		t.insert([]Topic{{Default, []uint32{0}}})
	}
}

// add validates a log entry against the topics, and queues its effects on them until the entry is committed.
func (t *topicTable) add(e *entry) error {
	switch e.controlType {
	case 0: // record batches rather than metadata
		return t.addBatches(e)
	case controlChange: // creates, alters or deletes topics
		return t.addChange(e)
	case controlStarts, controlRemovals: // advances log start offsets
		return t.addStarts(e)
	case controlCheckpoint: // one part of a checkpoint, which is a snapshot of the metadata
		return t.addPart(e)
	}
	return nil
}

// addBatches advances the uncommitted end offsets of the partitions that have batches in e.
func (t *topicTable) addBatches(e *entry) error {
	// Look up all partitions first, so that the CPU can overlap their cache misses.
	t.found = t.found[:0]
	for i := range e.rows.Len() {
		t.found = append(t.found, t.get(e.rows.Row(i).Partition, inLatest))
	}
	for i, p := range t.found {
		row := e.rows.Row(i)
		row.Length = e.lengths[i]
		if err := t.addBatch(e.Index, p, &row); err != nil {
			return err
		}
	}
	return nil
}

// addBatch checks that a batch in the entry with this index continues partition p, and advances the uncommitted end
// offset. p is nil if the catalog does not know the partition.
func (t *topicTable) addBatch(index uint64, p *partition, r *batch.Row) error {
	if p == nil {
		if !t.log.state.latest().fullyLoaded {
			return nil // the catalog is still loading, and will learn of the partition from a metadata snapshot
		}
		return fmt.Errorf("%w: partition %d does not exist", ErrMalformed, r.Partition)
	}
	// Only an import from Kafka may skip offsets.
	if r.Offset < p.latestEndOffset || r.Offset > p.latestEndOffset && !t.mayHaveGaps(r.Partition, p) {
		return fmt.Errorf("%w: a batch at offset %d of partition %d, which ends at %d",
			ErrMalformed, r.Offset, r.Partition, p.latestEndOffset)
	}
	gap := r.Offset - p.latestEndOffset
	count := gap + uint64(r.Count)
	p.latestEndOffset += count
	p.uncommittedBytes += r.Length
	t.batches.push(addedBatch{partition: p, number: r.Partition, index: index, count: count, gap: gap, bytes: r.Length})
	// The leader reserves offsets for the batches that it proposes. End the reservation once the log has them all.
	if len(t.reservedEndOffsets) > 0 && t.reservedEndOffsets[r.Partition] <= p.latestEndOffset {
		delete(t.reservedEndOffsets, r.Partition)
	}
	return nil
}

// createPartitions creates uncommitted partitions, counts them in s, and lists them in edit, whose commit makes them
// visible. usage holds their offsets and sizes, or is nil if they are empty.
func (t *topicTable) createPartitions(s *topicCounters, edit *topicEdit, numbers []uint32, usage []Usage) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, n := range numbers {
		if n >= s.nextPartition || t.get(n, inAnyView) != nil {
			return fmt.Errorf("%w: new partition %d; the next one is %d", ErrMalformed, n, s.nextPartition)
		}
		var u Usage
		if usage != nil {
			u = usage[i]
		}
		t.create(n, u)
		edit.created = append(edit.created, n)
	}
	s.partitions += len(numbers)
	return nil
}

// insertTopics adds new topics to the index by name. Their partitions must already have been created.
func (t *topicTable) insertTopics(s *topicCounters, created []Topic) {
	if len(created) == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.insert(created)
	s.topics += len(created)
	for _, topic := range created { // those of a checkpoint may be hidden
		s.countHidden(topic.Name, len(topic.Partitions))
		renamer{t}.mark(topic.Partitions, inCommitted|inLatest, topic.Name)
	}
}

// commit makes the batches and topic changes up to index visible, and wakes the readers that wait for them.
func (t *topicTable) commit(index uint64) {
	for t.batches.len() > 0 && t.batches.front().index <= index {
		b := t.batches.front()
		if b.index > t.throughput.replayedIndex { // entries that are replayed at startup do not count as throughput
			t.throughput.add(b.number, b.partition, b.gap)
		}
		b.partition.committed.endOffset += b.count
		b.partition.committed.bytes += uint64(b.bytes)
		b.partition.uncommittedBytes -= b.bytes
		if len(t.waiters.byPartition) > 0 { // some reader is waiting, in any partition
			t.waiters.wake(b.number, b.partition.committed.endOffset)
		}
		t.batches.popFirst()
	}
	t.edits.commit(index, t.commitEdit)
	t.counters.commit(index)
}

// commitEdit makes the effects of one control entry visible: created and deleted partitions, new settings, and new log
// start offsets.
func (t *topicTable) commitEdit(edit *topicEdit) {
	for _, n := range edit.created {
		t.publish(n)
		t.waiters.wakePartition(n)
	}
	// Deleted topics no longer count towards the encoded size of all settings.
	for _, first := range edit.deletedTopics {
		t.policies.encodedBytes -= len(t.policies.settings(first).encoded)
	}
	for _, n := range edit.deleted {
		t.remove(n)
		delete(t.partitionLists, n)
		t.rememberSegmentMillis(n)
		t.policies.set(n, settings{})
		t.waiters.wakePartition(n)
	}
	renamer{t}.commit(edit.renames)
	for i := range edit.altered {
		t.policies.alter(&edit.altered[i])
	}
	for _, s := range edit.starts {
		start := t.logStartOffset(s.Partition)
		*start = max(*start, s.Offset)
	}
	// Removing deleted topics from the name index visits all topics, so wait until many have accumulated.
	live := t.counters.latest().topics
	if dead := len(t.sorted) - live; len(edit.deleted)+len(edit.renames) > 0 && dead > 64+live/64 {
		t.prune()
	}
}

// truncate undoes the uncommitted batches and topic changes from index on.
func (t *topicTable) truncate(index uint64) {
	for t.batches.len() > 0 && t.batches.back().index >= index {
		b := t.batches.back()
		b.partition.latestEndOffset -= b.count
		b.partition.uncommittedBytes -= b.bytes
		t.batches.popLast()
	}
	if !t.log.hasMetadataChangeFrom(index) {
		return // there were only batches
	}
	for _, edit := range t.edits.truncate(index) {
		t.unmarkDeleted(edit.deleted)
		renamer{t}.undo(edit.renames)
		for _, n := range edit.created {
			t.remove(n)
		}
	}
	t.renamed = pendingRenames{}
	for edit := range t.edits.all() {
		for _, r := range edit.renames {
			t.renamed.add(r)
		}
	}
	t.counters.truncate(index)
	t.prune() // clean up the name index at once, because later entries will reuse the removed partitions' numbers
}

// uncommitted holds the topic settings and log start offsets that will apply once all added entries are committed.
type uncommitted struct {
	policies *policies           // the committed settings
	altered  map[uint32]settings // the new settings of altered topics, each keyed by its first partition
	starts   map[uint32]uint64   // the new log start offsets, by partition
}

// uncommitted collects the pending changes of settings and log start offsets. It scans all uncommitted control entries,
// of which a leader has few.
func (t *topicTable) uncommitted() uncommitted {
	u := uncommitted{&t.policies, map[uint32]settings{}, map[uint32]uint64{}}
	for edit := range t.edits.all() {
		for _, a := range edit.altered {
			u.altered[a.firstPartition] = u.settings(a.firstPartition).with(a.change)
		}
		for _, s := range edit.starts {
			u.starts[s.Partition] = max(u.starts[s.Partition], s.Offset)
		}
	}
	return u
}

// settings returns a topic's settings, including uncommitted changes. first, the number of the topic's first partition,
// identifies the topic.
func (u uncommitted) settings(first uint32) settings {
	if s, altered := u.altered[first]; altered {
		return s
	}
	return u.policies.settings(first)
}

// latestUsage returns the offsets and size that a partition will have once all added log entries are committed.
func (t *topicTable) latestUsage(number uint32, pending uncommitted) Usage {
	p := t.get(number, inLatest)
	return Usage{
		Start: max(*t.logStartOffset(number), pending.starts[number]),
		End:   p.latestEndOffset,
		Bytes: p.committed.bytes + uint64(p.uncommittedBytes),
	}
}

// topicCursor records how far the current checkpoint has come in writing the topics, in the order of their names.
type topicCursor struct {
	lastName string
	finished bool
	missed   []uint32 // first partitions of the topics that were renamed to a name up to lastName since the last part
}

// checkpoint adds as many topics as fit to d, including their uncommitted changes. d is the next part of a checkpoint,
// a snapshot of the metadata that is spread over several log entries. t.cursor remembers where the previous part ended.
func (t *topicTable) checkpoint(d *checkpointDraft) {
	d.nextPartition = t.counters.latest().nextPartition
	if d.isFirstPart() {
		d.formerClusters = t.counters.latest().formerClusters
		t.cursor = topicCursor{}
	}
	if t.cursor.finished {
		return
	}
	pending := t.uncommitted()
	var topic checkpointTopic
	write := func(name string, firstPartition uint32) {
		topic.name = name
		topic.settings = pending.settings(firstPartition)
		topic.partitions = t.partitionsOf(firstPartition, inLatest)
		topic.usage = topic.usage[:0]
		for _, n := range topic.partitions {
			topic.usage = append(topic.usage, t.latestUsage(n, pending))
		}
		d.encodedTopics = appendTopic(d.encodedTopics, &topic)
	}
	// A catalog that is loading this checkpoint has ignored the rename of a topic that it did not know yet.
	missed := t.cursor.missedTopics(&t.topicIndex)
	t.cursor.missed = nil
	for _, m := range missed {
		if d.freeBytes() == 0 {
			t.cursor.missed = append(t.cursor.missed, m.Partitions[0])
			d.needsAnotherPart = true
		} else {
			write(m.Name, m.Partitions[0])
		}
	}
	for i := t.after(t.cursor.lastName); i < len(t.sorted); i++ {
		if d.freeBytes() == 0 {
			d.needsAnotherPart = true
			return
		}
		firstPartition := t.sorted[i].firstPartition
		if t.get(firstPartition, inLatest) == nil {
			continue // the topic is deleted
		}
		t.cursor.lastName = string(t.name(i))
		write(t.cursor.lastName, firstPartition)
	}
	t.cursor.finished = !d.needsAnotherPart
}

// missedTopics returns the topics that a rename has moved behind the cursor of the checkpoint, sorted by name.
func (c *topicCursor) missedTopics(index *topicIndex) (missed []Topic) {
	for _, first := range c.missed {
		if topic, exists := index.topicOf(first, inLatest); exists && topic.Name <= c.lastName {
			missed = append(missed, topic)
		}
	}
	slices.SortFunc(missed, compareNames)
	return slices.CompactFunc(missed, func(a, b Topic) bool { return a.Name == b.Name })
}

// checkpointBytes estimates the size of the topics in a metadata snapshot: their names, partitions and settings.
func (t *topicTable) checkpointBytes() int {
	const partitionBytes = 14
	return len(t.names) + partitionBytes*t.counters.latest().partitions + t.policies.encodedBytes
}

// addPart processes the topics in one part of a checkpoint, which is a metadata snapshot that spans several log
// entries. A catalog that is still loading creates the topics that it does not know yet. All other topics must match
// what the catalog already has.
func (t *topicTable) addPart(e *entry) error {
	onCommit := t.edits.push(e, topicEdit{})
	counters := t.counters.change(e)
	if !e.catalogLoading && e.part.nextPartition != counters.nextPartition {
		return fmt.Errorf("%w: checkpoint with next partition %d, not %d",
			ErrMalformed, e.part.nextPartition, counters.nextPartition)
	}
	counters.nextPartition = e.part.nextPartition
	if e.beginsCheckpoint() {
		counters.formerClusters = e.part.formerClusters
	}
	var created []Topic
	pos := 0 // in t.sorted; the checkpoint is sorted by name too, so a search is rarely needed
	for i := range e.part.topics {
		topic := &e.part.topics[i]
		if pos >= len(t.sorted) || string(t.name(pos)) != topic.name {
			pos = t.search(topic.name)
		}
		firstPartition, found := t.findFrom(pos, topic.name, inLatest)
		if pos < len(t.sorted) && string(t.name(pos)) == topic.name {
			pos++
		}
		if e.catalogLoading {
			// Do this even for a known topic, whose hidden settings may have been computed from incomplete metadata.
			onCommit.assignSettings(topic.partitions[0], topic.partitions, topic.settings)
		}
		var err error
		switch {
		case !found && e.catalogLoading:
			created = append(created, Topic{topic.name, topic.partitions})
			err = t.createPartitions(counters, onCommit, topic.partitions, topic.usage)
		case !found || !slices.Equal(topic.partitions, t.partitionsOf(firstPartition, inLatest)):
			err = fmt.Errorf("%w: checkpoint of topic %q with partitions %d",
				ErrMalformed, topic.name, topic.partitions)
		default:
			err = topic.checkEndOffsets(&t.topicIndex)
		}
		if err != nil {
			return err
		}
	}
	t.insertTopics(counters, created)
	return nil
}

// checkEndOffsets checks that a topic's partitions have the same end offsets in a metadata snapshot as in the catalog.
func (topic *checkpointTopic) checkEndOffsets(known *topicIndex) error {
	for i, n := range topic.partitions {
		if end := known.get(n, inLatest).latestEndOffset; end != topic.usage[i].End {
			return fmt.Errorf("%w: checkpoint of partition %d with end offset %d: it ends at %d",
				ErrMalformed, n, topic.usage[i].End, end)
		}
	}
	return nil
}
