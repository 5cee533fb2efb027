package cli

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/tests/harness"
)

func TestIPv6Hosts(t *testing.T) {
	t.Parallel()
	for host, want := range map[string]string{
		"::1": "[::1]:9001", "[::1]": "[::1]:9001", "localhost": "localhost:9001", "fe80::1%eth0": "[fe80::1%eth0]:9001",
	} {
		address, err := parseAddress(host, "09001")
		require.NoError(t, err)
		require.Equal(t, want, address)
	}
}

// The Kafka client must learn from its dialler that a process hangs. Otherwise it keeps that node as its coordinator.
func TestDiallerNoticesANodeThatHangs(t *testing.T) {
	t.Parallel()
	l := harness.Listen(t) // it accepts nothing
	defer l.Close()
	_, err := new(Auth).kafkaDialer(50*time.Millisecond)(t.Context(), "tcp", l.Addr().String())
	dial, ok := errors.AsType[*net.OpError](err)
	require.True(t, ok && dial.Op == "dial", err)
	require.NotErrorIs(t, err, context.DeadlineExceeded)
}

func TestLineReader(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 70_000) // longer than the reader's buffer
	r := NewLineReader(strings.NewReader(long+"\n"+long[1:]), 70_000)
	line, size, err := r.Next()
	require.NoError(t, err)
	require.Equal(t, long, string(line))
	require.Equal(t, 70_001, size)
	line, size, err = r.Next()
	require.NoError(t, err)
	require.Equal(t, long[1:], string(line))
	require.Equal(t, 69_999, size)
	_, _, err = r.Next()
	require.Equal(t, io.EOF, err)
}

func TestUnits(t *testing.T) {
	t.Parallel()
	for setting, want := range map[string][2]string{
		"retention.ms=7d": {"604800000", "7d"}, "retention.ms=2w1.5d": {"1339200000", "15d12h"}, "segment.ms=1h30m": {"5400000", "1h30m"},
		"retention.ms=1001": {"1001", "1.001s"}, "retention.ms=forever": {"-1", "-1"}, "retention.ms=": {"", ""}, "cleanup.policy=7d": {"7d", "7d"},
		"retention.bytes=10GiB": {"10737418240", "10GiB"}, "max.message.bytes=2kB": {"2000", "2KB"},
	} {
		name, _, _ := strings.Cut(setting, "=")
		_, settings, err := SplitSettings([]string{setting})
		require.NoError(t, err)
		plain := settings[name]
		require.Equal(t, want, [2]string{plain, WithUnit(name, plain)}, setting)
	}
	const duration, size = "must be a duration", "must be a size"
	for setting, cause := range map[string]string{
		"retention.ms=7y": "months and years", "retention.ms=d": duration, "retention.ms=-1d": duration,
		"retention.ms=1d-1h": duration, "retention.ms=1.5": duration, "retention.ms=99999999999w": "is out of range",
		"retention.ms=15000000000w2000000000d": "is out of range", "retention.ms=500us": "must be a whole number of milliseconds",
		"retention.bytes=-1GiB": size, "retention.bytes=9EiB": "is out of range", "retention.bytes=much": size,
	} {
		_, _, err := SplitSettings([]string{setting})
		require.ErrorContains(t, err, setting+": "+cause)
	}
	require.Equal(t, "1 node, 0 nodes", units.Count(1, "node")+", "+units.Count(0, "node"))
}

func TestConfirm(t *testing.T) {
	t.Parallel()
	for answer, want := range map[string]bool{
		"y\n": true, "YES": true, "n\n": false, "\n": false, "": false, "yellow\n": false,
	} {
		var stderr strings.Builder
		a := &App{Stdin: strings.NewReader(answer), Stderr: &stderr}
		err := a.askUser(t.Context(), "sure?")
		require.Equal(t, want, err == nil, answer)
		prompt := "sure? [y/N] "
		if !strings.HasSuffix(answer, "\n") {
			prompt += "\n"
		}
		require.Equal(t, prompt, stderr.String())
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.EqualError(t, (&App{Stdin: strings.NewReader("y"), Stderr: new(strings.Builder)}).askUser(ended, "sure?"),
		"interrupted: nothing was changed")
}
