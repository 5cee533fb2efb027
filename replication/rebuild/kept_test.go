package rebuild

import (
	"errors"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// logWith returns a function that writes a log with the given number of records.
func logWith(disk vfs.FS, records int) func(dir string) error {
	return func(dir string) error {
		log, err := storage.Open(dir, storage.Options{FS: disk, SegmentBytes: storage.MinSegmentBytes})
		if err != nil {
			return err
		}
		for range records {
			_, err = log.Append(storage.Record{Value: []byte("v")})
		}
		return errors.Join(err, log.Close())
	}
}

func endOffsetOf(t *testing.T, disk vfs.FS, dir string) uint64 {
	log, err := storage.Open(dir, storage.Options{FS: disk, ReadOnly: true})
	require.NoError(t, err)
	defer log.Close()
	return log.EndOffset()
}

// A standby keeps its log, gets a shorter one and keeps that too, and then puts the first one back.
func TestKeptLogSurvivesPowerFailureAtEachStep(t *testing.T) {
	long, short := core.CompleteLog{Cluster: 7, CommitIndex: 9}, core.CompleteLog{Cluster: 7, CommitIndex: 3}
	for failAt, finished := 1, false; !finished; failAt++ {
		disk := vfs.NewMem()
		require.NoError(t, logWith(disk, 9)("data"))
		operations := 0
		disk.Inject(func(vfs.Op, string) error {
			if operations++; operations >= failAt {
				return errors.New("power is off")
			}
			return nil
		})
		finished = Keep(disk, "data", long, logWith(disk, 3)) == nil &&
			PruneKept(disk, "data", short, nil) == nil &&
			Keep(disk, "data", short, logWith(disk, 0)) == nil &&
			RestoreKept(disk, "data", long) == nil

		disk = disk.Crash(rand.New(rand.NewPCG(uint64(failAt), 1)))
		_, err := Resume(disk, "data")
		require.NoError(t, err)
		dir := "data"
		if kept := Kept(disk, dir, 7); kept.CommitIndex > 0 {
			require.Equal(t, long, kept)
			require.False(t, finished)
			dir = KeptPath(dir, kept)
		}
		require.EqualValues(t, 9, endOffsetOf(t, disk, dir), "power failure at operation %d", failAt)
	}
}

func TestPruneKept(t *testing.T) {
	disk, kept := vfs.NewMem(), core.CompleteLog{Cluster: 7, CommitIndex: 9, UpToMillis: 1000, TermID: 0xa}
	terms := catalog.Terms{{Number: 1, FirstIndex: 1, ID: 0xa}, {Number: 2, FirstIndex: 10, ID: 0xb}}
	require.NoError(t, logWith(disk, 9)("data"))
	require.NoError(t, Keep(disk, "data", kept, logWith(disk, 0)))
	for _, current := range []core.CompleteLog{{Cluster: 7}, {Cluster: 7, CommitIndex: 8}, {Cluster: 8, CommitIndex: 99}} {
		require.NoError(t, PruneKept(disk, "data", current, terms))
		require.Equal(t, kept, Kept(disk, "data", 7))
	}
	require.NoError(t, PruneKept(disk, "data", core.CompleteLog{Cluster: 7, CommitIndex: 9}, terms))
	names, err := disk.List(filepath.Join("data", OldDir))
	require.NoError(t, err)
	require.Empty(t, names)
}

func TestPruneKeptPreservesALogThatWasNotContinued(t *testing.T) {
	for name, c := range map[string]struct {
		keptID uint64
		terms  catalog.Terms
	}{
		"the term was repeated":          {0xa, catalog.Terms{{Number: 2, FirstIndex: 5, ID: 0xb}}},
		"the term has ended earlier":     {0xa, catalog.Terms{{FirstIndex: 5, ID: 0xa}, {FirstIndex: 9, ID: 0xb}}},
		"the term is forgotten":          {0xa, catalog.Terms{{Number: 200, FirstIndex: 50, ID: 0xb}}},
		"neither log has recorded terms": {0, nil},
	} {
		disk, kept := vfs.NewMem(), core.CompleteLog{Cluster: 7, CommitIndex: 9, TermID: c.keptID}
		require.NoError(t, logWith(disk, 9)("data"))
		require.NoError(t, Keep(disk, "data", kept, logWith(disk, 0)))
		require.NoError(t, PruneKept(disk, "data", core.CompleteLog{Cluster: 7, CommitIndex: 99}, c.terms))
		require.Zero(t, Kept(disk, "data", 7), name)
		require.Len(t, Diverged(disk, "data"), 1, name)
		require.EqualValues(t, 9, endOffsetOf(t, disk, Diverged(disk, "data")[0]), name)
	}
}

// A voter is rolled back while the standby copies the log again. The new log is shorter than the kept one, but newer.
func TestShorterLogOfAnotherHistoryIsNotDiscarded(t *testing.T) {
	kept := core.CompleteLog{Cluster: 7, CommitIndex: 9, UpToMillis: 1000, TermID: 0xa}
	prefix := core.CompleteLog{Cluster: 7, CommitIndex: 3, UpToMillis: 500, TermID: 0xb}
	newer := core.CompleteLog{Cluster: 7, CommitIndex: 3, UpToMillis: 2000, TermID: 0xb}
	terms := catalog.Terms{{Number: 1, FirstIndex: 1, ID: 0xb}}
	start := func() vfs.FS {
		disk := vfs.NewMem()
		require.NoError(t, logWith(disk, 9)("data"))
		require.NoError(t, Keep(disk, "data", kept, logWith(disk, 3)))
		return disk
	}

	disk := start()
	require.NoError(t, PruneKept(disk, "data", prefix, terms))
	require.Equal(t, kept, Kept(disk, "data", 7))
	require.NoError(t, PruneKept(disk, "data", newer, terms))
	require.Zero(t, Kept(disk, "data", 7), "a promotion would discard the current log in favor of the kept one")
	require.Len(t, Diverged(disk, "data"), 1)

	disk = start()
	require.NoError(t, Keep(disk, "data", newer, logWith(disk, 0)))
	require.EqualValues(t, 3, endOffsetOf(t, disk, KeptPath("data", newer)))
}
