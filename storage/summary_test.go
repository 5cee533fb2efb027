package storage

import (
	"fmt"
	"math"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// tinySummaries gives the small logs of tests several summaries, with and without files.
var tinySummaries = summarySizes{maxSegments: 4, minForFile: 2}

// The partitions of a summarizedLog. Each segment has a batch of the first two. quiet has one in each tenth segment.
const busy, future, quiet = 1, 2, 70_000

// summarizedLog is a log of 41 segments with one entry each. Summaries have 8 of them.
type summarizedLog struct {
	*Log
	t      *testing.T
	disk   *vfs.Mem
	opened []string // the names of segments that were opened
}

func newSummarizedLog(t *testing.T) *summarizedLog {
	l := &summarizedLog{t: t, disk: vfs.NewMem()}
	l.open()
	for i := range uint64(41) {
		// The timestamp of a record is its offset plus 1.
		parts := []part{{busy, i, []string{strings.Repeat("v", 9000)}}, {future, 1<<40 + i, []string{"v"}}}
		if i%10 == 5 {
			parts = append(parts, part{quiet, i / 10, []string{"v"}})
		}
		appendParts(t, l.Log, parts...)
		l.wait()
	}
	require.Len(t, l.files(), 5)
	l.reopen()
	t.Cleanup(func() {
		require.NoError(t, l.Close())
		require.Zero(t, l.disk.InUse())
	})
	return l
}

func (l *summarizedLog) open() {
	l.opened = nil
	l.disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpOpen && filepath.Ext(name) == ".log" {
			l.opened = append(l.opened, name)
		}
		return nil
	})
	l.Log = open(l.t, "d", Options{
		FS:             l.disk,
		Executor:       manual(),
		SegmentBytes:   MinSegmentBytes,
		MappedSegments: 1,
		summarySizes:   summarySizes{8, 2},
	})
}

func (l *summarizedLog) reopen() {
	require.NoError(l.t, l.Close())
	l.open()
}

// wait runs the background tasks.
func (l *summarizedLog) wait() { l.opts.Executor.(*executor.Manual).Advance(2 * summarizeAfter) }

func (l *summarizedLog) files() []string {
	names, err := l.disk.List("d")
	require.NoError(l.t, err)
	return slices.DeleteFunc(names, func(name string) bool { return filepath.Ext(name) != ".summary" })
}

// offsets returns the offsets of a partition's batches.
func (l *summarizedLog) offsets(partition uint32) (offsets []uint64) {
	for next := uint64(0); ; next = offsets[len(offsets)-1] + 1 {
		batches, lease, err := l.ReadPartition(nil, partition, next, math.MaxUint64, Limit{})
		require.NoError(l.t, err)
		lease.Release()
		if len(batches) == 0 {
			return offsets
		}
		offsets = append(offsets, batches[0].Offset)
	}
}

// remove cleans the segments with the entries first to last, and removes a partition from them.
func (l *summarizedLog) remove(first, last uint64, partition uint32) {
	require.NoError(l.t, l.Clean(first-1, last, func(_ uint64, r batch.Row, body []byte) ([]byte, error) {
		if r.Partition == partition {
			return nil, nil
		}
		return body, nil
	}))
}

func segmentPaths(first ...uint64) (paths []string) {
	for _, i := range first {
		paths = append(paths, "d/"+layout.SegmentName(i))
	}
	return paths
}

func TestSummariesSpareSegments(t *testing.T) {
	l := newSummarizedLog(t)
	require.ElementsMatch(t, segmentPaths(40, 41), l.opened,
		"Open maps only the last sealed segment and the active one")

	l.opened = nil
	require.Equal(t, []uint64{0, 1, 2, 3}, l.offsets(quiet))
	require.Empty(t, l.offsets(3))
	require.Equal(t, segmentPaths(6, 16, 26, 36), l.opened)

	l.opened = nil
	offset, found, err := l.FindTimeInPartition(busy, 0, 30)
	require.Equal(t, "29 true <nil>", fmt.Sprint(offset, found, err))
	require.Equal(t, segmentPaths(1, 30), l.opened, "the timestamps of another partition have no effect")
}

// TestSummaryAfterCleaning reads while a summary names batches that are gone, and after it was made again.
func TestSummaryAfterCleaning(t *testing.T) {
	l := newSummarizedLog(t)
	l.remove(15, 18, quiet) // across the border of two summaries
	l.remove(26, 26, quiet)
	require.Len(t, l.files(), 2)
	check := func() {
		t.Helper()
		require.Equal(t, []uint64{0, 3}, l.offsets(quiet))
		require.Len(t, l.offsets(busy), 41)
		start, err := l.StartForSize(quiet, 4, 1<<20)
		require.NoError(t, err)
		require.Zero(t, start, "otherwise retention.bytes would remove the first batch")
	}
	check()
	l.wait()
	check()
	l.reopen()
	require.Len(t, l.opened, 2)
	check()
}

func TestSummaryAfterReplace(t *testing.T) {
	l := newSummarizedLog(t)
	stored, lease, err := l.ReadStored(15, 16, math.MaxInt)
	require.NoError(t, err)
	defer lease.Release()
	l.remove(16, 16, quiet)
	l.wait()
	w, s, err := l.Replace(16)
	require.NoError(t, err)
	require.NoError(t, w.Add(&stored))
	require.NoError(t, w.Finish(s.EndLogPos))
	require.Equal(t, []uint64{0, 1, 2, 3}, l.offsets(quiet))
}

// TestSummaryIsOnlyCache damages each byte of a summary, both while the log is open and while it is closed.
func TestSummaryIsOnlyCache(t *testing.T) {
	l := newSummarizedLog(t)
	name := l.files()[1]
	want := memFile(t, l.disk, "d/"+name)
	for at := range int64(len(want)) {
		if at > 100 && at < int64(len(want))-18*layout.PostingSize && at%16 > 0 {
			continue // one checksum covers these bytes
		}
		flipped(t, l.disk, name, at)
		if at%2 == 0 || at < int64(len(want))-17*layout.PostingSize {
			l.reopen()
		}
		require.Equal(t, []uint64{0, 1, 2, 3}, l.offsets(quiet), "byte %d", at)
		require.Len(t, l.offsets(busy), 41, "byte %d", at)
		require.Len(t, l.offsets(future), 41, "byte %d", at)
		l.wait()
		require.Equal(t, want, memFile(t, l.disk, "d/"+name), "byte %d", at)
	}
}

// TestStaleSummary puts back the file from before a segment was cleaned, as a careless copy of the directory would.
func TestStaleSummary(t *testing.T) {
	l := newSummarizedLog(t)
	name := "d/" + l.files()[0]
	stale := memFile(t, l.disk, name)
	l.remove(3, 3, quiet) // changes only the seed
	require.NoError(t, l.Close())
	f, err := l.disk.Create(name)
	require.NoError(t, err)
	require.NoError(t, f.WriteSync(stale, 0))
	require.NoError(t, f.Close())
	l.open()
	_, _, err = l.ReadPartition(nil, busy, 2, 3, Limit{})
	require.ErrorIs(t, err, ErrCorrupt)
	l.reopen()
	require.Len(t, l.offsets(busy), 41)
}

func TestMergeOfSummariesTakesLittleMemory(t *testing.T) {
	const segments, partitions = 16, 50_000
	l := openUnmapped(t, nil, t.TempDir(), segments+1)
	defer l.Close()
	sealed := l.sealedSegments()
	var old []*summary
	for i := range sealed {
		postings := make([]layout.Posting, partitions)
		for p := range postings {
			postings[p] = layout.Posting{Partition: uint32(p), FirstOffset: uint64(i), MaxTime: int64(i % 10)}
		}
		old = append(old, summaryFromPostings(sealed[i:i+1], postings))
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	d, err := l.planSummary(sealed, old, math.MaxInt)
	require.NoError(t, err)
	require.NoError(t, l.writeSummary(d, l.tempName()))
	defer d.release()
	runtime.ReadMemStats(&after)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(12<<20), "the postings have 27 MiB")

	file, err := layout.ParseSummary(d.mapping.Bytes(), func(int64) {})
	require.NoError(t, err)
	require.Len(t, file.Postings, segments*partitions*layout.PostingSize)
	for n := range segments * partitions {
		i := n % segments
		want := layout.Posting{
			Partition:       uint32(n / segments),
			SegmentNum:      uint32(i),
			FirstOffset:     uint64(i),
			MaxTime:         int64(i % 10),
			MaxTimeFromHere: 9,
		}
		if i >= 10 {
			want.MaxTimeFromHere = 5
		}
		if got := layout.ParsePosting(file.Postings[n*layout.PostingSize:]); got != want {
			t.Fatalf("posting %d is %+v, want %+v", n, got, want)
		}
	}
}

func TestSummariesFollowRetention(t *testing.T) {
	l := newSummarizedLog(t)
	require.NoError(t, l.TruncatePrefix(20))
	require.Equal(t, []uint64{2, 3}, l.offsets(quiet))
	l.wait()
	require.Equal(t, []string{layout.SummaryName(20), layout.SummaryName(25), layout.SummaryName(33)}, l.files())
	require.NoError(t, l.Reset(Position{Index: 100, Term: 1, Offset: 1000}, State{}))
	require.Empty(t, l.files())
}

func TestUnsealedSegmentsAreBounded(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem(), Executor: manual(), SegmentBytes: MinSegmentBytes}) // no task runs
	defer l.Close()
	for i := range 2 * maxUnsealed {
		appendValue(t, l, segmentValue(i))
		require.LessOrEqual(t, l.Metrics().Segments-len(l.Sealed()), maxUnsealed)
	}
}

// FuzzSummary parses arbitrary files.
func FuzzSummary(f *testing.F) {
	s := layout.Summary{
		Segments: []layout.SummarySegment{{EndLogPos: Position{Index: 1}, EndFilePos: 128, FooterFilePos: 512}}, Filter: []uint64{1},
	}
	s.Postings = (&layout.Posting{}).AppendTo(nil)
	f.Add(append(s.EncodeHead(len(s.Postings)/layout.PostingSize), s.Postings...))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := layout.ParseSummary(b, func(int64) {})
		if err == nil {
			require.Equal(t, b, append(s.EncodeHead(len(s.Postings)/layout.PostingSize), s.Postings...))
		}
	})
}
