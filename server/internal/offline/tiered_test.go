package offline

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness/tiered"
)

// startTiered starts a server, and waits until it has this number of tiered objects.
func startTiered(t *testing.T, objects int) (s running, dir, bucketDir string) {
	dir, bucketDir = t.TempDir(), t.TempDir()
	o := server.MemberOptions{
		Dir:     dir,
		Backup:  replication.Backup{Bucket: bucket.Dir{Path: bucketDir}},
		Storage: storage.Options{SegmentBytes: 1 << 20},
	}
	return connectTo(t, tiered.Start(t, o, objects), dir), dir, bucketDir
}

func TestRebuildWithTieredRecords(t *testing.T) {
	t.Parallel()
	s, dir, old := startTiered(t, maxNamedObjects+2)
	require.NoError(t, s.CreateTopics(t.Context(), 1, "local"))
	local, err := s.Topic(t.Context(), "local")
	require.NoError(t, err)
	_, _, err = local.Append(t.Context(), nil, []byte("to damage"))
	require.NoError(t, err)
	base, _ := s.backUp(t.TempDir())
	s.stop()

	const start = " --bucket <new prefix> --former-bucket "
	for source, former := range map[string]string{old: "file://" + old, dir: "file://" + old, base: "<old prefix>"} {
		text := succeeds(t, "restore", source, t.TempDir())
		require.Contains(t, text, "Keep the old prefix")
		require.Contains(t, text, start+former+"\n")
		require.NotContains(t, text, "Warning")
	}
	require.Contains(t, fails(t, "restore", old, old), "choose another directory")
	require.Contains(t, fails(t, "restore", old, old+"/restored"), "is inside the bucket")

	require.NoError(t, os.RemoveAll(filepath.Join(old, "tier")))
	for _, source := range []string{old, dir} {
		require.Regexp(t, `(Warning: offsets \d to \d of default/0: an object is missing: .*\n){3}Warning: the bucket is missing another \d objects`,
			succeeds(t, "restore", source, t.TempDir()))
	}
	require.Regexp(t, `"warnings":\["offsets 0 .*"absent":5}`, succeeds(t, "restore", old, t.TempDir(), "--json"))

	damageText(t, dir+"/*.log", "to damage")
	require.Contains(t, succeeds(t, "salvage", dir, "--yes"), start+"file://"+old+"\n")
}

func TestVerifyReadsTieredObjects(t *testing.T) {
	t.Parallel()
	s, dir, prefix := startTiered(t, 2)
	backups := t.TempDir()
	_, archive := s.backUp(backups)
	s.stop()
	intact := copyOf(t, prefix)
	object := filesWith(t, prefix+"/tier/*/*", "value")[0]
	damageText(t, object, "value")
	commands := [][]string{
		{"verify", prefix},
		{"verify", dir},
		{"verify", backups, "--bucket", prefix},
		{"verify", archive, "--bucket", "file://" + prefix},
	}
	for _, args := range commands {
		text := fails(t, args...)
		require.Contains(t, text, "offsets 0 to 0 of default/0: an object is damaged: tier/0/"+filepath.Base(object))
		require.NotContains(t, text, "complete and undamaged")
	}
	require.NoError(t, os.Remove(object))
	for _, args := range commands {
		require.Contains(t, fails(t, args...), "offsets 0 to 0 of default/0: an object is missing")
		require.Contains(t, succeeds(t, append(args, "--former-bucket", intact)...),
			"The former bucket is still needed for 1 object")
	}
	require.Contains(t, fails(t, "verify", archive), "--bucket")
	require.Contains(t, succeeds(t, "verify", intact, "--json"), `"tiered":{"objects":2,`)
}

func TestVerifyChecksObjectsOfEarlierPoints(t *testing.T) {
	t.Parallel()
	s, _, prefix := startTiered(t, 1)
	topic, err := s.Topic(t.Context(), "default")
	require.NoError(t, err)
	_, err = topic.Partitions()[0].Trim(t.Context(), 1)
	require.NoError(t, err)
	s.upload("after the trim")
	s.stop()
	succeeds(t, "verify", prefix)
	require.NoError(t, os.Remove(filesWith(t, prefix+"/tier/*/*", "value")[0]))
	require.Contains(t, fails(t, "verify", prefix),
		"which only a restore to an earlier point needs: an object is missing")
}

func TestSalvageDoesNotAbandonObjects(t *testing.T) {
	t.Parallel()
	s, dir, prefix := startTiered(t, 1)
	s.stop()
	const listOfObjects = 0x18 // the type of the control entry: see replication/FORMAT.md
	var list string
	require.NoError(t, inspect.Walk(vfs.OS{}, dir, inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && e.Entry.Kind == storage.KindControl && e.Entry.Body[0] == listOfObjects {
			list = string(e.Entry.Body)
		}
		return nil
	}))
	damageText(t, dir+"/*.log", list)
	text := fails(t, "salvage", dir, "--yes")
	require.NotContains(t, text, "- none")
	require.Contains(t, text, "zue-server restore file://"+prefix)
	require.Contains(t, text, "--accept-loss tiered")
	require.Contains(t, succeeds(t, "restore", prefix, t.TempDir(), "--json"), `"tiered":{"objects":1,`)
	require.Contains(t, succeeds(t, "salvage", dir, "--yes", "--accept-loss=tiered"), "Do not delete the old prefix")
}

func TestRestoreOfTopicWithoutItsObjectsNeedsConsent(t *testing.T) {
	t.Parallel()
	s, dir, old := startTiered(t, 1)
	require.NoError(t, s.CreateTopics(t.Context(), 1, "orders"))
	require.NoError(t, s.DeleteTopics(t.Context(), "orders"))
	s.stop()
	const deletion = "--before-deletion-of=orders"
	succeeds(t, "restore", dir, t.TempDir(), deletion)
	require.NoError(t, os.RemoveAll(filepath.Join(old, "tier")))
	require.Contains(t, fails(t, "restore", dir, t.TempDir(), deletion), "--accept-loss records")
}
