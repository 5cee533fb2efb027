package storage

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

func contentsOf(t *testing.T, fsys vfs.FS, path string) []byte {
	f, err := fsys.Open(path, false)
	require.NoError(t, err)
	defer f.Close()
	size, err := f.Size()
	require.NoError(t, err)
	b, err := layout.ReadUpTo(f, 0, size)
	require.NoError(t, err)
	return b
}

// killAndDamage leaves the log "log" as kill -9 does, and changes a byte of its last write, which it returns.
func killAndDamage(t *testing.T, disk *vfs.Mem) (entry []byte) {
	disk.UnlockAll()
	path := "log/" + layout.SegmentName(1)
	b := contentsOf(t, disk, path)
	start, end := lastEntry(t, b)
	b[start+layout.EntryHeaderSize+10] ^= 1
	f, err := disk.Open(path, true)
	require.NoError(t, err)
	require.NoError(t, f.WriteSync(b, 0))
	require.NoError(t, f.Close())
	return b[start:end]
}

// frozen returns options with which no background task runs.
func frozen(disk *vfs.Mem) Options {
	return Options{FS: disk, Executor: executor.NewManual(time.Unix(1, 0)), SegmentBytes: MinSegmentBytes}
}

// The disk is full from each step of the recovery on, and then the power fails.
func TestCutBytesAreSavedFirst(t *testing.T) {
	for step, failed := 0, true; failed; step++ {
		disk := vfs.NewMem()
		l := open(t, "log", frozen(disk))
		appendValue(t, l, "first")
		appendValue(t, l, recordValue(1)+string(make([]byte, 2000)))
		entry := killAndDamage(t, disk)
		operations := 0
		disk.Inject(func(op vfs.Op, _ string) error {
			operations++
			if operations > step && op != vfs.OpRead {
				return syscall.ENOSPC
			}
			return nil
		})
		_, err := Open("log", frozen(disk))
		failed = err != nil

		disk = disk.Crash(rand.New(rand.NewPCG(1, uint64(step))))
		l = open(t, "log", frozen(disk))
		require.EqualValues(t, 1, l.EndOffset())
		saved := false
		for _, path := range l.CutFiles() {
			b := contentsOf(t, disk, path)
			require.Less(t, len(b), 2*len(entry), "preallocated zeros were saved")
			saved = saved || bytes.HasPrefix(b[layout.SegmentHeaderSize:], entry)
			require.NoError(t, disk.Remove(path))
		}
		require.True(t, saved, "step %d: the cut entry is in no file", step)
		require.Empty(t, l.CutFiles())
	}
}

func TestCutSavesLaterSegments(t *testing.T) {
	dir := t.TempDir()
	l := open(t, dir, Options{
		Executor: executor.NewManual(time.Unix(1, 0)), SegmentBytes: MinSegmentBytes, Sync: SyncInterval(time.Hour),
	})
	defer l.Close()
	for i := range 40 {
		appendValue(t, l, recordValue(i))
	}
	crashed := t.TempDir()
	require.NoError(t, os.CopyFS(crashed, os.DirFS(dir)))
	edit(t, filepath.Join(crashed, layout.SegmentName(1)), func(b []byte) []byte {
		start, _ := lastEntry(t, b)
		b[start] ^= 1
		return b
	})
	recovered := open(t, crashed, small)
	defer recovered.Close()
	require.Len(t, recovered.CutFiles(), 2)
	require.Contains(t, string(contentsOf(t, vfs.OS{}, recovered.CutFiles()[1])), recordValue(39))
}

// A replica that forgot the entry could vote for a leader without it.
func TestKilledReplicaKeepsItsDamagedLastEntry(t *testing.T) {
	disk := vfs.NewMem()
	o := frozen(disk)
	o.ManualCommit = true
	l := open(t, "log", o)
	require.NoError(t, l.SetState(State{Replicated: true}))
	for i := range uint64(2) {
		_, err := l.AppendEntries(NewEntry(i+1, 1, KindData, batch.Append(nil, []Record{{Value: []byte("a")}}, 1))).Wait()
		require.NoError(t, err)
	}
	killAndDamage(t, disk)
	require.EqualValues(t, 2, open(t, "log", o).LastPosition().Index)
}

// The state file of a log with a later start declares all segments obsolete.
func TestForeignStateFileRemovesNoSegment(t *testing.T) {
	dir, other := t.TempDir(), t.TempDir()
	logs := fill(t, dir, 5)
	fill(t, other, 100)
	l := open(t, other, small)
	require.NoError(t, l.TruncatePrefix(90))
	require.NoError(t, l.Close())
	require.NoError(t, os.Rename(filepath.Join(other, layout.StateName), filepath.Join(dir, layout.StateName)))
	_, err := Open(dir, small)
	require.ErrorIs(t, err, ErrCorrupt)
	require.FileExists(t, logs[0])
}
