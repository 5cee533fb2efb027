package storage

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// excerptLog returns a log with n committed entries, and one more. Each tenth entry is a control entry.
func excerptLog(t testing.TB, disk *vfs.Mem, n uint64) *Log {
	l, err := Open("d", Options{FS: disk, ManualCommit: true, SegmentBytes: MinSegmentBytes})
	require.NoError(t, err)
	t.Cleanup(func() { l.Close() })
	for i := uint64(1); i <= n+1; i++ {
		e := data(i, 1, recordValue(int(i)))
		if i%10 == 0 {
			e = control(i, 1, fmt.Sprint("control ", i))
		}
		require.NoError(t, l.WriteEntries(e))
	}
	require.NoError(t, cmp.Or(l.Sync(), l.Commit(n)))
	return l
}

// excerptFile returns the segment of an excerpt, and releases it.
func excerptFile(t testing.TB, e *Excerpt) []byte {
	defer e.Release()
	var b bytes.Buffer
	require.NoError(t, e.Write(&b))
	require.EqualValues(t, e.Size(), b.Len())
	return b.Bytes()
}

func excerpt(t testing.TB, l *Log, after, last uint64, maxBytes int) *Excerpt {
	e, err := l.Excerpt(after, last, maxBytes, nil)
	require.NoError(t, err)
	return e
}

func TestExcerptsFormALog(t *testing.T) {
	const n = 200
	l := excerptLog(t, vfs.NewMem(), n)
	require.Greater(t, len(l.SegmentStarts()), 2)
	for _, maxBytes := range []int{1, 1500, MinSegmentBytes + 1000, math.MaxInt} {
		disk := vfs.NewMem()
		require.NoError(t, disk.MkdirAll("copy"))
		var controls []uint64
		for at := (Position{}); at.Index < n; {
			e := excerpt(t, l, at.Index, math.MaxUint64, maxBytes)
			require.NoError(t, e.VisitControl(func(index uint64, body []byte) {
				require.Equal(t, fmt.Sprint("control ", index), string(body))
				controls = append(controls, index)
			}))
			file := excerptFile(t, e)
			s, err := DescribeSegment(bytes.NewReader(file), e.Size())
			require.NoError(t, err)
			require.Equal(t, Segment{StartLogPos: at, EndLogPos: e.EndLogPos, Bytes: s.Bytes}, s)
			require.True(t, s.Bytes <= int64(maxBytes) || e.EndLogPos.Index == at.Index+1, "%d bytes", s.Bytes)
			f, err := disk.Create("copy/" + e.Name())
			require.NoError(t, err)
			require.NoError(t, cmp.Or(f.WriteSync(file, 0), f.Close()))
			at = e.EndLogPos
		}
		require.Len(t, controls, n/10)
		c := open(t, "copy", Options{AdoptSegments: true, FS: disk, ManualCommit: true})
		want, err := l.PositionAfter(n)
		require.NoError(t, err)
		require.Equal(t, want, c.LastPosition(), "the chain covers all entries, and the uncommitted one is left out")
		require.NoError(t, c.Commit(n))
		report, err := c.Verify(t.Context(), func(*CorruptionError) {})
		require.NoError(t, err)
		require.Empty(t, report.Damage)
	}
}

func TestExcerptLimits(t *testing.T) {
	disk := vfs.NewMem()
	l := excerptLog(t, disk, 3000)
	starts := l.SegmentStarts()
	for _, c := range [][3]uint64{{3, 7, 7}, {0, 3000, starts[maxExcerptSegments].Index}, {2999, 4000, 3000}} {
		e := excerpt(t, l, c[0], c[1], math.MaxInt)
		require.Equal(t, c[2], e.EndLogPos.Index)
		e.Release()
	}
	held := excerpt(t, l, 0, 5, math.MaxInt)
	require.NoError(t, l.TruncatePrefix(starts[1].Index+1))
	require.ErrorIs(t, held.Write(failingWriter{}), io.ErrClosedPipe)
	excerptFile(t, held) // although its segment was removed
	require.NoError(t, l.Clean(starts[1].Index, starts[2].Index, keepBatch))
	for _, c := range [][2]uint64{{3000, 4000}, {3001, 4000}, {5000, 6000}, {2900, 2900}, {0, 3000}, {starts[1].Index, 3000}, {starts[2].Index - 1, 3000}} {
		_, err := l.Excerpt(c[0], c[1], math.MaxInt, nil)
		require.ErrorAs(t, err, new(*IndexError), c)
	}
	excerptFile(t, excerpt(t, l, starts[2].Index, 3000, 1))

	cleaned := memFile(t, disk, "d/"+layout.SegmentName(starts[1].Index+1))
	s, err := DescribeSegment(bytes.NewReader(cleaned), int64(len(cleaned)))
	require.NoError(t, err)
	require.True(t, s.Cleaned)
	require.NoError(t, l.Close())
	require.Zero(t, disk.InUse())
}

type failingWriter struct{}

func (failingWriter) Write([]byte) (int, error) { return 0, io.ErrClosedPipe }

func TestExcerptEndsBeforeDamage(t *testing.T) {
	disk := vfs.NewMem()
	l, name := excerptLog(t, disk, 9), "d/"+layout.SegmentName(1)
	flipByte(t, disk, name, int64(bytes.Index(memFile(t, disk, name), []byte("record 5"))))
	e := excerpt(t, l, 0, 9, math.MaxInt)
	require.EqualValues(t, 4, e.EndLogPos.Index)
	excerptFile(t, e)
	_, err := l.Excerpt(4, 9, math.MaxInt, nil)
	require.ErrorAs(t, err, new(*CorruptionError))
}

func TestExcerptOf(t *testing.T) {
	l := excerptLog(t, vfs.NewMem(), 6)
	whole, first := excerpt(t, l, 1, 5, math.MaxInt), excerpt(t, l, 1, 3, math.MaxInt)
	first.Release()
	file := excerptFile(t, whole)
	of := func(file []byte, skip int64, after Position) (*Excerpt, error) {
		return ExcerptOf(bytes.NewReader(file), int64(len(file)), skip, after)
	}
	var want []byte
	for _, skip := range []int64{-1, 0, first.bytes} {
		e, err := of(file, skip, first.EndLogPos)
		require.NoError(t, err)
		require.Equal(t, [2]Position{first.EndLogPos, whole.EndLogPos}, [2]Position{e.StartLogPos, e.EndLogPos})
		want = excerptFile(t, e)
		require.Len(t, want, int(first.Size()))
	}
	other := first.EndLogPos
	other.ChainHash++
	for _, after := range []Position{{}, other, whole.EndLogPos, {Index: 9}} {
		_, err := of(file, 0, after)
		require.ErrorIs(t, err, ErrCorrupt, after)
	}
	for _, skip := range []int64{8, first.bytes + 8, whole.bytes, math.MaxInt64} {
		_, err := of(file, skip, first.EndLogPos)
		require.ErrorIs(t, err, ErrCorrupt, skip)
	}
	for at := range file {
		_, err := of(file[:at], 0, first.EndLogPos)
		require.ErrorIs(t, err, ErrCorrupt, "%d bytes", at)
		file[at] ^= 1
		if e, err := of(file, 0, first.EndLogPos); err == nil {
			require.Equal(t, want, excerptFile(t, e), "byte %d", at)
		}
		file[at] ^= 1
	}
}

// FuzzExcerptOf gives the footer a valid checksum, so that any end reaches the code behind it.
func FuzzExcerptOf(f *testing.F) {
	e := excerpt(f, excerptLog(f, vfs.NewMem(), 10), 8, 10, math.MaxInt)
	file := excerptFile(f, e)
	for _, end := range []int64{
		layout.SegmentHeaderSize + e.bytes, layout.SegmentHeaderSize, -1, 1 << 40, math.MaxInt64,
	} {
		f.Add(file[:len(file)-layout.FooterSize], end, int64(0))
		f.Add(file[:len(file)-layout.FooterSize], end, end)
	}
	f.Fuzz(func(t *testing.T, entries []byte, end, skip int64) {
		file := append(bytes.Clone(entries), layout.Footer{EndFilePos: end, EndLogPos: e.EndLogPos}.Encode()...)
		if s, err := DescribeSegment(bytes.NewReader(file), int64(len(file))); err == nil {
			require.Less(t, s.Bytes, int64(len(file)))
		}
		if got, err := ExcerptOf(bytes.NewReader(file), int64(len(file)), skip, e.StartLogPos); err == nil {
			require.LessOrEqual(t, len(excerptFile(t, got)), len(file))
		}
	})
}

func BenchmarkExcerpt(b *testing.B) {
	l, err := Open(b.TempDir(), Options{Sync: SyncNever()})
	require.NoError(b, err)
	defer l.Close()
	for range 1000 {
		appendRecords(b, l, 16, 1000)
	}
	b.ReportAllocs()
	for b.Loop() {
		e := excerpt(b, l, 0, math.MaxUint64, 8<<20)
		require.NoError(b, e.Write(io.Discard))
		e.Release()
		b.SetBytes(e.Size())
	}
}

// An excerpt is mapped, and an upload may read it long after it was verified. Damage in between must not get into the
// bucket, where the object's checksum would hide it. (Found by the simulator, seed 6117.)
func TestExcerptDamagedBeforeWrite(t *testing.T) {
	disk := vfs.NewMem()
	l, name := excerptLog(t, disk, 9), "d/"+layout.SegmentName(1)
	e := excerpt(t, l, 0, 9, math.MaxInt)
	defer e.Release()
	flipByte(t, disk, name, int64(bytes.Index(memFile(t, disk, name), []byte("record 5"))))
	require.ErrorIs(t, e.Write(io.Discard), ErrCorrupt)
}
