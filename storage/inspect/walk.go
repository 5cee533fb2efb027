// Package inspect checks the files of a log, lists their contents and explains damage, without opening the log. Start
// with [Verify]:
//
//	report, err := inspect.Verify(ctx, vfs.OS{}, "data", inspect.Options{})
//	for _, damage := range report.Damage {
//		fmt.Println(damage) // file, position, entry and reason
//	}
//
// A log consists of a state file and of segment files, each with an index file. A segment holds entries, the units of
// checksumming and replication, and is "sealed" with a footer when it is complete. To tell damage from a write that a
// crash interrupted, the files record how far the log had been synced: see [DurableIndex].
//
// [Walk] visits the state, segments, entries and indexes in a data directory, and reports damage in them.
// [DamageItem.Flaws] names the damaged bytes. Verify and Walk change no files and take no lock, so another process may
// have the log open. For a log that this process has open, call [storage.Log.Verify]. The command zuedump prints the
// results of this package.
package inspect

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// Options control how thoroughly [Walk] and [Verify] check a log. The zero value selects the defaults.
type Options struct {
	// Batches also decompresses the body of each data entry and decodes its records. The walk then takes several times
	// as long.
	Batches bool
}

// Walk visits everything in the data directory dir, in order: the state; then, for each segment, the segment itself,
// its entries and the damage among them, the space after the last entry, the footer, and the index. Gaps between
// segments are reported where they are.
//
// Walk changes no files and takes no lock. It works on read-only directories, on damaged logs, and on logs to which a
// process is appending. In the last case it visits the entries up to an end that the log had during the walk, and skips
// segments that are removed during the walk. If the end of the log is cut off during the walk
// ([storage.Log.TruncateSuffix], [storage.Log.Reset]), the log may look damaged; walk again to be sure.
//
// Walk reads one entry or a few hundred KiB at a time. An I/O error becomes a *[DamageItem], and the walk continues
// after it. Walk finds the entries after damaged bytes by their checksums.
//
// Walk calls visit on the caller's goroutine. If visit returns an error, the walk ends and returns that error. Other
// errors mean that the directory, or a file in it, could not be opened.
func Walk(fsys vfs.FS, dir string, o Options, visit func(Item) error) error {
	d := &dirWalk{fs: fsys, dir: dir, opts: o, visitor: visit}
	if err := d.readState(); err != nil {
		return fmt.Errorf("walk %s: %w", dir, err)
	}
	if err := d.list(); err != nil {
		return fmt.Errorf("walk %s: %w", dir, err)
	}
	if err := d.visitState(); err != nil {
		return err
	}
	for d.current = range d.segments {
		if err := d.visitSegment(); err != nil {
			return err
		}
	}
	if err := d.checkLogEnd(); err != nil {
		return err
	}
	return d.checkFingerprint()
}

// ReadState reads the state file, which holds the metadata of the log in dir, without opening any segments. It returns
// an error only if the file cannot be read. Damage is reported in the result.
func ReadState(fsys vfs.FS, dir string) (StateItem, error) {
	d := &dirWalk{fs: fsys, dir: dir}
	err := d.readState()
	return d.state, err
}

// WalkSegment is like [Walk], for the segment in one .log file. It uses only this file to decide which bytes were
// durable, so it finds less damage than Walk.
func WalkSegment(fsys vfs.FS, path string, o Options, visit func(Item) error) error {
	d := &dirWalk{fs: fsys, dir: filepath.Dir(path), opts: o, visitor: visit, singleFile: true}
	s, err := d.readHeaderAndFooter(path)
	if err != nil {
		return fmt.Errorf("walk %s: %w", path, err)
	}
	d.segments = []walkedSegment{s}
	d.raiseDurable(s.footerDurableIndex())
	if err := d.visitSegment(); err != nil {
		return err
	}
	// The file was deleted after its header was read.
	if d.segmentVanished {
		return fmt.Errorf("walk %s: %w", path, fs.ErrNotExist)
	}
	return nil
}

// dirWalk holds the state of one [Walk] through the files of a data directory.
type dirWalk struct {
	fs         vfs.FS
	dir        string
	opts       Options
	visitor    func(Item) error
	singleFile bool // only one segment file is inspected, without the rest of its directory

	state       StateItem // the log's state file
	segments    []walkedSegment
	current     int // index in segments
	segmentScan     // of the current segment
	logProgress

	durable         DurableIndex // the highest entry index that the files read so far prove to have been synced
	segmentVanished bool         // a segment was deleted after it was listed
	fingerprint     uint64       // a hash of the cleaned segments so far, to compare with the state file
	// cleanedEndIndex is the last entry index of the newest segment that the cleaner has rewritten. Later files that
	// begin at or before it are obsolete.
	cleanedEndIndex uint64
}

// logProgress says where the segments inspected so far have ended, and thus what to expect of the next segment.
type logProgress struct {
	logPosition   storage.Position // where the next segment must start
	positionKnown bool             // if false, as after damage, logPosition is only a lower bound
	logMayEndHere bool             // the last segment was not sealed, so no further one needs to follow
	inDamage      bool             // the last segment ended in damage, which has been reported
	pastLogEnd    bool             // the log has ended, so the remaining segments do not belong to it
}

// segmentScan holds the state for reading and verifying the entries of one segment file.
type segmentScan struct {
	source  layout.Source // buffers the file
	scanner *layout.Walk  // decodes the entries
	item    EntryItem     // reused for each entry
	index   *indexCheck   // compares the segment's index file with the entries
	maxTime int64         // the largest record timestamp so far
}

// walkedSegment holds what the inspection of a data directory learns about a segment file from its header and footer.
type walkedSegment struct {
	path          string
	size          int64
	headerBytes   []byte // its header, or less if the file is shorter
	header        layout.SegmentHeader
	headerErr     error         // why the header is invalid
	footerBytes   []byte        // the last bytes of the file, if a footer fits
	sealed        bool          // the segment is complete, and ends with a valid footer
	footer        layout.Footer // valid if sealed
	searchedAhead bool          // findDurableInLater has already scanned the file, and need not do so again
}

// cleaned reports whether the log cleaner has rewritten the segment, so that entries may be missing from it.
func (s *walkedSegment) cleaned() bool { return s.header.Flags&layout.FlagCleaned != 0 }

// footerDurableIndex returns the index up to which the segment's footer proves that the log was synced. It returns the
// zero value if there is no footer.
func (s *walkedSegment) footerDurableIndex() DurableIndex {
	if !s.sealed {
		return DurableIndex{}
	}
	return DurableIndex{
		Index:    s.footer.EndLogPos.Index,
		Source:   SourceFooter,
		Path:     s.path,
		Position: s.size - layout.FooterSize,
	}
}

// raiseDurable records m if it proves that the log was synced further than was known so far.
func (d *dirWalk) raiseDurable(m DurableIndex) {
	if m.Index > d.durable.Index {
		d.durable = m
	}
}

// readState loads the log's state file into d.state. It reads a damaged file up to three times, because another process
// may be writing it.
func (d *dirWalk) readState() error {
	var err error
	for range 3 {
		if d.state, err = readState(d.fs, filepath.Join(d.dir, layout.StateName)); err != nil {
			return err
		}
		if !d.state.isDamaged() {
			break
		}
	}
	// The file also records how far the log had been synced.
	d.raiseDurable(DurableIndex{
		Index:    d.state.DurableIndex,
		Source:   SourceState,
		Path:     d.state.Path,
		Position: layout.DurableIndexAt,
	})
	if d.state.Reset {
		// The log was being emptied, so no entries are expected after its new start.
		d.durable.Index = min(d.durable.Index, d.state.Origin.Index)
	}
	return nil
}

// readState reads the state file at path, which holds the log's metadata. A file with neither a valid nor a damaged
// copy of the state counts as missing.
func readState(fsys vfs.FS, path string) (StateItem, error) {
	s, err := layout.ReadState(fsys, path)
	return StateItem{
		Path:            path,
		Missing:         s.Sequence == 0 && s.CopyErrs == [2]error{},
		Copies:          s.CopyErrs,
		Sequence:        s.Sequence,
		Origin:          s.StartLogPos,
		Reset:           s.ResetInProgress,
		State:           s.User,
		DurableIndex:    s.DurableIndex,
		DurableIndexErr: s.DurableIndexErr,
		fingerprints:    s.Fingerprints,
	}, err
}

// list finds the segments and reads their headers and footers.
func (d *dirWalk) list() error {
	names, err := d.fs.List(d.dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if _, ext, ok := layout.ParseName(name); !ok || ext != ".log" {
			continue
		}
		s, err := d.readHeaderAndFooter(filepath.Join(d.dir, name))
		if errors.Is(err, fs.ErrNotExist) {
			continue // removed after it was listed
		}
		if err != nil {
			return err
		}
		d.segments = append(d.segments, s)
		// A footer proves that the log was synced up to there, unless the segment is obsolete.
		if !d.isObsolete(&s) {
			d.raiseDurable(s.footerDurableIndex())
		}
	}
	return nil
}

// readHeaderAndFooter reads the header and the footer of a segment.
func (d *dirWalk) readHeaderAndFooter(path string) (walkedSegment, error) {
	s := walkedSegment{path: path}
	f, err := d.fs.Open(path, false)
	if err != nil {
		return s, err
	}
	defer f.Close() // only read, so the error does not matter
	return s, s.readEnds(f)
}

// readEnds reads the segment's size, header and footer from f. An invalid header is recorded in s.headerErr, not
// returned.
func (s *walkedSegment) readEnds(f vfs.File) (err error) {
	if s.size, err = f.Size(); err != nil {
		return err
	}
	s.headerBytes = make([]byte, min(layout.SegmentHeaderSize, s.size))
	if _, err := f.ReadAt(s.headerBytes, 0); err != nil && !errors.Is(err, io.EOF) {
		s.headerErr = &layout.UnreadableError{To: layout.Block, Err: err}
	} else {
		s.header, s.headerErr = layout.ParseSegmentHeader(s.headerBytes)
	}
	if s.size > math.MaxUint32 {
		s.headerErr = fmt.Errorf("%w: the file has %d bytes", layout.ErrNoSegment, s.size)
	}
	at := s.size - layout.FooterSize
	if at < layout.SegmentHeaderSize {
		return nil
	}
	s.footerBytes = make([]byte, layout.FooterSize)
	if _, err := f.ReadAt(s.footerBytes, at); err != nil && !errors.Is(err, io.EOF) {
		return nil // the walk will report it
	}
	s.footer, err = layout.ParseFooter(s.footerBytes, at)
	s.sealed = err == nil
	if errors.Is(err, storage.ErrVersion) && s.headerErr == nil {
		// A footer of an unknown format version makes the whole segment unreadable.
		s.headerErr = err
	}
	return nil
}

// firstIndex returns the index of the first entry, from the segment's file name.
func (s *walkedSegment) firstIndex() (uint64, bool) {
	first, _, ok := layout.ParseName(filepath.Base(s.path))
	return first, ok
}

// isObsolete reports whether a segment file is left over, and no longer belongs to the log. While the whole log is
// being reset, all segments are obsolete.
func (d *dirWalk) isObsolete(s *walkedSegment) bool {
	if d.singleFile {
		return false // only the other files could tell
	}
	firstIndex, _ := s.firstIndex()
	beforeLogStart := d.state.hasValidCopy() && firstIndex <= d.state.Origin.Index
	mergedByCleaner := firstIndex <= d.cleanedEndIndex
	return d.state.Reset || beforeLogStart || mergedByCleaner
}

// visitState reports the state file to the visitor, and takes the log's start position from it. It reports damage if
// both of the file's redundant copies are invalid.
func (d *dirWalk) visitState() error {
	if err := d.visitor(&d.state); err != nil {
		return err
	}
	d.logPosition, d.positionKnown = d.state.Origin, d.state.hasValidCopy()
	copyErrs := d.state.Copies
	if copyErrs[0] == nil || copyErrs[1] == nil {
		return nil
	}
	d.positionKnown = false
	reason := copyErrs[0]
	if !errors.Is(reason, storage.ErrVersion) {
		reason = errors.New("both copies of the state are damaged")
	}
	return d.visitor(&DamageItem{Path: d.state.Path, To: 2 * layout.StateSlot, Err: reason})
}

// visitSegment opens the current segment, and reports it to the visitor, followed by its contents if it is part of the
// log.
func (d *dirWalk) visitSegment() error {
	s := &d.segments[d.current]
	f, err := d.fs.Open(s.path, false)
	if errors.Is(err, fs.ErrNotExist) {
		return d.skipDeletedSegment()
	}
	if err == nil {
		defer f.Close() // only read, so the error does not matter
		// The segment may have been sealed or replaced since it was listed.
		err = s.readEnds(f)
	}
	if err != nil {
		return fmt.Errorf("walk %s: %w", s.path, err)
	}
	if removed, err := d.removedDuringWalk(s); removed || err != nil {
		return err
	}
	item := SegmentItem{
		Path: s.path, Size: s.size, Sealed: s.sealed, Cleaned: s.cleaned(), Err: s.headerErr, Obsolete: d.isObsolete(s),
	}
	if s.headerErr == nil {
		item.Before = s.header.StartLogPos
		item.Created = time.UnixMilli(s.header.Created).UTC()
	}
	// Two kinds of file are not part of the log: obsolete leftovers, and files after the log's end.
	if !item.Obsolete {
		// If the previous segment was unfinished and this one does not continue it, the log has ended there.
		if d.logMayEndHere && !d.continues(s) {
			d.pastLogEnd = true
		}
		item.AfterLogEnd = d.pastLogEnd
	}
	if err := d.visitor(&item); err != nil || item.Obsolete || item.AfterLogEnd {
		return err
	}
	d.fingerprint += s.header.Fingerprint() // a sum of hashes, which must later match the one in the state file
	return d.walkEntries(s, f)
}

// skipDeletedSegment handles a segment that was deleted after the directory was listed. It rereads the log's start
// position, which has advanced if the earlier segments were deleted too.
func (d *dirWalk) skipDeletedSegment() error {
	d.segmentVanished = true
	d.positionKnown = false
	if d.singleFile {
		return nil
	}
	return d.rereadLogStart()
}

// rereadLogStart rereads the log's start position from the state file, because a running server may delete old segments
// during the inspection. If the walk has not passed the new start, it continues from there.
func (d *dirWalk) rereadLogStart() error {
	latest, err := readState(d.fs, d.state.Path)
	if err == nil && latest.hasValidCopy() && latest.Origin.Index >= d.logPosition.Index {
		d.state.Origin = latest.Origin
		d.logPosition, d.positionKnown = latest.Origin, true
	}
	return err
}

// removedDuringWalk reports whether a running server has dropped segment s from the log during the inspection. A gap
// before s may mean that the server is deleting old segments. In that case, the walk catches up with the log's current
// start, and checks whether s lies before it.
func (d *dirWalk) removedDuringWalk(s *walkedSegment) (bool, error) {
	followsGap := s.headerErr == nil && !d.continues(s)
	if !followsGap || d.singleFile || d.isObsolete(s) {
		return false, nil
	}
	oldLogStart := d.state.Origin
	if err := d.rereadLogStart(); err != nil {
		return false, fmt.Errorf("walk %s: %w", s.path, err)
	}
	return d.state.Origin != oldLogStart && d.isObsolete(s), nil
}

// continues reports whether segment s has a valid header, and starts at the log position that the walk has reached. If
// that position is unknown, any start is accepted.
func (d *dirWalk) continues(s *walkedSegment) bool {
	return s.headerErr == nil && (!d.positionKnown || s.header.StartLogPos == d.logPosition)
}

// walkEntries checks segment s, whose file is f, and reports what it finds to the visitor. It goes through the header,
// the entries, the space after them, the footer, and finally the index file.
func (d *dirWalk) walkEntries(s *walkedSegment, f vfs.File) error {
	d.source.Reset(f, s.size)
	scanner := d.newScanner(s)
	d.scanner = scanner
	if s.sealed && s.cleaned() {
		// This segment is the cleaner's output, so it replaces any later files that begin within its range.
		defer func() { d.cleanedEndIndex = s.footer.EndLogPos.Index }()
	}
	readable, err := d.checkHeader(s, scanner)
	if err != nil || !readable {
		return err
	}
	d.index = d.openIndex(s)
	d.maxTime = layout.NoTime
	tail := &tailWalk{dir: d, segment: s, scanner: scanner}
	if !s.sealed {
		// Without a footer, an invalid entry may be the end of the log rather than damage.
		scanner.IsEndOfLog = tail.mayEnd
	}
	entriesEnd, endReason, err := scanner.Run(layout.SegmentHeaderSize)
	if err != nil {
		return err
	}
	if err := tail.finish(entriesEnd, endReason); err != nil {
		return err
	}
	return d.finishIndex(s, entriesEnd)
}

// newScanner returns a scanner that verifies the entries of segment s, and reports each entry or damaged range to d.
func (d *dirWalk) newScanner(s *walkedSegment) *layout.Walk {
	scanner := &layout.Walk{
		Source:     &d.source,
		MaxFilePos: s.size,
		AllowGaps:  s.cleaned(),
		OnEntry:    d.visitEntry,
		OnDamage:   d.visitDamage,
	}
	if s.sealed {
		scanner.MaxFilePos = s.footer.EndFilePos
	}
	scanner.ExtraCheck = func(h layout.EntryHeader, body []byte) error {
		if !s.sealed && d.truncated(h.Index) {
			return errTruncated
		}
		if d.opts.Batches {
			return checkRecords(h, body)
		}
		return nil
	}
	return scanner
}

// truncated reports whether the entry with this index, in the current segment, was truncated: the next segment starts
// with that index or a lower one.
func (d *dirWalk) truncated(index uint64) bool {
	next := d.nextSegment()
	if next == nil {
		return false
	}
	first, ok := next.firstIndex()
	return ok && index >= first
}

// checkHeader prepares scanner with the checksum seed and the start position from the header of segment s. It tells the
// visitor if the header is damaged, contradicts the file name, or does not continue the previous segment.
func (d *dirWalk) checkHeader(s *walkedSegment, scanner *layout.Walk) (entriesReadable bool, err error) {
	if s.headerErr != nil {
		return d.visitDamagedHeader(s, scanner)
	}
	start := s.header.StartLogPos
	scanner.Seed = layout.NewSeed(s.header.Seed)
	scanner.LogPos, scanner.LogPosExact = start, true
	if d.singleFile {
		return true, nil
	}
	if indexInName, ok := s.firstIndex(); ok && indexInName != start.Index+1 {
		damage := d.headerDamage(s, errors.New("the file name does not match the index of the segment's first entry"))
		damage.diagnosis = func() []Flaw {
			const fieldPos = 16
			found, want := fmt.Sprint(start.Index), fmt.Sprint(indexInName-1)
			return []Flaw{{"segment header index before", fieldPos, found, want}}
		}
		if err := d.visitor(damage); err != nil {
			return false, err
		}
	}
	if !d.continues(s) {
		return true, d.visitor(&GapItem{Path: s.path, Want: d.logPosition, Found: start})
	}
	return true, nil
}

// visitDamagedHeader reports the invalid header of segment s to the visitor. The header holds the seed of the entries'
// checksums, so the entries are readable only if that seed can be recovered. Otherwise the whole file counts as
// damaged.
func (d *dirWalk) visitDamagedHeader(s *walkedSegment, scanner *layout.Walk) (entriesReadable bool, err error) {
	damage := d.headerDamage(s, s.headerErr)
	damage.diagnosis = segmentDiagnosis(s.headerBytes, d.logPosition, d.positionKnown)
	scanner.LogPos, scanner.LogPosExact = d.logPosition, d.positionKnown
	knownFormat := !errors.Is(s.headerErr, storage.ErrVersion) && s.size <= math.MaxUint32
	if knownFormat && findSeed(scanner, s) {
		return true, d.visitor(damage)
	}
	damage.To = s.size
	// Now only the footer of a sealed segment can say where the next segment must start.
	if s.sealed {
		d.logPosition = s.footer.EndLogPos
	}
	d.positionKnown = s.sealed
	d.inDamage = !s.sealed
	d.logMayEndHere = false
	return false, d.visitor(damage)
}

// headerDamage returns a damage report for the header of segment s. It names the entry with which s should begin, if
// that is known.
func (d *dirWalk) headerDamage(s *walkedSegment, reason error) *DamageItem {
	damage := &DamageItem{Path: s.path, To: min(layout.SegmentHeaderSize, s.size), Err: reason}
	if d.positionKnown {
		damage.Index, damage.Offset = d.logPosition.Index+1, d.logPosition.Offset
	}
	return damage
}

// findSeed recovers scanner.Seed, the initial CRC value of a segment's entry headers, when the segment header that
// stores it is damaged. It runs the first entry's CRC backwards. That yields some seed even for a damaged entry, so
// findSeed returns true only if other evidence agrees.
func findSeed(scanner *layout.Walk, s *walkedSegment) bool {
	const firstEntryPos = layout.SegmentHeaderSize
	b, err := scanner.Source.Read(firstEntryPos, layout.EntryHeaderSize)
	if err != nil || len(b) < layout.EntryHeaderSize || layout.IsZero(b) {
		return false
	}
	// An entry header's first 4 bytes are the CRC of its other bytes.
	seed := recoverSeed(b[4:], layout.DecodeEntryHeader(b).CRC)
	trial := layout.Walk{Source: scanner.Source, MaxFilePos: scanner.MaxFilePos, Seed: seed}
	first, _, err := trial.EntryAt(firstEntryPos)
	if err != nil {
		return false
	}
	scanner.Seed = seed
	fitsHeader := len(s.headerBytes) != layout.SegmentHeaderSize || seed == layout.NewSeed(s.header.Seed)
	fitsPreviousSegment := scanner.LogPosExact && first.CheckFollows(scanner.LogPos) == nil
	fitsFooter := s.sealed && first.LogPosAfter() == s.footer.EndLogPos
	if fitsHeader || fitsPreviousSegment || fitsFooter {
		return true
	}
	b, err = scanner.Source.Read(firstEntryPos+layout.EntrySize(first.BodyLen), layout.EntryHeaderSize)
	if err != nil {
		return false
	}
	second, err := layout.ParseEntryHeader(b, seed)
	return err == nil && second.CheckFollows(first.LogPosAfter()) == nil
}

// visitEntry checks the valid entry at file position pos against the index file, and reports it to the visitor.
func (d *dirWalk) visitEntry(pos int64, h layout.EntryHeader, body []byte) error {
	path := d.segments[d.current].path
	// Each entry header records how far the log had been synced.
	d.raiseDurable(DurableIndex{Index: h.DurableIndex, Source: SourceEntry, Path: path, Position: pos})
	d.item = EntryItem{
		Path:        path,
		Position:    pos,
		Size:        layout.EntrySize(h.BodyLen),
		AfterDamage: !d.scanner.LogPosExact, // nothing proves that this entry follows the previous one, as after damage
		Entry: storage.Entry{
			Index:            h.Index,
			Term:             h.Term,
			Offset:           h.Offset,
			OffsetCount:      h.OffsetCount,
			Kind:             storage.Kind(h.Kind),
			Body:             body,
			Checksum:         h.BodyCRC,
			OriginalChecksum: h.OriginalBodyCRC, // the body's original checksum, before any compaction
			ChainHash:        h.ChainHash,
			DurableIndex:     h.DurableIndex,
		},
	}
	d.index.checkEntry(&d.item, d.maxTime)
	d.maxTime = max(d.maxTime, layout.MaxTime(h.Kind, body))
	return d.visitor(&d.item)
}

// visitDamage reports a damaged range among the entries of the current segment to the visitor.
func (d *dirWalk) visitDamage(bad layout.Damage) error {
	// The index file may now refer to entries that cannot be read, which is not its fault.
	d.index.segmentDamaged = true
	item := DamageItem{
		Path:      d.segments[d.current].path,
		From:      bad.FromFilePos,
		To:        bad.ToFilePos,
		Index:     bad.Index,
		Offset:    bad.Offset,
		Err:       bad.Err,
		Entry:     d.damagedEntry(&bad),
		diagnosis: entryDiagnosis(d.scanner, bad.FromFilePos, bad.Err),
	}
	// If the damaged entry is known to have been synced, attach the evidence, which rules out a torn write.
	if d.durable.Index > d.scanner.LogPos.Index {
		item.DurableIndex = d.durable
	}
	return d.visitor(&item)
}

// damagedEntry returns a copy of the entry in a damaged range, if the range is exactly one entry whose header and table
// of batches are intact, so that only its batches are damaged. Otherwise it returns nil.
func (d *dirWalk) damagedEntry(bad *layout.Damage) *storage.Entry {
	size := bad.ToFilePos - bad.FromFilePos
	b, err := d.scanner.Source.Read(bad.FromFilePos, min(size, layout.EntrySize(storage.MaxEntryBytes)))
	if err != nil {
		return nil
	}
	h, body, err := layout.SplitEntry(b, d.scanner.Seed)
	if err != nil || h.Kind != layout.KindBatches || layout.EntrySize(h.BodyLen) != size {
		return nil
	}
	if t, err := batch.ParseTable(body); err != nil || batch.Checksum(t) != h.BodyCRC {
		return nil
	}
	return &storage.Entry{
		Index: h.Index, OffsetCount: h.OffsetCount, Kind: storage.KindBatches, Body: slices.Clone(body),
	}
}

// checkRecords checks that all records of a data entry can be decoded, and that their offsets match the entry's header.
// It skips stubs, whose records are in the bucket.
func checkRecords(h layout.EntryHeader, body []byte) error {
	e := storage.Entry{Kind: storage.Kind(h.Kind), Offset: h.Offset, OffsetCount: h.OffsetCount, Body: body}
	r, err := e.Records()
	if err != nil && !errors.Is(err, batch.ErrStub) {
		return err
	}
	var rec batch.Record
	for next := h.Offset; ; {
		ok, err := r.Next(&rec)
		if errors.Is(err, batch.ErrStub) {
			continue
		}
		if !ok || err != nil {
			return err
		}
		if rec.Offset < next {
			return fmt.Errorf("%w: offset %d comes after %d", batch.ErrMalformed, rec.Offset, next-1)
		}
		next = rec.Offset + 1
	}
}

// checkLogEnd reports a gap to the visitor if the last segment ends before entries that are known to have been synced.
// It reports nothing if damage or a torn write has already ended the log.
func (d *dirWalk) checkLogEnd() error {
	if d.durable.Index <= d.logPosition.Index || d.inDamage || d.pastLogEnd {
		return nil
	}
	if d.durable.Source == SourceState {
		// The evidence of the sync comes from the state file. A running server may have truncated the log since, and
		// lowered the synced index in that file. So read it again.
		latest, err := readState(d.fs, d.state.Path)
		if err != nil || latest.DurableIndex <= d.logPosition.Index || latest.Origin != d.state.Origin {
			return err
		}
	}
	return d.visitor(&GapItem{Path: d.dir, Want: d.logPosition, AtEnd: true, DurableIndex: d.durable})
}
