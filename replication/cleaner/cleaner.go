// Package cleaner reclaims disk space in a node's log, like Kafka's log cleaner and retention together. It removes
// records below their partition's log start offset, records that have moved to tiered storage, records of deleted
// topics and aborted transactions and, in compacted topics, records for whose key there is a later one.
//
// All partitions share the same segments, so the cleaner usually cannot just delete a file. It rewrites sealed segments
// without their dead bytes, which no reader needs, and keeps the live ones. Offsets do not change. The replicated
// metadata determines what may be removed (see packages catalog and watermark), but each node decides when to remove
// it: when enough space would be freed, or when a deadline approaches.
//
// The package uses these terms:
//   - A time limit is the time within which some cleaning must be finished. It follows from segment.ms or
//     max.compaction.lag.ms. Topics with similar time limits for compaction form a deadline class.
//   - The ledger records how far each topic is compacted. It lists each topic that lags behind the others.
//   - An expensive topic has so many keys, or decompresses to so many bytes, that it is compacted separately in a
//     background compaction. That compaction runs on the same goroutine, and pauses often for all other work.
//
// docs/internals/compaction.md and docs/internals/deletion-deadlines.md describe the design.
package cleaner

import (
	"cmp"
	"errors"
	"log/slog"
	"math"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// DefaultCompactionMemory is the default of Options.CompactionMemory.
const DefaultCompactionMemory = 48 << 20

// Options configures a [Cleaner]. Log and Catalog are required.
type Options struct {
	Log     *storage.Log
	Catalog *catalog.Reader
	// Pace is called with the number of bytes that were read or written since the last call, about once per MiB. It may
	// wait, to limit the load on the disk. Its error ends Run. It may be nil.
	Pace func(bytes int) error
	// Free returns the free space of the log's disk, in bytes, and whether space is short. If it is, Run rewrites each
	// segment that has removable bytes, however few. Default: unlimited space.
	Free func() (bytes int64, little bool)
	// Damaged is called as soon as Run finds damage, because Run can take days. It may be nil.
	Damaged func(*storage.CorruptionError)
	// SegmentBytes is the size up to which segments are merged, if the disk has enough free space.
	// Default: storage.DefaultSegmentBytes.
	SegmentBytes int64
	// CompactionMemory is the number of bytes of memory for keys while Run compacts topics. A key of any length takes
	// 48 bytes. If there are more keys, a compaction takes several rounds. Default: DefaultCompactionMemory.
	CompactionMemory int64
	// ReservedTopics names the server's internal topics. Their compaction is never deferred as too expensive, so they
	// never wait behind a topic that is.
	ReservedTopics []string
	// Now returns the time of a clock that never jumps, and starts above 0. Default: the machine's.
	Now func() time.Duration
	// MinBound is the least value of segment.ms and max.compaction.lag.ms that has an effect. Lower ones count as
	// MinBound.
	MinBound time.Duration
	// CompactedUpTo is how far Cleaner.Progress reported this log as compacted before a restart. It saves Run from
	// compacting the log from its beginning. The zero value is always safe.
	CompactedUpTo watermark.PerTopic
	Logger        *slog.Logger // nil discards messages
}

// Cleaner applies retention and compaction to one node's log. Each of the methods Run, Expired and ExpiredLocally may
// have only one call in progress at a time. The other methods may be called at any time.
type Cleaner struct {
	*workspace
	sizes     sizes     // measures each partition's size on disk
	deadlines deadlines // says by when records must be removed
	inventory inventory // counts the removable bytes of each segment
	rewriter  rewriter
	compactor compactor
	idle      idleState // lets Run skip work while nothing changes

	mu       sync.Mutex // protects schedule
	schedule schedule   // the next deadline and the requests to the leader, as of the last Run

	expired, expiredLocally expiry // progress of the checks for total and for local retention
}

// New returns the cleaner of a log.
func New(o Options) *Cleaner {
	o.SegmentBytes = cmp.Or(o.SegmentBytes, storage.DefaultSegmentBytes)
	o.CompactionMemory = cmp.Or(o.CompactionMemory, DefaultCompactionMemory)
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Free == nil {
		o.Free = func() (int64, bool) { return math.MaxInt64, false }
	}
	if o.Now == nil {
		start := time.Now()
		o.Now = func() time.Duration { return time.Since(start) + time.Millisecond } // never 0, which means "unset"
	}
	w := &workspace{log: o.Log, opts: o, view: view{catalog: o.Catalog}}
	w.progress.tracker = watermark.NewTracker(o.CompactedUpTo)
	c := &Cleaner{workspace: w}
	c.sizes.catalog = o.Catalog
	// The clock's initial value lets the first run recognize that it is the first.
	c.deadlines = deadlines{workspace: w, clockMillis: math.MinInt64, timers: map[uint64]*segmentTimers{}}
	c.inventory = inventory{
		workspace:   w,
		sizes:       &c.sizes,
		deadlines:   &c.deadlines,
		sealedStats: map[indexRange]segmentStats{},
		stripped:    map[uint32]straddle{},
	}
	c.rewriter = rewriter{workspace: w, deadlines: &c.deadlines, inventory: &c.inventory}
	c.compactor = compactor{
		workspace: w, deadlines: &c.deadlines, inventory: &c.inventory, rewriter: &c.rewriter,
		reclaimSpace: c.reclaimSpace, runAgain: c.tryRun, expensive: map[uint32]Reason{},
	}
	c.expired = expiry{log: o.Log, catalog: o.Catalog, retention: totalRetention}
	c.expiredLocally = expiry{log: o.Log, catalog: o.Catalog, retention: localRetention}
	return c
}

// Run does the cleaning that is worthwhile or due now. It deletes the oldest segments if no reader needs them, rewrites
// other segments if that frees enough space, and compacts topics if enough was appended to them. Run can be called at
// any time, and each call continues the work that is left.
//
// Settings such as max.compaction.lag.ms give some work a deadline, and Run also does the work whose deadline is near.
// If that takes the leader's permission, [Cleaner.Needs] says so afterwards. To meet the deadlines, call Run at least
// six times per Options.MinBound.
//
// If a segment is damaged, or the disk is too full to clean it, Run continues with the others, and returns the first of
// these errors at the end. It returns early with an error of Options.Pace, and with storage.ErrClosed and
// storage.ErrFailed.
func (c *Cleaner) Run() error {
	for {
		// If runOnce has rewritten as much as it may to meet deadlines, more segments may be due, so repeat it.
		if err := c.runOnce(); err != nil || !c.rewriter.budgetUsedUp() {
			return err
		}
	}
}

// runOnce does each kind of cleaning once. It rewrites only a limited number of the segments whose deadline is near, so
// that a backlog of them does not delay retention or compaction.
func (c *Cleaner) runOnce() error {
	c.firstErr = nil
	if err := c.tryRun(); err != nil {
		return err
	}
	return c.firstErr
}

// tryRun does each kind of cleaning once, and returns only errors that must end Run. The first error that affects
// only a single segment is left in c.firstErr.
func (c *Cleaner) tryRun() error {
	// Reset the state of the previous run, and read the current time and cleaning limits from the catalog.
	c.rewriter.dueBytes = 0
	c.failedSegments = map[uint64]bool{}
	c.paceErr = nil
	c.view.refresh()
	if !c.watermarks.FullyLoaded {
		return nil // the node is still loading its metadata
	}
	if c.waitsForSync() {
		if err := c.log.Sync(); err != nil {
			return err
		}
	}
	c.checkDiskAndClock()
	err := c.runUnlessIdle()
	if errors.Is(err, catalog.ErrStillLoading) || errors.Is(err, errCompactionStale) {
		return nil // the metadata is reloading, or a compaction must start over; a later call continues
	}
	return err
}

// waitsForSync reports whether cleaning depends on entries that are not durable yet. If appends are not synced and the
// log is idle, nothing else would ever sync them.
func (c *Cleaner) waitsForSync() bool {
	durable := c.log.DurableIndex()
	// A batch that has moved to tiered storage may be removed locally only when the record of its upload is durable.
	waitsForUpload := c.watermarks.LastUploadIndex > durable
	// A segment may be rewritten only when a checkpoint after it is durable.
	waitsForCheckpoint := c.watermarks.CleanableUpTo > c.cleanableIndex() && c.watermarks.AppliedIndex > durable
	return waitsForUpload || waitsForCheckpoint
}

// run performs one full cleaning cycle: it scans the segments, removes expired and deleted records, compacts topics,
// and removes aborted batches. Finally it publishes its next deadlines, and how far it needs the leader's permission to
// clean.
func (c *Cleaner) run() error {
	defer c.inventory.updateUsage()
	maxIndex := c.cleanableIndex()
	// Update the record of how far each topic is compacted. A repair or a new cleanup.policy may have undone progress.
	if err := c.compactor.updateLedger(); err != nil {
		return err
	}
	if err := c.prepare(maxIndex); err != nil {
		return err
	}
	if err := c.rewriter.rewrite(maxIndex); err != nil {
		return err
	}
	if err := c.compactor.compact(maxIndex); err != nil {
		return err
	}
	maxIndex = c.cleanableIndex() // the compaction may have taken long
	if err := c.rewriter.purgeAborted(maxIndex); err != nil {
		return err
	}
	// The segments may have shrunk enough to be merged now.
	if err := c.rewriter.rewrite(maxIndex); err != nil {
		return err
	}
	return c.publishSchedule(maxIndex)
}

// reclaimSpace does all cleaning except compaction. A long compaction calls it in its pauses, so that expired, deleted
// and aborted records do not have to wait.
func (c *Cleaner) reclaimSpace() error {
	maxIndex := c.cleanableIndex()
	if err := c.prepare(maxIndex); err != nil {
		return err
	}
	if err := c.rewriter.rewrite(maxIndex); err != nil {
		return err
	}
	return c.rewriter.purgeAborted(maxIndex)
}

// checkDiskAndClock notes whether disk space is short, and reads the clock for the deadline timers.
func (c *Cleaner) checkDiskAndClock() {
	_, c.lowOnSpace = c.opts.Free()
	c.deadlines.readClock()
}

// prepare does the quick first steps of a cleaning cycle. It scans the segments, deletes the oldest ones up to maxIndex
// if no reader needs them, and tells the leader which further segments the cleaner needs permission to rewrite.
func (c *Cleaner) prepare(maxIndex uint64) error {
	if err := c.inventory.scan(); err != nil {
		return err
	}
	if err := c.rewriter.deleteOldestSegments(maxIndex); err != nil {
		return err
	}
	return c.publishSchedule(maxIndex) // the leader can act while the cleaner rewrites segments
}

// Usage returns the size of the log's segments after the last call of Run: live bytes, which readers still need, and
// dead bytes, which a later call will remove.
func (c *Cleaner) Usage() (live, dead int64) { return c.inventory.live.Load(), c.inventory.dead.Load() }
