package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// Recovery cannot tell a write that a crash has interrupted from an acknowledged write that the disk has damaged since.
// So before it cuts bytes from the end of the log, it copies them to a cut file, which only an operator deletes.

// cutNameFormat is the name of a file in which recovery saves the invalid end of the log before cutting it off. It has
// the global offset of the first record that was cut, and a hash of the bytes. Because of the hash, a repeated recovery
// adds no second file, and a later cut at the same offset does not overwrite the first one.
const cutNameFormat = "cut-%d-%016x.saved"

// cutName matches the names of the files in which recovery has saved bytes that it cut from the end of the log.
var cutName = regexp.MustCompile(`^cut-\d+-[0-9a-f]{16}\.saved$`)

// IsCutFile reports whether name, without a directory, is that of a file in which [Open] has saved bytes that it cut
// from the end of the log. See [Log.CutFiles].
func IsCutFile(name string) bool { return cutName.MatchString(name) }

// CutFiles returns the paths of the files in which this or an earlier [Open] has saved bytes that it cut from the end
// of the log. These bytes may contain acknowledged records. The log never reads or deletes the files, and the caller
// may delete them at any time.
func (l *Log) CutFiles() (paths []string) {
	for _, name := range l.cutFiles {
		f, err := l.fs.Open(l.path(name), readOnly)
		if err == nil {
			_ = f.Close() // nothing was written
		}
		if !errors.Is(err, fs.ErrNotExist) {
			paths = append(paths, l.path(name))
		}
	}
	return paths
}

// saveCuts makes durable copies of everything that recovery is about to truncate: the rest of r.segments[i] after its
// last intact entry, and all later segments. invalidBytes is the length of that rest, without trailing zeros.
func (r *recovering) saveCuts(i int, invalidBytes int64) error {
	if planted("cut bytes not saved") {
		return nil // a deliberate bug, only in test builds
	}
	s := r.segments[i]
	pos := s.endFilePos.Load()
	// A crash while s was being sealed can leave just a footer after the entries. It has no records, so do not save it.
	onlyFooter := s.footerFollows(pos) && pos+invalidBytes <= layout.FooterAt(pos)+layout.FooterSize
	if invalidBytes > 0 && !onlyFooter {
		if err := r.saveCut(s, pos, r.recoveredLogPos); err != nil {
			return err
		}
	}
	for _, first := range r.firstIndexes[i+1:] {
		later, err := r.openSegment(first)
		if err != nil {
			return err
		}
		err = r.saveCut(later, layout.SegmentHeaderSize, later.startLogPos)
		if err := errors.Join(err, later.release()); err != nil {
			return err
		}
	}
	return nil
}

// saveCut copies the end of s, starting at file position pos, to a separate file before recovery truncates it. logPos
// is the log position that corresponds to pos.
func (r *recovering) saveCut(s *segment, pos int64, logPos Position) error {
	data := s.data[pos:r.endOfData(s, pos)]
	name := fmt.Sprintf(cutNameFormat, logPos.Offset, xxhash.Sum64(data))
	header := s.makeHeader()
	header.StartLogPos = logPos
	// The name includes a hash of the data. If it exists, an interrupted recovery has already saved these bytes.
	if !slices.Contains(r.cutFiles, name) {
		if err := r.createCutFile(name, header, data); err != nil {
			return fmt.Errorf("%s, %d bytes from position %d: %w", s.path, len(data), pos, err)
		}
		r.cutFiles = append(r.cutFiles, name)
	}
	if err := r.fs.SyncDir(r.dir); err != nil {
		return err
	}
	r.opts.Logger.Warn("cutting off the end of the log, which is incomplete or damaged; "+
		"its records may have been acknowledged, so the bytes were saved",
		"saved_to", r.path(name), "bytes", len(data), "offset", logPos.Offset)
	return nil
}

// endOfData returns the file position, at or after pos, at which the unused, preallocated space of s begins. An entry
// can end with zeros, so it looks at the lengths in entry headers as well as for the last non-zero byte.
func (r *recovering) endOfData(s *segment, pos int64) int64 {
	lastEntryEnd := pos
	// ScanLaterHeaders calls the function for each valid entry header that it finds in the rest of the file.
	nonZeroEnd := r.newFileScanner(s).ScanLaterHeaders(pos, func(at int64, _ uint64) {
		h, _ := layout.ParseEntryHeader(s.data[at:], s.seed) // ScanLaterHeaders has verified the header
		lastEntryEnd = max(lastEntryEnd, at+layout.EntrySize(h.BodyLen))
	})
	return min(max(lastEntryEnd, nonZeroEnd), int64(len(s.data)))
}

// createCutFile saves data that recovery is about to cut off. The file gets its name only when its contents are
// durable.
func (r *recovering) createCutFile(name string, header layout.SegmentHeader, data []byte) error {
	temp := r.tempName()
	f, err := r.fs.Create(temp)
	if err != nil {
		return err
	}
	err = writeCut(f, header, data)
	if err := errors.Join(err, f.Close()); err != nil {
		return errors.Join(err, r.fs.Remove(temp))
	}
	return r.fs.Rename(temp, r.path(name))
}

// writeCut saves data, the bytes that crash recovery cuts off the end of the log, in f. It uses the format of an
// unsealed segment, so that the tools for segments can read the file.
func writeCut(f vfs.File, header layout.SegmentHeader, data []byte) error {
	if err := f.Allocate(layout.FooterAt(layout.SegmentHeaderSize+int64(len(data))) + layout.FooterSize); err != nil {
		return err
	}
	if _, err := f.WriteAt(header.Encode(), 0); err != nil {
		return err
	}
	if _, err := f.WriteAt(data, layout.SegmentHeaderSize); err != nil {
		return err
	}
	return f.Sync()
}

// noteReplicaSync records in the state file that the entries up to index are synced, before a replica confirms them to
// the leader. The write is not synced itself, but it survives kill -9.
//
// Without it, recovery could mistake damage in these entries for a torn write, and truncate them. The replica could
// then vote for a leader that does not have them. Only the goroutine that writes appends calls noteReplicaSync.
func (l *Log) noteReplicaSync(index uint64) {
	if !l.state.mu.TryLock() {
		return // appends must not wait for a sync of the state file
	}
	defer l.state.mu.Unlock()
	if l.state.current.User.Replicated && l.state.durableIndex < index {
		_ = l.state.saveDurableIndex(index, withoutSync) // if it fails, recovery recognizes less damage
	}
}
