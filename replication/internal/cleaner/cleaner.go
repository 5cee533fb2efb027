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
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// DefaultCompactionMemory is the default of Options.CompactionMemory.
const DefaultCompactionMemory = 48 << 20

// Options has the options of New. Log and Catalog are required.
type Options struct {
	Log     *storage.Log
	Catalog *catalog.Catalog
	// Pace is called with the number of bytes that were read or written since the last call, about once per MiB. It may
	// wait, to limit the load on the disk. Its error ends Run. It may be nil.
	Pace func(bytes int) error
	// Free returns the free space of the log's disk, in bytes, and whether that is little. If it is, Run cleans each
	// segment that has dead bytes, however few. Default: there is always room.
	Free func() (bytes int64, little bool)
	// SegmentBytes is the size up to which segments are merged, if the disk has room for that. Default: storage.DefaultSegmentBytes.
	SegmentBytes int64
	// CompactionMemory is the number of bytes of memory for keys while Run compacts topics. A key of any length takes
	// 48 bytes. If there are more keys, a compaction takes several rounds. Default: DefaultCompactionMemory.
	CompactionMemory int64
	// ReservedTopics are compacted even while other topics have more keys than fit into memory.
	ReservedTopics []string
	// Now returns the time of a clock that never jumps, and starts above 0. Default: the machine's.
	Now func() time.Duration
	// MinBound is the least value of segment.ms and max.compaction.lag.ms that has an effect. Lower ones count as MinBound.
	MinBound time.Duration
	// Compacted is what Cleaner.Compacted returned before a restart, for the same log. It saves Run from compacting the
	// log from its beginning. The zero value is always right.
	Compacted Compacted
	Logger    *slog.Logger // nil discards messages
}

// Compacted says how far the log of a node is compacted.
type Compacted struct {
	// Index is the index of an entry. Up to there, the log has at most one record of each key in compacted topics.
	Index uint64
	// Since is catalog.Limits.CompactSince when Index was determined. If CompactSince has changed since, Index is
	// obsolete, and counts as 0.
	Since uint64
}

// Cleaner cleans one log. Only one call of Run at a time is allowed, one of Expired, and one of Leaving. The other methods may
// be called at any time.
type Cleaner struct {
	log     *storage.Log
	catalog *catalog.Catalog
	o       Options

	mu        sync.Mutex
	compacted Compacted
	replaced  uint64 // lowest index that Replaced got, and that c.last does not exclude yet; or none
	schedule  schedule
	purged    purgeProgress

	live, dead atomic.Int64
	sizes      atomic.Pointer[map[uint32]size] // by partition, from the last pass of look

	// The rest belongs to Run.
	view
	deadlines
	idle    idle
	open    content // of the segments that are not sealed
	urgent  bool    // disk space is short
	known   map[span]content
	next    uint64                     // look continues with the segment after this entry
	counts  map[uint32]*partitionCount // of that pass; nil between two passes
	failed  map[uint64]bool            // the last entries of the segments that could not be cleaned in this call
	problem error                      // the first reason for that
	forced  int64                      // bytes of the segments that runOnce has cleaned because they were due
	moved   int                        // bytes since the last call of Pace
	stopped error                      // of Pace
	last    compaction                 // the last finished one
	current *compaction                // the unfinished one, or nil
	// restarted says that last was not finished by this Cleaner.
	restarted bool
	runs      int // calls of Run since the last compaction began
	// work is the number of bytes that compaction has read in this call, after decompression. paused and quickened are its
	// values after the last pause, and after the last quick round.
	work, paused, quickened int64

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
	return &Cleaner{
		deadlines: deadlines{clock: math.MinInt64, timers: map[uint64]*timers{}, stripped: map[uint32]straddle{}},
		log:       o.Log,
		catalog:   o.Catalog,
		o:         o,
		compacted: o.Compacted,
		replaced:  none,
		view:      view{catalog: o.Catalog, since: o.Compacted.Since},
		known:     map[span]content{},
		last:      *newCompaction(o.Compacted.Index, 0),
		restarted: true,
	}
}

// Run removes what can go now: the beginning of the log if it is dead, and dead batches and records from other segments
// if there are enough to make that worth it. It compacts topics if enough was appended to them. It also does the work
// whose deadline is near, and may then have [Cleaner.Needs]. Run can be called at any time; the next call continues unfinished work.
// Deadlines hold if it is called at least six times within Options.MinBound.
//
// If a segment is damaged, or the disk is too full to clean it, Run goes on with the others, and returns the first of
// these errors at the end. It returns early with an error of Options.Pace, and with storage.ErrClosed and
// storage.ErrFailed.
func (c *Cleaner) Run() error {
	for {
		if err := c.runOnce(); err != nil || c.forced < maxRun*c.o.SegmentBytes {
			return err
		}
	}
}

// runOnce does each kind of work once. It cleans only some of the segments that are due, so that the other work does not wait long.
func (c *Cleaner) runOnce() error {
	c.forced = 0
	replaying := c.catalog.Applied() < c.since && c.since <= c.log.LastPlace().Index
	if !c.catalog.Complete() || replaying {
		return nil // the catalog lacks limits that the cleaner has seen, and they would look new when they arrive
	}
	if c.catalog.Recorded() > c.log.DurableIndex() { // the batches of an object stay until its entry is durable
		if err := c.log.Sync(); err != nil {
			return err
		}
	}
	c.failed, c.problem, c.stopped = map[uint64]bool{}, nil, nil
	c.work, c.paused, c.quickened = 0, 0, 0
	if c.view.refresh() {
		c.restart()
	}
	c.lookAround()
	err := c.runUnlessIdle()
	if errors.Is(err, catalog.ErrIncomplete) {
		err = nil // a later call continues
	}
	return cmp.Or(err, c.problem)
}

func (c *Cleaner) run() error {
	defer c.count()
	limit := c.limit()
	if err := c.prepare(limit); err != nil {
		return err
	}
	before := limit
	if c.current != nil {
		before = min(before, c.current.limit) // no segment may have entries from before and after the limit
	}
	if err := c.rewrite(before, c.o.SegmentBytes); err != nil {
		return err
	}
	if err := c.compact(c.compactionLimit(limit)); err != nil {
		return err
	}
	if err := c.purgeAborted(limit); err != nil {
		return err
	}
	if err := c.rewrite(limit, c.o.SegmentBytes); err != nil {
		return err
	}
	return c.request(limit)
}

// lookAround looks at the disk and the clock.
func (c *Cleaner) lookAround() {
	_, c.urgent = c.o.Free()
	c.tick()
}

// prepare looks at the segments, and removes the beginning of the log if it is dead.
func (c *Cleaner) prepare(limit uint64) error {
	if err := c.look(); err != nil {
		return err
	}
	if err := c.removeBeginning(limit); err != nil {
		return err
	}
	return c.request(limit) // the leader can act while the cleaner rewrites segments
}

// restart forgets all compactions, because they may not cover all topics that are compacted now.
func (c *Cleaner) restart() {
	c.last, c.current, c.restarted = *newCompaction(0, 0), nil, false
	c.covered = [allClasses + 1]coverage{}
	clear(c.known)
	c.finish()
}

// limit returns the index up to which the log may be cleaned.
func (c *Cleaner) limit() uint64 {
	limit := c.catalog.Limits().Clean
	if keep := c.log.State().Keep; keep > 0 {
		limit = min(limit, keep-1)
	}
	return min(limit, c.log.Metrics().CommittedIndex)
}

// compactionLimit returns the index up to which the log may be compacted, if it may be cleaned up to index limit.
func (c *Cleaner) compactionLimit(limit uint64) uint64 {
	if planted.Bug("open record kills") {
		return limit
	}
	if c.current != nil { // it needs all its segments
		return limit
	}
	return min(limit, c.catalog.CompactionLimit())
}

// rewrite cleans segments up to index limit for as long as that is worth it. It merges them up to size bytes, and up to half
// of the free space, because the old segments stay until the new one is complete.
func (c *Cleaner) rewrite(limit uint64, size int64) error {
	for {
		segments, err := c.segments(limit)
		if err != nil {
			return err
		}
		c.markDue(segments)
		free, _ := c.o.Free()
		from, to := choose(segments, min(size, free/2), c.urgent)
		if from == to {
			return nil
		}
		failed, err := c.tolerate(c.purge(segments[from:to]))
		if err != nil {
			return err
		}
		for _, s := range segments[from:to] {
			if failed {
				c.failed[s.Last.Index] = true
			} else if s.due {
				c.forced += max(s.Bytes, c.o.SegmentBytes/maxRun)
			}
		}
	}
}

// removeBeginning removes the oldest segments if nothing in them is live.
func (c *Cleaner) removeBeginning(limit uint64) error {
	segments, err := c.segments(limit)
	if err != nil {
		return err
	}
	n := slices.IndexFunc(segments, func(s segment) bool { return s.live > 0 })
	if n < 0 {
		n = len(segments)
	}
	if n == 0 {
		return nil
	}
	return c.log.TruncatePrefix(segments[n-1].Last.Index + 1)
}

// purge replaces adjacent segments with one that has no records before the starts of their partitions.
func (c *Cleaner) purge(old []segment) error {
	var o obsolete
	mayGrow, stuck := true, false
	strip := func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
		_, start, exists := c.catalog.Policy(row.Partition)
		if !exists || start <= row.Offset || start >= row.Offset+uint64(row.Count) {
			return body, nil
		}
		out, err := o.strip(row, body, start)
		if len(out) > len(body) && !mayGrow {
			c.o.Logger.Warn("cannot remove the first records of a batch: compressed again, it would be too large; trim the whole batch",
				"partition", row.Partition, "offset", row.Offset, "end", row.Offset+uint64(row.Count))
			stuck = true
			return body, nil
		}
		return out, cmp.Or(err, c.pace(len(o.plain)/expandedShare))
	}
	after, last := old[0].Before.Index, old[len(old)-1].Last.Index
	err := c.clean(after, last, strip)
	if errors.Is(err, storage.ErrTooLarge) { // the producer has compressed better
		mayGrow = false
		err = c.clean(after, last, strip)
	}
	if err == nil {
		c.cleaned(old, stuck)
	}
	return err
}

// clean replaces the segments with the entries after index after, up to index last, by one without the dead batches.
// retain may remove records from the others.
func (c *Cleaner) clean(after, last uint64, retain storage.KeepFunc) error {
	defer delete(c.known, span{after, last})
	return c.log.Clean(after, last, func(index uint64, row batch.Row, body []byte) ([]byte, error) {
		out, err := retain(index, row, body)
		if err != nil {
			return nil, err
		}
		if _, fate, _ := c.judge(row, body); fate == unneeded { // after an error, the batch stays
			out = nil
		}
		return out, c.pace(len(body) + len(out))
	})
}

// tolerate returns err if Run must end with it. Otherwise, it reports whether there was an error, and Run goes on.
func (c *Cleaner) tolerate(err error) (failed bool, fatal error) {
	switch {
	case err == nil:
		return false, nil
	case c.stopped != nil, errors.Is(err, catalog.ErrIncomplete),
		errors.Is(err, storage.ErrClosed), errors.Is(err, storage.ErrFailed), errors.Is(err, storage.ErrReadOnly):
		return true, err
	}
	c.o.Logger.Warn("could not clean a part of the log", "err", err)
	c.problem = cmp.Or(c.problem, err)
	return true, nil
}

// pace calls Options.Pace if enough bytes were read or written.
func (c *Cleaner) pace(n int) error {
	if c.moved += n; c.moved < 1<<20 || c.o.Pace == nil {
		return nil
	}
	n, c.moved = c.moved, 0
	c.stopped = c.o.Pace(n)
	return c.stopped
}

// Usage returns the number of bytes that the last call of Run has left in the log's segments: live ones, and
// dead ones that will go later.
func (c *Cleaner) Usage() (live, dead int64) { return c.live.Load(), c.dead.Load() }
