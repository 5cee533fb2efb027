package rebuild

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

func openAsLibrary(disk vfs.FS) (*storage.Log, error) {
	return storage.Open("data",
		storage.Options{FS: disk, Executor: executor.NewManual(time.Unix(1, 0)), SegmentBytes: storage.MinSegmentBytes})
}

// withLibrary lets the storage library use the log, and returns the values that it reads afterwards, by their offsets.
func withLibrary(t *testing.T, disk vfs.FS, use func(*storage.Log) error) map[uint64]string {
	log, err := openAsLibrary(disk)
	require.NoError(t, err)
	require.NoError(t, use(log))
	require.True(t, NeedsConversion(log))
	values := map[uint64]string{}
	it, err := log.Iterate(log.FirstOffset())
	require.NoError(t, err)
	for it.Next() {
		values[it.Record().Offset] = string(it.Record().Value)
	}
	require.NoError(t, it.Err())
	it.Close()
	require.NoError(t, log.Close())
	return values
}

// appendPairs appends enough entries of two records for several segments.
func appendPairs(log *storage.Log) error {
	for range 3 * storage.MinSegmentBytes / 2000 {
		value := fmt.Appendf(nil, "%02000d", log.EndOffset())
		if _, err := log.Append(storage.Record{Value: value}, storage.Record{Value: []byte("second")}); err != nil {
			return err
		}
	}
	return nil
}

// requireServed starts a server, and checks the values of partition 0. It returns the offset that a new record gets.
func requireServed(t *testing.T, disk vfs.FS, want map[uint64]string) (next uint64) {
	s := startNode(t, disk, "data", 1)
	defer s.stop()
	require.False(t, NeedsConversion(s.log))
	u, err := s.Catalog().Usage(0)
	require.NoError(t, err)
	require.Equal(t, s.log.FirstOffset(), u.Start)
	got, reader := map[uint64]string{}, partition.Reader{Log: s.log, Catalog: s.Catalog()}
	for r, err := range reader.Records(t.Context(), 0, u.Start, u.End, partition.Unreserved) {
		require.NoError(t, err)
		got[r.Offset] = string(r.Value)
	}
	require.Equal(t, want, got)
	return s.write(1, 0)
}

func TestConvert(t *testing.T) {
	for name, change := range map[string]func(*storage.Log) error{
		"whole log":             func(*storage.Log) error { return nil },
		"without its beginning": func(l *storage.Log) error { return l.TruncatePrefix(l.LastPosition().Index / 2) },
		"without its end":       func(l *storage.Log) error { return l.TruncateSuffix(l.LastPosition().Index / 2) },
		"without entries":       func(l *storage.Log) error { return l.Reset(l.LastPosition(), storage.State{}) },
		"longest batch": func(l *storage.Log) error {
			records := []storage.Record{
				{Value: make([]byte, 5<<20), Timestamp: 1}, {Value: make([]byte, 5<<20), Timestamp: 1},
			}
			records[1].Value = make([]byte, 5<<20+storage.MaxBatchBytes-batch.Size(records, 1))
			_, err := l.Append(records...)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			disk, end := vfs.NewMem(), uint64(0)
			want := withLibrary(t, disk, func(log *storage.Log) error {
				err := errors.Join(appendPairs(log), change(log))
				end = log.EndOffset()
				return err
			})
			files := contents(t, disk, "data")
			delete(files, lockFile)
			require.NoError(t, Convert(t.Context(), "data", old, options(disk, 1)))
			require.Equal(t, end, requireServed(t, disk, want))
			require.Equal(t, files, contents(t, disk, old))
			require.ErrorIs(t, Convert(t.Context(), "data", old+"2", options(disk, 1)), ErrNotConvertible)
		})
	}
}

// A conversion fails at each operation of the disk, because the disk is full or the power is cut. The program with the
// library may run again before the server does.
func TestInterruptedConversion(t *testing.T) {
	original := vfs.NewMem()
	values := withLibrary(t, original, appendPairs)
	found := map[string]int{}
	for count, done := 1, false; !done; count++ {
		for _, powerFails := range []bool{false, true} {
			disk, left, want := original.Crash(nil), count, values
			disk.Inject(func(op vfs.Op, _ string) error {
				if op != vfs.OpRead && op != vfs.OpOpen && op != vfs.OpMap {
					left--
				}
				if left == 0 || left < 0 && powerFails {
					return syscall.ENOSPC
				}
				return nil
			})
			_ = Convert(t.Context(), "data", old, options(disk, 1))
			done = left > 0
			disk.Inject(nil)
			if powerFails {
				disk = disk.Crash(rand.New(rand.NewPCG(uint64(count), 2)))
			}
			log, err := openAsLibrary(disk)
			if err == nil {
				_, err = log.Append(storage.Record{Value: []byte("late")})
				require.NoError(t, log.Close())
			}
			resumed, failed := Resume(disk, "data")
			require.NoError(t, failed)
			if err == nil {
				want = withLibrary(t, disk, func(*storage.Log) error { return nil })
				require.Len(t, want, len(values)+1)
				require.NoError(t, Convert(t.Context(), "data", old, options(disk, 1)))
			} else {
				require.ErrorIs(t, err, storage.ErrTopics)
			}
			found[fmt.Sprintf("library appended: %t, resumed: %t", err == nil, resumed)]++
			require.EqualValues(t, len(want), requireServed(t, disk, want), "operation %d", count)
		}
	}
	require.Len(t, found, 3)
}

func TestConversionRefusesControlEntries(t *testing.T) {
	disk := vfs.NewMem()
	withLibrary(t, disk, func(log *storage.Log) error {
		_, err := log.AppendControl([]byte("theirs")).Wait()
		return errors.Join(err, appendPairs(log))
	})
	files := contents(t, disk, "data")
	require.ErrorIs(t, Convert(t.Context(), "data", old, options(disk, 1)), ErrNotConvertible)
	require.Equal(t, files, contents(t, disk, "data"))
}

// A damaged log is converted only after a salvage, which leaves it to the library, even without a state file.
func TestConversionAfterSalvage(t *testing.T) {
	for _, stateLost := range []bool{false, true} {
		disk := vfs.NewMem()
		want := withLibrary(t, disk, appendPairs)
		end := len(want)
		flip(t, disk, "data/00000000000000000001.log", 3000) // in the second entry
		if stateLost {
			require.NoError(t, disk.Remove("data/state"))
		}
		o := options(disk, 1)
		require.ErrorIs(t, Convert(t.Context(), "data", old, o), storage.ErrCorrupt)

		o.Salvage = true
		src, err := Open(t.Context(), "data", o)
		require.NoError(t, err)
		require.Equal(t, Losses{Lost: []Range{{2, 4}}}, src.Losses)
		_, err = src.Replace(t.Context(), "data", old)
		require.NoError(t, err)
		delete(want, 2)
		delete(want, 3)
		require.Equal(t, want, withLibrary(t, disk, func(*storage.Log) error { return nil }))

		require.NoError(t, Convert(t.Context(), "data", old+"2", options(disk, 1)))
		require.EqualValues(t, end, requireServed(t, disk, want))
	}
}

func TestNodeWithoutStateNeedsNoConversion(t *testing.T) {
	for _, records := range []int{0, 1} {
		disk := vfs.NewMem()
		s := start(t, disk, "data")
		s.write(records, 0)
		s.stop()
		require.NoError(t, disk.Remove("data/state"))
		log, err := storage.Open("data", storage.Options{FS: disk, AdoptSegments: true})
		require.NoError(t, err)
		require.False(t, NeedsConversion(log))
		require.NoError(t, log.Close())
	}
}
