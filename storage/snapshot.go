package storage

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"runtime/debug"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/storage/internal/layout"
)

// ErrReleased is returned by [Snapshot.Read] after [Snapshot.Release].
var ErrReleased = errors.New("the snapshot was released")

// ErrOutdated is returned by [Snapshot.Read] for a file that is gone. A snapshot keeps up to 6,144 segments that leave the log.
var ErrOutdated = errors.New("the log has removed too many segments since the snapshot; take a new one")

// Snapshot has the files of a log as they were at one moment. They are a log of their own, with the committed entries
// only. All segments are sealed. The disk space of segments that the log removes is free only after Release. Its
// methods may be called concurrently.
type Snapshot struct {
	dir   string
	end   Position
	files []snapshotFile

	segments []*segment
	whole    int // number of segments that are sealed, and have only committed entries

	mu       sync.Mutex
	released bool
}

// SnapshotFile describes a file of a snapshot.
type SnapshotFile struct {
	Name string // without a directory
	Size int64  // in bytes
	// ID identifies the contents of a segment or an index: two files with the same name, size and ID are
	// interchangeable. An index has the ID of its segment, which [SegmentID] returns. ID is 0 for other files.
	ID uint64
}

// snapshotFile is a file whose contents are the first bytes of a segment or of its index, and then others.
type snapshotFile struct {
	SnapshotFile
	s      *segment // nil for the state
	index  bool
	mapped int64          // number of bytes from s
	footer *layout.Footer // of a segment that is cut short; otherwise nil
	state  []byte
}

// rest returns the bytes after the mapped ones.
func (f *snapshotFile) rest() []byte {
	if f.s == nil || f.index {
		return f.state
	}
	footer := f.footer
	if footer == nil {
		footer = new(f.s.ownFooter())
	}
	return append(make([]byte, layout.FooterAt(f.mapped)-f.mapped), footer.Encode()...)
}

// Snapshot returns the files of the log, without copying them. data returns the State.Data for the copy, made from that
// of the log. The other fields of the copy's State fit the entries, and Shared is set, so that no process appends to the copy
// by mistake. The copy has no lock file, and lacks indexes that Open builds.
//
// Snapshot takes a few microseconds for each segment. Appends wait only for a small part of that. Release must be called.
//
// Errors: that of data; *CorruptionError; *FaultError; ErrClosed.
func (l *Log) Snapshot(data func(saved []byte) ([]byte, error)) (*Snapshot, error) {
	snap, err := l.snapshot(data)
	if err != nil {
		return nil, err
	}
	snap.addWhole()
	return snap, nil
}

// snapshot returns a snapshot that lacks the files of Snapshot.whole.
func (l *Log) snapshot(data func(saved []byte) ([]byte, error)) (*Snapshot, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil, ErrClosed
	}
	end := l.written
	if l.opts.ManualCommit && l.visible.shown != end.Index {
		var err error
		if end, err = l.PositionAfter(l.visible.shown); err != nil {
			return nil, fmt.Errorf("snapshot: %w", err)
		}
	}
	if planted("uncommitted backup") {
		end = l.written
	}
	snap := &Snapshot{dir: l.dir, end: end}
	origin := end
	segments := *l.segments.Load()
	for i, s := range segments {
		if s.before.Index >= end.Index {
			break // it has no committed entries
		}
		if i == 0 {
			origin = s.before // the state file may be ahead, because it changes before the segments
		}
		s.countSnapshots(1)
		snap.segments = segments[:i+1]
		if s.sealed && s.last.Index <= end.Index {
			snap.whole = i + 1
		} else if err := snap.addPart(s, end, s == l.active && !s.sealed); err != nil {
			snap.Release()
			return nil, fmt.Errorf("snapshot: %w", err)
		}
	}
	// State.Keep must be as old as the segments, or older. So it is read while l.mu is held, after them.
	user := l.State()
	var err error
	if user.Data, err = data(user.Data); err == nil && len(user.Data) > MaxStateBytes {
		err = fmt.Errorf("state of %d bytes: %w (at most %d bytes)", len(user.Data), ErrTooLarge, MaxStateBytes)
	}
	if err != nil {
		snap.Release()
		return nil, fmt.Errorf("snapshot: %w", err)
	}
	user.Shared = true
	state := (&layout.State{Sequence: 1, Origin: origin, User: layout.User(user)}).EncodeFile(end.Index)
	snap.files = append(snap.files, snapshotFile{SnapshotFile: SnapshotFile{Name: layout.StateName, Size: int64(len(state))}, state: state})
	return snap, nil
}

// addWhole puts the files of the first snap.whole segments before the others.
func (snap *Snapshot) addWhole() {
	files := make([]snapshotFile, 0, 2*snap.whole+len(snap.files))
	for _, s := range snap.segments[:snap.whole] {
		f := s.snapshotFile(s.ownFooter())
		size := s.indexSize()
		files = append(files, f)
		if !s.log.opts.ReadOnly { // otherwise the index may be on the heap, without a header
			files = append(files, snapshotFile{SnapshotFile: SnapshotFile{layout.IndexName(s.first()), size, f.ID}, s: s, index: true, mapped: size})
		}
	}
	snap.files = append(files, snap.files...)
}

// addPart adds the file of a segment, without the entries after end. growing says that the segment may be getting entries.
func (snap *Snapshot) addPart(s *segment, end Position, growing bool) (err error) {
	footer := layout.Footer{Last: end}
	if !growing && s.last.Index <= end.Index {
		footer = s.ownFooter()
	} else if footer.End, footer.MaxTime, err = s.cutAfter(end.Index, s.maxTime.Load()); err != nil {
		return err
	}
	f := s.snapshotFile(footer)
	f.footer = &footer
	snap.files = append(snap.files, f)
	return nil
}

// snapshotFile returns the .log file of s, which ends as the footer says.
func (s *segment) snapshotFile(footer layout.Footer) snapshotFile {
	id := segmentID(s.ownHeader().Encode(), footer.Encode())
	size := layout.FooterAt(footer.End) + layout.FooterSize
	return snapshotFile{SnapshotFile: SnapshotFile{layout.SegmentName(s.first()), size, id}, s: s, mapped: footer.End}
}

// cutAfter returns the position after the entry with that index, and the largest timestamp before it. Damaged entries
// may have had the timestamp most.
func (s *segment) cutAfter(index uint64, most int64) (pos, newest int64, err error) {
	if err := s.pin(); err != nil {
		return 0, 0, err
	}
	defer Lease{s}.Release()
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	pos, h, err := s.locateIndex(index, s.end.Load())
	if err != nil {
		return 0, 0, err
	}
	pos += layout.EntrySize(h.BodyLen)
	newest, err = s.maxTimeBefore(pos, most)
	return pos, newest, err
}

// maxTimeBefore returns the largest timestamp of the records before position end, which is after an entry. Damaged
// entries may have had the timestamp most.
func (s *segment) maxTimeBefore(end, most int64) (newest int64, err error) {
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	last := s.ix.lastOf(s.ix.search(layout.PointEntry, uint32(end-1)))
	pos, newest := int64(last.Entry), last.Before
	for pos < end {
		h, body, err := layout.ParseEntry(s.b[pos:end], s.seed)
		if errors.Is(err, layout.ErrBodyCRC) {
			newest = most
		} else if err != nil {
			return newest, s.corrupt(pos, h.Index, h.Offset, err)
		}
		newest = max(newest, layout.MaxTime(h.Kind, body))
		pos += layout.EntrySize(h.BodyLen)
	}
	return newest, nil
}

// EndOffset returns the offset after the last record.
func (snap *Snapshot) EndOffset() uint64 { return snap.end.Offset }

// Files returns the files: for each segment, oldest first, the segment and perhaps its index, and then the state.
func (snap *Snapshot) Files() []SnapshotFile {
	files := make([]SnapshotFile, len(snap.files))
	for i := range snap.files {
		files[i] = snap.files[i].SnapshotFile
	}
	return files
}

// Path returns where the log has a file, by its position in Files. This file may have other contents, or be gone. If it is
// a segment with the same size and ID, it can be sent from there, which is faster than with Read.
func (snap *Snapshot) Path(file int) string { return filepath.Join(snap.dir, snap.files[file].Name) }

// Read returns the n bytes from offset on of a file, by its position in Files, in two parts. The first part is in a
// mapped file: [Log.Read] says what this means, and [Lease.Append] copies it safely. It has not been verified. Both parts
// stay valid until the lease is released, even after Release. Errors: ErrReleased; ErrOutdated; ErrBusy; *FaultError; or the file
// does not have the bytes.
func (snap *Snapshot) Read(file int, offset, n int64) (mapped, rest []byte, lease Lease, err error) {
	snap.mu.Lock()
	defer snap.mu.Unlock()
	if snap.released {
		return nil, nil, Lease{}, ErrReleased
	}
	if file < 0 || file >= len(snap.files) {
		return nil, nil, Lease{}, fmt.Errorf("the snapshot has no file %d: it has %d files", file, len(snap.files))
	}
	f := &snap.files[file]
	if offset < 0 || n < 0 || offset > f.Size || n > f.Size-offset {
		return nil, nil, Lease{}, fmt.Errorf("%s does not have %d bytes at position %d: it has %d bytes", f.Name, n, offset, f.Size)
	}
	size, end := f.mapped, offset+n
	rest = f.rest()[max(offset-size, 0):max(end-size, 0)]
	if f.s == nil {
		return nil, rest, Lease{}, nil
	}
	if err := f.s.pin(); errors.Is(err, errGone) {
		return nil, nil, Lease{}, fmt.Errorf("%s: %w", f.Name, ErrOutdated)
	} else if err != nil {
		return nil, nil, Lease{}, err
	}
	b := f.s.b
	if f.index {
		b = f.s.ix.b
	}
	if f.index && f.s.indexSize() != size { // the index was built again
		Lease{f.s}.Release()
		return nil, nil, Lease{}, fmt.Errorf("%s: %w", f.Name, ErrOutdated)
	}
	return b[min(offset, size):min(end, size):size], rest, Lease{f.s}, nil
}

// ReadAt is like Read, but copies the bytes to p, which it fills. It takes the header of a segment from memory, because an open log does not
// repair the one in the file.
func (snap *Snapshot) ReadAt(file int, p []byte, offset int64) error {
	mapped, rest, lease, err := snap.Read(file, offset, int64(len(p)))
	if err != nil {
		return err
	}
	defer lease.Release()
	copy(p[len(mapped):], rest)
	_, err = lease.Append(p[:0], mapped)
	if f := &snap.files[file]; f.s != nil && !f.index && offset < layout.SegmentHeaderSize {
		copy(p, f.s.ownHeader().Encode()[offset:])
	}
	return err
}

// Release ends the snapshot. Further calls have no effect.
func (snap *Snapshot) Release() {
	snap.mu.Lock()
	defer snap.mu.Unlock()
	if snap.released {
		return
	}
	snap.released = true
	for _, s := range snap.segments {
		s.countSnapshots(-1)
	}
}

// SegmentID returns the ID that a file has in a snapshot: see [SnapshotFile]. f is a sealed segment of size bytes. The
// error is that of f, or says that the file is too short.
func SegmentID(f io.ReaderAt, size int64) (uint64, error) {
	header, footer, err := readEnds(f, size)
	if err != nil {
		return 0, err
	}
	return segmentID(header, footer), nil
}

// readEnds returns the header and the footer of a sealed segment of size bytes.
func readEnds(f io.ReaderAt, size int64) (header, footer []byte, err error) {
	if size < layout.SegmentHeaderSize+layout.FooterSize {
		return nil, nil, fmt.Errorf("%w: %w: it has %d bytes", ErrCorrupt, layout.ErrNoSegment, size)
	}
	header, footer = make([]byte, layout.SegmentHeaderSize), make([]byte, layout.FooterSize)
	if _, err := f.ReadAt(header, 0); err != nil {
		return nil, nil, err
	}
	if _, err := f.ReadAt(footer, size-layout.FooterSize); err != nil && !errors.Is(err, io.EOF) {
		return nil, nil, err
	}
	return header, footer, nil
}

func segmentID(header, footer []byte) uint64 {
	return max(1, xxhash.Sum64(append(header[:len(header):len(header)], footer...)))
}
