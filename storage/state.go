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

// State is kept in a log's directory for the program that uses the log, next to the entries. The zero value is the
// state of a new log.
type State struct {
	// Data belongs to the program, and has at most MaxStateBytes. Replication stores its term and vote here.
	Data []byte
	// Shared says that other nodes have, or may have, entries of this log. Appends outside of replication would make
	// the replicas diverge, so [Open] fails with ErrShared, unless Options.ManualCommit is set.
	Shared bool
	// Topics says that the log has topics, as each log does that a server has used. Then only replication can append: [Log.Append] and the like fail with
	// ErrTopics.
	Topics bool
	// Keep is the index of the first entry that replication needs at the next start. Retention removes no entry from here
	// on. Without Options.ManualCommit, Keep has an effect only if Topics is set. 0 means no limit.
	Keep uint64
}

// clone returns a copy of s that shares no memory with it.
func (s State) clone() State {
	s.Data = append([]byte(nil), s.Data...)
	return s
}

// stateFile is the file that has two copies of the state, and the durable mark. The mark may be lost: without it,
// recovery recognises less damage.
type stateFile struct {
	recoveredHint Hint       // does not change after Open
	hintMu        sync.Mutex // keeps file open for SaveHint, which must not wait for the syncs under mu

	mu   sync.Mutex // guards the fields below
	file vfs.File
	path string
	now  layout.State
	// mark is the durable mark: all entries up to this index were durable once. markSynced says that the mark in the
	// file is durable. maxMark is the highest mark that a crash can leave, since not every save is synced, by this
	// process or an earlier one.
	mark, maxMark uint64
	markSynced    bool
}

// openState opens the state file, or creates it. Also after an error, release closes it.
func (l *Log) openState() (err error) {
	sf := &stateFile{path: l.path(layout.StateName)}
	l.state = sf
	sf.file, err = l.fs.Open(sf.path, !l.opts.ReadOnly)
	switch {
	case err == nil:
		if err := sf.read(!l.opts.ReadOnly); err != nil {
			return err
		}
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
// the state is durable before the first segment is created, so the directory is probably an incomplete copy. A new state
// would make the log start at the first segment so far, and the next Open would delete older ones that arrive later.
func (l *Log) refuseLostState() error {
	if l.state.now.Sequence > 0 || l.opts.ReadOnly || l.opts.AdoptSegments {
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

// read reads the file. If repair is true, it writes both copies again: one may be damaged, and both may be in the page
// cache only, if an earlier process was killed or a sync failed. Then one crash could damage both.
func (sf *stateFile) read(repair bool) error {
	s, err := layout.ParseState(sf.file)
	if err != nil {
		return fmt.Errorf("read state: %w", err)
	}
	for _, err := range s.Copies {
		if errors.Is(err, ErrVersion) {
			return fmt.Errorf("%s: %w", sf.path, err)
		}
	}
	// save writes the copies one after the other, so a crash damages at most one of them.
	if s.Copies[0] != nil && s.Copies[1] != nil {
		return &CorruptionError{Path: sf.path, Reason: "both copies of the state are damaged"}
	}
	sf.now, sf.mark, sf.maxMark = s.State, s.DurableIndex, math.MaxUint64
	sf.recoveredHint = s.Hint
	if !repair {
		return nil
	}
	// After a power failure, or in a copy of the directory, the file may have no allocated blocks.
	if err := sf.file.Allocate(layout.StateFileSize); err != nil {
		return fmt.Errorf("allocate state: %w", err)
	}
	if sf.now.Sequence > 0 {
		return sf.write(sf.now)
	}
	return nil
}

// save replaces the state with next, durably.
func (sf *stateFile) save(next layout.State) error {
	next.Sequence = sf.now.Sequence + 1
	return sf.write(next)
}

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
	sf.now = next
	return nil
}

// saveMark saves that all entries up to index mark are durable. If durably is false, the mark survives this process,
// but a crash of the machine may undo the save. After an error, the file may have either mark.
func (sf *stateFile) saveMark(mark uint64, durably bool) error {
	sf.maxMark, sf.markSynced = max(sf.maxMark, mark), false
	if _, err := sf.file.WriteAt(layout.EncodeDurableIndex(mark), layout.DurableIndexAt); err != nil {
		return fmt.Errorf("write durable mark: %w", err)
	}
	if durably {
		if err := sf.file.Sync(); err != nil {
			return fmt.Errorf("write durable mark: %w", err)
		}
		sf.maxMark, sf.markSynced = mark, true
	}
	sf.mark = mark
	return nil
}
