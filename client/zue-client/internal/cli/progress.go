package cli

import (
	"io"
	"os"
	"sync/atomic"

	"github.com/zue-log/zue/internal/progress"
)

// StartProgress draws a progress bar for the processing of standard input, unless the input is a terminal. If the size
// of the input is known, the bar shows bytesDone. Otherwise it shows itemsDone, in the given unit, such as "records".
func (a *App) StartProgress(what, unit string, itemsDone, bytesDone *atomic.Uint64) (stop func()) {
	if progress.IsTerminal(a.Stdin) {
		return func() {}
	}
	if size := sizeOf(a.Stdin); size >= 0 {
		return progress.Start(a.Stderr, what, "", size, func() int64 { return int64(bytesDone.Load()) })
	}
	return a.StartCounter(what, unit, itemsDone)
}

// StartCounter draws the progress of work whose size is unknown.
func (a *App) StartCounter(what, unit string, done *atomic.Uint64) (stop func()) {
	return progress.Start(a.Stderr, what, unit, -1, func() int64 { return int64(done.Load()) })
}

// sizeOf returns the number of unread bytes of a regular file, or -1 for other readers.
func sizeOf(r io.Reader) int64 {
	f, ok := r.(*os.File)
	if !ok {
		return -1
	}
	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() {
		return -1
	}
	at, err := f.Seek(0, io.SeekCurrent)
	if err != nil {
		return -1
	}
	return max(0, info.Size()-at)
}
