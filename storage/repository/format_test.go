package repository

import (
	"flag"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"os"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/vfs"
)

var goldenUpdate = flag.Bool("golden.update", false, "rewrite testdata/golden after a deliberate change of the format")

// segmentIDs differ from run to run, because segments have random seeds.
var segmentIDs = regexp.MustCompile(`\.log-[0-9a-f]{16}`)

// outline returns the keys and sizes of all objects, and the documents. It checks the trailers as FORMAT.md describes
// them.
func outline(t *testing.T, m *memory) string {
	var b strings.Builder
	for _, key := range m.keys("") {
		contents, trailer := m.objects[key][:len(m.objects[key])-9], m.objects[key][len(m.objects[key])-9:]
		require.Equal(t, fmt.Sprintf("%08x\n", crc32.Checksum(append([]byte(key), contents...), crc32.MakeTable(crc32.Castagnoli))), string(trailer))
		fmt.Fprintln(&b, key, len(contents))
		if contents[0] == '{' {
			b.Write(contents)
		}
	}
	return segmentIDs.ReplaceAllString(b.String(), ".log-ID")
}

// TestGolden checks that this program writes the repository in testdata, and reads it.
func TestGolden(t *testing.T) {
	const dir = "testdata/golden"
	f := example(t)
	if *goldenUpdate {
		files := fstest.MapFS{}
		for key, data := range f.objects {
			files[key] = &fstest.MapFile{Data: data}
		}
		require.NoError(t, os.RemoveAll(dir))
		require.NoError(t, os.CopyFS(dir, files))
	}
	require.True(t, IsIn(dir))
	require.False(t, IsIn("testdata"))
	written := outline(t, f.memory)
	clear(f.objects)
	require.NoError(t, fs.WalkDir(os.DirFS(dir), ".", func(key string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			f.objects[key], err = os.ReadFile(dir + "/" + key)
		}
		return err
	}))
	require.Equal(t, outline(t, f.memory), written)
	problems, err := f.listing().Verify(t.Context(), Transfer{})
	require.NoError(t, err)
	require.Empty(t, problems)
	require.Equal(t, "22 25 30 35", f.describe(Point{}))
	require.Equal(t, "10 15 20 25 30 35", f.describe(Point{BaseBackup: firstBase}))
}

func TestLaterVersionIsRefused(t *testing.T) {
	for _, prefix := range []string{"head/", "base/"} {
		f := example(t)
		key := f.keys(prefix)[0]
		f.objects[key] = sealed(key, []byte(`{"version":3,"restorable_end":"other","files":7}`))
		_, err := List(t.Context(), f.memory, Transfer{})
		require.ErrorIs(t, err, storage.ErrVersion)
	}
}

// FuzzObject adds an object with a valid checksum to a repository, and uses it in all ways.
func FuzzObject(f *testing.F) {
	original := example(f)
	for key, data := range original.objects {
		f.Add(key, data[:len(data)-trailerBytes])
	}
	huge := ArchivedSegment{
		Cluster: original.cluster, PreviousIndex: 35, Last: storage.Position{Index: 36}, Size: 4 << 30, DeletesTopic: true,
	}
	f.Add(huge.Key(), []byte("small"))
	for _, manifest := range []string{
		``, `null`, `{"version":2}`, `{"version":2,"active_segment":{"parts":1}}`, `{"version":2,"files":[{"key":"../x","size":1}]}`,
		`{"version":2,"files":[{"key":"segments/x/00000000000000000001.log-0000000000000000","size":4000000000}]}`,
	} {
		f.Add("base/000003-20270115T090000.000Z", []byte(manifest))
	}
	f.Fuzz(func(t *testing.T, key string, contents []byte) {
		m := &memory{objects: maps.Clone(original.objects)}
		m.objects[key] = sealed(key, contents)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		useAll(t, m, original)
		runtime.ReadMemStats(&after)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(64<<20))
	})
}

// useAll ignores errors, because any of them is a valid response to a strange object.
func useAll(t *testing.T, b bucket.Bucket, original *fixture) {
	ctx := t.Context()
	_, _ = FindRestorableEnd(ctx, b, original.cluster)
	_ = CheckOwner(ctx, b, original.cluster)
	c, err := List(ctx, b, Transfer{})
	if err != nil {
		return
	}
	c.Ranges()
	_ = c.ChooseHistory(ctx, "", Transfer{})
	_, _ = c.VisitLater(ctx, 5, func(*storage.Entry) {})
	_, _ = c.Verify(ctx, Transfer{})
	_, _ = c.FindDeletion(ctx, func([]byte) bool { return true })
	for _, p := range []Point{{}, {GlobalOffset: 17}, {Time: minute(5)}, {BaseBackup: firstBase}} {
		if plan, err := c.Plan(p); err == nil {
			disk := vfs.NewMem()
			require.NoError(t, disk.MkdirAll("d"))
			_ = plan.Fetch(ctx, disk, "d", Transfer{})
		}
	}
	source := *original
	source.TB = t
	_, _, _ = source.writeBase(c, BaseBackupOptions{})
	_ = c.Prune(ctx, len(c.BaseBackups)-1, minute(0))
}
