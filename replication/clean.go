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
	"github.com/zue-log/zue/storage"
)

const (
	// cleanRate is how much the cleaner reads and writes per second while clients are appending, or twice what they append
	// if that is more.
	cleanRate = 16 << 20
	// reserveSegments is how many segments must fit on the disk. If there is less room, appends of records are refused. Reserved
	// topics may use half of this reserve, so that they can fill a segment while the one before it is compacted. The rest is needed
	// to remove old records.
	reserveSegments = 4
	// maxReserve limits the room that is kept free in this way, as a part of the disk.
	maxReserve = 4
	// diskChecks is how often the node checks the free space while it appends one segment. It also checks at each tick.
	diskChecks = 8
	// fullInterval is the longest time between two runs of the cleaner while the disk has no room for records.
	fullInterval = time.Second
	// maxFreeSpaceWait is the longest time that a write waits for the cleaner. One run can take hours, and the cluster may need the write.
	maxFreeSpaceWait = 30 * time.Second
	// entryOverhead is an upper bound for the bytes that an entry takes in a segment in addition to its body.
	entryOverhead = 128
)

// every calls do from time to time, until ctx ends, and logs its errors.
func (n *Node) every(ctx context.Context, do func() error) {
	ticks, whileFull := time.NewTicker(n.opts.CleanInterval), time.NewTicker(fullInterval)
	defer ticks.Stop()
	defer whileFull.Stop()
	known := "" // the last problem that was logged
	for {
		select {
		case <-ticks.C:
		case <-whileFull.C:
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
		if problem != known && problem != "" {
			n.opts.Logger.Warn("cannot remove old records", "node", n.opts.Core.Self, "err", err)
		}
		known = problem
	}
}

// clean runs the cleaner, and reports to the core.
func (n *Node) clean(ctx context.Context) error {
	err := n.cleaner.Run()
	n.cleanerRuns.Add(1)
	_, _ = n.reportCleaned(ctx) // it fails only if the node stops
	return err
}

// reportCleaned tells the core what the cleaner has done, and what it needs.
func (n *Node) reportCleaned(ctx context.Context) (core.Expiry, error) {
	return call(ctx, n, func(c *core.Core) (core.Expiry, error) {
		needs, room := n.cleaner.Needs(), n.checkDisk()
		return c.Clean(core.Cleaned{Progress: n.cleaner.Progress(), Needs: core.Needs{FreeSpace: room, Wanted: needs.Wanted, Wake: needs.Wake}}), nil
	})
}

// Delay says by how much a node has missed a deadline for removing records from its files, and why: see docs/internals/deletion-deadlines.md.
type Delay = cleaner.Delay

// Delay returns the node's present delay. It does not block.
func (n *Node) Delay() Delay { return n.cleaner.Delay() }

// expire reports to the core. If this node leads, it removes the records that have expired since the last call.
func (n *Node) expire(ctx context.Context) error {
	e, err := n.reportCleaned(ctx)
	if err != nil {
		return err
	}
	if e.Now == 0 {
		return nil
	}
	n.noteDisputes(e)
	starts, err := n.cleaner.Expired(e.Now)
	if err != nil {
		return err
	}
	for part := range slices.Chunk(e.Permitted(n.catalog, starts), catalog.MaxStarts) {
		// If it fails, the next call finds the same records again.
		_ = n.Append(ctx, core.NewControl(catalog.MoveStarts(e.Settings, part...)))
	}
	return nil
}

// noteDisputes tells the uploader and the operator about the retention limits for which this leader has no majority.
func (n *Node) noteDisputes(e core.Expiry) {
	if n.uploader != nil {
		n.uploader.DisputeKeep(e.KeepDisputed)
	}
	disputed := len(e.Disputed) > 0 || e.KeepDisputed
	known := n.retentionDisputed.Swap(disputed)
	if disputed && !known {
		n.opts.Logger.Warn("retention waits, because no majority of the nodes has confirmed this node's limits: use the same flags on all nodes",
			"defaults", e.Disputed, "bucket_keep", e.KeepDisputed)
	}
}

// RetentionDisputed reports whether this node leads, and keeps data because no majority has confirmed its retention limits:
// see [core.RetentionLimits]. The result is that of the last search for expired records. It does not block.
func (n *Node) RetentionDisputed() bool { return n.Term() != 0 && n.retentionDisputed.Load() }

// checkDisk tells the core how much room the disk has, and returns that. The caller holds coreLock.
//
// A node of a cluster fails if a write finds no room, and a cluster without a majority cannot remove records. So the node
// must notice a full disk before appends have used up the reserve, however fast they are.
func (n *Node) checkDisk() core.FreeSpace {
	room, bytes := n.room()
	n.nextDiskCheck = n.limiter.appended.Load() + bytes/diskChecks
	n.core.SetFreeSpace(room)
	return room
}

// room returns for which records the disk has room, and the size of a segment, which determines how often to check again.
//
// The log allocates whole segments in advance, and other programs may fill the disk. So reserved topics may also use what the log
// has allocated, except for a quarter of a segment, which is for the entries that remove records.
func (n *Node) room() (room core.FreeSpace, bytes int64) {
	segment := n.opts.Core.SegmentBytes
	free, reserve := n.Reserve()
	switch {
	case free >= reserve:
		return core.SpaceForAll, segment
	case free >= reserve/2:
		return core.SpaceForReserved, segment
	}
	m := n.log.Metrics()
	allocated := m.UnusedBytes
	if free < m.PreparedBytes { // otherwise the segment after the prepared one would take the cleaner's room
		allocated += m.PreparedBytes
	}
	segment = min(segment, m.FileBytes) // the first segments are smaller
	if allocated > segment/4 {
		return core.SpaceForReserved, segment
	}
	return core.SpaceForNone, segment
}

// entryBytes returns an upper bound for the bytes that the entries of a write take in the log.
func entryBytes(w *core.Write) int64 { return int64(w.Bytes() + len(w.Entries())*entryOverhead) }

// needsFreeSpace reports whether a write may start a segment. It is false on a single server, which survives a failed write.
func (n *Node) needsFreeSpace(w *core.Write) bool {
	return !w.MayFail() && entryBytes(w) > n.log.Metrics().UnusedBytes
}

// hasOrdinaryRecords reports whether a write has records of a topic that is not reserved.
func (n *Node) hasOrdinaryRecords(w *core.Write) bool {
	for _, e := range w.Entries() {
		for row := range e.Batches() {
			if topic, _ := n.catalog.TopicOf(row.Partition); !slices.Contains(n.opts.Core.ReservedTopics, topic.Name) {
				return true
			}
		}
	}
	return false
}

// wantedFree returns how many bytes should be free before a write starts a segment, or 0 if the write need not wait.
//
// The leader accepts ordinary records only while a quorum has room. So they wait rather than use the cleaner's half of the reserve.
// Other entries continue while all disks are full, and the cleaner needs the marks among them. So they wait only if they would fail.
func (n *Node) wantedFree(w *core.Write, free, reserve int64) int64 {
	prepared, bytes, segment := n.log.Metrics().PreparedBytes, entryBytes(w), n.opts.Core.SegmentBytes
	left := free + prepared - segment - bytes // without a prepared segment, the log allocates two
	switch {
	case left >= reserve/2:
		return 0
	case bytes <= prepared && free < prepared: // the log cannot prepare another segment, so the cleaner keeps its room
		return 0
	case n.hasOrdinaryRecords(w):
		return reserve
	case bytes > prepared:
		return min(reserve, segment+segment/4+bytes) // the quarter is for its indexes, and for the cleaner
	}
	return 0
}

// awaitFreeSpace waits until the disk has wantedFree bytes for a write. It gives up after two runs of the cleaner, after maxFreeSpaceWait, or
// when the node stops. Earlier writes must be finished: they take space, and their entries say which records the cleaner may remove.
//
// The leader accepts appends as soon as a quorum has room. Without the wait, a node that cleans later than the quorum would fail.
func (n *Node) awaitFreeSpace(ctx context.Context, w *core.Write) {
	free, reserve := n.Reserve()
	wanted := n.wantedFree(w, free, reserve)
	if free >= wanted {
		return
	}
	n.opts.Logger.Warn("the disk is full, so a write waits for the cleaner", "node", n.opts.Core.Self, "free_bytes", free)
	ctx, cancel := context.WithTimeout(ctx, maxFreeSpaceWait)
	defer cancel()
	ticks := time.NewTicker(n.opts.Tick)
	defer ticks.Stop()
	// The next run to end may have begun before the node applied the earlier entries.
	for enough := n.cleanerRuns.Load() + 2; n.cleanerRuns.Load() < enough && free < wanted; free, _ = n.Reserve() {
		select {
		case <-ticks.C:
		case <-n.stop:
			return
		case <-ctx.Done():
			return
		}
	}
}

// DiskTight reports whether the disk is almost full: it has less than twice the room below which appends are refused. What
// keeps the disk space of removed records must let go of it then.
func (n *Node) DiskTight() bool {
	free, reserve := n.Reserve()
	return free < 2*reserve
}

// Reserve returns the free bytes of the disk, and the number below which it has no room for records. Both are 0 if the disk's
// size is unknown.
func (n *Node) Reserve() (free, reserve int64) {
	free, size := n.opts.Free()
	return free, min(reserveSegments*n.opts.Core.SegmentBytes, size/maxReserve)
}

// Usage returns how many bytes of records readers can still read, and how many more the log has until it is cleaned. Both
// are estimates: bytes count as live until the cleaner has found them dead.
func (n *Node) Usage() (live, dead int64) {
	all := n.log.Metrics().EntryBytes
	_, dead = n.cleaner.Usage()
	dead = min(dead, all) // the cleaner may be removing them
	return all - dead, dead
}

// Size estimates the length of the batches that readers of a partition get from the disk, from its present usage. It does not block, and is cheap.
// It falls at once when the start moves, and after a compaction when the cleaner has looked at the log again.
func (n *Node) Size(partition uint32, u catalog.Usage) uint64 { return n.cleaner.Size(partition, u) }

// freeForCleaner returns the free bytes of the disk, and whether they are less than a tenth of the disk or less than the reserve.
func (n *Node) freeForCleaner() (bytes int64, little bool) {
	free, size := n.opts.Free()
	if size == 0 { // unknown
		return math.MaxInt64, false
	}
	_, reserve := n.Reserve()
	return free, free < max(size/10, reserve)
}

func (n *Node) newCleaner(ctx context.Context) *cleaner.Cleaner {
	pace := limiter{rate: cleanRate}
	var now func() time.Duration
	if clocks := n.opts.Core.Now; clocks != nil {
		now = func() time.Duration { _, uptime := clocks(); return uptime + time.Millisecond }
	}
	return cleaner.New(cleaner.Options{
		Now: now, MinBound: n.opts.MinBound,
		Log: n.log, Catalog: n.catalog, Compacted: n.core.Watermarks().Current().Compacted,
		SegmentBytes: n.opts.Core.SegmentBytes, Logger: n.opts.Logger,
		CompactionMemory: int64(n.opts.MemoryBytes) / 8 * 3, ReservedTopics: n.opts.Core.ReservedTopics,
		Free:    n.freeForCleaner,
		Damaged: n.Damaged, // damage keeps tombstones on all nodes
		Pace: func(bytes int) error {
			pace.appended.Store(n.limiter.appended.Load())
			pace.spend(bytes)
			return pace.wait(ctx)
		},
	})
}
