// Package catalog knows the topics of a log with their settings, the start and the end offset of each partition, the
// last batches of each producer, the open and the aborted transactions, and when entries were appended.
//
// A [Catalog] is a function of the log: nodes with the same log have the same catalog. It needs no file. Control
// entries describe changes of topics, and checkpoints, so that a log whose beginning was removed still has all topics.
// FORMAT.md describes these entries.
//
// An entry has an effect in two steps. [Catalog.Add] checks it when it is written, and [Catalog.Commit] makes its
// effects visible to readers when it is committed. [Catalog.Truncate] removes entries that were never committed.
package catalog

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// The first byte of the control entries that change the catalog. FORMAT.md describes them.
const (
	controlID           = 0x10 // issues a producer id
	controlChange       = 0x11 // changes of topics
	controlPart         = 0x12 // part of a checkpoint
	controlMark         = 0x13 // time, and limits of what nodes may remove
	controlStarts       = 0x14 // starts of partitions
	controlLevel        = 0x15 // raises the format level
	controlForget       = 0x16 // forgets aborted ranges
	controlTransactions = 0x17 // transactions of a checkpoint
	controlObjects      = 0x18 // records objects in the bucket
	controlSweep        = 0x19 // stamps and forgets objects
	controlBucket       = 0x1a // replaces the bucket state
)

// lastCoreControl is the last type of the control entries that package core defines. The first one is 1.
const lastCoreControl = 0x04

// IsControl reports whether this package defines the control entry with this body.
func IsControl(body []byte) bool {
	return len(body) > 0 && controlID <= body[0] && body[0] <= controlBucket
}

// Default is the name of the topic that always exists. Its first partition has number 0.
const Default = "default"

var (
	// ErrUnknown is wrapped by errors about a topic or partition that does not exist.
	ErrUnknown = errors.New("unknown topic or partition")
	// ErrIncomplete is wrapped by errors about a partition that may exist, but the catalog is incomplete: see
	// [Catalog.Complete].
	ErrIncomplete = errors.New("the node is still reading its list of topics")
	// ErrMalformed is wrapped by errors about an entry that cannot be decoded, or that contradicts the entries before
	// it.
	ErrMalformed = errors.New("malformed entry")

	errNoTable = fmt.Errorf("%w: it has no partition table, so the storage library or an older server has written it", ErrMalformed)
)

// Catalog is the catalog of a log. Any goroutine may call the methods for readers: Check, Complete, Lookup, List, Usage,
// Wait, Counts, Busiest, Settings, HasSetting, Policy, Policies, Defaults, AnyPolicy, Oversized, Limits, OlderThan,
// OldAt, TombstonesAt, Deleted, Shrinking, Level, Namesake, LookupID, TopicID, Term, and each method whose comment says so.
// Only one goroutine at a time may call the other methods.
//
// A topic with one partition and a name of 24 characters takes about 85 bytes of memory, and no time while it is idle.
type Catalog struct {
	maxPartitions  int
	reservedTopics []string // see KeepRoomFor
	maxProducers   int      // MaxProducers, except in tests

	// mu protects what readers use: applied, topics, and the fields below. Methods that are not for readers need it
	// only to modify these. Readers do not use partition.end and partition.bytes.
	mu           sync.RWMutex
	appliedIndex uint64 // see Applied
	saved        uint64 // see SetSaved
	purged       uint64 // see SetPurged
	cluster      uint64 // see SetCluster
	tiered       uint64 // see SetTiered
	applied      summary
	topics       topics
	policies     policies
	marks        marks
	hurried      map[uint32]int64     // by partition: see Deleted
	waiters      map[uint32]*Position // the first one of each partition
	load         load
	transactions transactions
	tier         tier

	// The state after all added entries, and the changes that are not committed yet.
	next      uint64 // index of the next entry
	grown     int64  // see Grown
	added     summary
	batches   queue[addedBatch]
	controls  queue[control]
	producers producers
	found     []*partition // by addBatches, which uses it again

	// Reservations of the leader for entries that are not added yet.
	reserved map[uint32]uint64 // end offsets of partitions
	changing bool              // a change is in flight
	deleting []uint32          // partitions that it deletes

	cursor cursor
}

// summary is what the catalog knows about the whole log.
type summary struct {
	complete      bool
	keep          uint64 // see Keep
	firstPart     uint64 // index of the first part of the unfinished checkpoint; 0 if there is none
	parts         uint64 // number of its parts
	nextPartition uint32 // number of the next new partition
	topics        int
	partitions    int
	limits        Limits
	altered       uint64 // see SettingsIndex
	ids           idSpace
	ancestors     ancestors
	term          uint64 // see Term
	level         Level
	forgotten     uint64 // see Forgotten
	bucket        BucketState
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

// control is an entry that changes more than the ends of partitions, and is not committed yet.
type control struct {
	index     uint64
	after     summary  // after the entry
	created   []uint32 // partitions
	deleted   []uint32
	slots     map[uint32]uint32 // of the deleted partitions
	dropped   []uint32          // first partitions of the deleted topics
	altered   []alteration
	starts    []Start    // at most the ends of the partitions
	marked    bool       // the entry has a time: that of after.limits
	marks     marks      // from a checkpoint; otherwise nil
	producers []producer // from a checkpoint
	floors    []floor    // from a checkpoint
	objects   []Object
	sweep     *uint64 // the argument of EncodeSweep; nil in other entries

	firstPart    bool             // the entry begins a checkpoint
	transactions transactionState // from a checkpoint
}

// New returns the catalog of an empty log, which has only the topic "default" with partition 0. [Catalog.Change]
// refuses to create more than maxPartitions partitions. defaults is the policy of topics without settings.
func New(maxPartitions int, defaults Policy) *Catalog {
	c := &Catalog{maxPartitions: maxPartitions, maxProducers: MaxProducers, saved: math.MaxUint64, purged: math.MaxUint64, waiters: map[uint32]*Position{}}
	c.policies.defaults = defaults
	c.Reset(storage.Place{})
	return c
}

// Reset makes c the catalog of a log that begins after p, and has no entries yet. If records may have come before p,
// the catalog is incomplete until a complete checkpoint was applied: see [Catalog.Complete].
func (c *Catalog) Reset(p storage.Place) { c.reset(p, p.Offset == 0 && p.Index <= 1, Usage{}) }

// ResetWithDefault makes c the complete catalog of a log that ends at p, and has only the topic "default", with this usage of its partition.
// No entry says so, so the caller must append a checkpoint before a node uses the log.
func (c *Catalog) ResetWithDefault(p storage.Place, u Usage) { c.reset(p, true, u) }

func (c *Catalog) reset(p storage.Place, complete bool, ofDefault Usage) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.next, c.grown = p.Index+1, 0
	c.added = summary{complete: complete, keep: c.next, nextPartition: 1, term: p.Term}
	c.topics = topics{grown: map[uint32][]uint32{}}
	c.policies, c.marks = newPolicies(c.policies.defaults), nil
	c.hurried, c.tier = map[uint32]int64{}, tier{objects: map[uint32]Objects{}}
	c.batches, c.controls = queue[addedBatch]{}, queue[control]{}
	c.producers, c.transactions = newProducers(), newTransactions()
	if complete {
		c.added.topics, c.added.partitions, c.added.level = 1, 1, FirstLevel
		c.topics.create(0, ofDefault)
		c.topics.commit(0)
		c.topics.insert([]Topic{{Default, []uint32{0}}})
		c.producers.complete = true
	}
	c.applied, c.appliedIndex = c.added, p.Index
	c.load = load{period: 1, since: time.Now(), began: time.Now()}
	c.reserved, c.changing, c.deleting = map[uint32]uint64{}, false, nil
	c.wakeAll()
}

// Next returns the index of the entry that Add expects.
func (c *Catalog) Next() uint64 { return c.next }

// Add adds the next entry of the log. The entry's first record has this global offset; Add ignores e.Offset and e.Span.
// Readers see the effects after Commit. Add keeps no reference to e.Body.
//
// The error wraps [ErrMalformed] or batch.ErrMalformed if the entry cannot be decoded, or if it contradicts the entries
// before it: for example, a batch must continue its partition, unless it is imported. It wraps [ErrNewerFormat] if the entry has an unknown
// type or level. Such an entry has no effect.
func (c *Catalog) Add(e *storage.Entry, offset uint64) error {
	if e.Index != c.next {
		return fmt.Errorf("%w %d: the next index is %d", ErrMalformed, e.Index, c.next)
	}
	c.next++
	c.grown += int64(len(e.Body))
	if e.Term > c.added.term {
		c.added.term = e.Term
		c.added.bucket.noteTerm(e)
		c.addControl(e.Index)
	}
	var err error
	switch e.Kind {
	case storage.KindBatches:
		err = c.addBatches(e, offset)
	case storage.KindControl:
		err = c.addControlEntry(e)
	default:
		err = errNoTable
	}
	if err != nil {
		c.Truncate(e.Index)
		return fmt.Errorf("entry %d: %w", e.Index, err)
	}
	return nil
}

func (c *Catalog) addControlEntry(e *storage.Entry) error {
	if len(e.Body) == 0 || e.Body[0] == 0 {
		return fmt.Errorf("%w: control entry without a type", ErrMalformed)
	}
	if err := LevelIn(e.Body).Check(); err != nil {
		return err
	}
	switch e.Body[0] {
	case controlID:
		return c.addID(e)
	case controlChange:
		return c.addChange(e)
	case controlPart:
		return c.addPart(e)
	case controlMark:
		return c.addMark(e)
	case controlStarts:
		return c.addStarts(e)
	case controlLevel:
		return c.addLevel(e)
	case controlForget:
		return c.addForget(e)
	case controlTransactions:
		return c.addTransactions(e)
	case controlObjects:
		return c.addObjects(e)
	case controlSweep:
		return c.addSweep(e)
	case controlBucket:
		return c.addBucketState(e)
	}
	if e.Body[0] > lastCoreControl {
		return fmt.Errorf("control entry of unknown type 0x%02x: %w", e.Body[0], ErrNewerFormat)
	}
	return nil
}

// Skip is called instead of Add if the batches of the next entry are damaged, and there is no other copy of them. It
// reads only these fields of e: Index, and Body, which is the table.
// The catalog does not learn the producers of the batches.
//
// The error wraps [ErrMalformed] if the entry contradicts the entries before it, or may have batches or the end of a transaction.
func (c *Catalog) Skip(e *storage.Entry) error {
	table := batch.Table(e.Body)
	rows := make([]batch.Row, table.Len())
	for i := range rows {
		rows[i] = table.Row(i)
	}
	if c.mayConcernTransaction(rows) {
		return fmt.Errorf("%w %d: it is damaged, and may belong to a transaction", ErrMalformed, e.Index)
	}
	for i := range rows {
		if err := c.addBatch(e.Index, c.topics.get(rows[i].Partition, added), &rows[i]); err != nil {
			c.Truncate(e.Index)
			return err
		}
	}
	c.next++
	return nil
}

// mayConcernTransaction reports whether a damaged entry with these rows may end a transaction, or have a readable batch of one. The
// only batch of an entry is not readable.
func (c *Catalog) mayConcernTransaction(rows []batch.Row) bool {
	open := len(c.transactions.epochs) > 0
	markers := slices.ContainsFunc(rows, func(r batch.Row) bool {
		t, _ := c.topics.with(r.Partition, added)
		return slices.Contains(c.reservedTopics, t.Name)
	})
	if len(rows) == 1 {
		return open && markers
	}
	return open || markers
}

func (c *Catalog) addBatches(e *storage.Entry, offset uint64) error {
	t, err := batch.ParseTable(e.Body)
	if err != nil {
		return err
	}
	c.found = c.found[:0] // first, so that the processor loads them from memory at the same time
	for i := range t.Len() {
		c.found = append(c.found, c.topics.get(t.Row(i).Partition, added))
	}
	rest := e.Body[len(t):]
	for i, p := range c.found {
		r := t.Row(i)
		if err := c.addHeader(e.Index, offset, &r, rest[:r.Length]); err != nil {
			return err
		}
		if err := c.addBatch(e.Index, p, &r); err != nil {
			return err
		}
		rest = rest[r.Length:]
	}
	return nil
}

// addHeader adds what a batch says about producers and transactions. Its entry has this index and this global offset.
func (c *Catalog) addHeader(index, offset uint64, r *batch.Row, body []byte) error {
	if batch.ProducerID(body) < 0 && !batch.Control(body) {
		return nil
	}
	h, err := batch.ParseHeader(body)
	if err != nil {
		return err
	}
	if h.ProducerID >= 0 {
		c.producers.add(r, &h, index)
	}
	return c.transactions.add(index, offset, r, &h, body)
}

// addBatch adds a batch to a partition, which is nil if the catalog does not know it.
func (c *Catalog) addBatch(index uint64, p *partition, r *batch.Row) error {
	if p == nil {
		if !c.added.complete {
			return nil // the next checkpoint has the partition
		}
		return fmt.Errorf("%w: partition %d does not exist", ErrMalformed, r.Partition)
	}
	if r.Offset < p.end || r.Offset > p.end && !c.mayHaveGaps(r.Partition, p) {
		return fmt.Errorf("%w: a batch at offset %d of partition %d, which ends at %d", ErrMalformed, r.Offset, r.Partition, p.end)
	}
	gap := r.Offset - p.end
	count := gap + uint64(r.Count)
	p.end += count
	p.bytes += r.Length
	c.batches.push(addedBatch{p, index, count, gap, r.Partition, r.Length})
	if len(c.reserved) > 0 && c.reserved[r.Partition] <= p.end {
		delete(c.reserved, r.Partition)
	}
	return nil
}

// addControl adds an entry that has changed c.added. A caller that changes c.added further must update control.after.
func (c *Catalog) addControl(index uint64) *control {
	c.controls.push(control{index: index, after: c.added})
	return c.controls.back()
}

// create creates partitions that readers do not see yet. usage is nil if they are empty.
func (c *Catalog) create(op *control, numbers []uint32, usage []Usage) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, n := range numbers {
		if n >= c.added.nextPartition || c.topics.get(n, applied|pending) != nil {
			return fmt.Errorf("%w: new partition %d; the next one is %d", ErrMalformed, n, c.added.nextPartition)
		}
		var u Usage
		if usage != nil {
			u = usage[i]
		}
		c.topics.create(n, u)
		op.created = append(op.created, n)
	}
	c.added.partitions += len(numbers)
	return nil
}

// insert inserts topics whose partitions were created.
func (c *Catalog) insert(created []Topic) {
	if len(created) == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.topics.insert(created)
	c.added.topics += len(created)
}

// Truncate removes the effects of the entries from index on. They were added, but never committed. It also ends all
// reservations: see [Catalog.ForgetReserved].
func (c *Catalog) Truncate(index uint64) {
	c.ForgetReserved()
	for c.batches.len() > 0 && c.batches.back().index >= index {
		b := c.batches.back()
		b.partition.end -= b.count
		b.partition.bytes -= b.bytes
		c.batches.popLast()
	}
	c.producers.truncate(index)
	c.transactions.truncate(index)
	c.next = min(c.next, index)
	if c.controls.len() == 0 || c.controls.back().index < index {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.controls.len() > 0 && c.controls.back().index >= index {
		op := c.controls.back()
		for _, n := range op.deleted {
			c.topics.setAdded(n, true)
		}
		for _, n := range op.created {
			c.topics.remove(n)
		}
		c.controls.popLast()
	}
	c.added = c.applied
	if c.controls.len() > 0 {
		c.added = c.controls.back().after
	}
	c.topics.sweep()
}

// Commit makes the effects of all added entries up to index visible to readers, and wakes the goroutines that wait for
// them. Call it often while many entries are added: the catalog remembers each batch that is not committed.
func (c *Catalog) Commit(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.appliedIndex = max(c.appliedIndex, min(index, c.next-1))
	for c.controls.len() > 0 && c.controls.front().index <= index {
		op := c.controls.front()
		c.commitProducers(op.index)
		c.commitControl(op)
		c.controls.popFirst()
	}
	c.commitProducers(index)
	for c.batches.len() > 0 && c.batches.front().index <= index {
		b := c.batches.front()
		if b.index > c.load.replayedIndex {
			c.load.add(b.number, b.partition, b.gap)
		}
		b.partition.applied.end += b.count
		b.partition.applied.bytes += uint64(b.bytes)
		b.partition.bytes -= b.bytes
		if len(c.waiters) > 0 {
			c.wake(b.number, b.partition.applied.end)
		}
		c.batches.popFirst()
	}
	c.wake(AnyEntry, c.appliedIndex)
}

// commitControl applies a control entry.
func (c *Catalog) commitControl(op *control) {
	for _, n := range op.created {
		c.topics.commit(n)
		c.wake(n, math.MaxUint64)
	}
	for _, first := range op.dropped {
		c.policies.bytes -= len(c.policies.settings(first).encoded)
	}
	for _, n := range op.deleted {
		c.topics.remove(n)
		delete(c.topics.grown, n)
		c.noteDeleted(n)
		c.policies.set(n, settings{})
		c.wake(n, math.MaxUint64)
	}
	if len(op.slots) > 0 {
		c.producers.markDeleted(op.slots)
	}
	for i := range op.altered {
		c.policies.alter(&op.altered[i])
	}
	for _, s := range op.starts {
		start := c.topics.start(s.Partition)
		*start = max(*start, s.Offset)
	}
	for _, o := range op.objects {
		if !c.hasExpired(&o) { // a checkpoint can repeat an object that a sweep has just forgotten
			c.tier.record(o, c.applied.complete)
		}
	}
	if op.sweep != nil {
		c.sweep(op.index, *op.sweep)
	}
	op.updateMarks(&c.marks)
	for _, p := range op.producers {
		*c.producers.use(p.pair) = p
	}
	for _, f := range op.floors {
		c.producers.raise(f)
	}
	c.transactions.commitControl(op, &c.applied)
	if op.after.complete && !c.applied.complete {
		c.producers.complete = true
		c.wakeAll()
	}
	c.applied = op.after
	if dead := len(c.topics.sorted) - c.added.topics; len(op.deleted) > 0 && dead > 64+c.added.topics/64 {
		c.topics.sweep()
	}
}

// Complete reports whether the catalog knows all topics and partitions. Otherwise the log has lost its beginning, and
// its next complete checkpoint was not applied yet. Until then, the catalog has only some of the topics. A node needs a
// complete catalog to lead.
func (c *Catalog) Complete() bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.applied.complete
}

// Keep returns the index of the first entry from which the catalog can be built again: the beginning of the newest
// complete checkpoint that was applied, or of the log.
func (c *Catalog) Keep() uint64 { return c.applied.keep }
