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
	// ErrIncomplete says that a directory does not have all that a log needs to continue.
	ErrIncomplete = errors.New("the log is incomplete")
	// ErrNoDeletion says that a log has no entry that deletes the topic Point.DeletionOf.
	ErrNoDeletion = errors.New("the log has no deletion")
	// ErrDamaged says that a log has damaged entries.
	ErrDamaged = errors.New("the log is damaged")
)

// Options configure how a log is read and built.
type Options struct {
	// Until is the point at which the new log ends. Default: the end of the old one.
	Until Point
	// Salvage lets the new log begin with the undamaged records of a damaged one.
	Salvage bool
	// Copy makes the new log independent of the files of the old one. Otherwise it shares most segments with it, as hard
	// links, if the file system has them.
	Copy bool
	// SegmentBytes is the size of new segments. Default: storage.DefaultSegmentBytes.
	SegmentBytes int64
	// Progress, if set, is called with the number of bytes that were read since its last call. Open reads the log once, or
	// up to three times with Until. Install and Replace read at most all of it again.
	Progress func(bytes int)
	// FS, Rand and Now are for simulations. Default: the file system, the random numbers and the clock of the machine.
	FS   vfs.FS
	Rand *rand.Rand
	Now  func() time.Time
	// Executor runs the background tasks of the new log, for simulations. Default: as in storage.Options.
	Executor executor.Executor

	needed neededObjects // if it is not nil, it gets the objects of all points after the base of a plan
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

// Source is the log in a directory that no process uses. Its methods must not be called concurrently.
type Source struct {
	// Former says to which node the log belonged.
	core.Former
	// First and End are the places at which the log begins and ends. With Options.Until, End is that point.
	First, End storage.Position
	// Newest is the largest timestamp of the records before End. It is zero if there are none.
	Newest time.Time
	// Damage are the damaged ranges.
	Damage []*storage.CorruptionError
	// Losses are the records that are lost, if Options.Salvage is set.
	Losses
	// Ending says how the log ends at Options.Until.
	Ending
	// Expired are partitions that may lack records that they had at Options.Until: they have gaps, and records have expired since.
	Expired []string
	// Doubtful are topics with gaps that were deleted after Options.Until. Aborted transactions or the deletion may have caused the gaps.
	Doubtful []string
	// Transactional says that the log has a batch of a transaction.
	Transactional bool
	// Carry is nil, unless the caller sets it before the new log is built.
	Carry *Carry

	dir      string
	o        Options
	lock     io.Closer // nil if there is no lock file
	state    inspect.StateItem
	segments []segment
	catalog  *catalog.Catalog
	salvage  salvage
	last     uint64 // index at which to end
	// ends has the end of the last batch of each partition, and whole the offset from which on it has all batches.
	// uncut has the offset from which on no batch has lost records, if the partition is not compacted.
	ends, whole, uncut map[uint32]uint64
	// firsts has the offset of the first batch of each partition, and lastEntries the index of the entry with its last batch.
	firsts, lastEntries map[uint32]uint64
	markerKeys          map[int64]string // by producer: see MarkerKey

	converting bool   // see Convert
	plainBytes uint64 // length of the batches that the storage library has appended

	plan *repository.Plan // from which the files come; may be nil
	// inPieces says that the catalog has entries after the plan's base. baseOutdated is what Outdated was before them.
	inPieces, baseOutdated bool
}

// segment is a segment of the old log.
type segment struct {
	path            string
	last            storage.Position // after its last entry
	sealed, cleaned bool
	damaged         bool
}

// Open reads and verifies the whole log in dir, and changes nothing. dir can also be a tar archive of a log. The caller must
// call Close.
//
// The error wraps vfs.ErrLocked if a process uses the directory, core.ErrState if its state is invalid, ErrIncomplete or
// ErrNoDeletion if the log cannot end at Options.Until, ErrInterrupted if the directory needs [Resume], and [fs.ErrNotExist] if
// there is no such directory. Damage is in the result, and is no error.
func Open(ctx context.Context, dir string, o Options) (*Source, error) { return open(ctx, dir, nil, o) }

func open(ctx context.Context, dir string, plan *repository.Plan, o Options) (*Source, error) {
	s := &Source{dir: filepath.Clean(dir), o: o.withDefaults(), last: math.MaxUint64, plan: plan}
	_, err := s.o.FS.List(s.dir)
	if errors.Is(err, syscall.ENOTDIR) {
		s.o.FS, err = openArchive(s.o.FS, s.dir)
	}
	if err != nil {
		return nil, err
	}
	if s.lock, err = s.o.FS.Lock(filepath.Join(s.dir, lockFile), true); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	if err := checkFinished(s.o.FS, s.dir); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	if err = s.load(ctx); err == nil && s.o.Until != (Point{}) {
		err = s.cut(ctx)
	}
	if err == nil && s.o.Salvage && len(s.Damage) > 0 {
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

// errEnd ends a walk.
var errEnd = errors.New("end")

// newCatalog returns an empty catalog without a limit of partitions, so that it always has room for Carry.Topic.
func newCatalog() *catalog.Catalog { return catalog.New(math.MaxInt, catalog.DefaultPolicy) }

// load reads the log up to index s.last.
func (s *Source) load(ctx context.Context) error {
	s.catalog = newCatalog()
	s.segments, s.Damage, s.Newest = nil, nil, time.Time{}
	s.ends, s.whole, s.uncut = map[uint32]uint64{}, map[uint32]uint64{}, map[uint32]uint64{}
	s.firsts, s.lastEntries = map[uint32]uint64{}, map[uint32]uint64{}
	s.salvage.lostBatch = map[uint32]uint64{}
	s.markerKeys, s.inPieces = map[int64]string{}, false
	s.plainBytes = 0
	if err := s.walk(ctx, s.visit); err != nil {
		return err
	}
	if s.library() {
		s.describeLibrary()
	}
	if err := s.checkState(); err != nil {
		s.Mixed = s.Mixed || !s.library()
		s.Damage = append(s.Damage, &storage.CorruptionError{Path: s.state.Path, Reason: err.Error()})
	}
	return nil
}

// checkState returns why a server would refuse the log, even if each of its files is intact.
func (s *Source) checkState() error {
	switch {
	case len(s.segments) > 0 && (s.state.Missing || s.Peer == 0 && !s.library()):
		return core.ErrStateLost
	case s.Alone && s.outdated():
		return core.ErrStateOutdated
	}
	return nil
}

// walk calls visit for each item of the old log, until it returns errEnd.
func (s *Source) walk(ctx context.Context, visit func(inspect.Item) error) error {
	err := inspect.Walk(s.o.FS, s.dir, inspect.Options{}, func(item inspect.Item) error { return cmp.Or(visit(item), ctx.Err()) })
	if errors.Is(err, errEnd) {
		return nil
	}
	return err
}

// visit adds an item of the old log.
func (s *Source) visit(item inspect.Item) (err error) {
	now := len(s.segments) - 1
	switch item := item.(type) {
	case *inspect.StateItem:
		s.state = *item
		s.state.Data = append([]byte(nil), item.Data...)
		if s.Former, err = core.ReadFormer(s.state.Data); err != nil {
			return err
		}
		s.begin(item.Origin)
	case *inspect.SegmentItem:
		switch {
		case item.Void || item.Beyond:
			return nil
		case s.End.Index >= s.last:
			return errEnd
		case now < 0 && s.noState():
			s.begin(item.Before)
		}
		s.segments = append(s.segments, segment{path: item.Path, last: item.Before, sealed: item.Sealed, cleaned: item.Cleaned})
	case *inspect.EntryItem:
		if item.Entry.Index > s.last {
			return errEnd
		}
		s.progress(item)
		return s.entry(&s.segments[now], &item.Entry)
	case *inspect.FooterItem:
		seg := &s.segments[now]
		if item.Last.Index <= s.last {
			s.reach(item.Last.Index, item.Last.Offset)
			seg.last, s.End = item.Last, item.Last
			if seg.cleaned { // no entries after it are missing
				s.startCatalog(item.Last)
			}
		}
	case *inspect.SpaceItem:
		if item.Next.Index > s.End.Index {
			s.reach(item.Next.Index, item.Next.Offset)
			s.segments[now].last, s.End = item.Next, item.Next
		}
	case *inspect.DamageItem:
		if errors.Is(item.Err, inspect.ErrMixed) { // all entries are intact
			s.Mixed = true
			s.Damage = append(s.Damage, item.Corruption())
		} else if !strings.HasSuffix(item.Path, ".index") { // it will be built again
			bytes := item.To - item.From
			if item.Index == 0 && !s.salvage.pending {
				bytes = 0 // a footer
			}
			s.salvage.entry = item.Entry
			s.damaged(item.Corruption(), bytes, item.DurableIndex.Index)
		}
	case *inspect.GapItem:
		s.damaged(item.Corruption(), 0, item.DurableIndex.Index)
	}
	return nil
}

// progress reports that an item was read.
func (s *Source) progress(item inspect.Item) {
	if e, ok := item.(*inspect.EntryItem); ok {
		s.o.Progress(int(e.Size))
	}
}

// begin notes where the log begins.
func (s *Source) begin(p storage.Position) {
	s.First, s.End = p, p
	s.startCatalog(p)
}

// noState reports whether the state file does not say where the log begins.
func (s *Source) noState() bool {
	return s.state.Missing || s.state.Copies[0] != nil && s.state.Copies[1] != nil
}

// startCatalog lets the catalog begin at a place after which no entries are missing.
func (s *Source) startCatalog(p storage.Position) {
	s.catalog.Reset(p)
	if s.o.Salvage {
		s.startSalvage(p)
	}
}

// damaged adds a damaged range of this many bytes. Entries up to index mark were durable.
func (s *Source) damaged(d *storage.CorruptionError, bytes int64, mark uint64) {
	s.Damage = append(s.Damage, d)
	s.salvage.pending, s.salvage.bytes, s.salvage.mark = true, s.salvage.bytes+bytes, max(s.salvage.mark, mark)
	if n := len(s.segments); n > 0 {
		s.segments[n-1].damaged = true
	}
}

// entry adds an entry.
func (s *Source) entry(seg *segment, e *storage.Entry) error {
	s.reach(e.Index-1, e.Offset)
	s.End = after(e)
	seg.last = s.End
	for row, body := range e.Batches() {
		if row.IsGap() {
			continue
		}
		records := row.Count
		if h, err := batch.ParseHeader(body); err == nil {
			records = min(records, uint32(h.Count))
			s.Transactional = s.Transactional || h.Transactional()
			if h.MaxTimestamp > s.Newest.UnixMilli() {
				s.Newest = time.UnixMilli(h.MaxTimestamp).UTC()
			}
		}
		s.has(&row, records)
		s.lastEntries[row.Partition] = e.Index
		if len(body) >= batch.HeaderSize && batch.Control(body) {
			_ = catalog.VisitMarkers(body, s.noteMarker) // the catalog reports the error
		}
	}
	switch {
	case e.Kind == storage.KindData:
		s.plainBytes += uint64(len(e.Body))
		return nil
	case s.converting, s.plainBytes > 0 && e.Kind == storage.KindBatches:
		return fmt.Errorf("%w: entry %d is of kind %q", ErrNotConvertible, e.Index, e.Kind)
	case s.plainBytes > 0:
		return nil // the program that embeds the library has control entries of its own
	case s.o.Salvage:
		return s.salvageEntry(seg, e)
	}
	if seg.cleaned || len(s.Damage) > 0 {
		return nil
	}
	if e.Index > s.baseEnd() && !s.inPieces {
		s.beginArchivedSegments()
	}
	if err := s.catalog.Add(e, e.Offset); err != nil {
		return fmt.Errorf("list of topics: %w", err)
	}
	s.catalog.Commit(e.Index)
	if s.inPieces && s.o.needed != nil && s.catalog.Reader().Watermarks().Recorded == e.Index {
		s.o.needed.addLive(s)
	}
	return nil
}

// after returns the place after an entry.
func after(e *storage.Entry) storage.Position {
	return storage.Position{Index: e.Index, Term: e.Term, Offset: e.Offset + uint64(e.Span), ChainHash: e.ChainHash}
}

// check returns an error if the log cannot be that of a new cluster.
func (s *Source) check() error {
	salvaged := s.o.Salvage && len(s.Damage) > 0
	switch {
	case len(s.Damage) > 0 && !salvaged:
		return fmt.Errorf("%s: %w: %w", s.dir, ErrDamaged, s.Damage[0])
	case s.Peer == 0 && !salvaged:
		return fmt.Errorf("%s: %w: no server has used it", s.dir, ErrIncomplete)
	case s.Incomplete:
		return fmt.Errorf("%s: %w: its node was still copying it from another node", s.dir, ErrIncomplete)
	case s.outdated() && !s.Mixed: // the state of a mixed log says nothing about its segments
		return fmt.Errorf("%s: %w: its node has missed the removal of aborted transactions; use another node's log", s.dir, ErrIncomplete)
	case s.End.Index < s.Tiered && !salvaged:
		return fmt.Errorf("%s: %w: records that it had at this point have moved to the bucket since; use an older backup, or another node's log", s.dir, ErrIncomplete)
	case s.End == s.First:
		return fmt.Errorf("%s: %w: it has no entries", s.dir, ErrIncomplete)
	}
	if !s.catalog.Reader().Complete() {
		return fmt.Errorf("%s: %w: it does not have the list of all topics", s.dir, ErrIncomplete)
	}
	return nil
}
