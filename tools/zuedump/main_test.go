package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/tests/harness/sparse"
)

// Exit codes.
const (
	exitOK     = 0
	exitFailed = 1
	exitUsage  = 2
)

var update = flag.Bool("update", false, "write the golden files")

// makeLog creates a log with two segments and various records. It is the same in each call.
func makeLog(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	ex := executor.NewManual(time.UnixMilli(1_700_000_000_000))
	l, err := storage.Open(dir, storage.Options{
		SegmentBytes: storage.MinSegmentBytes, IndexInterval: 1024, Executor: ex,
	})
	require.NoError(t, err)
	require.NoError(t, l.SetState(storage.State{Data: []byte("term 1")}))
	add := func(records ...storage.Record) {
		_, err := l.Append(records...)
		require.NoError(t, err)
		ex.Advance(10 * time.Millisecond)
	}
	add(storage.Record{
		Key:     []byte("user:1"),
		Value:   []byte("signed up"),
		Headers: []storage.RecordHeader{{Key: []byte("from"), Value: []byte("web")}},
	})
	add(storage.Record{Key: []byte("user:1"), Value: []byte("logged in")}, storage.Record{
		Timestamp: 1_700_000_001_000, Key: nil, Value: []byte{0, 1, 0xff},
	},
		storage.Record{Key: []byte{}, Value: nil})
	text := bytes.Repeat([]byte("the same words, "), 20)
	body, err := batch.AppendCompressed(nil, []batch.Record{{Timestamp: 1_700_000_000_500, Key: []byte("c"), Value: text}, {Timestamp: 1_700_000_000_600, Value: text}}, 0, batch.CodecSnappy)
	require.NoError(t, err)
	_, err = l.AppendBatch(body, batch.Checksum(body)).Wait()
	require.NoError(t, err)
	_, err = l.AppendEntries(storage.NewEntry(4, 2, storage.KindControl, []byte("leader 3"))).Wait()
	require.NoError(t, err)
	for i := range 5 {
		add(storage.Record{Key: []byte("big"), Value: bytes.Repeat([]byte{byte('a' + i)}, 4000)})
	}
	require.NoError(t, l.Close())
	return dir
}

// addBatches appends an entry with the batches of two partitions.
func addBatches(t *testing.T, dir string) {
	t.Helper()
	l, err := storage.Open(dir, storage.Options{
		SegmentBytes:  storage.MinSegmentBytes,
		IndexInterval: 1024,
		Executor:      executor.NewManual(time.UnixMilli(1_700_000_100_000)),
	})
	require.NoError(t, err)
	one := batch.Append(nil, []batch.Record{{Timestamp: 1_700_000_002_000, Key: []byte("a"), Value: []byte("first of 7")}}, 0)
	two, err := batch.AppendCompressed(nil, []batch.Record{{
		Timestamp: 1_700_000_003_000, Value: bytes.Repeat([]byte("again "), 20),
	},
		{Timestamp: 1_700_000_003_001, Value: []byte("b")}}, 0, batch.CodecSnappy)
	require.NoError(t, err)
	body := batch.AppendTable(nil, []batch.Row{
		{Partition: 7, Count: 1, Offset: 0, Length: uint32(len(one)), Checksum: batch.Checksum(one)},
		{Partition: 0, Count: 2, Offset: l.EndOffset(), Length: uint32(len(two)), Checksum: batch.Checksum(two)},
	})
	p := l.LastPosition()
	require.NoError(t, l.WriteEntries(storage.NewEntry(p.Index+1, p.Term, storage.KindBatches, append(append(body, one...), two...))))
	require.NoError(t, l.SetState(storage.State{Data: []byte("term 1"), KeepFromIndex: 5}))
	require.NoError(t, l.Close())
}

func TestBatchesOfTransactions(t *testing.T) {
	for attributes, want := range map[byte][2]string{
		0x10: {", transactional (producer 7, epoch 2)\n", `"transactional":true`},
		0x20: {", control batch\n", `"control":true`},
	} {
		body := batch.Append(nil, []batch.Record{{Value: []byte("a")}}, 0)
		body[1] = attributes
		copy(body[22:], []byte{7: 7, 9: 2, 13: 0}) // producer id, epoch and sequence
		table := batch.AppendTable(nil, []batch.Row{{
			Partition: 1, Count: 1, Length: uint32(len(body)), Checksum: batch.Checksum(body),
		}})
		dir := t.TempDir()
		l, err := storage.Open(dir, storage.Options{})
		require.NoError(t, err)
		require.NoError(t, l.WriteEntries(storage.NewEntry(1, 1, storage.KindBatches, append(table, body...))))
		require.NoError(t, l.Close())
		for flag, want := range map[string]string{"--records": want[0], "--json": want[1], "--check": "no damage"} {
			status, stdout, stderr := zuedump(flag, dir)
			require.Equal(t, exitOK, status, stderr)
			require.Contains(t, stdout, want)
		}
	}
}

func TestImportedBatches(t *testing.T) {
	batches, offsets, _ := sparse.Import(1)
	var rows []batch.Row
	var bodies []byte
	for _, b := range batches {
		h, err := batch.ParseHeader(b.Body)
		require.NoError(t, err)
		rows = append(rows, batch.Row{
			Partition: 1,
			Offset:    b.Offset,
			Count:     uint32(h.LastOffsetDelta + 1),
			Length:    uint32(len(b.Body)),
			Checksum:  b.Checksum,
		})
		bodies = append(bodies, b.Body...)
	}
	dir := t.TempDir()
	l, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	require.NoError(t, l.WriteEntries(storage.NewEntry(1, 1, storage.KindBatches, append(batch.AppendTable(nil, rows), bodies...))))
	require.NoError(t, l.Close())
	status, stdout, stderr := zuedump("--check", dir)
	require.Equal(t, exitOK, status, stderr)
	require.Contains(t, stdout, "no damage")
	status, stdout, stderr = zuedump("--records", dir)
	require.Equal(t, exitOK, status, stderr)
	for _, offset := range offsets {
		require.Regexp(t, fmt.Sprintf(`partition 1 offset %d .* null = "%[1]d"`, offset), stdout)
	}
	status, stdout, stderr = zuedump("--json", dir)
	require.Equal(t, exitOK, status, stderr)
	require.Contains(t, stdout, `"records":3,"span":5}`)
	require.Contains(t, stdout, `"records":0,"span":1}`)
}

// edit changes a file.
func edit(t *testing.T, path string, change func(b []byte)) {
	t.Helper()
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	change(b)
	require.NoError(t, os.WriteFile(path, b, 0o644))
}

func zuedump(args ...string) (status int, stdout, stderr string) {
	var out, errs bytes.Buffer
	status = run(context.Background(), args, &out, &errs)
	return status, out.String(), errs.String()
}

const (
	first  = "00000000000000000001.log"
	second = "00000000000000000008.log"
)

// TestGolden compares the output with testdata/<name>.txt.
// clean removes most batches of a log.
func clean(t *testing.T, dir string) {
	t.Helper()
	addBatches(t, dir)
	l, err := storage.Open(dir, storage.Options{
		SegmentBytes: storage.MinSegmentBytes, Executor: executor.NewManual(time.UnixMilli(1_700_000_200_000)),
	})
	require.NoError(t, err)
	w, err := l.Extend() // seals the last segment
	require.NoError(t, err)
	require.NoError(t, w.Discard())
	require.NoError(t, l.Clean(0, l.LastPosition().Index, func(index uint64, r batch.Row, body []byte) ([]byte, error) {
		if index == 2 || r.Partition == 7 {
			return body, nil
		}
		return nil, nil
	}))
	require.NoError(t, l.Close())
}

func TestGolden(t *testing.T) {
	for _, c := range []struct {
		name   string
		status int
		file   string // name of a file in the directory, or "" for the directory
		args   []string
		damage func(t *testing.T, dir string)
	}{
		{name: "entries"},
		{name: "records", args: []string{"--records"}},
		{name: "range", args: []string{"--full", "--from", "2", "--to", "4"}},
		{name: "file", file: second},
		{name: "index", args: []string{"--index"}},
		{name: "state", args: []string{"--state"}},
		{name: "shared", args: []string{"--state"}, damage: func(t *testing.T, dir string) {
			l, err := storage.Open(dir, storage.Options{})
			require.NoError(t, err)
			require.NoError(t, l.SetState(storage.State{Data: []byte("term 2"), Replicated: true}))
			require.NoError(t, l.Close())
		}},
		{name: "batches", args: []string{"--records", "--from", "9"}, damage: addBatches},
		{name: "json-batches", args: []string{"--json", "--records", "--from", "9"}, damage: addBatches},
		{name: "corrupt-batch", status: 1, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			addBatches(t, dir)
			edit(t, filepath.Join(dir, second), func(b []byte) { b[bytes.Index(b, []byte("first of 7"))] = 'F' })
		}},
		{name: "cleaned", args: []string{"--records"}, damage: clean},
		{name: "json-cleaned", args: []string{"--json", "--check"}, damage: clean},
		{name: "check", args: []string{"--check"}},
		{name: "json", args: []string{"--json", "--records"}},
		{name: "json-check", args: []string{"--json", "--check"}},
		{name: "json-index", args: []string{"--json", "--index", "--state"}},
		{name: "corrupt-value", status: 1, damage: func(t *testing.T, dir string) {
			edit(t, filepath.Join(dir, first), func(b []byte) { b[5000] = 'X' })
		}},
		{name: "corrupt-field", status: 1, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			edit(t, filepath.Join(dir, first), func(b []byte) { b[64+8] = 7 })
		}},
		{name: "corrupt-sector", status: 1, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			edit(t, filepath.Join(dir, second), func(b []byte) { clear(b[512:1024]) })
		}},
		{name: "corrupt-json", status: 1, args: []string{"--json", "--check"}, damage: func(t *testing.T, dir string) {
			edit(t, filepath.Join(dir, second), func(b []byte) { clear(b[512:1024]) })
		}},
		{name: "torn", file: second, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			edit(t, filepath.Join(dir, second), func(b []byte) { clear(b[4608:]) })
		}},
		{name: "missing", status: 1, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(filepath.Join(dir, first)))
		}},
		{name: "gone", status: 1, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(filepath.Join(dir, second)))
		}},
		{name: "header", status: 1, args: []string{"--check"}, damage: func(t *testing.T, dir string) {
			edit(t, filepath.Join(dir, first), func(b []byte) { b[58] ^= 1 })
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := makeLog(t)
			if c.damage != nil {
				c.damage(t, dir)
			}
			status, stdout, stderr := zuedump(append(c.args, filepath.Join(dir, c.file))...)
			require.Equal(t, c.status, status, stderr)
			require.Equal(t, c.status == 0, stderr == "", stderr)
			got := strings.ReplaceAll(stdout, dir, "data")
			golden := filepath.Join("testdata", c.name+".txt")
			if *update {
				require.NoError(t, os.MkdirAll("testdata", 0o755))
				require.NoError(t, os.WriteFile(golden, []byte(got), 0o644))
			}
			want, err := os.ReadFile(golden)
			require.NoError(t, err)
			require.Equal(t, string(want), got)
			if len(c.args) > 0 && c.args[0] == "--json" {
				for line := range strings.Lines(stdout) {
					require.True(t, json.Valid([]byte(line)), line)
				}
			}
		})
	}
}

func TestUsage(t *testing.T) {
	dir := makeLog(t)
	for _, args := range [][]string{
		{},
		{dir, dir},
		{""},
		{"--no-such-flag", dir},
		{"--from", "5", "--to", "4", dir},
		{"--from", "x", dir},
		{"--check", "--records", dir},
		{"--check", "--index", dir},
		{"--state", filepath.Join(dir, first)},
	} {
		status, stdout, stderr := zuedump(args...)
		require.Equal(t, exitUsage, status, args)
		require.Empty(t, stdout)
		require.Contains(t, stderr, "Usage:")
	}
	status, stdout, stderr := zuedump(filepath.Join(dir, "none"))
	require.Equal(t, exitFailed, status)
	require.Empty(t, stdout)
	require.Contains(t, stderr, "none")
	status, stdout, _ = zuedump("--help")
	require.Equal(t, exitOK, status)
	require.Contains(t, stdout, "--check")
}

// closedPipe accepts some bytes, and then fails with EPIPE.
type closedPipe struct{ left int }

func (c *closedPipe) Write(p []byte) (int, error) {
	if c.left -= len(p); c.left < 0 {
		return 0, &os.PathError{Op: "write", Path: "|1", Err: syscall.EPIPE}
	}
	return len(p), nil
}

func TestClosedPipe(t *testing.T) {
	dir := makeLog(t)
	for _, args := range [][]string{{"--full", dir}, {"--json", "--full", dir}, {"--check", dir}} {
		var stderr bytes.Buffer
		require.Equal(t, exitOK, run(context.Background(), args, &closedPipe{}, &stderr), args)
		require.Empty(t, stderr.String())
	}
}

type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, errors.New("disk is full") }

func TestOutputFails(t *testing.T) {
	var stderr bytes.Buffer
	require.Equal(t, exitFailed, run(context.Background(), []string{makeLog(t)}, fullDisk{}, &stderr))
	require.Contains(t, stderr.String(), "disk is full")
}

func TestInterrupted(t *testing.T) {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	var stdout, stderr bytes.Buffer
	require.Equal(t, exitFailed, run(ctx, []string{makeLog(t)}, &stdout, &stderr))
	require.Contains(t, stderr.String(), "interrupted")
}
