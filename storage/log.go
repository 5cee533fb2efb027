package storage

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// Record is one record of a log. See [batch.Record].
type Record = batch.Record

// RecordHeader is a header of a record. See [batch.RecordHeader].
type RecordHeader = batch.RecordHeader

// Names of files in a data directory, except segments and their indexes.
const (
	lockName   = "lock"
	tempPrefix = "segment-" // of the file of a segment without entries; a number follows
	tempSuffix = ".tmp"
)

// These values say whether a file is opened or memory-mapped for writing too.
const (
	readOnly  = false
	readWrite = true
)

// Log is an append-only log in a directory. Its methods may be called concurrently. Appends never block readers.
type Log struct {
	dir          string
	opts         Options
	fs           vfs.FS
	lock         io.Closer     // the file lock on the directory
	recovery     Recovery      // what Open found and did
	cutFiles     []string      // names of the files in which Open has saved bytes that it cut from the log's end
	state        *stateFile    // its mutex may be locked while mu is held
	durableIndex atomic.Uint64 // the durable index: all entries up to this one are synced
	stats        stats
	repairing    sync.Mutex      // held during Repair; mu may be locked while it is held
	retired      retiredSegments // segments that cleaning has finished reading; a background task releases them
	mapped       mappedSegments  // limits how many segments are memory-mapped
	summaries    summaries       // indexes that say which segments have batches of which partitions
	zeroing      zeroing         // tracks the zeros written ahead of small appends, which make syncs faster
	disk         *diskReads      // limits and measures the readers' disk reads

	view // the state that readers use without a lock

	mu            sync.Mutex
	stateChanged  sync.Cond   // signals changes of the queue, the commit in progress and the tasks
	tail          tail        // where the next entry goes, after all queued ones
	queue         queue       // entries that are not written yet
	paused        int         // number of callers that block new appends: see pauseWrites
	writtenLogPos Position    // after the last written entry
	visible       visible     // which entries readers may see, with Options.ManualCommit
	nextSegment   nextSegment // the preallocated file for the next segment
	failed        error       // if set, the log accepts no writes until it is opened again
	closed        bool
	active        *segment // receives the appends; only the goroutine that writes them changes it, under mu

	tasks       map[*task]struct{}                // background work that is waiting or running
	exclusiveIO bool                              // a sync, sealing or removal is in progress
	scheduled   struct{ sync, durableIndex bool } // which of the delayed syncs are pending

	// These copies of fields of the State can be read without a lock.
	hasTopics     atomic.Bool
	keepFromIndex atomic.Uint64 // retention removes no entry from here on; 0 means no limit
}

// view is the part of a Log's state that readers use without a lock. They may read all records before endOffset.
type view struct {
	segments         atomic.Pointer[[]*segment] // its elements are never modified
	endOffset        atomic.Uint64              // the offset after the last visible record
	startLogPos      atomic.Pointer[Position]   // where the log begins
	cleanedEnd       atomic.Pointer[Position]   // end of the newest rewritten segment; set before readers can see it
	cleanedAsOfIndex atomic.Uint64              // index of the newest entry that compaction may have taken into account
	truncationEpoch  atomic.Uint64              // changes when the log's end is truncated, so that running reads retry
	readerWakeup     notifier                   // signals changes of endOffset, truncationEpoch and closeCalled
	closeCalled      atomic.Bool                // Close was called
	failure          atomic.Pointer[error]      // the error that has made the log fail, or nil
	decompressed     decompressionCache         // the last compressed body that was read

	verifiedBatches batchCache // long batches that were verified recently, so that reading one record of them is cheap
}

// queue holds the entries that wait to be written. They are in groups, each of which shares one write and one sync.
type queue struct {
	groups          []*writeGroup
	bytes           int            // total size of the groups
	state           committerState // whether a goroutine is writing them
	spare           *writeGroup    // a written group, whose buffer the next group reuses
	lastWriteShared bool           // several callers shared the last write, so it pays to wait for more appends
	early           earlyWriter
}

// visible says which entries readers may see, in a log with Options.ManualCommit.
type visible struct {
	commitIndex      uint64 // the largest index that Commit was given
	lastVisibleIndex uint64 // the last entry that readers see; it lags while entries are unwritten or unreadable
}

// tail describes where the next appended entry will go: after all queued entries, whether they are written yet or not.
type tail struct {
	logPos         Position    // after the last queued entry
	lastRecordKind Kind        // of the last data entry; 0 if there is none
	filePos        int64       // position in the active segment
	maxFilePos     int64       // position at which the space for entries ends; 0 if the next entry starts a segment
	seed           layout.Seed // the initial CRC value for the active segment's entry headers
	// segmentStart is the log position before the active segment's first entry; createdMillis is when it was created,
	// in Unix ms.
	segmentStart  Position
	createdMillis int64
	rollRequested bool // Roll has asked for a new segment
	// notPrefilled says that the active segment's file was not filled with zeros, which makes appends without a sync
	// slower.
	notPrefilled bool
}

// Open opens the log in dir, and creates both if they do not exist. After a crash it cuts off the end of the log if
// that was incomplete or damaged (see [Log.CutFiles]), and makes all other entries durable. With Options.ReadOnly it
// changes nothing.
//
// Errors wrap
//   - ErrShared if the log belongs to a node of a cluster with several members, and Options.ManualCommit is not set.
//     Nothing is changed.
//   - vfs.ErrLocked if the log is open already, in this process or another one.
//   - ErrCorrupt (a *CorruptionError) if Open finds damage in entries that were durable. No segment is changed. Open
//     does not check all entries; see [Log.Verify].
//   - ErrVersion if a file has an unknown format version.
func Open(dir string, opts Options) (*Log, error) {
	if err := opts.Validate(); err != nil {
		return nil, err
	}
	opts = opts.withDefaults()
	l := &Log{dir: dir, opts: opts, fs: opts.FS, tasks: map[*task]struct{}{}, disk: newDiskReads(opts.Executor)}
	l.stateChanged.L = &l.mu
	l.segments.Store(new([]*segment))
	l.summaries.current.Store(&summarySet{})
	// Limit how many segments are memory-mapped, and how many goroutines open segment files at once.
	l.mapped.limit = int64(opts.MappedSegments) + maxLeasedSegments
	l.mapped.opening = make(chan struct{}, maxOpening)
	if err := l.open(); err != nil {
		l.closed = true // no task may start
		l.reportDamage(err)
		return nil, errors.Join(fmt.Errorf("open log in %s: %w", dir, err), l.release())
	}
	if hook := opts.Events.Recovered; hook != nil {
		hook(l.recovery)
	}
	return l, nil
}

// open locks the directory, recovers the log and schedules its background tasks.
func (l *Log) open() error {
	// Refuse a cluster node's log unless the caller is that node. Check before locking, which writes to the directory.
	if err := l.refuseIfReplicated(); err != nil {
		return err
	}
	if !l.opts.ReadOnly {
		if err := l.fs.MkdirAll(l.dir); err != nil {
			return err
		}
	}
	lock, err := l.fs.Lock(l.path(lockName), l.opts.ReadOnly)
	if l.opts.ReadOnly && errors.Is(err, fs.ErrNotExist) {
		err = nil // a copy of the files without the lock file
	}
	if err != nil {
		return err
	}
	l.lock = lock
	// Check again with the lock: a replica may have changed the state in the meantime.
	if err := l.refuseIfReplicated(); err != nil {
		return err
	}
	// Refuse a directory in which a server crashed while it was swapping in a rebuilt log.
	if err := l.refuseReplacement(); err != nil {
		return err
	}
	if err := l.openState(); err != nil {
		return err
	}
	if err := l.recover(); err != nil {
		return err
	}
	if l.opts.ReadOnly {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.scheduleRetention()
	if l.countSealed() > 0 {
		l.scheduleSummaries(0) // build the indexes that span many segments, without delay
	}
	if l.durableIndex.Load() > 0 {
		l.scheduleDurableIndexSync()
	}
	return nil
}

// refuseReplacement returns an error if a server crashed while it was replacing the log in this directory with a
// rebuilt one (docs/explanations/datadir.md). The directory could look like an empty log, and anything appended now
// would be overwritten when the server finishes the replacement.
func (l *Log) refuseReplacement() error {
	if l.opts.ManualCommit {
		return nil // a server finishes the replacement first, and a listing of a large log takes long
	}
	names, err := l.fs.List(l.dir)
	// The server keeps the rebuilt log under one of these names until the replacement is complete.
	isReplacement := func(name string) bool { return name == "new.moving" || strings.HasPrefix(name, "new.for-") }
	if slices.ContainsFunc(names, isReplacement) {
		return fmt.Errorf("%w; it was interrupted while it replaced the log, so start it again", ErrTopics)
	}
	return err
}

// refuseIfReplicated returns ErrShared if the log is replicated to other nodes, and the caller is not opening it as a
// replica (Options.ManualCommit). It changes nothing.
func (l *Log) refuseIfReplicated() error {
	if l.opts.ManualCommit {
		return nil
	}
	state, err := layout.ReadState(l.fs, l.path(layout.StateName)) // openState reports damage
	if err != nil {
		return fmt.Errorf("open state: %w", err)
	}
	if state.User.Replicated {
		return ErrShared
	}
	return nil
}

func (l *Log) path(name string) string { return filepath.Join(l.dir, name) }

// FirstOffset returns the first offset in the log. If the log has no records, that is the end offset. After
// [Log.Clean], the record at the first offset may be missing, like others.
func (l *Log) FirstOffset() uint64 { return l.startLogPos.Load().Offset }

// EndOffset returns the offset after the last record that readers see. Under SyncAlways, readers see durable records
// only. With Options.ManualCommit, they see committed records only.
func (l *Log) EndOffset() uint64 { return l.endOffset.Load() }

// CleanedEnd returns the cleaned end: the log position after which no entry is missing. It is the end of the newest
// segment that [Log.Clean] has rewritten or, if there is none, the beginning of the log. Methods that look up entries
// by index see only the entries after this position.
func (l *Log) CleanedEnd() Position { return *l.cleanedEnd.Load() }

// Origin returns the log position before the first segment, cleaned or not. Retention has removed everything before it.
func (l *Log) Origin() Position { return *l.startLogPos.Load() }

// LastPosition returns the log position after the last written entry. It does not count pending appends. Under
// SyncAlways, all entries before it are durable.
func (l *Log) LastPosition() Position {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.writtenLogPos
}

// DurableIndex returns the index up to which all entries are durable. It never blocks.
func (l *Log) DurableIndex() uint64 { return l.durableIndex.Load() }

// State returns a copy of the state that SetState or Reset last stored. Its Data is nil if it was empty.
func (l *Log) State() State {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	return State(l.state.current.User).clone()
}

// SetState stores s in the log's directory, next to the entries. After a crash, the log has either s or the previous
// state. SetState costs two syncs.
//
// Errors: after ErrTooLarge (s.Data is longer than MaxStateBytes), ErrClosed or ErrReadOnly, the state is unchanged.
// After an error that wraps ErrFailed, the log must be opened again, and has one of the two states.
func (l *Log) SetState(s State) error {
	if len(s.Data) > MaxStateBytes {
		return fmt.Errorf("set state of %d bytes: %w (at most %d bytes)", len(s.Data), ErrTooLarge, MaxStateBytes)
	}
	l.mu.Lock()
	err := l.checkWritable()
	l.mu.Unlock()
	if err != nil {
		return err
	}
	l.state.mu.Lock()
	if l.closeCalled.Load() {
		l.state.mu.Unlock()
		return ErrClosed // release may have closed the file
	}
	next := l.state.current
	next.User = s.clone()
	err = l.state.save(next)
	if err == nil {
		l.cacheStateFields(&s)
	}
	l.state.mu.Unlock()
	if err == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.fail(fmt.Errorf("set state: %w", err))
}

// Sync returns when all records that were appended before the call are durable, including pending ones of AppendAsync,
// except failed ones. Errors: ErrFailed, ErrClosed, ErrReadOnly.
func (l *Log) Sync() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return ErrClosed
	}
	if l.opts.ReadOnly {
		return ErrReadOnly
	}
	l.drain()
	return l.syncLocked()
}

// SyncDurableIndex is like [Log.Sync], and then records durably in the state file how far the log has been synced. If
// one of those records is damaged later, recovery reports the damage, instead of cutting the record off as a torn
// write. The log does this by itself once it is idle, so the additional sync is worthwhile only for rare records that
// must never disappear unnoticed.
func (l *Log) SyncDurableIndex() error {
	if err := l.Sync(); err != nil {
		return err
	}
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	if l.closeCalled.Load() {
		return ErrClosed // release may have closed the file
	}
	return l.state.saveDurableIndex(l.durableIndex.Load(), withSync)
}

// drain waits until all appends that are queued now have been written or have failed. It writes them itself if no other
// goroutine does. l.mu is held, and released while waiting.
func (l *Log) drain() {
	last := l.tail.logPos.Index
	done := func() bool { return l.writtenLogPos.Index >= last }
	for !done() {
		switch {
		case l.queue.state == committerRunning:
			l.stateChanged.Wait()
		case len(l.queue.groups) > 0:
			l.commitUntil(done)
		default:
			return // the queued groups have failed
		}
	}
}

// syncLocked syncs all written entries. l.mu is held, and released during system calls.
func (l *Log) syncLocked() error {
	l.awaitExclusiveIO()
	target := l.writtenLogPos
	if l.failed != nil || l.durableIndex.Load() >= target.Index {
		return l.failed
	}
	l.exclusiveIO = true
	unsealed := l.unsealed()
	l.mu.Unlock()
	var err error
	for _, s := range unsealed {
		err = errors.Join(err, l.timedSync(s, s.endFilePos.Load()))
	}
	l.mu.Lock()
	l.endExclusiveIO()
	if err != nil {
		return l.fail(fmt.Errorf("sync: %w", err))
	}
	if l.failed != nil {
		return l.failed
	}
	l.markDurable(target.Index)
	l.trySaveDurableIndex()
	return nil
}

// awaitExclusiveIO waits until no segment is being synced, sealed or removed. These operations must not overlap,
// because the kernel reports a failed write to only one fdatasync. l.mu is held, and released while waiting.
func (l *Log) awaitExclusiveIO() {
	for l.exclusiveIO {
		l.stateChanged.Wait()
	}
}

// endExclusiveIO ends a sync, sealing or removal of segments, and wakes those that wait to run next. l.mu is held.
func (l *Log) endExclusiveIO() {
	l.exclusiveIO = false
	l.stateChanged.Broadcast()
}

// trySaveDurableIndex writes the index of the last synced entry to the state file, unless that file is busy. The write
// is not synced, but survives a crash of the process, so that the next Open can tell damage from a torn write. l.mu is
// held.
func (l *Log) trySaveDurableIndex() {
	if !l.state.mu.TryLock() {
		return
	}
	defer l.state.mu.Unlock()
	if durable := l.durableIndex.Load(); l.state.durableIndex < durable {
		_ = l.state.saveDurableIndex(durable, withoutSync) // if it fails, recovery recognizes less damage
	}
}

// markDurable records that all entries up to index have been synced. l.mu is held.
func (l *Log) markDurable(index uint64) {
	if index > l.durableIndex.Load() {
		l.durableIndex.Store(index)
		l.scheduleDurableIndexSync()
	}
}

// fail puts the log into the failed state, in which it refuses all changes until it is reopened. It returns the first
// failure, which wraps ErrFailed. l.mu is held.
func (l *Log) fail(err error) error {
	if l.failed == nil {
		l.failed = fmt.Errorf("%w: %w", ErrFailed, err)
		l.failure.Store(&l.failed)
		l.opts.Logger.Error("log failed; open it again to append", "dir", l.dir, "err", err)
		if hook := l.opts.Events.Failed; hook != nil {
			hook(l.failed)
		}
	}
	return l.failed
}

// Err returns why the log has failed, or nil. The error wraps ErrFailed. Unlike [Log.Metrics], Err never blocks.
func (l *Log) Err() error {
	if err := l.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// checkWritable returns an error if the log cannot be changed, because it is closed, read-only or failed. l.mu is held.
func (l *Log) checkWritable() error {
	switch {
	case l.closed:
		return ErrClosed
	case l.opts.ReadOnly:
		return ErrReadOnly
	}
	return l.failed
}

// Close finishes pending appends, makes everything durable and releases the directory. Leases stay valid. A second
// Close returns ErrClosed.
func (l *Log) Close() error {
	l.mu.Lock()
	if l.closed {
		l.mu.Unlock()
		return ErrClosed
	}
	l.closed = true
	l.closeCalled.Store(true)
	l.stateChanged.Broadcast()
	l.readerWakeup.notify()
	// Finish the queued appends. Writes are never resumed, so the result is not needed.
	l.pauseWrites()
	l.stopTasks()
	var err error
	if !l.opts.ReadOnly {
		if err = l.syncLocked(); err == nil {
			err = l.saveCleanShutdown()
		}
	}
	l.mu.Unlock()
	if err = errors.Join(err, l.release()); err != nil {
		return fmt.Errorf("close log in %s: %w", l.dir, err)
	}
	return nil
}

// saveCleanShutdown writes index headers and segment footers during a clean shutdown, so that the next Open need not
// scan any entries. l.mu is held, and all other work has stopped.
func (l *Log) saveCleanShutdown() error {
	for _, s := range l.unsealed() {
		var err error
		wasTruncated := s.footerFilePos != 0
		if s == l.active && !wasTruncated {
			// The segment will take appends again after the next Open, so only its index is completed.
			err = s.index.seal(s.indexHeader())
		} else {
			// The segment takes no more appends, but the shutdown has stopped the task that would seal it.
			err = l.seal(s)
		}
		if err != nil {
			return err
		}
	}
	return errors.Join(l.dropObsoleteSummaries(), l.syncDurableIndex())
}

// syncDurableIndex writes and syncs the index of the last durable entry to the state file, unless it is there already.
func (l *Log) syncDurableIndex() error {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	durable := l.durableIndex.Load()
	if l.state.durableIndex == durable && l.state.durableIndexSynced {
		return nil
	}
	return l.state.saveDurableIndex(durable, withSync)
}

// release closes all files of the log. The caller ensures that no append or background task is running.
func (l *Log) release() error {
	l.retired.release() // segments that were waiting to be released in the background
	var err error
	if l.nextSegment.ready != nil { // the preallocated next segment
		err = l.discard(l.nextSegment.ready)
	}
	for _, s := range *l.segments.Load() {
		err = errors.Join(err, s.drop())
	}
	for _, x := range l.summaries.current.Swap(&summarySet{}).all {
		x.release()
	}
	if l.state != nil && l.state.file != nil {
		l.state.mu.Lock()
		l.state.hintMu.Lock()
		err = errors.Join(err, l.state.file.Close())
		l.state.hintMu.Unlock()
		l.state.mu.Unlock()
	}
	if l.lock != nil {
		err = errors.Join(err, l.lock.Close())
	}
	return err
}

// task is background work that is waiting or running.
type task struct {
	stop func() bool // cancels the task, like time.Timer.Stop; false if it has already started
}

// background calls run once, after d, without l.mu, unless the log is closed before. Close waits until run returns.
// l.mu is held.
func (l *Log) background(d time.Duration, run func()) {
	if l.closed {
		return
	}
	t := &task{}
	l.tasks[t] = struct{}{}
	t.stop = l.opts.Executor.After(d, func() {
		l.mu.Lock()
		closed := l.closed
		l.mu.Unlock()
		if !closed {
			run()
		}
		l.mu.Lock()
		delete(l.tasks, t)
		l.stateChanged.Broadcast()
		l.mu.Unlock()
	})
}

// errIfClosed returns ErrClosed after Close was called, so that long background work can stop.
func (l *Log) errIfClosed() error {
	if l.closeCalled.Load() {
		return ErrClosed
	}
	return nil
}

// stopTasks cancels the tasks that have not started, and waits for the others. l.mu is held, and released while
// waiting.
func (l *Log) stopTasks() {
	for t := range l.tasks {
		if t.stop() {
			delete(l.tasks, t)
		}
	}
	for len(l.tasks) > 0 {
		l.stateChanged.Wait()
	}
}

// publishSegments makes segments, which must not be modified afterwards, visible to readers. l.mu is held.
func (l *Log) publishSegments(segments []*segment) {
	// Invalidate the cached total size of the sealed segments.
	l.stats.sealed = sizes{}
	segments = slices.Clip(segments)
	l.segments.Store(&segments)
}

// publishNewSegment appends s to the list of segments that readers see. It may reuse the array of the old list, because
// readers of that list never look beyond its length. l.mu is held.
func (l *Log) publishNewSegment(s *segment) { l.segments.Store(new(append(*l.segments.Load(), s))) }

// countSealed returns the number of sealed segments. They come before the others. l.mu is held.
func (l *Log) countSealed() int {
	segments := *l.segments.Load()
	n := len(segments)
	for n > 0 && !segments[n-1].sealed {
		n--
	}
	return n
}

// unsealed returns the segments that are not sealed, oldest first. l.mu is held.
func (l *Log) unsealed() []*segment { return (*l.segments.Load())[l.countSealed():] }

// hasSegment reports whether s is in the log.
func (l *Log) hasSegment(s *segment) bool {
	return segmentByIndex(*l.segments.Load(), s.firstIndex()) == s
}
