package replication

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/cleaner"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
)

const (
	// cleanRate limits the bytes per second that the cleaner reads and writes while clients are appending. The limit
	// rises to twice the rate of appends if that is higher.
	cleanRate = 16 << 20
	// reserveSegments is the size of the disk reserve, in segments. With less free space, appends of records are
	// refused. Reserved (internal) topics may use half of the reserve, so that they can fill a segment while the
	// previous one is compacted. The cleaner needs the other half to remove old records.
	reserveSegments = 4
	// reserveDivisor caps the disk reserve at the size of the disk divided by this number.
	reserveDivisor = 4
	// diskChecksPerSegment is how often the node checks the free space while it appends one segment. It also checks at
	// each tick.
	diskChecksPerSegment = 8
	// fullDiskInterval is the longest time between two runs of the cleaner while the disk is too full to accept
	// records.
	fullDiskInterval = time.Second
	// maxFreeSpaceWait is the longest time that a write waits for the cleaner. One run can take hours, and the cluster
	// may need the write.
	maxFreeSpaceWait = 30 * time.Second
	// entryOverhead is an upper bound for the bytes that an entry takes in a segment in addition to its body.
	entryOverhead = 128
)

// repeatCleaning calls do, a task that removes old records, every CleanInterval until ctx ends, and more often while
// the disk is full. It logs each error unless the previous call returned the same one.
func (n *Node) repeatCleaning(ctx context.Context, do func() error) {
	ticks := time.NewTicker(n.opts.CleanInterval)
	whileFull := time.NewTicker(fullDiskInterval)
	defer ticks.Stop()
	defer whileFull.Stop()
	lastProblem := "" // the last problem that was logged
	for {
		select {
		case <-ticks.C:
		case <-whileFull.C:
			// The faster ticker counts only while the free space is below the disk reserve.
			if free, reserve := n.Reserve(); free >= reserve {
				continue
			}
		case <-ctx.Done():
			return
		}
		err := do()
		problem := ""
		if err != nil && ctx.Err() == nil && !errors.Is(err, storage.ErrClosed) && !errors.Is(err, ErrStopped) {
			problem = err.Error()
		}
		if problem != lastProblem && problem != "" {
			n.opts.Logger.Warn("cannot remove old records", "node", n.opts.Core.Self, "err", err)
		}
		lastProblem = problem
	}
}

// clean runs the log cleaner once, and reports its progress to the core.
func (n *Node) clean(ctx context.Context) error {
	err := n.cleaner.Run()
	n.cleanerRuns.Add(1)
	_, _ = n.reportCleaned(ctx) // it fails only if the node stops
	return err
}

// reportCleaned tells the core how far the cleaner has come, how full the disk is, and which cleaning is urgent. The
// result says whether this node, as the leader, must look for expired records.
func (n *Node) reportCleaned(ctx context.Context) (core.Expiry, error) {
	return call(ctx, n, func(c *core.Core) (core.Expiry, error) {
		needs := n.cleaner.Needs()
		space := n.checkDisk()
		return c.ReportCleaning(core.CleanerReport{
			Progress: n.cleaner.Progress(),
			CleanerNeeds: core.CleanerNeeds{
				FreeSpace:      space,
				WantsCleanUpTo: needs.CleanUpToIndex,
				WakeAtMillis:   needs.ClockEntryAtMillis,
			},
		}), nil
	})
}

// Delay says by how much a node has missed a deadline for removing records from its files, and why: see
// docs/internals/deletion-deadlines.md.
type Delay = cleaner.Delay

// Delay returns how far the node is past its deadline for erasing deleted records from its files. It does not block.
func (n *Node) Delay() Delay { return n.cleaner.Delay() }

// expire enforces retention. It reports the cleaner's progress to the core and, if this node leads, advances the log
// start offsets past the records that have expired.
func (n *Node) expire(ctx context.Context) error {
	expiry, err := n.reportCleaned(ctx)
	if err != nil {
		return err
	}
	if expiry.NowMillis == 0 {
		// This node does not lead, or does not know the cluster's time.
		return nil
	}
	// Nodes may have been started with different default retentions. The leader's default is "disputed" unless a
	// majority would delete at least as much. Warn about that.
	n.noteDisputes(expiry)
	starts, err := n.cleaner.Expired(expiry.NowMillis)
	if err != nil {
		return err
	}
	// Append the new log start offsets, except for partitions that use a disputed default.
	for part := range slices.Chunk(expiry.Permitted(n.catalog, starts), catalog.MaxStarts) {
		partition.Reader{Log: n.log, Catalog: n.catalog}.LocateRemovals(part)
		// If it fails, the next call finds the same records again.
		_ = n.Append(ctx, core.NewControl(catalog.AdvanceLogStarts(expiry.SettingsVersion, part...)))
	}
	return nil
}

// noteDisputes handles nodes that were started with different retention flags. The leader applies a retention limit
// only if a majority of the voters would delete at least as much; otherwise the limit is "disputed". noteDisputes tells
// the uploader whether the retention of backups is disputed, and logs a warning when a dispute begins.
func (n *Node) noteDisputes(e core.Expiry) {
	if n.uploader != nil {
		n.uploader.SetMajorityKeepsLonger(e.BackupsDisputed)
	}
	disputed := len(e.DisputedDefaults) > 0 || e.BackupsDisputed
	known := n.retentionDisputed.Swap(disputed)
	if disputed && !known {
		n.opts.Logger.Warn("retention waits, because no majority of the nodes has confirmed this node's limits: "+
			"use the same flags on all nodes",
			"defaults", e.DisputedDefaults, "bucket_keep", e.BackupsDisputed)
	}
}

// RetentionDisputed reports whether this leader keeps expired data because a majority of the voters have not confirmed
// its retention flags, for example because they were started with longer ones. The result is updated each time
// retention runs. RetentionDisputed does not block.
func (n *Node) RetentionDisputed() bool { return n.Term() != 0 && n.retentionDisputed.Load() }

// checkDisk measures how full the disk is, passes the result to the core, and returns it. The caller holds coreLock.
//
// A node of a cluster fails if a write runs out of space. If a majority fails, the cluster cannot even delete records
// to free space. So the node must refuse appends while some space is left. To keep up with appends at any speed, it
// schedules the next check by bytes appended, not by time.
func (n *Node) checkDisk() core.FreeSpace {
	space, segmentBytes := n.freeSpace()
	// Check again when a fraction of a segment has been appended.
	n.diskCheckAtBytes = n.limiter.appendedBytes.Load() + segmentBytes/diskChecksPerSegment
	n.core.SetFreeSpace(space)
	return space
}

// freeSpace returns which records still fit on the disk: those of all topics, only those of reserved (internal) topics,
// or none. It also returns the size of a segment in bytes, from which the caller decides how soon to check again.
//
// Users' topics must leave the whole disk reserve free, and internal topics must leave half of it.
func (n *Node) freeSpace() (space core.FreeSpace, segmentBytes int64) {
	segment := n.opts.Core.SegmentBytes
	free, reserve := n.Reserve()
	switch {
	case free >= reserve:
		return core.SpaceForAll, segment
	case free >= reserve/2:
		return core.SpaceForReserved, segment
	}
	// The disk is full, perhaps because of other programs, but the log's preallocated files may still have space.
	m := n.log.Metrics()
	segment = min(segment, m.FileBytes) // the first segments are smaller
	// A quarter of a segment is kept for the entries that remove old records.
	if preallocatedBytes(m, free) > segment/4 {
		return core.SpaceForReserved, segment
	}
	return core.SpaceForNone, segment
}

// preallocatedBytes returns how much of the log's preallocated files the reserved (internal) topics may fill when the
// disk is full.
func preallocatedBytes(log storage.Metrics, freeBytes int64) int64 {
	restOfActiveSegment := log.UnusedBytes
	nextSegmentFile := log.PreparedBytes
	// The cleaner's copy of a segment is temporary, and the index files of the last segment take a little space too.
	lastingFreeBytes := freeBytes + log.CleaningBytes
	marginForIndexes := nextSegmentFile / 8
	if lastingFreeBytes+marginForIndexes >= nextSegmentFile {
		// That file does not count, because using it could make the log preallocate another one from the cleaner's
		// space. A node that starts its segments earlier than the quorum would then have no room for its next one.
		return restOfActiveSegment
	}
	return restOfActiveSegment + nextSegmentFile
}

// entryBytes returns an upper bound for the bytes that the entries of a write take in the log.
func entryBytes(w *core.Write) int64 { return int64(w.Bytes() + len(w.Entries())*entryOverhead) }

// needsFreeSpace reports whether the free disk space must be checked before a write, because the write may not fit into
// the active segment. It is always false on a single server, which survives a failed write.
func (n *Node) needsFreeSpace(w *core.Write) bool {
	failureIsFatal := !w.MayFail()
	return failureIsFatal && entryBytes(w) > n.log.Metrics().UnusedBytes
}

// hasUserRecords reports whether a write contains records of a user's topic, as opposed to a reserved (internal)
// one.
func (n *Node) hasUserRecords(w *core.Write) bool {
	for _, e := range w.Entries() {
		for row := range e.Batches() {
			if topic, _ := n.catalog.TopicOf(row.Partition); !slices.Contains(n.opts.Core.ReservedTopics, topic.Name) {
				return true
			}
		}
	}
	return false
}

// freeBytesToAwait returns how much disk space must be free before the write w may start a new segment, or 0 to write
// at once. reserve is the space that the node tries to keep free, of which the cleaner needs half to rewrite segments.
func (n *Node) freeBytesToAwait(w *core.Write, free, reserve int64) int64 {
	// The write uses the file that is preallocated for the new segment, if any. The log then preallocates another one.
	preallocated := n.log.Metrics().PreparedBytes
	writeBytes := entryBytes(w)
	segmentBytes := n.opts.Core.SegmentBytes
	freeAfterWrite := free + preallocated - segmentBytes - writeBytes
	needsNewFile := writeBytes > preallocated
	switch {
	case freeAfterWrite >= reserve/2:
		return 0
	case !needsNewFile && free < preallocated:
		// There is no room to preallocate another file, so the write uses no free space.
		return 0
	case n.hasUserRecords(w):
		// Users' records can safely wait, because the leader stops accepting more when the disks are full.
		return reserve
	case needsNewFile:
		// Other entries keep arriving, and may tell the cleaner what to remove, so they wait only until the file fits.
		margin := segmentBytes / 4 // for its indexes, and for the cleaner
		return min(reserve, segmentBytes+margin+writeBytes)
	}
	return 0
}

// awaitFreeSpace waits until the cleaner has freed enough disk space for a write. It gives up after two runs of the
// cleaner, after maxFreeSpaceWait, or when the node stops. Earlier writes must have finished, because they take space,
// and their entries say which records the cleaner may remove.
//
// The leader accepts appends as soon as a quorum has free space. Without the wait, a node that cleans later than the
// quorum would fail.
func (n *Node) awaitFreeSpace(ctx context.Context, w *core.Write) {
	free, reserve := n.Reserve()
	wanted := n.freeBytesToAwait(w, free, reserve)
	if free >= wanted {
		return
	}
	n.opts.Logger.Warn("the disk is full, so a write waits for the cleaner",
		"node", n.opts.Core.Self, "free_bytes", free)
	ctx, cancel := context.WithTimeout(ctx, maxFreeSpaceWait)
	defer cancel()
	ticks := time.NewTicker(n.opts.Tick)
	defer ticks.Stop()
	// Wait for two runs, because the one in progress may have begun before the node applied the earlier entries.
	giveUpAtRun := n.cleanerRuns.Load() + 2
	for n.cleanerRuns.Load() < giveUpAtRun && free < wanted {
		select {
		case <-ticks.C:
		case <-n.stop:
			return
		case <-ctx.Done():
			return
		}
		free, _ = n.Reserve()
	}
}

// DiskTight reports whether the disk is almost full: the free space is less than twice the amount at which appends are
// refused. Callers that keep the disk space of removed records in use must then release it.
func (n *Node) DiskTight() bool {
	free, reserve := n.Reserve()
	return free < 2*reserve
}

// Reserve returns the free bytes of the disk, and the disk reserve: the number of free bytes below which records are
// refused. Both are 0 if the disk's size is unknown.
func (n *Node) Reserve() (free, reserve int64) {
	free, size := n.opts.Free()
	return free, min(reserveSegments*n.opts.Core.SegmentBytes, size/reserveDivisor)
}

// Usage estimates the size of the log in bytes. live counts the records that consumers can still read. dead counts
// the deleted records that still take disk space. Deleted records count as live until the cleaner has scanned them.
func (n *Node) Usage() (live, dead int64) {
	all := n.log.Metrics().EntryBytes
	_, dead = n.cleaner.Usage()
	dead = min(dead, all) // the cleaner may be removing them
	return all - dead, dead
}

// Size estimates how many bytes of a partition's batches consumers can read from the local disk. u is the partition's
// current usage in the catalog. The estimate falls as soon as the log start offset advances, but after a compaction
// only when the cleaner has scanned the log again. Size is cheap, and does not block.
func (n *Node) Size(partition uint32, u catalog.Usage) uint64 { return n.cleaner.Size(partition, u) }

// freeForCleaner returns the free bytes of the disk. little tells the cleaner to work more eagerly. It is true if the
// free space is below a tenth of the disk, or the disk is tight (see [Node.DiskTight]), so that the server begins to
// refuse some requests.
func (n *Node) freeForCleaner() (bytes int64, little bool) {
	free, size := n.opts.Free()
	if size == 0 { // unknown
		return math.MaxInt64, false
	}
	return free, free < size/10 || n.DiskTight()
}

// newCleaner creates the node's log cleaner, which is throttled while clients are appending, and stops when ctx ends.
func (n *Node) newCleaner(ctx context.Context) *cleaner.Cleaner {
	pace := limiter{rate: cleanRate}
	var now func() time.Duration
	if clocks := n.opts.Core.Now; clocks != nil {
		// The cleaner needs a monotonic clock that starts above 0.
		now = func() time.Duration { _, uptime := clocks(); return uptime + time.Millisecond }
	}
	return cleaner.New(cleaner.Options{
		Now:              now,
		MinBound:         n.opts.MinBound,
		Log:              n.log,
		Catalog:          n.catalog,
		CompactedUpTo:    n.core.Watermarks().Current().CompactedUpTo,
		SegmentBytes:     n.opts.Core.SegmentBytes,
		Logger:           n.opts.Logger,
		CompactionMemory: int64(n.opts.MemoryBytes) / 8 * 3,
		ReservedTopics:   n.opts.Core.ReservedTopics,
		Free:             n.freeForCleaner,
		Damaged:          n.Damaged, // until damage is repaired, it keeps all nodes from removing tombstones
		Pace:             func(bytes int) error { return pace.throttle(ctx, bytes, n.limiter.appendedBytes.Load()) },
	})
}
