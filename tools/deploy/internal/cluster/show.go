package cluster

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"
)

// Status reports the state of each machine as an event, and returns the output of "zue-client status", as text or JSON.
func (c *Cluster) Status(ctx context.Context, json bool) (string, error) {
	for _, n := range c.nodes {
		switch {
		case n.err != nil:
			c.event(n, "unreachable", "%s", strings.TrimPrefix(n.err.Error(), n.String()+": "))
		case !n.active:
			c.event(n, "stopped", "does not run")
		case n.packaged:
			c.event(n, "running", "runs the programs of a Debian package")
		default:
			c.event(n, "running", "runs build %s", n.build)
		}
	}
	var args []string
	if json {
		args = append(args, "--json")
	}
	return c.runOnAny(ctx, nil, "status", args...)
}

// logLine is a line from a server's systemd journal.
type logLine struct {
	node *node
	time string // ISO 8601 in UTC, so that it sorts chronologically
	text string
}

// Logs writes the latest journal lines of all servers to w, merged by time and prefixed with their node ids. since
// may be zero. If w is nil, Logs passes each line to Options.Report instead.
func (c *Cluster) Logs(ctx context.Context, w io.Writer, lines int, since time.Time) error {
	var mu sync.Mutex
	var all []logLine
	err := c.each(c.choose(reachable), func(n *node) error {
		out, err := n.journal(ctx, lines, since)
		mu.Lock()
		defer mu.Unlock()
		time := ""
		for text := range strings.Lines(out) {
			if text[0] >= '0' && text[0] <= '9' { // otherwise the line continues the message before
				time, _, _ = strings.Cut(text, " ")
			}
			_, message, ok := strings.Cut(text, "]: ")
			if ok && (strings.HasPrefix(message, "time=") || strings.HasPrefix(message, "{")) {
				text = message // drop the journal's prefix, because the server's own message has a timestamp
			}
			all = append(all, logLine{n, time, text})
		}
		return err
	})
	slices.SortStableFunc(all, func(a, b logLine) int { return strings.Compare(a.time, b.time) })
	if w == nil {
		for _, line := range all {
			c.event(line.node, "log", "%s", strings.TrimSuffix(line.text, "\n"))
		}
		return errors.Join(err, c.unreachable())
	}
	buffered := bufio.NewWriter(w)
	for _, line := range all {
		fmt.Fprintf(buffered, "%d: %s", line.node.ID, line.text) // Flush returns the error
	}
	return errors.Join(err, c.unreachable(), buffered.Flush())
}

// journal returns the last lines of the server's systemd journal. since may be zero.
func (n *node) journal(ctx context.Context, lines int, since time.Time) (string, error) {
	args := []string{
		"journalctl", "-u", service, "-q", "--no-pager", "--utc", "-o", "short-iso-precise", "-n", fmt.Sprint(lines),
	}
	if !since.IsZero() {
		args = append(args, "--since", fmt.Sprint("@", since.Unix()))
	}
	return n.machine.Run(ctx, args...)
}
