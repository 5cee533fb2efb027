package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/backup"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/harness/tiered"
)

func TestRebuildWithTieredRecords(t *testing.T) {
	dir, backups, old := t.TempDir(), t.TempDir(), t.TempDir()
	m := tiered.Start(t, server.MemberOptions{Dir: dir, Backup: replication.Backup{Bucket: bucket.Dir{Path: old}}}, namedObjects+2)
	c, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	_, err = c.Append(t.Context(), nil, []byte("to damage"))
	require.NoError(t, err)
	from, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	_, err = backup.ToBucket(t.Context(), from, bucket.Dir{Path: backups}, backup.Options{})
	require.NoError(t, err)
	member.Stop(t, m)

	const start = " --bucket <new prefix> --former-bucket "
	for source, former := range map[string]string{old: "file://" + old, dir: "file://" + old, backups: "<old prefix>"} {
		require.Contains(t, succeeds(t, "verify", source), "Its tiered records are only in ")
		require.Regexp(t, `"tiered":{"objects":[56],`, succeeds(t, "verify", source, "--json"))
		text := succeeds(t, "restore", source, t.TempDir())
		require.Contains(t, text, "Keep the old prefix")
		require.Contains(t, text, start+former+"\n")
		require.NotContains(t, text, "Warning")
	}

	require.NoError(t, os.RemoveAll(filepath.Join(old, "tier")))
	require.Regexp(t, `(Warning: offsets \d to \d of default/0: an object is missing: .*\n){3}Warning: the bucket lacks \d tiered objects more`,
		succeeds(t, "restore", old, t.TempDir()))
	require.Regexp(t, `"warnings":\["offsets 0 .*"absent":[56]}`, succeeds(t, "restore", old, t.TempDir(), "--json"))
	require.Regexp(t, "the bucket lacks [56] tiered objects: ", refused(t, exitFailed, "verify", old, "--json"))
	var output bytes.Buffer
	require.Equal(t, exitFailed, run(t.Context(), []string{"verify", old}, &output, &output))
	require.NotContains(t, output.String(), "complete and undamaged")

	segments, err := filepath.Glob(dir + "/*.log")
	require.NoError(t, err)
	for _, path := range segments {
		good, err := os.ReadFile(path)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(path, bytes.Replace(good, []byte("to damage"), []byte("is broken"), 1), 0o600))
	}
	require.Contains(t, succeeds(t, "salvage", dir, "--yes"), start+"file://"+old+"\n")
}
