package rebuild

import (
	"encoding/binary"
	"errors"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// raiseVersion gives the structure of size bytes at a position of a file the next version, with a valid checksum.
func raiseVersion(t *testing.T, disk vfs.FS, name string, at int64, size int) {
	f, err := disk.Open(filepath.Join("data", name), true)
	require.NoError(t, err)
	b := make([]byte, size)
	_, err = f.ReadAt(b, at)
	require.NoError(t, err)
	binary.LittleEndian.PutUint32(b[12:], storage.FormatVersion+1)
	binary.LittleEndian.PutUint32(b, batch.Checksum(b[4:]))
	_, err = f.WriteAt(b, at)
	require.NoError(t, err)
	require.NoError(t, f.Close())
}

// An operator who has started an old program on newer files may well try to salvage them. That must not drop the files
// as damage.
func TestNewerFilesAreNoDamage(t *testing.T) {
	raiseState := func(disk vfs.FS, files map[string]string, at int) {
		length := binary.LittleEndian.Uint32([]byte(files["state"][at+60:]))
		raiseVersion(t, disk, "state", int64(at), 72+int(length))
	}
	firstSegment := func(files map[string]string) string {
		names := slices.Sorted(maps.Keys(files))
		return names[slices.IndexFunc(names, func(name string) bool { return strings.HasSuffix(name, ".log") })]
	}
	for name, change := range map[string]func(disk vfs.FS, files map[string]string){
		"one copy of the state": func(disk vfs.FS, files map[string]string) { raiseState(disk, files, 4096) },
		"both copies of the state": func(disk vfs.FS, files map[string]string) {
			raiseState(disk, files, 0)
			raiseState(disk, files, 4096)
		},
		"header": func(disk vfs.FS, files map[string]string) { raiseVersion(t, disk, firstSegment(files), 0, 64) },
		"footer": func(disk vfs.FS, files map[string]string) {
			segment := firstSegment(files)
			raiseVersion(t, disk, segment, int64(len(files[segment])-512), 72)
		},
	} {
		for _, salvage := range []bool{false, true} {
			disk, _, _ := example(t)
			change(disk, contents(t, disk, "data"))
			before := contents(t, disk, "data")
			o := options(disk, 1)
			o.Salvage = salvage
			_, err := Open(t.Context(), "data", o)
			require.ErrorIs(t, err, storage.ErrVersion, name)
			_, err = storage.Open("data", storage.Options{FS: disk, ManualCommit: true})
			require.ErrorIs(t, err, storage.ErrVersion, name)
			require.NotErrorIs(t, err, storage.ErrCorrupt, name)
			after := contents(t, disk, "data")
			delete(before, "lock")
			delete(after, "lock")
			require.True(t, maps.Equal(before, after), "%s: the files have changed", name)
		}
	}
}

// A newer log may have files that this program would not move, so it must leave an interrupted swap to the newer one.
func TestResumeRefusesNewerLog(t *testing.T) {
	buildNewer := func(disk vfs.FS, dir string) error {
		log, err := storage.Open(dir, storage.Options{FS: disk, ManualCommit: true})
		if err != nil {
			return err
		}
		return errors.Join(log.SetState(storage.State{Data: []byte{byte(catalog.MaxLevel + 1)}}), log.Close())
	}
	refusals := 0
	for n, interrupted := 0, true; interrupted; n++ {
		disk, _, _ := example(t)
		disk, interrupted = interrupt(t, disk, n, nil, func(disk vfs.FS) error {
			return Swap(disk, "data", old, func(dir string) error { return buildNewer(disk, dir) })
		})
		names, err := disk.List("data")
		require.NoError(t, err)
		if findBuiltLogDir(names) == "" {
			continue
		}
		disk.Inject(func(op vfs.Op, name string) error {
			require.NotContains(t, []vfs.Op{vfs.OpRename, vfs.OpRemove}, op, "%s after %d operations", name, n)
			return nil
		})
		_, err = Resume(disk, "data")
		require.ErrorIs(t, err, catalog.ErrNewerFormat, "after %d operations", n)
		refusals++
	}
	require.Greater(t, refusals, 5)
}
