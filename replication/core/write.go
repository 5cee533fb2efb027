package core

import (
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// Write is a durable change of the log that a [Core] requests. Call [Write.Begin] and [Write.Finish], and then report
// the result to [Core.Written]. Writes begin and finish in the order of [Output.Writes].
//
// Several writes may be in progress at a time, but if [Write.Exclusive] returns true, a write begins only when all
// earlier writes are finished. After a write has failed, begin only writes for which [Write.MayFail] returns true.
//
// A Write must not be used concurrently. It may be used by another goroutine than the core.
type Write struct {
	resetTo         *storage.Position // if not nil, the log is emptied, and restarts at this position
	truncate        bool              // the log is truncated before the first of the new entries
	waitsForEarlier bool              // begins only when all earlier writes are finished
	entries         []storage.Entry
	state           *storage.State  // nil: unchanged
	savesVote       bool            // the state has a new term or vote
	syncsLog        bool            // the write syncs the log, regardless of the sync policy
	watermarks      watermark.State // the cleaning progress that the state records
	level           catalog.Level   // the format level that the state records
	commit          uint64          // the commit index that the state records

	onSingleServer bool          // the node leads without raft: see MayFail
	responses      []*pb.Message // raft's responses, which the core delivers when the write is durable
	onDurable      func()        // called when the write is durable; may be nil

	pending    storage.Pending
	issuedTick uint64
	size       int // see Bytes
}

// Exclusive reports whether the write must wait for all earlier writes, because it removes entries or depends on them.
func (w *Write) Exclusive() bool { return w.Truncates() || w.waitsForEarlier }

// Truncates reports whether the write removes entries.
func (w *Write) Truncates() bool { return w.truncate || w.resetTo != nil }

// Entries returns the entries that the write appends. They must not be changed.
func (w *Write) Entries() []storage.Entry { return w.entries }

// Changes reports whether the write changes the log or its state. Otherwise it only holds back messages until earlier
// writes are finished.
func (w *Write) Changes() bool { return len(w.entries) > 0 || w.state != nil || w.resetTo != nil }

// Bytes returns the total length of the bodies that the write appends.
func (w *Write) Bytes() int { return w.size }

// IndexRange returns the first and the last index that the write appends; 0 and 0 if it appends nothing.
func (w *Write) IndexRange() (first, last uint64) {
	if len(w.entries) == 0 {
		return 0, 0
	}
	return w.entries[0].Index, w.entries[len(w.entries)-1].Index
}

// Reset returns the position at which the log begins again if the write empties the log, and otherwise nil.
func (w *Write) Reset() *storage.Position { return w.resetTo }

// Begin starts the write: it truncates the log if necessary, and queues the new entries. It blocks only if
// [Write.Exclusive] is true, as for a truncation. After an error, the core must be discarded, because raft cannot undo
// its decisions. Only a single server, which runs without raft, can continue (see MayFail).
func (w *Write) Begin(log *storage.Log) error {
	if err := w.removeEntries(log); err != nil {
		return err
	}
	if len(w.entries) > 0 {
		w.pending = log.AppendEntries(w.entries...)
	}
	return nil
}

// Do executes the whole write, like Begin followed by Finish. For a small write it is faster, but later writes cannot
// begin in the meantime.
func (w *Write) Do(log *storage.Log) error {
	if err := w.removeEntries(log); err != nil {
		return err
	}
	if len(w.entries) > 0 {
		if err := log.WriteEntries(w.entries...); err != nil {
			return w.appendError(err)
		}
	}
	return w.saveStateFile(log)
}

// MayFail reports whether the core can continue if the write fails. Only a single server can continue, because it runs
// without raft. Later writes must then be tried, too.
func (w *Write) MayFail() bool { return w.onSingleServer }

// removeEntries removes the entries that the write replaces.
func (w *Write) removeEntries(log *storage.Log) error {
	if w.resetTo != nil {
		if err := log.Reset(*w.resetTo, *w.state); err != nil {
			return fmt.Errorf("restart the log after entry %d: %w", w.resetTo.Index, err)
		}
	}
	if w.truncate {
		last := w.entries[0].Index - 1
		if err := log.TruncateSuffix(last); err != nil {
			return fmt.Errorf("remove entries after %d: %w", last, err)
		}
	}
	return nil
}

func (w *Write) appendError(err error) error {
	return fmt.Errorf("append entries from %d on: %w", w.entries[0].Index, err)
}

// Done returns a channel that is closed when the entries of the write are durable or have failed. Finish then does not
// wait for them.
func (w *Write) Done() <-chan struct{} {
	return w.pending.Done() // a zero Pending is done
}

// Finish waits until the entries that Begin has started to write are durable, and then saves the state file if the
// write changes it. After an error, the core must be discarded unless MayFail returns true, because raft cannot undo
// its decisions.
func (w *Write) Finish(log *storage.Log) error {
	if len(w.entries) > 0 {
		if _, err := w.pending.Wait(); err != nil {
			return w.appendError(err)
		}
	}
	return w.saveStateFile(log)
}

// saveStateFile is the last step of a write: it writes the node's state file (term, vote, commit index), if that has
// changed. The write's entries must be durable by now. Otherwise, after a crash, the saved commit index could refer to
// the old entries that they replace.
func (w *Write) saveStateFile(log *storage.Log) error {
	if w.syncsLog {
		if err := log.Sync(); err != nil {
			return fmt.Errorf("sync the log: %w", err)
		}
	}
	// A write that empties the log has already saved the state, as a part of log.Reset.
	if w.state != nil && w.resetTo == nil {
		if err := log.SetState(*w.state); err != nil {
			return fmt.Errorf("save the state: %w", err)
		}
	}
	return nil
}
