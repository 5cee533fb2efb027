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

// Snapshot has the files of a log as they were at one moment. They are a log of their own, with the committed entries
// only. All segments are sealed. The disk space of segments that the log removes is free only after Release. Its
// methods may be called concurrently.
type Snapshot struct {
	dir   string
	end   Place
	files []snapshotFile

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

// snapshotFile is a file whose contents are mapped bytes, and then others.
type snapshotFile struct {
	SnapshotFile
	s      *segment // holds a reference to it; nil if nothing is mapped
	mapped []byte
	rest   []byte
}

// Snapshot returns the files of the log, without copying them. data returns the State.Data for the copy, made from that
// of the log. The other fields of the copy's State fit the entries, and Shared is set, so that no process appends to the copy
// by mistake. The copy has no lock file, and lacks indexes that Open builds.
//
// Snapshot takes a few microseconds for each segment. Appends wait in the meantime. Release must be called.
//
// Errors: that of data; *CorruptionError; *FaultError; ErrClosed.
func (l *Log) Snapshot(data func(saved []byte) ([]byte, error)) (*Snapshot, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil, ErrClosed
	}
	end := l.written
	if l.opts.ManualCommit && l.visible.shown != end.Index && !planted("uncommitted backup") {
		var err error
		if end, err = l.PlaceAfter(l.visible.shown); err != nil {
			return nil, fmt.Errorf("snapshot: %w", err)
		}
	}
	snap := &Snapshot{dir: l.dir, end: end}
	origin := end
	for i, s := range *l.segments.Load() {
		if s.before.Index >= end.Index {
			break // it has no committed entries
		}
		if i == 0 {
			origin = s.before // the state file may be ahead, because it changes before the segments
		}
		if err := snap.add(s, end, s == l.active && !s.sealed); err != nil {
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
	snap.files = append(snap.files, snapshotFile{SnapshotFile: SnapshotFile{Name: layout.StateName, Size: int64(len(state))}, rest: state})
	return snap, nil
}

// add adds the files of a segment, without the entries after end. growing says that the segment may be getting entries.
func (snap *Snapshot) add(s *segment, end Place, growing bool) error {
	whole := !growing && s.last.Index <= end.Index
	pos, newest := s.end.Load(), s.maxTime.Load()
	if whole {
		end = s.last
	} else {
		var err error
		if pos, newest, err = s.cutAfter(end.Index, newest); err != nil {
			return err
		}
	}
	header, footer := s.ownHeader().Encode(), layout.Footer{End: pos, Last: end, MaxTime: newest}.Encode()
	id := segmentID(header, footer)
	rest := append(make([]byte, layout.FooterAt(pos)-pos, layout.FooterAt(pos)-pos+layout.FooterSize), footer...)
	snap.addFile(s, layout.SegmentName(s.first()), id, s.b[:pos:pos], rest)
	if whole && s.sealed && s.ix.m != nil {
		size := layout.IndexHeaderSize + s.ix.count.Load()*layout.PointSize
		snap.addFile(s, layout.IndexName(s.first()), id, s.ix.b[:size:size], nil)
	}
	return nil
}

// cutAfter returns the position after the entry with that index, and the largest timestamp before it. Damaged entries
// may have had the timestamp most.
func (s *segment) cutAfter(index uint64, most int64) (pos, newest int64, err error) {
	defer catchFault(s.path, &err, debug.SetPanicOnFault(true))
	pos, h, err := s.locateIndex(index, s.end.Load())
	if err != nil {
		return 0, 0, err
	}
	pos += layout.EntrySize(h.BodyLen)
	newest, err = s.maxTimeBefore(pos, most)
	return pos, newest, err
}

func (snap *Snapshot) addFile(s *segment, name string, id uint64, mapped, rest []byte) {
	s.acquire() // succeeds, because the log has a reference
	f := SnapshotFile{Name: name, Size: int64(len(mapped) + len(rest)), ID: id}
	snap.files = append(snap.files, snapshotFile{f, s, mapped, rest})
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
// stay valid until the lease is released, even after Release. The error is ErrReleased, or says that the file does not have
// the bytes.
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
	size, end := int64(len(f.mapped)), offset+n
	mapped, rest = f.mapped[min(offset, size):min(end, size)], f.rest[max(offset-size, 0):max(end-size, 0)]
	if f.s == nil {
		return mapped, rest, Lease{}, nil
	}
	f.s.acquire() // succeeds, because the snapshot has a reference
	return mapped, rest, Lease{f.s}, nil
}

// Release ends the snapshot. Further calls have no effect.
func (snap *Snapshot) Release() {
	snap.mu.Lock()
	defer snap.mu.Unlock()
	if snap.released {
		return
	}
	snap.released = true
	for i := range snap.files {
		Lease{snap.files[i].s}.Release()
	}
}

// SegmentID returns the ID that a file has in a snapshot: see [SnapshotFile]. f is a sealed segment of size bytes. The
// error is that of f, or says that the file is too short.
func SegmentID(f io.ReaderAt, size int64) (uint64, error) {
	if size < layout.SegmentHeaderSize+layout.FooterSize {
		return 0, fmt.Errorf("%w: it has %d bytes", layout.ErrNoSegment, size)
	}
	header, footer := make([]byte, layout.SegmentHeaderSize), make([]byte, layout.FooterSize)
	if _, err := f.ReadAt(header, 0); err != nil {
		return 0, err
	}
	if _, err := f.ReadAt(footer, size-layout.FooterSize); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	return segmentID(header, footer), nil
}

func segmentID(header, footer []byte) uint64 {
	return max(1, xxhash.Sum64(append(header[:len(header):len(header)], footer...)))
}
