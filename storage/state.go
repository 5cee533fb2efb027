package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"sync"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// MaxStateBytes is the largest length of State.Data.
const MaxStateBytes = layout.MaxStateBytes

// State is a small piece of metadata that the log stores durably for its caller: see [Log.SetState]. The zero value is
// the state of a new log.
type State struct {
	// Data belongs to the program, and has at most MaxStateBytes. Replication stores its term and vote here.
	Data []byte
	// Replicated says that other nodes have, or may have, entries of this log. Appends outside of replication would
	// make the replicas diverge, so [Open] fails with ErrShared, unless Options.ManualCommit is set.
	Replicated bool
	// HasTopics says that the log is divided into topics, which is true once a server has used it. Then only
	// replication can append: [Log.Append] and the like fail with ErrTopics.
	HasTopics bool
	// KeepFromIndex is the index of the first entry that replication needs at the next start. Retention removes no
	// entry from here on. Without Options.ManualCommit, it has an effect only if HasTopics is set. 0 means no limit.
	KeepFromIndex uint64
}

// clone returns a copy of s that shares no memory with it.
func (s State) clone() State {
	s.Data = append([]byte(nil), s.Data...)
	return s
}

// stateFile is the log's open metadata file. It holds two copies of the state, so that a crash can damage only one, and
// the durable index, with which recovery tells damage from a torn write. Losing the durable index only weakens that
// check.
type stateFile struct {
	recoveredHint Hint       // what Log.SaveHint stored before the restart, such as a commit index; never changes
	hintMu        sync.Mutex // keeps file open for SaveHint, which must not wait for the syncs under mu

	mu      sync.Mutex // guards the fields below
	file    vfs.File
	path    string
	current layout.State
	// durableIndex is the last value written to the file: all entries up to it have been synced. The file itself is not
	// synced after each write, and durableIndexSynced says whether it has been since. A crash may thus bring back an
	// earlier value, even one from an earlier process. maxDurableIndex is the highest value that a crash could leave.
	durableIndex, maxDurableIndex uint64
	durableIndexSynced            bool
}

// wasSaved reports whether a state has ever been saved to the file. Each save increments the sequence number.
func (sf *stateFile) wasSaved() bool { return sf.current.Sequence > 0 }

// openState opens the state file, or creates it. Log.release must close it, even after an error.
func (l *Log) openState() (err error) {
	sf := &stateFile{path: l.path(layout.StateName)}
	l.state = sf
	sf.file, err = l.fs.Open(sf.path, !l.opts.ReadOnly)
	switch {
	case err == nil:
		if err := sf.read(!l.opts.ReadOnly); err != nil {
			return err
		}
		// Segments without any saved state suggest an incomplete copy of the directory, so that is an error.
		return l.refuseLostState()
	case !errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("open state: %w", err)
	case l.opts.ReadOnly:
		return nil // recovery warns about it
	}
	if err := l.refuseLostState(); err != nil {
		return err
	}
	if sf.file, err = l.fs.Create(sf.path); err == nil {
		err = sf.file.Allocate(layout.StateFileSize)
	}
	if err == nil {
		err = l.fs.SyncDir(l.dir)
	}
	if err != nil {
		return fmt.Errorf("create state: %w", err)
	}
	return nil
}

// refuseLostState returns an error if the directory has segments but no saved state. A crash cannot cause that, because
// the state is durable before the first segment is created. More likely, someone is still copying the directory.
// Suppose that segment 5 has arrived, but 1 to 4 have not. A new state would say that the log starts at segment 5, so
// the next Open would delete 1 to 4.
func (l *Log) refuseLostState() error {
	if l.state.wasSaved() || l.opts.ReadOnly || l.opts.AdoptSegments {
		return nil
	}
	names, err := l.fs.List(l.dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if _, ext, ok := layout.ParseName(name); ok && ext == ".log" {
			return fmt.Errorf("%w: the state file is missing or empty; if the directory is a copy, "+
				"copy all files again, otherwise run \"zue-server salvage %s\"", ErrCorrupt, l.dir)
		}
	}
	return nil
}

// read loads the state file, which has two copies of the state. If repair is true, it also rewrites and syncs both
// copies, so that the state survives the next crash. Without that, one copy might stay damaged, or both might be only
// in the page cache, because the last process was killed or its sync failed.
func (sf *stateFile) read(repair bool) error {
	s, err := layout.ParseState(sf.file)
	if err != nil {
		return fmt.Errorf("read state: %w", err)
	}
	for _, err := range s.CopyErrs {
		if errors.Is(err, ErrVersion) {
			return fmt.Errorf("%s: %w", sf.path, err)
		}
	}
	// s.CopyErrs has each copy's error. The copies are written one after the other, so a crash damages at most one.
	if s.CopyErrs[0] != nil && s.CopyErrs[1] != nil {
		return &CorruptionError{Path: sf.path, Reason: "both copies of the state are damaged"}
	}
	sf.current = s.State
	sf.durableIndex = s.DurableIndex
	// The durable index is often written without a sync, so the disk may hold a higher one than was just read.
	sf.maxDurableIndex = math.MaxUint64
	sf.recoveredHint = s.Hint
	if !repair {
		return nil
	}
	// After a power failure, or in a copy of the directory, the file may have no allocated blocks.
	if err := sf.file.Allocate(layout.StateFileSize); err != nil {
		return fmt.Errorf("allocate state: %w", err)
	}
	if sf.wasSaved() {
		return sf.write(sf.current)
	}
	return nil
}

// save replaces the state with next, durably.
func (sf *stateFile) save(next layout.State) error {
	next.Sequence = sf.current.Sequence + 1
	return sf.write(next)
}

// write writes and syncs the two copies of the state one after the other, so that a crash can damage at most one.
func (sf *stateFile) write(next layout.State) error {
	b := next.Encode()
	for _, at := range []int64{0, layout.StateSlot} {
		if _, err := sf.file.WriteAt(b, at); err != nil {
			return fmt.Errorf("write state: %w", err)
		}
		if err := sf.file.Sync(); err != nil {
			return fmt.Errorf("write state: %w", err)
		}
	}
	sf.current = next
	return nil
}

// These values say whether saveDurableIndex syncs the state file after writing to it.
const (
	withSync    = true
	withoutSync = false
)

// saveDurableIndex records in the file that all entries up to durableIndex are synced. If durably is false, the value
// survives a crash of the process, but perhaps not one of the machine. After an error, the file may have the old value
// or the new one.
func (sf *stateFile) saveDurableIndex(durableIndex uint64, durably bool) error {
	// Until a sync, a crash can leave any of the written values in the file, so track the highest.
	sf.maxDurableIndex = max(sf.maxDurableIndex, durableIndex)
	sf.durableIndexSynced = false
	if _, err := sf.file.WriteAt(layout.EncodeDurableIndex(durableIndex), layout.DurableIndexAt); err != nil {
		return fmt.Errorf("write durable index: %w", err)
	}
	if durably {
		if err := sf.file.Sync(); err != nil {
			return fmt.Errorf("write durable index: %w", err)
		}
		sf.maxDurableIndex, sf.durableIndexSynced = durableIndex, true
	}
	sf.durableIndex = durableIndex
	return nil
}
