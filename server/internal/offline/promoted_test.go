package offline

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

func TestBucketAfterPromotion(t *testing.T) {
	t.Parallel()
	s := &sites{}
	s.running, s.dir, s.bucketDir = startTiered(t, 1)
	s.loseStandby()
	promoted := s.promote()
	top := s.bucketDir
	folder := top + "/cluster-" + promoted.member.Status().Cluster.ID
	harness.Eventually(t, "the copy of the tiered object", func() error {
		if copied, _ := filepath.Glob(folder + "/tier/0/*[0-9]"); len(copied) == 0 {
			return fs.ErrNotExist
		}
		return nil
	})
	promoted.stop()
	const start = " --bucket <new prefix> --former-bucket file://"

	t.Run("the replaced cluster's backup", func(t *testing.T) {
		for _, source := range []string{top, "file://" + top, filesWith(t, top+"/base/*", "")[0]} {
			require.Contains(t, fails(t, "restore", source, t.TempDir()), " is in "+folder+"; use that one")
		}
		require.Contains(t, succeeds(t, "restore", top, t.TempDir(), "--replaced-cluster"),
			"Never delete the folders cluster-*")
		require.Contains(t, fails(t, "verify", top), " is in "+folder+"; use that one")
		require.Contains(t, succeeds(t, "verify", top, "--json", "--replaced-cluster"), `"location":"`+folder+`"`)
	})

	t.Run("the replaced cluster's log", func(t *testing.T) {
		require.Contains(t, fails(t, "recover", s.dir, "--yes"), "zue-server leftovers")
	})

	t.Run("a mistaken promotion", func(t *testing.T) {
		mark := filesWith(t, top+"/writer/*/promoted", "former")[0]
		require.Contains(t, succeeds(t, "stay-separate", s.dir), `delete the object that "zue-client status" names`)
		old := startIn(t, s.dir, top)
		harness.Eventually(t, "the name of the mark", func() error {
			if st := old.member.Status(); !strings.Contains(fmt.Sprint(st.Warnings, *st.Bucket), "the object "+mark) {
				return fmt.Errorf("%v, %+v", st.Warnings, st.Bucket)
			}
			return nil
		})
		old.stop()
	})

	// hide removes the tiered object at offset 0 from a repository, until the test ends.
	hide := func(t *testing.T, repository string) {
		object, hidden := filesWith(t, repository+"/tier/0/00000000000000000000-*", "value")[0], t.TempDir()+"/object"
		require.NoError(t, os.Rename(object, hidden))
		t.Cleanup(func() { require.NoError(t, os.Rename(hidden, object)) })
	}

	t.Run("an object is not copied yet", func(t *testing.T) {
		hide(t, folder)
		for _, source := range []string{folder, s.standbyDir} {
			require.Contains(t, succeeds(t, "verify", source), "still needed for 1 object")
			text := succeeds(t, "restore", source, t.TempDir())
			require.NotContains(t, text, "Warning")
			require.Contains(t, text, start+top+"\n")
		}
	})

	t.Run("an object is only in the folder", func(t *testing.T) {
		hide(t, top)
		require.NotContains(t, succeeds(t, "verify", s.standbyDir), "still needed")
		restored, salvaged := t.TempDir(), copyOf(t, s.standbyDir)
		require.NotContains(t, succeeds(t, "restore", s.standbyDir, restored), "Warning")
		damageText(t, salvaged+"/*.log", "after the promotion")
		text := succeeds(t, "salvage", salvaged, "--yes")
		require.Contains(t, text, "zue-server restore file://"+folder+" ")
		require.Contains(t, text, start+top+"\n")

		// The printed next steps work.
		for _, dir := range []string{restored, salvaged} {
			succeeds(t, "verify", dir, "--bucket", top)
			next := t.TempDir()
			backup := replication.Backup{
				Bucket: bucket.Dir{Path: next}, FormerBuckets: []bucket.Bucket{bucket.Dir{Path: top}},
				Interval: 100 * time.Millisecond,
			}
			m := member.Start(t, server.MemberOptions{Dir: dir, Backup: backup})
			harness.Eventually(t, "the copy of the tiered object", func() error {
				if copied, _ := filepath.Glob(next + "/tier/0/00000000000000000000-*"); len(copied) == 0 {
					return fs.ErrNotExist
				}
				return nil
			})
			member.Stop(t, m)
		}
	})
}

// noNewSegments is a file system on which a promotion fails after it has saved that it has begun.
type noNewSegments struct{ vfs.OS }

func (f noNewSegments) Create(path string) (vfs.File, error) {
	if !strings.HasSuffix(path, ".index") {
		return nil, fs.ErrPermission
	}
	return f.OS.Create(path)
}

func TestRecoverStandby(t *testing.T) {
	t.Parallel()
	s := &sites{dir: t.TempDir(), bucketDir: t.TempDir()}
	s.running = startIn(t, s.dir, s.bucketDir)
	s.upload("value")
	s.loseStandby()
	require.Contains(t, fails(t, "recover", s.standbyDir, "--yes"), "nothing is lost")
	clusterID := s.member.Status().Cluster.ID
	s.stop()

	interrupted := copyOf(t, s.standbyDir)
	log, err := storage.Open(interrupted, storage.Options{ManualCommit: true, FS: noNewSegments{}})
	require.NoError(t, err)
	err = core.Promote(log, catalog.Takeover, catalog.DefaultRetention{}, rand.New(rand.NewPCG(1, 2)), time.Now())
	require.ErrorIs(t, errors.Join(err, log.Close()), fs.ErrPermission)
	require.Contains(t, fails(t, "recover", interrupted, "--yes"), "which finishes it")

	copying := copyOf(t, s.standbyDir)
	kept := copying + "/old/standby-" + clusterID + "-1000-0-0000000000000001"
	require.NoError(t, os.CopyFS(kept, os.DirFS(s.standbyDir)))
	require.Contains(t, fails(t, "recover", copying, "--yes"), "add --from "+kept)
	succeeds(t, "recover", copying, "--yes", "--from", kept)

	require.Contains(t, succeeds(t, "recover", s.standbyDir, "--yes"), "This node is a standby")
	startIn(t, s.standbyDir, t.TempDir()).upload("value")
}
