// Package cleaner removes from a node's log what readers do not need any more: records before the start of their
// partition, records in the bucket, records of deleted topics and aborted transactions, and, in compacted topics, records for whose key there is a later one.
//
// Entries of the log say what may go: see package catalog. Each node decides when to remove it. The cleaner rewrites
// sealed segments without it. Offsets do not change.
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

// Options has the options of New. Log and Catalog are required.
type Options struct {
	Log     *storage.Log
	Catalog *catalog.Reader
	// Pace is called with the number of bytes that were read or written since the last call, about once per MiB. It may
	// wait, to limit the load on the disk. Its error ends Run. It may be nil.
	Pace func(bytes int) error
	// Free returns the free space of the log's disk, in bytes, and whether that is little. If it is, Run cleans each
	// segment that has dead bytes, however few. Default: there is always room.
	Free func() (bytes int64, little bool)
	// Damaged is called as soon as Run finds damage, because Run can take days. It may be nil.
	Damaged func(*storage.CorruptionError)
	// SegmentBytes is the size up to which segments are merged, if the disk has room for that. Default: storage.DefaultSegmentBytes.
	SegmentBytes int64
	// CompactionMemory is the number of bytes of memory for keys while Run compacts topics. A key of any length takes
	// 48 bytes. If there are more keys, a compaction takes several rounds. Default: DefaultCompactionMemory.
	CompactionMemory int64
	// ReservedTopics never count as expensive, so they never wait for a topic that does.
	ReservedTopics []string
	// Now returns the time of a clock that never jumps, and starts above 0. Default: the machine's.
	Now func() time.Duration
	// MinBound is the least value of segment.ms and max.compaction.lag.ms that has an effect. Lower ones count as MinBound.
	MinBound time.Duration
	// Compacted is from the result of Cleaner.Progress before a restart, for the same log. It saves Run from compacting the
	// log from its beginning. The zero value is always right.
	Compacted watermark.PerTopic
	Logger    *slog.Logger // nil discards messages
}

// Cleaner cleans one log. Only one call of Run at a time is allowed, one of Expired, and one of Leaving. The other methods may
// be called at any time.
type Cleaner struct {
	*workspace
	sizes     sizes
	deadlines deadlines
	inventory inventory
	rewriter  rewriter
	compactor compactor
	idle      idle

	mu       sync.Mutex // protects schedule
	schedule schedule

	expired, leaving expiry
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
		o.Now = func() time.Duration { return time.Since(start) + time.Millisecond }
	}
	w := &workspace{log: o.Log, o: o, view: view{catalog: o.Catalog}}
	w.progress.tracker = watermark.NewTracker(o.Compacted)
	c := &Cleaner{workspace: w}
	c.sizes.catalog = o.Catalog
	c.deadlines = deadlines{workspace: w, clock: math.MinInt64, timers: map[uint64]*timers{}}
	c.inventory = inventory{workspace: w, sizes: &c.sizes, deadlines: &c.deadlines, known: map[span]content{}, stripped: map[uint32]straddle{}}
	c.rewriter = rewriter{workspace: w, deadlines: &c.deadlines, inventory: &c.inventory}
	c.compactor = compactor{
		workspace: w, deadlines: &c.deadlines, inventory: &c.inventory, rewriter: &c.rewriter,
		freeSpace: c.freeSpace, runAgain: c.tryRun, expensive: map[uint32]Reason{},
	}
	c.expired = expiry{log: o.Log, catalog: o.Catalog, retention: wholeRetention}
	c.leaving = expiry{log: o.Log, catalog: o.Catalog, retention: localRetention}
	return c
}

// Run removes what can go now: the beginning of the log if it is dead, and dead batches and records from other segments
// if there are enough to make that worth it. It compacts topics if enough was appended to them. It also does the work
// whose deadline is near, and may then have [Cleaner.Needs]. Run can be called at any time; the next call does the work that is left.
// Deadlines hold if it is called at least six times within Options.MinBound.
//
// If a segment is damaged, or the disk is too full to clean it, Run goes on with the others, and returns the first of
// these errors at the end. It returns early with an error of Options.Pace, and with storage.ErrClosed and
// storage.ErrFailed.
func (c *Cleaner) Run() error {
	for {
		if err := c.runOnce(); err != nil || c.rewriter.forced < maxRun*c.o.SegmentBytes {
			return err
		}
	}
}

// runOnce does each kind of work once. It cleans only some of the segments that are due, so that the other work does not wait long.
func (c *Cleaner) runOnce() error {
	c.problem = nil
	if err := c.tryRun(); err != nil {
		return err
	}
	return c.problem
}

// tryRun is like runOnce, but returns only the errors with which Run must end.
func (c *Cleaner) tryRun() error {
	c.rewriter.forced = 0
	c.failed, c.stopped = map[uint64]bool{}, nil
	c.view.refresh()
	if !c.watermarks.Complete {
		return nil
	}
	if c.watermarks.Recorded > c.log.DurableIndex() { // the batches of an object stay until its entry is durable
		if err := c.log.Sync(); err != nil {
			return err
		}
	}
	c.lookAround()
	err := c.runUnlessIdle()
	if errors.Is(err, catalog.ErrIncomplete) || errors.Is(err, errOvertaken) {
		return nil // a later call continues
	}
	return err
}

func (c *Cleaner) run() error {
	defer c.inventory.count()
	limit := c.limit()
	if err := c.compactor.updateLedger(); err != nil {
		return err
	}
	if err := c.prepare(limit); err != nil {
		return err
	}
	if err := c.rewriter.rewrite(limit); err != nil {
		return err
	}
	if err := c.compactor.compact(limit); err != nil {
		return err
	}
	limit = c.limit() // the compaction may have taken long
	if err := c.rewriter.purgeAborted(limit); err != nil {
		return err
	}
	if err := c.rewriter.rewrite(limit); err != nil {
		return err
	}
	return c.request(limit)
}

// freeSpace removes dead records during a pause of a compaction.
func (c *Cleaner) freeSpace() error {
	limit := c.limit()
	if err := c.prepare(limit); err != nil {
		return err
	}
	if err := c.rewriter.rewrite(limit); err != nil {
		return err
	}
	return c.rewriter.purgeAborted(limit)
}

// lookAround looks at the disk and the clock.
func (c *Cleaner) lookAround() {
	_, c.urgent = c.o.Free()
	c.deadlines.tick()
}

// prepare looks at the segments, and removes the beginning of the log if it is dead.
func (c *Cleaner) prepare(limit uint64) error {
	if err := c.inventory.look(); err != nil {
		return err
	}
	if err := c.rewriter.removeBeginning(limit); err != nil {
		return err
	}
	return c.request(limit) // the leader can act while the cleaner rewrites segments
}

// Usage returns the number of bytes that the last call of Run has left in the log's segments: live ones, and
// dead ones that will go later.
func (c *Cleaner) Usage() (live, dead int64) { return c.inventory.live.Load(), c.inventory.dead.Load() }
