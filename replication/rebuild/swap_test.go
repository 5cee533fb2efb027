package rebuild

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/vfs"
)

// The files of two logs. Some names are in both.
var (
	formerFiles = map[string]string{
		"state":                    "former",
		"00000000000000000001.log": "former",
		"00000000000000000009.log": "former",
		"marker":                   "former",
	}
	newFiles = map[string]string{
		"state": "new", "00000000000000000001.log": "new", "00000000000000000005.log": "new", "marker": "new",
	}
)

// writeFiles creates files with durable contents.
func writeFiles(fsys vfs.FS, dir string, files map[string]string) error {
	for _, name := range slices.Sorted(maps.Keys(files)) {
		f, err := fsys.Create(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		if err := errors.Join(f.WriteSync([]byte(files[name]), 0), f.Close()); err != nil {
			return err
		}
	}
	return nil
}

var errStopped = errors.New("the process has stopped")

// interrupt runs do, whose nth operation and all later ones fail. It returns the disk as the next process finds it,
// after a power failure if rng is set, and whether do was interrupted. do must stay inside the data directory.
func interrupt(t *testing.T, disk *vfs.Mem, n int, rng *rand.Rand, do func(disk vfs.FS) error) (*vfs.Mem, bool) {
	disk.Inject(func(_ vfs.Op, name string) error {
		require.True(t, strings.HasPrefix(name+"/", "data/") && !strings.Contains(name, LostAndFound), name)
		if n--; n < 0 {
			return errStopped
		}
		return nil
	})
	err := do(disk)
	disk.Inject(nil)
	if n >= 0 && !errors.Is(err, ErrInterrupted) {
		require.NoError(t, err)
	}
	if rng != nil {
		disk = disk.Crash(rng)
	}
	return disk, n < 0
}

// TestInterruptedSwap interrupts Swap before each operation, and then Resume before each operation, by a kill or a
// power failure. The next Resume leaves exactly one of the two logs in the data directory, and no file of the former
// log is lost.
func TestInterruptedSwap(t *testing.T) {
	for name, aside := range map[string]string{"replace": old, "install": ""} {
		t.Run(name, func(t *testing.T) {
			outcomes := map[string]bool{}
			for seed := range uint64(24) {
				for first, more := 0, true; more; first++ {
					for second, again := 0, true; again; second++ {
						var disk *vfs.Mem
						disk, more, again = interruptTwice(t, aside, seed, first, second)
						outcomes[checkSwap(t, disk, aside, fmt.Sprint("seed ", seed, ", operations ", first, " and ", second))] = true
					}
				}
			}
			require.Equal(t, map[string]bool{"finished": true, "done before": true, "repeated": true}, outcomes)
		})
	}
}

// interruptTwice interrupts Swap and Resume on a new disk. The lowest bits of seed choose between kills and power
// failures.
func interruptTwice(t *testing.T, aside string, seed uint64, first, second int) (disk *vfs.Mem, swapStopped, resumeStopped bool) {
	disk = vfs.NewMem()
	require.NoError(t, errors.Join(disk.MkdirAll("data/"+LostAndFound), disk.MkdirAll("data/.snapshot")))
	if aside != "" {
		require.NoError(t, errors.Join(writeFiles(disk, "data", formerFiles), disk.SyncDir("data")))
	}
	power := func(bit uint64) *rand.Rand {
		if seed&bit == 0 {
			return nil
		}
		return rand.New(rand.NewPCG(seed, uint64(first*1000+second)))
	}
	disk, swapStopped = interrupt(t, disk, first, power(1), func(disk vfs.FS) error { return swapFiles(disk, aside) })
	disk, resumeStopped = interrupt(t, disk, second, power(2), func(disk vfs.FS) error {
		_, err := Resume(disk, "data")
		return err
	})
	return disk.Crash(rand.New(rand.NewPCG(seed, 0))), swapStopped, resumeStopped
}

func swapFiles(disk vfs.FS, aside string) error {
	return Swap(disk, "data", aside, func(dir string) error { return writeFiles(disk, dir, newFiles) })
}

// checkSwap does what the operator does after a crash, checks the result, and returns the outcome.
func checkSwap(t *testing.T, disk *vfs.Mem, aside, at string) (outcome string) {
	finished, err := Resume(disk, "data")
	found := contents(t, disk, "data")
	switch {
	case finished:
		outcome = "finished"
	case maps.Equal(found, newFiles):
		outcome = "done before"
	case aside == "":
		require.ErrorIs(t, err, ErrInterrupted, "%s: a server would start with an empty log", at)
		require.Empty(t, found, at)
		outcome, err = "repeated", swapFiles(disk, aside)
	default:
		require.NoError(t, err, at)
		require.Equal(t, formerFiles, found, at)
		outcome, err = "repeated", swapFiles(disk, aside)
	}
	require.NoError(t, err, at)
	disk = disk.Crash(nil)
	require.Equal(t, newFiles, contents(t, disk, "data"), at)
	if aside != "" {
		require.Equal(t, formerFiles, contents(t, disk, aside), at)
	}
	names, err := disk.List("data")
	require.NoError(t, err)
	require.NotContains(t, strings.Join(names, " "), "new.", at)
	return outcome
}

func TestSwapRefuses(t *testing.T) {
	disk, _, _ := example(t)
	require.NoError(t, writeFiles(disk, "data", map[string]string{"cluster.conf": "node 1"}))
	require.ErrorIs(t, swapFiles(disk, ""), fs.ErrExist)
	s := start(t, disk, "data")
	require.ErrorIs(t, swapFiles(disk, old), vfs.ErrLocked)
	s.stop()

	// No command takes a log whose files are being moved for a complete one.
	disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpRename && name == "data/state" {
			return errStopped
		}
		return nil
	})
	require.ErrorIs(t, swapFiles(disk, old), errStopped)
	disk.Inject(nil)
	_, err := Open(t.Context(), "data", options(disk, 1))
	require.ErrorIs(t, err, ErrInterrupted)
	require.ErrorIs(t, swapFiles(disk, old), ErrInterrupted)
	finished, err := Resume(disk, "data")
	require.NoError(t, err)
	require.True(t, finished)
	require.Contains(t, contents(t, disk, "data"), "cluster.conf", "it does not belong to the log")
}

func TestOldPathIsFree(t *testing.T) {
	disk := vfs.NewMem()
	for _, want := range []string{"data/old/damaged-19700101T000001Z", "data/old/damaged-19700101T000001Z-2"} {
		require.Equal(t, want, OldPath(disk, "data", "damaged", time.Unix(1, 0)))
		require.NoError(t, disk.MkdirAll(want))
	}
}
