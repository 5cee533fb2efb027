package storage

import (
	"fmt"

	"github.com/zue-log/zue/storage/internal/layout"
)

// Hint is a small value that the log's user can save far more often than its [State], because saving it needs no sync.
// Replication stores its newest committed entry here.
type Hint = [layout.HintWords]uint64

// RecoveredHint returns the few numbers that the caller stored with [Log.SaveHint] before the restart, such as its
// commit index. The result is zero if none were saved, or if they are damaged.
func (l *Log) RecoveredHint() Hint { return l.state.recoveredHint }

// SaveHint stores a few numbers for the caller in the state file, without a sync. [Log.RecoveredHint] returns them
// after a restart. They survive kill -9 at once, and a power failure after the next [Log.SetState] at the latest. A
// power failure may preserve the hint but lose entries that were appended before it. After an error, the log remains
// usable.
func (l *Log) SaveHint(h Hint) error {
	l.state.hintMu.Lock()
	defer l.state.hintMu.Unlock()
	if l.closeCalled.Load() {
		return ErrClosed
	}
	if l.opts.ReadOnly {
		return ErrReadOnly
	}
	if _, err := l.state.file.WriteAt(layout.EncodeHint(h), layout.HintAt); err != nil {
		return fmt.Errorf("save the hint: %w", err)
	}
	return nil
}
