package rebuild

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// startImport starts a server that is importing partition 1, and has records at offsets 10, 20, 30 and 40.
func startImport(t *testing.T, disk vfs.FS) *server {
	s := start(t, disk, "data")
	s.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "a", Partitions: 1, Import: true, Source: "s"}))
	for i := range uint64(4) {
		s.importAt(10*i + 10)
	}
	return s
}

func (s *server) importAt(offset uint64) {
	u, err := s.Catalog().Usage(1)
	require.NoError(s, err)
	body := batch.Append(nil, []batch.Record{{Value: fmt.Appendf(nil, "imported at %d", offset)}}, 1)
	a := core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body), Conditional: true, ExpectedEnd: u.End, SkippedOffsets: offset - u.End}}, body)
	a.Imported = true
	s.do(&a)
}

func TestRestoreIntoAnImport(t *testing.T) {
	disk := vfs.NewMem()
	s := startImport(t, disk)
	s.importAt(1e12)
	want := s.records()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Alter, Name: "a", Import: true}))
	s.write(1, 1)
	s.stop()
	for before, importing := range map[uint64][]string{2: {"a"}, 0: nil} {
		src, err := openAt(t, disk, Point{BeforeGlobalOffset: before})
		require.NoError(t, err)
		require.Equal(t, importing, src.Importing())
		require.Empty(t, src.ExpiredPartitions)
		require.Empty(t, src.MaybeIncompleteTopics)
	}
	s = startRestored(t, disk, Point{BeforeGlobalOffset: 2})
	defer s.stop()
	for _, offset := range []uint64{30, 40, 1e12} {
		s.importAt(offset)
	}
	require.Equal(t, want, s.records())
}

func TestSalvageAnImport(t *testing.T) {
	disk := vfs.NewMem()
	s := startImport(t, disk)
	s.write(3, 0)
	s.stop()
	damage(t, disk, "imported at 20")
	src, s := salvaged(t, disk)
	defer s.stop()
	require.Equal(t, []string{"a"}, src.Importing())
	require.Len(t, src.Holes, 1, "the other gaps are not losses")
	require.True(t, src.Holes[0].First <= 20 && 20 < src.Holes[0].End && src.Holes[0].End <= 30, src.Holes)
	require.Contains(t, s.records(), "imported at 40")
}
