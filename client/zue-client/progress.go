package main

import (
	"io"
	"os"

	"github.com/zue-log/zue/internal/progress"
)

// startProgress draws a progress bar for standard input, unless that is a terminal. It shows the stored bytes, or units if
// the size of the input is unknown.
func (a *app) startProgress(what, unit string, snapshot func() tally) (stop func()) {
	if progress.IsTerminal(a.stdin) {
		return func() {}
	}
	size := sizeOf(a.stdin)
	return progress.Start(a.stderr, what, unit, size, func() int64 {
		if size < 0 {
			return int64(snapshot().stored)
		}
		return int64(snapshot().bytes)
	})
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
