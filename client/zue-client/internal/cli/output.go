package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"text/tabwriter"
)

// ErrOutputClosed is wrapped by errors of commands whose output goes to a pipe that was closed, as by head. Only append
// and produce report this as a failure.
var ErrOutputClosed = errors.New("standard output is closed")

// OutputError wraps ErrOutputClosed if err is EPIPE. Use it only for errors of standard output, because EPIPE also
// means that a connection is lost.
func OutputError(err error) error {
	if errors.Is(err, syscall.EPIPE) {
		return fmt.Errorf("%w: %w", ErrOutputClosed, err)
	}
	return err
}

// Print writes text to standard output or, with --json, result as one line of JSON.
func (a *App) Print(text string, result any) error {
	out := []byte(text)
	if a.JSON {
		out = JSONLine(result)
	}
	if _, err := a.Stdout.Write(out); err != nil {
		return fmt.Errorf("print the result: %w", OutputError(err))
	}
	return nil
}

// PrintList writes text to standard output or, with --json, one line of JSON for each item.
func (a *App) PrintList(text string, items []any) error {
	out := []byte(text)
	if a.JSON {
		out = nil
		for _, item := range items {
			out = append(out, JSONLine(item)...)
		}
	}
	_, err := a.Stdout.Write(out)
	return OutputError(err)
}

// Items converts a slice for [App.PrintList].
func Items[T any](list []T) []any {
	items := make([]any, len(list))
	for i, item := range list {
		items[i] = item
	}
	return items
}

// JSONLine returns result as one line of JSON. It ignores errors, so result must be a value that can always be encoded.
func JSONLine(result any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false) // keep "<" readable
	_ = e.Encode(result)
	return b.Bytes()
}

// Table collects tab-separated lines and renders them in aligned columns. By convention, headings are in lower case and
// an empty cell is "-".
type Table struct{ lines []byte }

// Add adds a line.
func (t *Table) Add(format string, args ...any) { t.lines = fmt.Appendf(t.lines, format+"\n", args...) }

// String returns the lines with aligned columns.
func (t Table) String() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	_, _ = w.Write(t.lines) // cannot fail: b is in memory
	_ = w.Flush()
	return b.String()
}

// Warn prints a line to standard error. It escapes unprintable characters, so args may contain text from a server.
func (a *App) Warn(format string, args ...any) {
	fmt.Fprintf(a.Stderr, "zue-client: %s\n", Printable(fmt.Sprintf(format, args...)))
}

// Span returns text such as "line 3" or "lines 3 to 5".
func Span(unit string, from, to uint64) string {
	if from == to {
		return fmt.Sprintf("%s %d", unit, from)
	}
	return fmt.Sprintf("%ss %d to %d", unit, from, to)
}

// YesOrNo returns a boolean as a cell of a table.
func YesOrNo(yes bool) string {
	if yes {
		return "yes"
	}
	return "no"
}
