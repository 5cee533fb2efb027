package storage

import (
	"bytes"
	"flag"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

var goldenUpdate = flag.Bool("golden.update", false, "rewrite testdata/golden after a deliberate change of the format")

// goldenValues returns the records of the golden log. The first one has offset 7.
func goldenValues() []Record {
	records := []Record{
		{Timestamp: 1_700_000_000_123, Key: []byte("k"), Value: []byte("hello")},
		{
			Timestamp: 1_700_000_000_124,
			Headers:   []RecordHeader{{Key: []byte("h"), Value: []byte("v")}, {Key: []byte{}}},
		},
		{Timestamp: 1_600_000_000_000, Key: []byte{}, Value: []byte{}},
	}
	for i := range 60 {
		records = append(records, Record{
			Timestamp: 1_700_000_001_000 + int64(i),
			Value:     fmt.Appendf(nil, "record %d %s", i, bytes.Repeat([]byte("x"), 200)),
		})
	}
	return records
}

// writeGolden creates a log that uses all parts of the format: an origin, a state, batches, control entries, a sealed
// segment, and a segment as a killed process leaves it. Its bytes depend only on the code.
func writeGolden(t *testing.T) *vfs.Mem {
	t.Helper()
	mem := vfs.NewMem()
	ex := executor.NewManual(time.UnixMilli(1_700_000_000_000))
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: 512})
	require.NoError(t, l.Reset(Position{Index: 5, Term: 2, Offset: 7, ChainHash: 0x1234567890abcdef}, State{}))
	require.NoError(t, l.SetState(State{Data: []byte("state of the log's user"), Replicated: true}))
	records := goldenValues()
	_, err := l.AppendEntries(control(6, 3, "leader"), control(7, 3, "")).Wait()
	require.NoError(t, err)
	body := batch.Append(nil, records[:2], 0)
	_, err = l.AppendEntries(NewEntry(8, 4, KindData, body)).Wait()
	require.NoError(t, err)
	_, err = l.Append(records[2:20]...)
	require.NoError(t, err)
	for _, r := range records[20:] {
		_, err = l.Append(r)
		require.NoError(t, err)
	}
	ex.Advance(0)
	_, err = l.AppendEntries(control(l.LastPosition().Index+1, 9, "the end")).Wait()
	require.NoError(t, err)
	ex.Advance(idleAfter)
	return mem
}

// writeGoldenTopics creates a log with entries of KindBatches, of which some are in a sealed segment.
func writeGoldenTopics(t *testing.T) *vfs.Mem {
	t.Helper()
	mem := vfs.NewMem()
	ex := executor.NewManual(time.UnixMilli(1_700_000_000_000))
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: 512})
	require.NoError(t, l.SetState(State{Data: []byte("state"), HasTopics: true, KeepFromIndex: 3}))
	require.NoError(t, l.WriteEntries(NewEntry(1, 1, KindData, batch.Append(nil, []Record{{Timestamp: 5, Value: []byte("plain")}}, 0))))
	for i := range uint64(20) {
		appendParts(t, l, part{70_000, i, []string{"small"}},
			part{0, 1 + 2*i, []string{"a", strings.Repeat("b", 1000)}})
	}
	ex.Advance(idleAfter)
	return mem
}

// compareGolden compares the files that the code writes with the golden files in a directory of testdata. It returns a
// copy of this directory. If the files differ, the format has changed and needs a new version.
func compareGolden(t *testing.T, golden string, mem *vfs.Mem) string {
	t.Helper()
	goldenDir := filepath.Join("testdata", golden)
	names, err := mem.List("d")
	require.NoError(t, err)
	want := map[string][]byte{}
	for _, name := range names {
		if name == lockName || isTemp(name) {
			continue
		}
		f, err := mem.Open(filepath.Join("d", name), false)
		require.NoError(t, err)
		size, err := f.Size()
		require.NoError(t, err)
		want[name] = make([]byte, size)
		_, err = f.ReadAt(want[name], 0)
		require.NoError(t, err)
	}
	if *goldenUpdate {
		require.NoError(t, os.RemoveAll(goldenDir))
		require.NoError(t, os.MkdirAll(goldenDir, 0o755))
		for name, b := range want {
			require.NoError(t, os.WriteFile(filepath.Join(goldenDir, name), b, 0o644))
		}
	}
	kept, err := os.ReadDir(goldenDir)
	require.NoError(t, err)
	require.Len(t, kept, len(want))
	dir := t.TempDir()
	for name, b := range want {
		got, err := os.ReadFile(filepath.Join(goldenDir, name))
		require.NoError(t, err)
		require.Equal(t, len(got), len(b), name)
		for i := range got {
			require.Equal(t, got[i], b[i], "%s differs at byte %d", name, i)
		}
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), got, 0o644))
	}
	return dir
}

func TestGoldenTopics(t *testing.T) {
	l := open(t, compareGolden(t, "golden-topics", writeGoldenTopics(t)),
		Options{SegmentBytes: MinSegmentBytes, IndexInterval: 512})
	require.Equal(t, State{Data: []byte("state"), HasTopics: true, KeepFromIndex: 3}, l.State())
	require.EqualValues(t, 61, l.EndOffset())
	for offset := uint64(0); offset < 20; {
		got, lease, err := l.ReadPartition(nil, 70_000, offset, 20, Limit{Bytes: 1 << 20})
		require.NoError(t, err)
		require.NotEmpty(t, got)
		for _, b := range got {
			require.Equal(t, part{70_000, offset, []string{"small"}}, decodePart(t, 70_000, b))
			offset++
		}
		lease.Release()
	}
	require.NoError(t, l.Close())
}

func TestGolden(t *testing.T) {
	dir := compareGolden(t, "golden", writeGolden(t))
	_, err := Open(dir, Options{})
	require.ErrorIs(t, err, ErrShared)
	l := open(t, dir, Options{SegmentBytes: MinSegmentBytes, IndexInterval: 512, ManualCommit: true})
	require.NoError(t, l.Commit(l.LastPosition().Index))
	records := goldenValues()
	require.EqualValues(t, 7, l.FirstOffset())
	require.EqualValues(t, 7+len(records), l.EndOffset())
	require.Equal(t, State{Data: []byte("state of the log's user"), Replicated: true}, l.State())
	for i, want := range records {
		want.Offset = uint64(7 + i)
		got, lease, err := l.Read(want.Offset)
		require.NoError(t, err)
		require.Equal(t, want, got)
		lease.Release()
	}
	entries, lease, err := l.ReadEntries(nil, 6, math.MaxUint64, 1<<20)
	require.NoError(t, err)
	require.Equal(t, "leader", string(entries[0].Body))
	require.Equal(t, []Kind{KindControl, KindControl, KindData},
		[]Kind{entries[0].Kind, entries[1].Kind, entries[2].Kind})
	lease.Release()
	require.EqualValues(t, 9, l.LastPosition().Term)
	require.NoError(t, l.Close())
}

// writeGoldenCleaned creates a log that starts with a cleaned segment: some entries have all batches, some miss one,
// and some miss records.
func writeGoldenCleaned(t *testing.T) *vfs.Mem {
	t.Helper()
	mem := vfs.NewMem()
	ex := executor.NewManual(time.UnixMilli(1_700_000_000_000))
	l := open(t, "d", Options{FS: mem, Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: 512})
	for i := range uint64(24) {
		appendParts(t, l, part{7, i, []string{"small"}}, part{0, 2 * i, []string{"a", strings.Repeat("b", 1000)}})
	}
	ex.Advance(0)
	require.NoError(t, l.Clean(0, l.Sealed()[0].EndLogPos.Index, func(index uint64, r batch.Row, body []byte) ([]byte, error) {
		switch {
		case index == 3, index == 5 && r.Partition == 0:
			return body, nil
		case index == 6 && r.Partition == 0:
			return thin(t, body, func(delta uint64) bool { return delta == 0 }), nil
		}
		return nil, nil
	}))
	ex.Advance(idleAfter)
	return mem
}

func TestGoldenCleaned(t *testing.T) {
	l := open(t, compareGolden(t, "golden-cleaned", writeGoldenCleaned(t)),
		Options{SegmentBytes: MinSegmentBytes, IndexInterval: 512})
	require.True(t, l.Sealed()[0].Cleaned)
	it, err := l.Iterate(0)
	require.NoError(t, err)
	var got []uint64
	for it.Next() && it.Record().Offset < l.CleanedEnd().Offset {
		got = append(got, it.Record().Offset)
	}
	it.Close()
	require.Equal(t, []uint64{6, 7, 8, 13, 14, 16}, got)
	require.NoError(t, l.Close())
}
