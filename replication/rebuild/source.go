package rebuild

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

var (
	// ErrIncomplete means that a log is missing entries or metadata that are needed to build a new cluster from it.
	ErrIncomplete = errors.New("the log is incomplete")
	// ErrNoDeletion says that a log has no entry that deletes the topic Point.DeletionOf.
	ErrNoDeletion = errors.New("the log has no deletion")
	// ErrDamaged says that a log has damaged entries.
	ErrDamaged = errors.New("the log is damaged")
)

// noNodeIdentity is the value of Source.Peer if the log's state file names no node, or is lost.
const noNodeIdentity = 0

// Options configure how a log is read and built.
type Options struct {
	// Until is the point at which the new log ends. Default: the end of the old one.
	Until Point
	// Salvage accepts a damaged log, and builds the new one from its undamaged records.
	Salvage bool
	// Copy makes the new log independent of the files of the old one. Otherwise it shares most segments with it, as
	// hard links, if the file system has them.
	Copy bool
	// ListBundles remembers every bundle of the direct topics, for [Verifier.Log]. That takes about 50 bytes for each.
	ListBundles bool
	// SegmentBytes is the size of new segments. Default: storage.DefaultSegmentBytes.
	SegmentBytes int64
	// Progress, if set, is called with the number of bytes that were read since its last call. Open reads the log once,
	// or up to three times with Until. Install and Replace read at most all of it again.
	Progress func(bytes int)
	// FS, Rand and Now are for simulations. Default: the file system, the random numbers and the clock of the machine.
	FS   vfs.FS
	Rand *rand.Rand
	Now  func() time.Time
	// Executor runs the background tasks of the new log, for simulations. Default: as in storage.Options.
	Executor executor.Executor

	// neededObjects, if not nil, collects the tiered objects that a restore to any point after the base backup needs.
	neededObjects neededObjects
}

func (o Options) withDefaults() Options {
	o.SegmentBytes = cmp.Or(o.SegmentBytes, storage.DefaultSegmentBytes)
	if o.FS == nil {
		o.FS = vfs.OS{}
	}
	if o.Progress == nil {
		o.Progress = func(int) {}
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.Rand == nil {
		o.Rand = rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64()))
	}
	return o
}

// Source is an old log, from a stopped node or a backup, that has been read and verified so that a new cluster can be
// built from it. Its methods must not be called concurrently.
type Source struct {
	// Former says to which node the log belonged.
	core.Former
	// First and End are the positions at which the log begins and ends. For a point-in-time recovery, End is the
	// target, Options.Until.
	First, End storage.Position
	// MaxTimestamp is the largest timestamp of the records before End. It is zero if there are none.
	MaxTimestamp time.Time
	// Damage are the damaged ranges.
	Damage []*storage.CorruptionError
	// Losses are the records that are lost, if Options.Salvage is set.
	Losses
	// Ending says how the log ends at Options.Until.
	Ending
	// ExpiredPartitions names partitions that may be incomplete at the target: offsets are missing, and retention has
	// run on them after the target.
	ExpiredPartitions []string
	// MaybeIncompleteTopics names topics that were deleted after the target, and in which offsets are missing. Either
	// the deletion removed those records, or the topic had these gaps before. The caller must check this field and
	// ExpiredPartitions before it builds the new log.
	MaybeIncompleteTopics []string
	// Transactional says that the log has a batch of a transaction.
	Transactional bool
	// ExtraRecords holds extra records for the new log. The caller may set it before the log is built.
	ExtraRecords *ExtraRecords
	// OtherRecords, such as those of an audit log, are appended after ExtraRecords. The caller may likewise set them.
	OtherRecords []TopicRecords

	dir        string
	opts       Options
	lock       io.Closer // nil if there is no lock file
	state      inspect.StateItem
	segments   []segment
	catalog    *catalog.Catalog
	salvage    salvage
	stopIndex  uint64           // index at which to end
	markerKeys map[int64]string // by producer: the key of the record that began its open transaction
	bundles    bundleIndex
	partitionCoverage

	converting        bool   // the log was written with the storage library, and is being converted for a server
	libraryBatchBytes uint64 // length of the batches that the storage library has appended

	plan                  *repository.Plan // the backup from which the files come, or nil
	inArchivedSegments    bool             // the replay has passed the end of the base backup
	baseHasUnlistedAborts bool             // the base backup may have aborted batches that its metadata has forgotten
}

// segment describes one segment file of the log from which a new one is being built.
type segment struct {
	path            string
	last            storage.Position // after its last entry
	sealed, cleaned bool             // sealed: it is complete; cleaned: it was rewritten, so entries may be missing
	damaged         bool
}

// Open reads and verifies the whole log in dir, and changes nothing. dir can also be a tar archive of a log. The caller
// must call Close.
//
// The error wraps vfs.ErrLocked if a process uses the directory, core.ErrState if its state is invalid, ErrIncomplete
// or ErrNoDeletion if the log cannot end at Options.Until, ErrInterrupted if the directory needs [Resume],
// catalog.ErrNewerFormat if a newer program has written the log, and [fs.ErrNotExist] if there is no such directory.
// Damage is in the result, and is no error.
func Open(ctx context.Context, dir string, o Options) (*Source, error) { return open(ctx, dir, nil, o) }

// open reads and verifies the old log in dir, which is a directory or a tar archive. plan describes the backup from
// which the files come, or is nil.
func open(ctx context.Context, dir string, plan *repository.Plan, o Options) (*Source, error) {
	s := &Source{dir: filepath.Clean(dir), opts: o.withDefaults(), stopIndex: math.MaxUint64, plan: plan}
	_, err := s.opts.FS.List(s.dir)
	if errors.Is(err, syscall.ENOTDIR) {
		s.opts.FS, err = openArchive(s.opts.FS, s.dir)
	}
	if err != nil {
		return nil, err
	}
	s.lock, err = s.opts.FS.Lock(filepath.Join(s.dir, lockFile), sharedLock)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	// Refuse a directory that an earlier rebuild left half replaced.
	if err := checkFinished(s.opts.FS, s.dir); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	err = s.load(ctx)
	// A node that was still catching up may have lost a key's old value to compaction, and not have the new one yet.
	s.CatchingUp = s.CleanedBeyond(s.End.Index)
	if err == nil && !s.opts.Until.isEndOfLog() {
		err = s.cutAtTarget(ctx) // end the log at the target of the point-in-time recovery
	}
	if err == nil && s.opts.Salvage && len(s.Damage) > 0 {
		s.finishSalvage()
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("read %s: %w", s.name(), err), s.Close())
	}
	return s, nil
}

// name returns a description of the old log for errors.
func (s *Source) name() string {
	if s.plan != nil {
		return "the backup " + s.plan.BaseBackup.Name
	}
	return "the log in " + s.dir
}

// Close lets other processes use the directory again.
func (s *Source) Close() error {
	if s.lock == nil {
		return nil
	}
	lock := s.lock
	s.lock = nil
	return lock.Close()
}

// errStopWalk is returned by a visitor to stop a walk through the log early, without an error.
var errStopWalk = errors.New("end")

// newCatalog returns empty cluster metadata. It has no partition limit, so that a restore can always add a topic of its
// own, such as the one for users.
func newCatalog() *catalog.Catalog { return catalog.New(math.MaxInt, catalog.DefaultPolicy) }

// load reads the old log from its beginning up to entry index s.stopIndex. It replaces what an earlier call has found
// out about the segments, the metadata and the damage.
func (s *Source) load(ctx context.Context) error {
	s.catalog = newCatalog()
	s.segments = nil
	s.Damage = nil
	s.MaxTimestamp = time.Time{}
	s.partitionCoverage = newPartitionCoverage()
	s.salvage.lastLostIndex = map[uint32]uint64{}
	s.markerKeys = map[int64]string{}
	s.inArchivedSegments = false
	s.libraryBatchBytes = 0
	if err := s.walk(ctx, s.visit); err != nil {
		return err
	}
	if s.isLibraryLog() {
		// A log of the embedded storage library has no metadata, so present it as one topic.
		s.useSingleTopicCatalog()
	}
	if err := s.checkState(); err != nil {
		// The state file does not fit the segments, so the files may have been copied at different moments.
		s.InconsistentFiles = s.InconsistentFiles || !s.isLibraryLog()
		s.Damage = append(s.Damage, &storage.CorruptionError{Path: s.state.Path, Reason: err.Error()})
	}
	return nil
}

// checkState returns an error if the log's state file is lost or older than its segments. A server would refuse such a
// log even if each file is intact.
func (s *Source) checkState() error {
	serverLostIdentity := s.Peer == noNodeIdentity && !s.isLibraryLog()
	switch {
	case len(s.segments) > 0 && (s.state.Missing || serverLostIdentity):
		return core.ErrStateLost
	case s.Alone && s.hasUnlistedAborts():
		// The log's metadata says that all nodes have removed certain aborted batches. This is the only node, yet its
		// state file says that it has not removed them. So the file is older than the log.
		return core.ErrStateOutdated
	}
	return nil
}

// walk calls visit for each item of the old log, until it returns errStopWalk.
func (s *Source) walk(ctx context.Context, visit func(inspect.Item) error) error {
	err := inspect.Walk(s.opts.FS, s.dir, inspect.Options{}, func(item inspect.Item) error {
		return cmp.Or(visit(item), ctx.Err())
	})
	if errors.Is(err, errStopWalk) {
		return nil
	}
	return err
}

// visit updates s with one item that the walk through the old log has found, such as a segment, an entry or a damaged
// range. s.End is the position that the walk has reached, and s.stopIndex is the last entry index to include.
func (s *Source) visit(item inspect.Item) (err error) {
	current := len(s.segments) - 1
	switch item := item.(type) {
	case *inspect.StateItem:
		if err := cmp.Or(checkStateVersion(item), CheckReleased(item)); err != nil {
			return err
		}
		s.state = *item
		s.state.Data = append([]byte(nil), item.Data...)
		if s.Former, err = core.ReadFormer(s.state.Data); err != nil {
			return err
		}
		s.begin(item.Origin)
	case *inspect.SegmentItem:
		switch {
		case item.Obsolete || item.AfterLogEnd:
			return nil
		case s.End.Index >= s.stopIndex:
			return errStopWalk
		case current < 0 && s.stateFileLost():
			// Without a state file, the first segment says where the log begins.
			s.begin(item.Before)
		}
		s.segments = append(s.segments, segment{
			path:    item.Path,
			last:    item.Before,
			sealed:  item.Sealed,
			cleaned: item.Cleaned,
		})
	case *inspect.EntryItem:
		if item.Entry.Index > s.stopIndex {
			return errStopWalk
		}
		s.reportProgress(item)
		return s.addEntry(&s.segments[current], &item.Entry)
	case *inspect.FooterItem:
		seg := &s.segments[current]
		if item.Last.Index <= s.stopIndex {
			s.endDamage(item.Last.Index, item.Last.Offset)
			seg.last, s.End = item.Last, item.Last
			if seg.cleaned { // the cleaner drops metadata entries, so rebuild the metadata from after this segment
				s.startCatalog(item.Last)
			}
		}
	case *inspect.SpaceItem:
		// This is the free space after the last entry of an unfinished segment.
		if item.Next.Index > s.End.Index {
			s.endDamage(item.Next.Index, item.Next.Offset)
			s.segments[current].last, s.End = item.Next, item.Next
		}
	case *inspect.DamageItem:
		// An index is only a cache, so its version does not matter.
		if errors.Is(item.Err, storage.ErrVersion) && strings.HasSuffix(item.Path, ".log") {
			return newerFileError(item.Path, item.Err)
		}
		s.visitDamage(item)
	case *inspect.GapItem:
		const damagedBytes = 0 // the entries are missing altogether
		s.noteDamage(item.Corruption(), damagedBytes, item.DurableIndex.Index)
	}
	return nil
}

// checkStateVersion refuses a state file that has a newer version of the storage format. One newer copy is enough,
// because a crash can interrupt a newer program between writing the two.
func checkStateVersion(state *inspect.StateItem) error {
	for _, copyErr := range state.Copies {
		if errors.Is(copyErr, storage.ErrVersion) {
			return newerFileError(state.Path, copyErr)
		}
	}
	return nil
}

// newerFileError refuses a file that has a valid checksum, but an unknown version. Such a file must not count as
// damaged, because a salvage would then build a log without its records.
func newerFileError(path string, err error) error {
	return fmt.Errorf("%s: %w: %w", path, err, catalog.ErrNewerFormat)
}

// visitDamage records damage that the walk through the old log has found.
func (s *Source) visitDamage(item *inspect.DamageItem) {
	if errors.Is(item.Err, inspect.ErrMixed) { // the files were copied at different times, but are intact
		s.InconsistentFiles = true
		s.Damage = append(s.Damage, item.Corruption())
		return
	}
	if strings.HasSuffix(item.Path, ".index") {
		return // a damaged index file is simply rebuilt
	}
	// The length is used to estimate how many entries are lost, so it counts only bytes that held entries.
	entryBytes := item.To - item.From
	isSegmentFooter := item.Index == 0 && !s.salvage.inDamage
	if isSegmentFooter {
		entryBytes = 0
	}
	s.salvage.damagedEntry = item.Entry
	s.noteDamage(item.Corruption(), entryBytes, item.DurableIndex.Index)
}

// reportProgress passes the size of item to the Options.Progress callback, if the item is a log entry.
func (s *Source) reportProgress(item inspect.Item) {
	if e, ok := item.(*inspect.EntryItem); ok {
		s.opts.Progress(int(e.Size))
	}
}

// begin records that the old log begins at p, and starts replaying its metadata from there.
func (s *Source) begin(p storage.Position) {
	s.First, s.End = p, p
	s.startCatalog(p)
}

// stateFileLost reports whether the state file is missing, or both copies of the state in it are damaged.
func (s *Source) stateFileLost() bool {
	copyErrs := s.state.Copies
	return s.state.Missing || copyErrs[0] != nil && copyErrs[1] != nil
}

// startCatalog discards the metadata that has been replayed so far, and restarts the replay at log position p. It is
// called at the start of the log, and after each segment that the cleaner has rewritten: such a segment may lack
// entries, and a replay cannot skip any.
func (s *Source) startCatalog(p storage.Position) {
	s.catalog.Reset(p)
	if s.opts.Salvage {
		s.salvage.restartCatalog(p)
	}
}

// noteDamage records a damaged range of the given length. The entries up to durableIndex are known to have been synced
// to disk.
func (s *Source) noteDamage(d *storage.CorruptionError, bytes int64, durableIndex uint64) {
	s.Damage = append(s.Damage, d)
	s.salvage.inDamage = true
	s.salvage.damagedBytes += bytes
	s.salvage.durableIndex = max(s.salvage.durableIndex, durableIndex)
	if n := len(s.segments); n > 0 {
		s.segments[n-1].damaged = true
	}
}

// addEntry processes an intact entry of the log that is being restored, salvaged or converted. It advances s.End,
// collects statistics about the entry's batches, and applies the entry to the catalog (the cluster's metadata).
func (s *Source) addEntry(seg *segment, e *storage.Entry) error {
	s.endDamage(e.Index-1, e.Offset) // if damaged bytes precede e, record what they have cost
	s.End = positionAfter(e)
	seg.last = s.End
	for row, body := range e.Batches() {
		if row.IsGap() {
			continue
		}
		records := row.Count
		if h, err := batch.ParseHeader(body); err == nil {
			records = min(records, uint32(h.Count))
			s.Transactional = s.Transactional || h.Transactional()
			if h.MaxTimestamp > s.MaxTimestamp.UnixMilli() {
				s.MaxTimestamp = time.UnixMilli(h.MaxTimestamp).UTC()
			}
		}
		s.noteBatch(&row, records)
		s.noteStub(&row, body, e.Index)
		s.lastEntryIndexes[row.Partition] = e.Index
		if len(body) >= batch.HeaderSize && batch.Control(body) {
			// The batch holds transaction markers.
			_ = catalog.VisitMarkers(body, s.noteMarker) // the catalog reports the error
		}
	}
	return s.applyToCatalog(seg, e)
}

// applyToCatalog replays an intact entry of the old log, to reconstruct the cluster's metadata. A log from a program
// that embeds the storage library has no metadata, so its entries are only measured and checked.
func (s *Source) applyToCatalog(seg *segment, e *storage.Entry) error {
	sawLibraryEntries := s.libraryBatchBytes > 0
	switch {
	case e.Kind == storage.KindData && s.mayBePrereleaseBackup():
		return errPrerelease // those builds wrote this kind for the topic "default"
	case e.Kind == storage.KindData: // only the library writes this kind
		s.libraryBatchBytes += uint64(len(e.Body))
		return nil
	case s.converting, sawLibraryEntries && e.Kind == storage.KindBatches:
		// To convert a library's log, all entries must be KindData. Nor may any log mix them with a server's batches.
		return fmt.Errorf("%w: entry %d is of kind %q", ErrNotConvertible, e.Index, e.Kind)
	case sawLibraryEntries:
		return nil // the program that embeds the library has control entries of its own
	case s.opts.Salvage:
		return s.salvageEntry(seg, e)
	}
	// The metadata cannot be replayed where entries are missing.
	if seg.cleaned || len(s.Damage) > 0 {
		return nil
	}
	if e.Index > s.baseBackupEndIndex() && !s.inArchivedSegments {
		s.beginArchivedSegments() // e is the first entry after the base backup
	}
	if err := s.catalog.Add(e, e.Offset); err != nil {
		return s.explainRejected(e, err)
	}
	s.catalog.Commit(e.Index)
	verifyingBackup := s.inArchivedSegments && s.opts.neededObjects != nil
	if verifyingBackup && s.catalog.Reader().Watermarks().LastUploadIndex == e.Index {
		s.opts.neededObjects.addLive(s) // e has added a tiered object, which must be verified too
	}
	return nil
}

// positionAfter returns the log position that follows e.
func positionAfter(e *storage.Entry) storage.Position {
	return storage.Position{
		Index:     e.Index,
		Term:      e.Term,
		Offset:    e.Offset + uint64(e.OffsetCount),
		ChainHash: e.ChainHash,
	}
}

// checkUsable returns the reason why a new cluster cannot be built from this log, or nil.
func (s *Source) checkUsable() error {
	salvaged := s.opts.Salvage && len(s.Damage) > 0
	switch {
	case len(s.Damage) > 0 && !salvaged:
		return fmt.Errorf("%s: %w: %w", s.dir, ErrDamaged, s.Damage[0])
	case s.Peer == noNodeIdentity && !salvaged:
		return fmt.Errorf("%s: %w: no server has used it", s.dir, ErrIncomplete)
	case s.Incomplete:
		return fmt.Errorf("%s: %w: its node was still copying it from another node", s.dir, ErrIncomplete)
	case s.CatchingUp && !s.opts.Salvage:
		return fmt.Errorf("%s: %w: its node was still catching up, so compacted topics may be missing keys; "+
			"use a backup, or another node's log", s.dir, ErrIncomplete)
	case s.hasUnlistedAborts() && !s.InconsistentFiles: // with inconsistent files, the state file proves nothing
		return fmt.Errorf("%s: %w: its node has missed the removal of aborted transactions; use another node's log",
			s.dir, ErrIncomplete)
	case s.End.Index < s.TieredUpTo && !salvaged:
		return fmt.Errorf("%s: %w: records that it had at this point have moved to the bucket since; "+
			"use an older backup, or another node's log", s.dir, ErrIncomplete)
	case s.End == s.First:
		return fmt.Errorf("%s: %w: it has no entries", s.dir, ErrIncomplete)
	}
	if !s.catalog.Reader().FullyLoaded() {
		return fmt.Errorf("%s: %w: it does not have the list of all topics", s.dir, ErrIncomplete)
	}
	return nil
}
