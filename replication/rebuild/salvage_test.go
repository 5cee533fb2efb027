package rebuild

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// damage flips a bit of a byte, which it finds by the bytes after it.
func damage(t *testing.T, disk vfs.FS, before string) {
	for name, text := range contents(t, disk, "data") {
		if at := strings.Index(text, before); at > 0 && strings.HasSuffix(name, ".log") {
			flip(t, disk, filepath.Join("data", name), int64(at))
			return
		}
	}
	t.Fatalf("no file has %q", before)
}

func flip(t *testing.T, disk vfs.FS, name string, at int64) {
	f, err := disk.Open(name, true)
	require.NoError(t, err)
	var b [1]byte
	_, err = f.ReadAt(b[:], at)
	require.NoError(t, err)
	b[0] ^= 4
	_, err = f.WriteAt(b[:], at)
	require.NoError(t, err)
	require.NoError(t, f.Close())
}

// salvaged salvages the log in "data", and starts a server with it.
func salvaged(t *testing.T, disk vfs.FS) (*Source, *server) {
	o := options(disk, 1)
	o.Salvage = true
	src, err := Open(context.Background(), "data", o)
	require.NoError(t, err)
	_, err = src.Replace(context.Background(), "data", old)
	require.NoError(t, err)
	return src, start(t, disk, "data")
}

func TestSalvageOneRecord(t *testing.T) {
	disk, want, _ := example(t)
	damage(t, disk, "18 in 1 0")
	src, s := salvaged(t, disk)
	defer s.stop()
	require.Len(t, src.Damage, 1)
	require.Len(t, src.Lost, 1)
	lost := src.Lost[0]
	require.Equal(t, lost.First+1, lost.End)
	require.Equal(t, []catalog.Hole{{Partition: 1, First: 18, End: 19}}, src.Holes)
	require.Empty(t, src.PlaceholderTopics)
	for line := range strings.Lines(want) {
		if !strings.HasPrefix(line, fmt.Sprint(lost.First, " ")) && strings.Contains(line, " in ") {
			require.Contains(t, s.records(), line)
		}
	}
	require.EqualValues(t, 20, s.write(1, 1), "the partition continues")
}

// If the header of the last entry is damaged, the number of its records is unknown.
func TestSalvageEnd(t *testing.T) {
	disk, want, _ := example(t)
	var last inspect.EntryItem
	require.NoError(t, inspect.Walk(disk, "data", inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok {
			last = *e
		}
		return nil
	}))
	flip(t, disk, last.Path, last.Position+20)
	_, err := storage.Open("data", storage.Options{FS: disk, ManualCommit: true})
	require.ErrorIs(t, err, storage.ErrCorrupt)
	src, s := salvaged(t, disk)
	defer s.stop()
	require.EqualValues(t, 70, *src.LostTailOffset)
	require.Empty(t, src.Lost)
	kept, _, _ := strings.Cut(want, "70 0 in 2")
	require.True(t, strings.HasPrefix(s.records(), kept))
	for p, end := range []uint64{30, 20, 21} {
		require.Greater(t, s.write(1, uint32(p)), end)
	}
}

// If the names of topics are lost, their partitions get new ones.
func TestSalvageTopics(t *testing.T) {
	disk, want, _ := example(t)
	damage(t, disk, "orders")
	src, s := salvaged(t, disk)
	defer s.stop()
	require.Equal(t, []string{"recovered-1", "recovered-2"}, src.PlaceholderTopics)
	require.Empty(t, src.Lost)
	kept, _, _ := strings.Cut(want, "default")
	require.Equal(t, kept+"default 0 0 30\nrecovered-1 1 0 20\nrecovered-2 2 0 21\n", s.records())
	s.create("orders", 1)
	topic, _ := s.Catalog().Lookup("orders")
	require.Greater(t, topic.Partitions[0], uint32(2))
}

// TestSalvageAnything flips bits anywhere. All records that are still undamaged stay at their offsets, no offset is
// given again, and the server works.
func TestSalvageAnything(t *testing.T) {
	lost := 0
	for seed := range uint64(150) {
		disk, want, _ := example(t)
		rng := rand.New(rand.NewPCG(seed, 3))
		names, err := disk.List("data")
		require.NoError(t, err)
		for range 1 + rng.IntN(3) {
			name := filepath.Join("data", names[rng.IntN(len(names))])
			if size := len(strings.TrimRight(contents(t, disk, "data")[filepath.Base(name)], "\x00")); size > 0 {
				flip(t, disk, name, rng.Int64N(int64(size)))
			}
		}
		intact := map[string]bool{}
		src, s := salvaged(t, disk)
		got := s.records()
		for line := range strings.Lines(got) {
			intact[line] = true
			if strings.Contains(line, " in ") {
				require.Contains(t, want, line, "seed %d", seed)
			}
		}
		missing := 0
		for line := range strings.Lines(want) {
			if strings.Contains(line, " in ") && !intact[line] {
				missing++
			}
		}
		require.LessOrEqual(t, missing, 3, "seed %d: one for each bit", seed)
		if missing > 0 {
			require.NotEmpty(t, src.Damage)
			require.True(t, len(src.Lost) > 0 || src.LostTailOffset != nil, "seed %d: %+v", seed, src.Damage)
		}
		for p, end := range []uint64{30, 20, 21} {
			u, err := s.Catalog().Usage(uint32(p))
			require.NoError(t, err, "seed %d", seed)
			require.GreaterOrEqual(t, u.End, end, "seed %d, partition %d, %+v", seed, p, src.Damage)
			require.Equal(t, u.End, s.write(1, uint32(p)))
		}
		a := s.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "another", Partitions: 1}))
		require.NoError(t, errors.Join(a.ChangeErrors...))
		topic, _ := s.Catalog().Lookup("another")
		require.Greater(t, topic.Partitions[0], uint32(2))
		s.stop()
		lost += missing
	}
	require.Greater(t, lost, 50)
}
