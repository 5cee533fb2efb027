package records

import (
	"context"
	"errors"
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
)

// mayReachScreen reports whether output to w may appear on the user's screen: w is a terminal, or a pipe to a program
// that may print it.
func mayReachScreen(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err != nil || info.Mode()&os.ModeNamedPipe != 0 || progress.IsTerminal(f)
}

// untilOutputClosed returns a child of ctx that is canceled with the cause cli.ErrOutputClosed when the reader of w
// closes it. This lets "consume --follow | head" exit without waiting for another record. The caller must call release.
func untilOutputClosed(ctx context.Context, w io.Writer) (_ context.Context, release func()) {
	f, ok := w.(*os.File)
	if !ok {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	file := []unix.PollFd{{Fd: int32(f.Fd())}} // without events, poll reports only errors and hang-ups
	return ctx, program.Repeat(100*time.Millisecond, func() {
		if n, _ := unix.Poll(file, 0); n > 0 {
			cancel(cli.ErrOutputClosed)
		}
	})
}

// outputGrace is how long a write may take after an interrupt. It lets a reader that is merely slow get whole records.
const outputGrace = 3 * time.Second

var errOutputBlocked = errors.New("interrupted while standard output was blocked: the last record may be incomplete")

// interruptibleWriter gives up a blocked write once ctx has ended, so that one signal ends the program even if nobody
// reads its output. The write cannot be canceled, so its goroutine lasts until the program exits.
type interruptibleWriter struct {
	ctx       context.Context
	w         io.Writer
	buffer    []byte // an abandoned write must not read the caller's memory
	abandoned bool
}

// Write writes p in another goroutine. If the write still blocks outputGrace after i.ctx has ended, Write gives up, and
// all later calls fail. It copies p, because the goroutine may outlive the call.
func (i *interruptibleWriter) Write(p []byte) (int, error) {
	if i.abandoned {
		return 0, errOutputBlocked
	}
	i.buffer = append(i.buffer[:0], p...)
	var n int
	done := make(chan error, 1)
	go func() {
		var err error
		n, err = i.w.Write(i.buffer)
		done <- err
	}()
	select {
	case err := <-done:
		return n, err
	case <-i.ctx.Done():
	}
	select {
	case err := <-done:
		return n, err
	case <-time.After(outputGrace):
		i.abandoned = true
		return 0, errOutputBlocked
	}
}
