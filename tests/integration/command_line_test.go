package integration

import (
	"bufio"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// clientShell returns a shell whose commands use a new server.
func clientShell(t *testing.T) shell {
	sh := newShell(t)
	sh.env = []string{"ZUE_NODES=" + startServer(t, t.TempDir()).Address()}
	return sh
}

// cheatSheet has a pattern for the whole output of each job in docs/start/command-line.md.
var cheatSheet = map[string]string{
	"create a topic":                           `created topic orders: retention.ms=7d\n`,
	"write lines":                              `stored 6 records in 3 partitions of orders\n`,
	"write lines with keys":                    `stored 2 records in .*\n`,
	"write with a key and a header":            `stored 1 record in orders/0, at offset \d\n`,
	"write to one partition, compressed":       `stored 1 record in orders/0, at offset \d\n`,
	"write a file as one record":               `stored 1 record in .*\n`,
	"delete a key":                             `stored 1 record in .*\n`,
	"list topics":                              `topic +partitions +offsets +bytes +retention\ndefault +1 +0 +0 B +forever\norders +3 +12 +\d+ B +7d\n`,
	"show offsets and settings":                `partition +start +end +bytes\n(\d .*\n){3}\nsetting +value\nretention.ms +7d\n(?s:.*)`,
	"read a topic, and end":                    `1\n2\n3\n4\n5\n6\na book\na pen\na lamp\nhello\n%PDF\n\n`,
	"read the last records, and wait for more": `%PDF\n\n`,
	"read from an offset":                      `[246]\n`,
	"read a span of time":                      `a book\na lamp\n`,
	"choose what to print":                     `orders/0 17=a book \norders/0 17=a lamp source=shop\n`,
	"find the last value of a key":             `a lamp\n`,
	"copy records through JSON":                `zue-client: line \d+ names partition [12], which topic "default" does not have.*\n{"topic":"default","records":12,.*\n`,
	"read in a group":                          `1\n2\n3\n`,
	"list groups":                              `group +type +state +members +lag +status\nbilling +classic +Empty +0 +9 +keeping_up\n`,
	"show the lag of a group":                  `billing has 0 members.*\n\ntopic +partition +committed +end +lag +member\n(orders .*\n){3}\nstatus: keeping_up\n`,
	"change the settings of a group":           `changed group billing: consumer.session.timeout.ms=30s\n`,
	"let a group start again":                  `topic +partition +old +new\n(orders +\d +\d +0\n){3}`,
	"give a group the offsets of another":      `topic +partition +old +new\n(orders +\d +- +0\n){3}`,
	"delete a group":                           `deleted group audit\n`,
	"run a command for each record":            `( *\d+\n){12}`,
	"change settings, and add partitions":      `zue-client: most keys have moved.*\nchanged topic orders: retention.bytes=10GiB\ntopic orders has 4 partitions\n`,
	"remove the first records":                 `orders/0 starts at offset 2\n`,
	"delete a topic":                           `deleted topic orders\n`,
}

func TestCheatSheet(t *testing.T) {
	t.Parallel()
	sh := clientShell(t)
	sh.run(0, "printf %%PDF >invoice.pdf")
	_, sheet, _ := strings.Cut(document(t, "docs/start/command-line.md"), "## Cheat sheet")
	sheet, _, _ = strings.Cut(sheet, "\n## ")
	rows := regexp.MustCompile("(?m)^\\| ([^|]+) \\| `([^`]+)` \\|").FindAllStringSubmatch(sheet, -1)
	require.Len(t, rows, 27)
	for _, row := range rows {
		job, command := row[1], strings.ReplaceAll(row[2], `\|`, "|")
		require.Contains(t, cheatSheet, job)
		run := func() string { return sh.run(0, command) }
		if strings.HasSuffix(command, "--follow") {
			run = func() string { return sh.firstLines(2, command) }
		}
		require.Regexp(t, "^"+cheatSheet[job]+"$", run(), command)
	}
}

// firstLines returns the first lines that a command prints, and interrupts it. It must end with exit code 0.
func (s shell) firstLines(n int, command string) (lines string) {
	cmd := s.command("exec " + command)
	stdout, err := cmd.StdoutPipe()
	require.NoError(s.t, err)
	require.NoError(s.t, cmd.Start())
	r := bufio.NewReader(stdout)
	for range n {
		line, err := r.ReadString('\n')
		require.NoError(s.t, err)
		lines += line
	}
	require.NoError(s.t, cmd.Process.Signal(syscall.SIGINT))
	require.NoError(s.t, cmd.Wait())
	return lines
}

// TestRecordsGuide runs the commands of docs/guides/records.md, and compares their output.
func TestRecordsGuide(t *testing.T) {
	t.Parallel()
	sh := clientShell(t)
	blocks := strings.Split(document(t, "docs/guides/records.md"), "```console")[1:]
	require.Len(t, blocks, 4)
	for _, block := range blocks {
		block, _, _ = strings.Cut(block, "\n```")
		for _, step := range strings.Split(block, "\n$ ")[1:] {
			command, want, _ := strings.Cut(step, "\n")
			require.Equal(t, want+"\n", sh.run(0, command), command)
		}
	}
}
