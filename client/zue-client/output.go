package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
)

// errOutputClosed is wrapped by errors of commands whose output goes to a pipe that was closed, as by head. Only append
// and produce report this as a failure.
var errOutputClosed = errors.New("standard output is closed")

// outputError wraps errOutputClosed if err is EPIPE. Use it only for errors of standard output, because EPIPE also
// means that a connection is lost.
func outputError(err error) error {
	if errors.Is(err, syscall.EPIPE) {
		return fmt.Errorf("%w: %w", errOutputClosed, err)
	}
	return err
}

// print prints a result as text or as JSON.
func (a *app) print(text string, result any) error {
	out := []byte(text)
	if a.json {
		out = jsonLine(result)
	}
	if _, err := a.stdout.Write(out); err != nil {
		return fmt.Errorf("print the result: %w", outputError(err))
	}
	return nil
}

// printList prints a list as text, or each item as a line of JSON.
func (a *app) printList(text string, items []any) error {
	out := []byte(text)
	if a.json {
		out = nil
		for _, item := range items {
			out = append(out, jsonLine(item)...)
		}
	}
	_, err := a.stdout.Write(out)
	return outputError(err)
}

// jsonLine returns result as a line of JSON. Encoding must not fail.
func jsonLine(result any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false) // keep "<" readable
	_ = e.Encode(result)
	return b.Bytes()
}

// table collects lines whose columns are separated by tabs. Headings are in lower case, and "-" means none.
type table struct{ lines []byte }

func (t *table) add(format string, args ...any) { t.lines = fmt.Appendf(t.lines, format+"\n", args...) }

// String returns the lines with aligned columns.
func (t table) String() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	_, _ = w.Write(t.lines) // cannot fail: b is in memory
	_ = w.Flush()
	return b.String()
}

// warn prints a line to standard error. The arguments may be from a server.
func (a *app) warn(format string, args ...any) {
	fmt.Fprintf(a.stderr, "zue-client: %s\n", printable(fmt.Sprintf(format, args...)))
}

// mayReachScreen reports whether w is a terminal or a pipe.
func mayReachScreen(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err != nil || info.Mode()&os.ModeNamedPipe != 0 || progress.IsTerminal(f)
}

// whileRead returns a context that ends with ctx, or with the cause errOutputClosed when the reader of w has closed it.
// So a command that waits does not outlive "head" after a pipe. The caller must call release.
func whileRead(ctx context.Context, w io.Writer) (_ context.Context, release func()) {
	f, ok := w.(*os.File)
	if !ok {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	file := []unix.PollFd{{Fd: int32(f.Fd())}} // without events, poll reports only errors and hang-ups
	return ctx, program.Repeat(100*time.Millisecond, func() {
		if n, _ := unix.Poll(file, 0); n > 0 {
			cancel(errOutputClosed)
		}
	})
}

// outputGrace is how long a write may take after an interrupt. It lets a reader that is merely slow get whole records.
const outputGrace = 3 * time.Second

var errOutputBlocked = errors.New("interrupted while standard output was blocked: the last record may be incomplete")

// interruptibleWriter gives up a blocked write once ctx has ended, so that one signal ends the program even if nobody reads its output.
// The write cannot be canceled, so its goroutine lasts until the program exits.
type interruptibleWriter struct {
	ctx       context.Context
	w         io.Writer
	buffer    []byte // an abandoned write must not read the caller's memory
	abandoned bool
}

// Write implements io.Writer.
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

// span returns text such as "line 3" or "lines 3 to 5".
func span(unit string, from, to uint64) string {
	if from == to {
		return fmt.Sprintf("%s %d", unit, from)
	}
	return fmt.Sprintf("%ss %d to %d", unit, from, to)
}
