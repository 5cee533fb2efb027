package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) {
	if os.Getenv(jobVariable) != "" {
		main()
		return
	}
	os.Exit(harness.Main(m))
}

// tinyOptions returns options for a moment of Zue, and the directory in which the comparison creates its files.
func tinyOptions(t *testing.T, args ...string) (options, string) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	port := strconv.Itoa(harness.FreePorts(t, 6)[0])
	common := []string{"-server", harness.Server, "-port", port, "-systems", "zue", "-passes", "1", "-duration", "20ms", "-bytes", "2MB"}
	o, err := parseFlags(append(common, args...))
	require.NoError(t, err)
	return o, dir
}

func requireNothingLeft(t *testing.T, o options, dir string) {
	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, files)
	l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", o.port))
	require.NoError(t, err)
	require.NoError(t, l.Close())
}

func TestEachWorkload(t *testing.T) {
	o, dir := tinyOptions(t, "-workloads", "^[^l].*/1|failover") // those with limited links need root
	var out strings.Builder
	require.NoError(t, compare(t.Context(), o, &out, log.New(t.Output(), "", log.Lmicroseconds)))
	for _, s := range suites {
		for _, w := range s.workloads {
			if !w.needsNetwork() {
				assert.Regexp(t, `\| `+w.nameWith(s.sizes()[0])+` \| [^|]+ \| [0-9]`, out.String())
			}
		}
	}
	requireNothingLeft(t, o, dir)
}

func TestTLS(t *testing.T) {
	o, _ := tinyOptions(t, "-tls", "-workloads", "(single-64-native|raw-tail-16KiB)/3")
	var out strings.Builder
	require.NoError(t, compare(t.Context(), o, &out, log.New(t.Output(), "", log.Lmicroseconds)))
	assert.Regexp(t, `\| raw-tail-16KiB/3 \| rate, MB/s \| [0-9]`, out.String())
}

// The rates of the raw workloads count eventSize bytes for each record.
func TestEventSize(t *testing.T) {
	for _, records := range []int{8, 128, 4096} {
		size := len((&job{Batch: records}).eventBatch()) - batch.FrameSize - batch.HeaderSize
		assert.InDelta(t, records*eventSize, size, float64(records))
	}
}

// cancelAt is a writer that calls cancel when it gets a text.
type cancelAt struct {
	text   string
	cancel func()
}

func (c cancelAt) Write(p []byte) (int, error) {
	if strings.Contains(string(p), c.text) {
		c.cancel()
	}
	return len(p), nil
}

func TestInterrupt(t *testing.T) {
	o, dir := tinyOptions(t, "-workloads", "start|idle", "-nodes", "3", "-duration", "1h")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var out strings.Builder
	require.ErrorContains(t, compare(ctx, o, &out, log.New(cancelAt{"start/3", cancel}, "", 0)), "interrupted")
	assert.Contains(t, out.String(), "| start/3 |")
	requireNothingLeft(t, o, dir)
}

func TestWithoutJava(t *testing.T) {
	o, _ := tinyOptions(t, "-systems", "zue,kafka")
	t.Setenv("PATH", "")
	require.ErrorContains(t, compare(t.Context(), o, io.Discard, log.New(io.Discard, "", 0)), "install Java 17")
}

func TestSelection(t *testing.T) {
	o, err := parseFlags([]string{
		"-workloads", "cold-100-one|(consume|single-64.*)/3", "-systems", "zue,kafka,kafka-sync",
	})
	require.NoError(t, err)
	var got []string
	for _, s := range o.sessions() {
		line := s.system.name
		for _, w := range s.workloads {
			line += " " + w.nameWith(s.nodes)
		}
		got = append(got, line)
	}
	assert.Equal(t, []string{
		"zue cold-100-fill/1 cold-100-one/1",
		"kafka cold-100-fill/1 cold-100-one/1",
		"zue single-64/3 single-64-native/3 consume/3",
		"kafka single-64/3 consume/3",
		"kafka-sync single-64/3",
	}, got)

	_, err = parseFlags([]string{"-workloads", "failover", "-nodes", "1"})
	assert.ErrorContains(t, err, "matches no workload")
}

func TestTable(t *testing.T) {
	var tb table
	for _, v := range []float64{9000, 1000, 3000} {
		tb.add("a/1", "zue", figure{"rate", v})
	}
	tb.add("b/1", "zue", figure{"time", 0.12345})
	tb.add("a/1", "kafka", figure{"rate", 1000})
	tb.add("a/1", "kafka", figure{"rate", 3000})
	var out strings.Builder
	tb.write(&out, systems[:2])
	assert.Equal(t, `| workload/nodes | figure | zue | kafka | zue / kafka |
|---|---|---:|---:|---:|
| a/1 | rate | 3,000 | 2,000 | 1.5 |
| b/1 | time | 0.123 |  |  |
`, out.String())
}

func TestOverlapping(t *testing.T) {
	s := func(start, end int64) span { return span{time.Unix(start, 0), time.Unix(end, 0)} }
	requests := []span{s(1, 9), s(9, 11), s(12, 13), s(19, 21), s(21, 29), s(25, 45), s(41, 42)}
	assert.Equal(t, []span{s(9, 11), s(12, 13), s(19, 21), s(25, 45)},
		overlapping(requests, []span{s(10, 20), s(30, 40)}))
}
