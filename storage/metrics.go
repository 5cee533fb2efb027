package storage

import (
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/storage/internal/layout"
)

// Metrics describes a log, and counts what it has done since it was opened.
type Metrics struct {
	FirstOffset uint64
	EndOffset   uint64
	// LastIndex is the index of the last written entry, DurableIndex that of the last durable entry, and CommittedIndex
	// the largest one that Commit was given.
	LastIndex      uint64
	DurableIndex   uint64
	CommittedIndex uint64

	Segments int
	// MappedSegments counts the mapped ones, including the prepared one, and removed ones that leases hold.
	MappedSegments int
	FileBytes      int64 // size of the segments' files, including preallocated space
	EntryBytes     int64 // size of the entries in these files
	QueuedBytes    int   // bytes that wait to be written
	// UnusedBytes is the free space in the active segment, and PreparedBytes the size of the next segment's file, or 0.
	// The disk has allocated both already.
	UnusedBytes, PreparedBytes int64
	// CleaningBytes is the size of the entries that running calls of Clean have copied, and that therefore take disk
	// space twice. It does not include old segments that only a lease or a snapshot still holds.
	CleaningBytes int64

	Groups  uint64 // writes; concurrent appends share one
	Entries uint64 // appended entries
	Records uint64 // appended records
	Bytes   uint64 // size of the appended entries

	Syncs    uint64 // syncs of segment files
	SyncTime time.Duration
	Rolls    uint64 // segments started
	Seals    uint64 // segments sealed
	// RemovedSegments counts the segments that retention and TruncatePrefix removed.
	RemovedSegments uint64
	// LoadedBytes counts the bytes that reads of batches and raw entries did not find in memory, and LoadTime how long
	// they waited.
	LoadedBytes uint64
	LoadTime    time.Duration
	// Corruptions counts reads that found damage. Each read of the same damaged entry counts.
	Corruptions uint64
	// Repaired counts the damaged entries that Repair replaced.
	Repaired uint64
	// Failed is the reason why the log must be opened again before it takes appends; nil if it takes them.
	Failed error
}

// Metrics returns the log's current gauges and counters. It may block for as long as TruncateSuffix, Reset, or a Repair
// of the active segment takes.
func (l *Log) Metrics() Metrics {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.stats.counts
	segments := *l.segments.Load()
	m.FirstOffset, m.EndOffset = l.FirstOffset(), l.EndOffset()
	m.LastIndex = l.writtenLogPos.Index
	m.DurableIndex = l.durableIndex.Load()
	m.CommittedIndex = l.visible.commitIndex
	m.Segments = len(segments)
	m.QueuedBytes = l.queue.bytes
	if !l.tail.rollRequested {
		m.UnusedBytes = max(l.tail.maxFilePos-l.tail.filePos, 0)
	}
	if l.nextSegment.ready != nil {
		m.PreparedBytes = l.nextSegment.ready.fileSize()
	}
	m.CleaningBytes = l.stats.cleaningBytes.Load()
	all := l.sizes()
	m.MappedSegments = int(l.mapped.count.Load())
	m.FileBytes, m.EntryBytes = all.files, all.entries
	m.Syncs, m.SyncTime = uint64(l.stats.syncs.Load()), time.Duration(l.stats.syncTime.Load())
	m.LoadedBytes, m.LoadTime = uint64(l.disk.bytes.Load()), time.Duration(l.disk.waited.Load())
	m.Corruptions = uint64(l.stats.corruptions.Load())
	m.Failed = l.failed
	return m
}

// sizes is a running total of segment sizes, counted from the oldest segment of a log.
type sizes struct {
	segments       int   // number of segments counted
	files, entries int64 // bytes of their files, and of the entries in them
}

// sizes returns the total size of all segments. The sum for the sealed ones is cached until the list of segments is
// replaced. l.mu is held.
func (l *Log) sizes() sizes {
	all := l.stats.sealed
	for _, s := range (*l.segments.Load())[all.segments:] {
		all.segments++
		all.files += s.fileSize()
		all.entries += s.endFilePos.Load() - layout.SegmentHeaderSize
		if s.sealed {
			l.stats.sealed = all
		}
	}
	return all
}

// Events are functions that the log calls when something happens. Each may be nil. The operation that causes the event
// waits for the function, so it must be quick, and must not call the log.
type Events struct {
	Synced    func(SyncEvent)
	Rolled    func(RollEvent)
	Removed   func(RemoveEvent)
	Recovered func(Recovery)         // Open is about to return
	Corrupted func(*CorruptionError) // a read found damage
	Repaired  func(RepairEvent)
	Failed    func(error) // the log takes no more appends
}

// SyncEvent describes an fdatasync of a segment file.
type SyncEvent struct {
	Path     string
	Bytes    int64 // bytes written since the last sync, or all bytes of a segment that is being sealed
	Duration time.Duration
	Err      error
}

// RollEvent describes the start of a segment.
type RollEvent struct {
	Path        string
	FirstOffset uint64
}

// RemoveEvent describes the removal of old segments by retention or TruncatePrefix.
type RemoveEvent struct {
	FirstOffset uint64 // offset of the first removed record
	EndOffset   uint64 // offset after the last removed record
}

// RepairEvent describes a successful [Log.Repair].
type RepairEvent struct {
	Path    string // path of the segment
	First   uint64 // index of the first entry that Repair was given
	Entries int    // number of replaced entries; 0 if only the index was rebuilt
}

// stats counts events for Metrics.
type stats struct {
	counts                       Metrics // guarded by Log.mu
	sealed                       sizes   // cached total size of the sealed segments; guarded by Log.mu
	syncs, syncTime, corruptions atomic.Int64
	cleaningBytes                atomic.Int64
}
