package storage

import (
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
)

// ErrFault means that a page of a memory-mapped file could not be read. It is wrapped by a *[FaultError].
var ErrFault = errors.New("fault in a mapped file")

// FaultError reports that the operating system could not read a part of a memory-mapped file. This package catches the
// resulting signal (SIGBUS) in its own code. If the fault happens while the caller accesses bytes that [Log.Read] has
// returned, the signal ends the process.
type FaultError struct {
	Path string // the unreadable file; but reads name the segment if the fault is in the segment's index
}

// Error implements error.
func (e *FaultError) Error() string {
	return e.Path + ": cannot read the mapped file: I/O error, or another program truncated the file"
}

// Unwrap returns ErrFault.
func (e *FaultError) Unwrap() error { return ErrFault }

// catchMmapFault turns a memory fault (SIGBUS) in a mapped file into a *FaultError in *err; other panics continue. Each
// function that accesses mapped bytes must start with
//
//	defer catchMmapFault(path, &err, debug.SetPanicOnFault(true))
//
// where err is its result. This costs a few nanoseconds, and allocates only if there is a fault.
func catchMmapFault(path string, err *error, old bool) {
	debug.SetPanicOnFault(old)
	r := recover()
	if r == nil {
		return
	}
	// Only faults at an address have the method Addr. The panic for a nil pointer does not.
	fault, ok := r.(interface {
		runtime.Error
		Addr() uintptr
	})
	if !ok {
		panic(r)
	}
	*err = fmt.Errorf("%w (at %#x)", &FaultError{Path: path}, fault.Addr())
}

// DamageIn returns the damage that err reports, or nil if it reports none. Bytes that the disk cannot read count as
// damage.
func DamageIn(err error) *CorruptionError {
	if damage, ok := errors.AsType[*CorruptionError](err); ok {
		return damage
	}
	if fault, ok := errors.AsType[*FaultError](err); ok {
		return &CorruptionError{Path: fault.Path, Reason: err.Error()}
	}
	return nil
}
