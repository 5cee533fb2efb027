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

// Print prints a result as text or as JSON.
func (a *App) Print(text string, result any) error {
	out := []byte(text)
	if a.JSON {
		out = JsonLine(result)
	}
	if _, err := a.Stdout.Write(out); err != nil {
		return fmt.Errorf("print the result: %w", OutputError(err))
	}
	return nil
}

// PrintList prints a list as text, or each item as a line of JSON.
func (a *App) PrintList(text string, items []any) error {
	out := []byte(text)
	if a.JSON {
		out = nil
		for _, item := range items {
			out = append(out, JsonLine(item)...)
		}
	}
	_, err := a.Stdout.Write(out)
	return OutputError(err)
}

// JsonLine returns result as a line of JSON. Encoding must not fail.
func JsonLine(result any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false) // keep "<" readable
	_ = e.Encode(result)
	return b.Bytes()
}

// Table collects lines whose columns are separated by tabs. Headings are in lower case, and "-" means none.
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

// Warn prints a line to standard error. The arguments may be from a server.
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
