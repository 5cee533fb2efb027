// Package catalog holds a cluster's metadata in memory, like Kafka's metadata image: the topics and their settings, the
// log start offset and end offset of each partition, the last batches of each idempotent producer, open and aborted
// transactions, tiered objects, and the times at which log entries were appended.
//
// All partitions share one Raft log, in which each partition has a unique number that is never reused. A topic is
// identified by the number of its first partition.
//
// A [Catalog] is derived from that log alone, so nodes with the same log have the same catalog, and it needs no file.
// Changes of metadata are control entries in the log, which replication/FORMAT.md describes. From time to time the
// leader appends a checkpoint: a snapshot of the catalog, split into entries called parts. A catalog that starts in the
// middle of the log is still loading until it has read a whole checkpoint.
//
// An entry takes effect in two steps. [Catalog.Add] validates it when it is written, and [Catalog.Commit] makes its
// effects visible to readers when Raft has committed it. [Catalog.Truncate] undoes entries that were never committed.
//
// The catalog is a set of tables, which docs/internals/catalog.md describes. One goroutine changes them, and all others
// use a [Reader].
package catalog

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Default is the name of the topic that always exists. Its first partition has number 0.
const Default = "default"

var (
	// ErrUnknown is wrapped by errors about a topic or partition that does not exist.
	ErrUnknown = errors.New("unknown topic or partition")
	// ErrStillLoading is wrapped by errors about a partition that may exist, but is unknown because the catalog is
	// still loading: see [Reader.FullyLoaded].
	ErrStillLoading = errors.New("the node is still reading its list of topics")
	// ErrMalformed is wrapped by errors about an entry that cannot be decoded, or that contradicts the entries before
	// it.
	ErrMalformed = errors.New("malformed entry")

	errNoTable = fmt.Errorf(
		"%w: it has no partition table, so the storage library has written it", ErrMalformed)
)

// table is one component of the cluster's metadata, such as the topics or the producers. It owns its state, the log
// entries that change this state, and its section of a checkpoint (a metadata snapshot in the log).
//
// A table may read the tables that precede it in [Catalog.all]. For example, the producers read the topics. The catalog
// calls add in that order, so the topics add an entry before the producers do. It calls commit and truncate in the
// reverse order, so the producers commit an entry before the topics do. (One exception: producerTable.commit advances
// the transactions itself.) The catalog holds its lock during reset, commit and truncate.
type table interface {
	// reset empties the table, for a log that begins at the given position and has no entries yet.
	reset(from *origin)
	// add checks an entry, and remembers its effects. It ignores entries of other tables. After an error, the catalog
	// truncates the entry.
	add(e *entry) error
	// commit makes the effects of the entries up to index visible to readers. The catalog splits its commits, so that
	// all entries of one call except the last do nothing but append batches.
	commit(index uint64)
	// truncate forgets the effects of the uncommitted entries from an index on.
	truncate(index uint64)
	// checkpoint adds the state after all added entries to the next part of a checkpoint.
	checkpoint(d *checkpointDraft)
	// checkpointBytes estimates the table's length in a checkpoint. It may ignore a few fields of fixed size.
	checkpointBytes() int
}

// origin describes the log position at which a catalog starts to read, and what it knows there.
type origin struct {
	storage.Position
	fullyLoaded  bool  // no earlier metadata needs to be loaded: as in a new log, the only topic is "default"
	defaultUsage Usage // offsets and size of the partition of the topic "default"
}

// tables is the cluster's metadata, with one table for each subject. A [Catalog] shares it with its readers.
type tables struct {
	// mu protects the committed state of all tables. The goroutine that changes the catalog needs it only to modify
	// that state.
	mu sync.RWMutex

	log              logTable   // how far the log has been read and applied
	clock            clockTable // when entries were appended, and how far nodes may clean
	topics           topicTable
	removals         removalTable // the newest record that each partition has lost to retention or a trim
	objects          objectTable  // objects in tiered storage
	transactions     transactionTable
	producers        producerTable
	bucket           bucketTable    // which leaders have written to the backup bucket
	promotions       promotionTable // which clusters this one has replaced
	defaultRetention defaultRetentionTable
	terms            termTable
	generation       generationTable // of the bundles of direct topics
	config           configTable     // the settings of the whole cluster

	waiters       waiters         // readers that wait for new records
	savedCleaning watermark.State // the cleaning progress that the node has saved on disk
}

// Catalog is the metadata that a node derives from its log: topics, partitions, producers, transactions and tiered
// objects. Only one goroutine at a time may call its methods; all others use [Catalog.Reader].
//
// A topic with one partition and a name of 24 characters takes about 85 bytes of memory, and no time while it is idle.
type Catalog struct {
	tables
	all    []table // the same tables, in the order in which they process an entry
	reader Reader
	entry  entry // reused by Add
}

// New returns the catalog of an empty log, which has only the topic "default" with partition 0. [Catalog.Change]
// refuses to create more than maxPartitions partitions. defaults is the policy of topics without settings.
func New(maxPartitions int, defaults Policy) *Catalog {
	c := &Catalog{}
	c.log = logTable{waiters: &c.waiters}
	c.topics = topicTable{
		mu:       &c.mu,
		log:      &c.log,
		clock:    &c.clock,
		waiters:  &c.waiters,
		limit:    partitionLimit{maxPartitions: maxPartitions},
		policies: newPolicies(defaults),
	}
	c.config.topics, c.config.ownDefaults, c.config.ownMaxPartitions = &c.topics, defaults, maxPartitions
	c.removals = removalTable{topics: &c.topics}
	c.objects = objectTable{log: &c.log, topics: &c.topics}
	c.transactions = transactionTable{topics: &c.topics, waiters: &c.waiters}
	c.producers = producerTable{
		log:          &c.log,
		topics:       &c.topics,
		clock:        &c.clock,
		transactions: &c.transactions,
		promotions:   &c.promotions,
		maxPairs:     MaxProducers,
	}
	c.all = []table{
		&c.log, &c.clock, &c.topics, &c.removals, &c.objects, &c.transactions, &c.producers, &c.bucket,
		&c.promotions, &c.defaultRetention, &c.terms, &c.generation, &c.config,
	}

	c.waiters = waiters{tables: &c.tables, byPartition: map[uint32]*Position{}}
	// c.savedCleaning is the node's saved cleaning progress. Until SetSavedCleaningState supplies it, assume that the
	// node is not behind with removing (purging) aborted batches.
	c.savedCleaning = watermark.State{Progress: watermark.Progress{AbortsPurgedUpTo: math.MaxUint64}}
	c.reader = Reader{tables: &c.tables}
	c.Reset(storage.Position{})
	return c
}

// Reader returns the view of the committed entries. The view stays valid after a reset. Any goroutine may call this
// method.
func (c *Catalog) Reader() *Reader { return &c.reader }

// SetSavedCleaningState tells the catalog how far this node has cleaned its log, according to the state that it has
// saved on disk. Until the first call, the catalog assumes that:
//   - all batches in tiered storage are also still in the local log;
//   - it can recognize every aborted batch in the log;
//   - no tombstone may be removed.
func (c *Catalog) SetSavedCleaningState(s watermark.State) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.savedCleaning = s
}

// Reset empties the catalog, so that it can read a log that begins after position p. Unless p is the very beginning of
// the cluster's log, earlier entries may have created topics. The catalog then counts as still loading until it has
// read a whole checkpoint (a metadata snapshot): see [Reader.FullyLoaded].
func (c *Catalog) Reset(p storage.Position) {
	atBeginning := p.Offset == 0 && p.Index <= 1
	c.reset(&origin{Position: p, fullyLoaded: atBeginning})
}

// ResetToDefaultTopic discards all metadata, and starts again at logEnd with a single topic, named "default". usage
// gives the offsets and size of that topic's only partition. The result exists only in memory, so the caller must
// append a metadata snapshot (see [Catalog.CheckpointPart]) before a node starts from this log.
func (c *Catalog) ResetToDefaultTopic(logEnd storage.Position, usage Usage) {
	c.reset(&origin{Position: logEnd, fullyLoaded: true, defaultUsage: usage})
}

// reset clears all tables of the catalog, so that it can read the log again from the given position. It also wakes all
// waiting readers.
func (c *Catalog) reset(from *origin) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, t := range c.all {
		t.reset(from)
	}
	c.waiters.wakeAll()
}

// NextIndex returns the index of the entry that Add expects.
func (c *Catalog) NextIndex() uint64 { return c.log.nextIndex }

// Add validates the next entry of the log and records its effects. offset is the global offset (counted across all
// partitions) of the entry's first record; Add ignores e.Offset and e.Span.
// Readers see the effects after Commit. Add keeps no reference to e.Body.
//
// The error wraps [ErrMalformed] or batch.ErrMalformed if the entry cannot be decoded, or if it contradicts the entries
// before it: for example, a batch must continue its partition, unless it is imported. It wraps [ErrNewerFormat] if the
// entry has an unknown type or level. Such an entry has no effect.
func (c *Catalog) Add(e *storage.Entry, offset uint64) error {
	if e.Index != c.log.nextIndex {
		return fmt.Errorf("%w %d: the next index is %d", ErrMalformed, e.Index, c.log.nextIndex)
	}
	oldSinceCheckpoint := c.log.bytesSinceCheckpoint
	err := c.entry.decode(e, offset)
	// Pass the entry to each table of the catalog: topics, producers, transactions and so on.
	for i := 0; err == nil && i < len(c.all); i++ {
		err = c.all[i].add(&c.entry)
	}
	if c.entry.changesMetadata {
		// The entry does more than append batches; it may create a topic, for example. Remember its index, so that
		// Commit brings all tables up to this entry before it lets any of them go further.
		c.log.metadataChanges.push(e.Index)
	}
	c.entry.release()
	if err != nil {
		c.log.bytesSinceCheckpoint = oldSinceCheckpoint
		c.Truncate(e.Index)
		return fmt.Errorf("entry %d: %w", e.Index, err)
	}
	return nil
}

// Skip is called instead of Add if the batches of the next log entry are damaged, and no other copy exists. It advances
// the end offsets of their partitions, but cannot learn their producers. It reads only e.Index and e.Body. The body
// must be the entry's partition table, which lists the partition and offsets of each batch.
//
// The error wraps [ErrMalformed] if the entry contradicts earlier ones, or if skipping it could break a transaction.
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
		if err := c.topics.addBatch(e.Index, c.topics.get(rows[i].Partition, inLatest), &rows[i]); err != nil {
			c.Truncate(e.Index)
			return err
		}
	}
	c.log.nextIndex++
	return nil
}

// mayConcernTransaction reports whether skipping a damaged log entry could break a transaction. That is the case if the
// entry may end a transaction, or may contain an intact transactional batch. rows lists the entry's batches.
func (c *Catalog) mayConcernTransaction(rows []batch.Row) bool {
	anyOpen := len(c.transactions.openEpochs) > 0
	// The markers that begin and end transactions are stored only in the server's internal topics.
	mayHaveMarkers := slices.ContainsFunc(rows, func(r batch.Row) bool {
		topic, _ := c.topics.topicOf(r.Partition, inLatest)
		return c.topics.limit.isInternal(topic.Name)
	})
	if len(rows) == 1 {
		// The only batch is the damaged one, so no consumer can read it. Only a lost commit or abort matters.
		return anyOpen && mayHaveMarkers
	}
	return anyOpen || mayHaveMarkers
}

// Truncate undoes the entries from index on, which were added but never committed. It also releases the offsets that
// the leader has reserved for pending appends: see [Catalog.ForgetReserved].
func (c *Catalog) Truncate(index uint64) {
	c.ForgetReserved()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, t := range slices.Backward(c.all) {
		t.truncate(index)
	}
}

// Commit makes the effects of all added entries up to index visible to readers, and wakes the goroutines that wait for
// them. Call it often while many entries are added: the catalog remembers each batch that is not committed.
func (c *Catalog) Commit(index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for {
		// Tables read each other's state, so they advance together, and stop at each entry that changes metadata.
		step := min(index, c.log.nextMetadataChange())
		for _, t := range slices.Backward(c.all) {
			t.commit(step)
		}
		if step == index {
			break
		}
	}
	c.waiters.wake(AnyEntry, c.log.appliedIndex)
}

// Rebootstrap prepares the catalog for forming a new cluster from an existing log, as a restore does. All added entries
// must be committed. Other nodes learn the result from the next checkpoint. Rebootstrap
//   - raises the format level to at least level and [MinLevel];
//   - preserves the topic ids, provided that [Catalog.SetCluster] was called with the id of the former cluster;
//   - forgets how far the former members had compacted their logs;
//   - permits the cleaner to rewrite all existing entries;
//   - aborts the open transactions;
//   - skips 2^32+random producer ids, because lost entries or other copies of the log may have issued ids too.
func (c *Catalog) Rebootstrap(random uint32, level Level) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.log.state.committed.level = max(c.log.state.committed.level, level, MinLevel)
	c.topics.retireCluster()
	c.topics.forgetCompactionToggles()
	c.clock.rebootstrap(c.log.nextIndex - 1)
	c.transactions.abortAll()
	c.producers.ids.committed.skipped += 1<<32 + uint64(random)
	c.bucket.committed = BucketState{} // the new cluster must back up to a new location
}
