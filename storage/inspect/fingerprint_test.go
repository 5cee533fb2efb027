package inspect

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// filesOf returns the contents of the files in the directory "log".
func filesOf(t *testing.T, disk *vfs.Mem) map[string][]byte {
	names, err := disk.List("log")
	require.NoError(t, err)
	files := map[string][]byte{}
	for _, name := range names {
		files[name] = memRead(t, disk, "log/"+name)
	}
	return files
}

// verifyCopy writes the files to a new directory, and returns its damage.
func verifyCopy(t *testing.T, files map[string][]byte) (dir string, damage []*storage.CorruptionError) {
	dir = t.TempDir()
	for name, content := range files {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	report, err := Verify(t.Context(), vfs.OS{}, dir, Options{})
	require.NoError(t, err)
	return dir, report.Damage
}

func keepAll(_ uint64, _ batch.Row, body []byte) ([]byte, error) { return body, nil }

// rewritable returns a log with several sealed segments, and a function that rewrites one of them without removing
// anything.
func rewritable(t *testing.T, disk vfs.FS) (l *storage.Log, rewrite func(segment int)) {
	clock := executor.NewManual(time.Unix(1, 0))
	l, err := storage.Open("log", storage.Options{FS: disk, Executor: clock, SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	for range 4 {
		_, err := l.Append(storage.Record{Value: make([]byte, storage.MinSegmentBytes*3/4)})
		require.NoError(t, err)
	}
	return l, func(segment int) {
		clock.Advance(time.Millisecond)
		s := l.Sealed()[segment]
		require.NoError(t, l.Clean(s.StartLogPos.Index, s.EndLogPos.Index, keepAll))
	}
}

// The test combines the state file of each moment with the segments of each moment. Open and Verify must agree.
func TestFilesFromDifferentMoments(t *testing.T) {
	disk := vfs.NewMem()
	l, rewrite := rewritable(t, disk)
	moments := []map[string][]byte{filesOf(t, disk)}
	for _, segment := range []int{0, 1, 0} {
		rewrite(segment)
		require.NoError(t, l.SetState(storage.State{Data: []byte("relies on the rewrite")}))
		moments = append(moments, filesOf(t, disk))
	}
	for i := range moments {
		for k := range moments {
			files := maps.Clone(moments[k])
			files[layout.StateName] = moments[i][layout.StateName]
			dir, damage := verifyCopy(t, files)
			mixed, err := storage.Open(dir, storage.Options{ReadOnly: true})
			if i == k {
				require.NoError(t, err)
				require.NoError(t, mixed.Close())
				require.Empty(t, damage)
				continue
			}
			require.ErrorContains(t, err, ErrMixed.Error(), "state %d, segments %d", i, k)
			require.Equal(t, []*storage.CorruptionError{storage.DamageIn(err)}, damage)
		}
	}
}

func TestRewriteDuringWalkIsNoDamage(t *testing.T) {
	disk := vfs.NewMem()
	_, rewrite := rewritable(t, disk)
	require.NoError(t, Walk(disk, "log", Options{}, func(item Item) error {
		switch item := item.(type) {
		case *StateItem:
			rewrite(1)
		case *DamageItem:
			return item.Err
		}
		return nil
	}))
}

// The copy has the first of two merged segments. The gap after it must not hide that it is outdated.
func TestMergeDuringCopy(t *testing.T) {
	disk := vfs.NewMem()
	l, rewrite := rewritable(t, disk)
	rewrite(0)
	first := filesOf(t, disk)[layout.SegmentName(1)]
	require.NoError(t, l.Clean(0, 2, keepAll))
	require.NoError(t, l.SetState(storage.State{}))
	files := filesOf(t, disk)
	files[layout.SegmentName(1)] = first
	_, damage := verifyCopy(t, files)
	require.Contains(t, fmt.Sprint(damage), ErrMixed.Error())
}

// rsync has listed the files before the last segment began, whose records were the reason for a rewrite.
func TestCopyWithoutLastSegment(t *testing.T) {
	disk := vfs.NewMem()
	_, rewrite := rewritable(t, disk)
	rewrite(0)
	files := filesOf(t, disk)
	delete(files, layout.SegmentName(4))
	_, damage := verifyCopy(t, files)
	require.Contains(t, fmt.Sprint(damage), "entries up to 4 were durable")
}
