package storage

import (
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// TestFlipInCleanedSegment flips one bit in each byte of the files of cleaned segments. Then Open or the reads report
// damage, or all records are right. No damage looks like a removed record.
func TestFlipInCleanedSegment(t *testing.T) {
	for _, topics := range []bool{false, true} {
		disk := vfs.NewMem()
		ex := manual()
		o := Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes, IndexInterval: MinIndexInterval}
		l := open(t, "d", o)
		m := &cleanModel{t: t, rng: rand.New(rand.NewPCG(1, 2)), topics: topics}
		for len(l.Sealed()) < 2 {
			m.append(l)
			ex.Advance(0)
		}
		for l.Sealed()[0].Bytes > 1500 || !l.Sealed()[0].Cleaned {
			require.NoError(t, m.clean(l))
		}
		end := l.EndOffset()
		require.NoError(t, l.Close())
		live := map[uint64]string{}
		for _, r := range m.live {
			live[r.global] = r.value
		}
		for _, name := range []string{layout.SegmentName(1), layout.IndexName(1), layout.PartitionsName(1)} {
			f, err := disk.Open("d/"+name, false)
			if !topics && err != nil {
				continue // there is no partition index
			}
			require.NoError(t, err)
			size, err := f.Size()
			require.NoError(t, err)
			for at := range size {
				flipped(t, disk, name, at)
				report, _, err := VerifyFiles(t.Context(), disk, "d")
				require.NoError(t, err)
				found := len(report.Damage) > 0
				l, err := Open("d", o)
				if err == nil {
					for offset := range end {
						rec, lease, err := l.Read(offset)
						value, has := live[offset]
						right := err == nil && has && value == string(rec.Value) || errors.Is(err, ErrNoRecord) && !has
						damaged := errors.Is(err, ErrCorrupt) && name == layout.SegmentName(1)
						require.True(withoutHelper(t), right || damaged && found, "%s at %d: offset %d: %v", name,
							at, offset, err)
						lease.Release()
					}
					require.NoError(t, l.release())
				} else {
					require.True(t, found && (errors.Is(err, ErrCorrupt) || errors.Is(err, ErrVersion)),
						"%s at %d: %v", name, at, err)
				}
				flipped(t, disk, name, at)
			}
			require.NoError(t, f.Close())
		}
	}
}

// flipped flips a bit of the byte at position at of a file.
func flipped(t *testing.T, disk *vfs.Mem, name string, at int64) {
	t.Helper()
	f, err := disk.Open("d/"+name, true)
	require.NoError(t, err)
	var b [1]byte
	_, err = f.ReadAt(b[:], at)
	require.NoError(t, err)
	b[0] ^= 1 << (at % 8)
	_, err = f.WriteAt(b[:], at)
	require.NoError(t, err)
	require.NoError(t, f.Close())
}

// TestReplaceDamagedSegment damages a cleaned segment of an open log, and replaces it with what another log has stored.
func TestReplaceDamagedSegment(t *testing.T) {
	source, disk := logWith(t, vfs.NewMem(), 150), vfs.NewMem()
	l := logWith(t, disk, 150)
	third := func(index uint64, _ batch.Row, body []byte) ([]byte, error) {
		if index%3 == 0 {
			return body, nil
		}
		return nil, nil
	}
	last := l.Sealed()[1].EndLogPos
	require.NoError(t, l.Clean(0, last.Index, third))
	require.NoError(t, source.Clean(0, last.Index, third))
	want := contents(t, l)
	it, err := l.Iterate(0)
	require.NoError(t, err)
	defer it.Close()
	require.True(t, it.Next())

	name := layout.SegmentName(1)
	flipped(t, disk, name, 64+8) // the index of the first remaining entry, entry 3
	_, _, err = l.Read(1)
	require.ErrorIs(t, err, ErrCorrupt, "a removed record next to a damaged entry")
	_, _, err = l.Read(2)
	damage := DamageIn(err)
	require.NotNil(t, damage)
	_, err = l.Damaged(damage)
	var below *IndexError
	require.ErrorAs(t, err, &below)
	require.Equal(t, IndexError{Index: 1, First: last.Index + 1, Last: l.LastPosition().Index}, *below)
	report, err := l.Verify(t.Context(), nil)
	require.NoError(t, err)
	require.Len(t, report.Damage, 1)
	require.ErrorIs(t, l.Clean(0, last.Index, third), ErrCorrupt)
	require.ErrorIs(t, l.Repair(2, []Entry{data(2, 1, recordValue(1))}), ErrNoEntry)

	w, s, err := l.Replace(below.Index)
	require.NoError(t, err)
	require.Equal(t, last, s.EndLogPos)
	stored, lease, err := source.ReadStored(s.StartLogPos.Index, s.EndLogPos.Index, 1<<20)
	require.NoError(t, err)
	require.Equal(t, last, stored.LastKnownLogPos)
	require.NoError(t, w.Add(&stored))
	lease.Release()
	require.NoError(t, w.Finish(s.EndLogPos))
	require.Equal(t, want, contents(t, l))
	ranges, err := l.Damaged(damage)
	require.NoError(t, err)
	require.Empty(t, ranges)
	for it.Next() {
	}
	require.NoError(t, it.Err())
	require.Equal(t, l.EndOffset(), it.Offset())
	require.NoError(t, l.Close())
}
