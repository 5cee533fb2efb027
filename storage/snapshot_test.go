package storage

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

func sameData(saved []byte) ([]byte, error) { return saved, nil }

// copySnapshot reads the files of a snapshot in small chunks, and returns a disk with a copy in the directory "copy".
func copySnapshot(snap *Snapshot) (*vfs.Mem, error) {
	disk := vfs.NewMem()
	if err := disk.MkdirAll("copy"); err != nil {
		return nil, err
	}
	for i, f := range snap.Files() {
		out, err := disk.Create("copy/" + f.Name)
		if err != nil {
			return nil, err
		}
		for at := int64(0); at < f.Size; {
			n := min(1+f.Size/3, f.Size-at)
			mapped, rest, lease, err := snap.Read(i, at, n)
			if err != nil {
				return nil, err
			}
			if b := append(bytes.Clone(mapped), rest...); int64(len(b)) != n {
				err = fmt.Errorf("%d bytes instead of %d", len(b), n)
			} else {
				_, err = out.WriteAt(b, at)
			}
			lease.Release()
			if err != nil {
				return nil, err
			}
			at += n
		}
		if strings.HasSuffix(f.Name, ".log") {
			if id, err := SegmentID(out, f.Size); err != nil || id != f.ID {
				return nil, fmt.Errorf("%s has the id %x instead of %x: %w", f.Name, id, f.ID, err)
			}
		}
		if err := out.Close(); err != nil {
			return nil, err
		}
	}
	return disk, nil
}

// openCopy opens a copy for reading.
func openCopy(disk *vfs.Mem) (*Log, error) {
	l, err := Open("copy", Options{FS: disk, ManualCommit: true, ReadOnly: true})
	if err == nil {
		err = l.Commit(l.LastPosition().Index)
	}
	return l, err
}

func TestSnapshotHasCommittedEntriesOnly(t *testing.T) {
	background := executor.NewManual(time.Unix(1, 0))
	l := open(t, "d", Options{
		FS: vfs.NewMem(), Executor: background, ManualCommit: true, SegmentBytes: MinSegmentBytes, IndexInterval: 256,
	})
	require.NoError(t, l.SetState(State{Data: []byte("mine"), HasTopics: true, KeepFromIndex: 5}))
	const entries = 100
	for i := range uint64(entries) {
		e := data(i+1, 1, recordValue(int(i)))
		require.NoError(t, l.WriteEntries(e))
	}
	require.NoError(t, l.Sync())
	for committed := range uint64(entries + 1) {
		require.NoError(t, l.Commit(committed))
		background.Advance(time.Second) // a segment has an index only once it is sealed
		snap, err := l.Snapshot(func(saved []byte) ([]byte, error) { return append(saved, '!'), nil })
		require.NoError(t, err)
		require.Equal(t, committed, snap.EndOffset())
		disk, err := copySnapshot(snap)
		require.NoError(t, err)
		snap.Release()
		snap.Release()
		_, _, _, err = snap.Read(0, 0, 1)
		require.ErrorIs(t, err, ErrReleased)

		report, bad, err := VerifyFiles(t.Context(), disk, "copy")
		require.NoError(t, err)
		require.Empty(t, report.Damage)
		require.LessOrEqual(t, bad, 1, "only the last segment may have no index")
		require.Equal(t, report.Segments, report.Sealed)
		_, err = Open("copy", Options{FS: disk})
		require.ErrorIs(t, err, ErrShared)
		c, err := openCopy(disk)
		require.NoError(t, err)
		require.Equal(t, State{Data: []byte("mine!"), Replicated: true, HasTopics: true, KeepFromIndex: 5}, c.State())
		require.Equal(t, committed, c.EndOffset())
		for i := range committed {
			require.Equal(t, recordValue(int(i)), readValue(t, c, i))
		}
		require.NoError(t, c.Close())
	}
}

func TestSnapshotErrors(t *testing.T) {
	l := open(t, "d", Options{FS: vfs.NewMem()})
	appendValue(t, l, "x")
	wrong := errors.New("wrong")
	_, err := l.Snapshot(func([]byte) ([]byte, error) { return nil, wrong })
	require.ErrorIs(t, err, wrong)
	_, err = l.Snapshot(func([]byte) ([]byte, error) { return make([]byte, MaxStateBytes+1), nil })
	require.ErrorIs(t, err, ErrTooLarge)
	snap, err := l.Snapshot(sameData)
	require.NoError(t, err)
	size := snap.Files()[0].Size
	for _, r := range [][3]int64{
		{-1, 0, 1}, {9, 0, 1}, {0, -1, 1}, {0, 0, -1}, {0, 0, size + 1}, {0, size + 1, 0}, {0, 1, 1<<63 - 1},
	} {
		_, _, _, err := snap.Read(int(r[0]), r[1], r[2])
		require.Error(t, err, r)
	}
	snap.Release()
	require.NoError(t, l.Close())
	_, err = l.Snapshot(sameData)
	require.ErrorIs(t, err, ErrClosed)
}

// TestSnapshotWhileInUse takes snapshots of a follower's log while it gets entries that are truncated again, and while
// it is cleaned, repaired, and loses its beginning.
func TestSnapshotWhileInUse(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d", Options{FS: disk, SegmentBytes: MinSegmentBytes, Sync: SyncNever(), ManualCommit: true})
	stop := time.Now().Add(2 * time.Second)
	var wg sync.WaitGroup
	run := func(seed uint64, step func(rng *rand.Rand) error) {
		wg.Go(func() {
			for rng := rand.New(rand.NewPCG(seed, 0)); time.Now().Before(stop); {
				if !assert.NoError(t, step(rng)) {
					return
				}
			}
		})
	}
	term := uint64(1)
	run(1, func(rng *rand.Rand) error {
		last := l.LastPosition()
		for i := range uint64(1 + rng.IntN(20)) { // entries that are never committed
			if err := l.WriteEntries(data(last.Index+1+i, term, "never committed "+strings.Repeat("x", rng.IntN(500)))); err != nil {
				return err
			}
		}
		if err := l.TruncateSuffix(last.Index); err != nil {
			return err
		}
		term++
		for i := range uint64(1 + rng.IntN(40)) {
			if err := l.WriteEntries(data(last.Index+1+i, term, keptValue(last.Offset+i))); err != nil {
				return err
			}
		}
		return l.Commit(l.LastPosition().Index)
	})
	run(10, func(rng *rand.Rand) error {
		sealed := l.Sealed()
		if len(sealed) == 0 {
			return nil
		}
		i := rng.IntN(len(sealed))
		k := min(i+rng.IntN(3), len(sealed)-1)
		if sealed[k].EndLogPos.Offset > l.EndOffset() {
			return nil // not committed
		}
		err := l.Clean(sealed[i].StartLogPos.Index, sealed[k].EndLogPos.Index, func(_ uint64, r batch.Row, body []byte) ([]byte, error) {
			return thin(t, body, func(delta uint64) bool { return isKept(r.Offset+delta) || rng.IntN(3) > 0 }), nil
		})
		if errors.Is(err, ErrNotSealed) {
			return nil
		}
		return err
	})
	run(20, func(*rand.Rand) error { return l.TruncatePrefix(l.LastPosition().Index / 4) })
	run(22, func(rng *rand.Rand) error {
		err := l.Repair(1+rng.Uint64N(l.LastPosition().Index+1), nil)
		if errors.Is(err, ErrNoEntry) {
			return nil
		}
		return err
	})
	var taken atomic.Int64
	for seed := range uint64(2) {
		run(30+seed, func(rng *rand.Rand) error {
			taken.Add(1)
			return checkSnapshot(t, l, time.Duration(rng.IntN(10))*time.Millisecond)
		})
	}
	wg.Wait()
	require.Greater(t, taken.Load(), int64(10))
	require.NoError(t, l.Close())
	require.Zero(t, disk.InUse())
}

// checkSnapshot takes a snapshot, and checks its records after a while.
func checkSnapshot(t *testing.T, l *Log, wait time.Duration) error {
	least := l.EndOffset()
	snap, err := l.Snapshot(sameData)
	if err != nil {
		return err
	}
	defer snap.Release()
	time.Sleep(wait) // the files must stay
	disk, err := copySnapshot(snap)
	if err != nil {
		return err
	}
	report, _, err := VerifyFiles(t.Context(), disk, "copy")
	if err != nil || len(report.Damage) > 0 {
		return fmt.Errorf("damage %v: %w", report.Damage, err)
	}
	c, err := openCopy(disk)
	if err != nil {
		return err
	}
	if end := c.EndOffset(); end < least || end != snap.EndOffset() {
		return fmt.Errorf("the copy ends at %d, the snapshot at %d, and the log ended at %d", end,
			snap.EndOffset(), least)
	}
	next := c.FirstOffset()
	it, err := c.Iterate(next)
	if err != nil {
		return err
	}
	for err == nil && it.Next() {
		next, err = checkKept(it.Record(), next)
	}
	err = errors.Join(err, it.Err())
	it.Close()
	return errors.Join(err, c.Close())
}

// TestSnapshotOfNewlyCleanedSegment takes a snapshot when readers find a cleaned segment, and Clean has not returned
// yet.
func TestSnapshotOfNewlyCleanedSegment(t *testing.T) {
	disk, ex := vfs.NewMem(), manual()
	l := open(t, "d", Options{FS: disk, Executor: ex, SegmentBytes: MinSegmentBytes})
	for len(l.Sealed()) == 0 {
		appendValue(t, l, strings.Repeat("v", 1000))
		ex.Advance(0)
	}
	old := (*l.segments.Load())[0]
	var snap *Snapshot
	var err error
	disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpRemove && name == old.partitionIndexPath() && (*l.segments.Load())[0] != old && snap == nil {
			snap, err = l.Snapshot(sameData)
		}
		return nil
	})
	require.NoError(t, l.Clean(0, old.endLogPos.Index, func(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }))
	require.NoError(t, err)
	require.NotNil(t, snap)
	defer snap.Release()
	copied, err := copySnapshot(snap)
	require.NoError(t, err)
	report, _, err := VerifyFiles(t.Context(), copied, "copy")
	require.NoError(t, err)
	require.Empty(t, report.Damage)
}

// An open log does not repair the header of a segment, so a copy must not depend on it.
func TestSnapshotIgnoresDamagedHeader(t *testing.T) {
	disk := vfs.NewMem()
	l := open(t, "d", Options{FS: disk})
	_, err := l.Append(Record{Value: []byte("a")})
	require.NoError(t, err)
	snap, err := l.Snapshot(sameData)
	require.NoError(t, err)
	defer snap.Release()
	want, got := make([]byte, snap.Files()[0].Size), make([]byte, snap.Files()[0].Size)
	require.NoError(t, snap.ReadAt(0, want, 0))
	flipByte(t, disk, snap.Path(0), 3)
	require.NoError(t, snap.ReadAt(0, got[:2], 0))
	require.NoError(t, snap.ReadAt(0, got[2:], 2))
	require.Equal(t, want, got)
}
