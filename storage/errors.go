package storage

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/zue-log/zue/storage/internal/layout"
)

var (
	// ErrOutOfRange means that an offset is before the start or after the end of the log. [*OffsetError] wraps it.
	ErrOutOfRange = errors.New("offset out of range")
	// ErrNoRecord says that the record at an offset was removed, although the log has records before it. See
	// [Log.Clean].
	ErrNoRecord = errors.New("the record was removed by retention or compaction")
	// ErrBeyondLimit says that a read with a strict [Limit] has found a batch, but that it is too long.
	ErrBeyondLimit = errors.New("the next batch exceeds the limit of the read")
	// ErrCorrupt means that data is damaged. [*CorruptionError] wraps it.
	ErrCorrupt = errors.New("corrupt log")
	// ErrVersion says that a file has a format version that this library does not know.
	ErrVersion = layout.ErrVersion
	// ErrClosed says that the log was closed.
	ErrClosed = errors.New("log is closed")
	// ErrBusy says that a segment cannot be mapped now: the process has no file descriptor or mapping left, or leases
	// hold too many segments (see Options.MappedSegments). Each method that reads may return it. Nothing is damaged;
	// try again later.
	ErrBusy = errors.New("too many open files; try again later")
	// ErrReadOnly says that the log cannot be changed, because it was opened with Options.ReadOnly.
	ErrReadOnly = errors.New("log is open for reading only")
	// ErrShared says that Open needs Options.ManualCommit, because the log belongs to a node of a cluster with several
	// members. See [State].
	ErrShared = errors.New("the log belongs to a node of a cluster with several members; " +
		"only zue-server can open it, and zuedump can show it")
	// ErrTopics says that the log has topics, so that only a server can append records to it. See [State] and
	// [KindBatches].
	ErrTopics = errors.New("a server has used this log, so only zue-server can append to it")
	// ErrNotNext says that an entry does not have the next index, or has a lower term than the entry before.
	ErrNotNext = errors.New("entry does not follow the last one")
	// ErrNotAtEnd says that a conditional append failed because the log does not end at the offset that the caller
	// expected. Only package replication returns it.
	ErrNotAtEnd = errors.New("log does not end there")
	// ErrCommitted says that a truncation would remove committed entries.
	ErrCommitted = errors.New("entries are committed")
	// ErrNotProven says that [Log.Repair] could not confirm, by the hash chain, that the replacement entries are the
	// ones that the log had before the damage.
	ErrNotProven = errors.New("cannot prove that the entries are the original ones")
	// ErrFailed says that a write or a sync failed earlier. It is unknown what is on disk, so the log takes no more
	// appends until it is opened again. The append that failed first may or may not be in the log then. The error also
	// wraps the cause.
	ErrFailed = errors.New("log has failed and must be opened again")
	// ErrTooLarge says that an entry, the entries of one append, or a State exceeds its maximum size.
	ErrTooLarge = errors.New("too large")
)

// OffsetError reports a read of an offset that the log does not have.
type OffsetError struct {
	Offset uint64 // the requested offset
	First  uint64 // the first offset in the log
	End    uint64 // the end offset: one more than the last offset that can be read
}

// Error implements error.
func (e *OffsetError) Error() string {
	if e.First == e.End {
		return fmt.Sprintf("offset %d: the log has no records (end offset %d)", e.Offset, e.End)
	}
	return fmt.Sprintf("offset %d is not in the log, which has %d to %d", e.Offset, e.First, e.End-1)
}

// Unwrap returns ErrOutOfRange.
func (e *OffsetError) Unwrap() error { return ErrOutOfRange }

// CorruptionError reports damage in bytes that were durable once. The log does not change or remove them.
type CorruptionError struct {
	Path     string
	Position int64  // position of the damaged entry or header in the file
	Index    uint64 // index of the damaged entry; 0 if unknown
	Offset   uint64 // first offset of the damaged entry, or the offset that was read
	Reason   string
}

// Error implements error.
func (e *CorruptionError) Error() string {
	return fmt.Sprintf("%s: corrupt at position %d (entry %d, offset %d): %s",
		e.Path, e.Position, e.Index, e.Offset, e.Reason)
}

// Unwrap returns ErrCorrupt.
func (e *CorruptionError) Unwrap() error { return ErrCorrupt }

// IsFull reports whether err means that a disk or a quota is full, and nothing else is wrong. Appends work again when
// there is space.
func IsFull(err error) bool {
	return !errors.Is(err, ErrFailed) && (errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT))
}
