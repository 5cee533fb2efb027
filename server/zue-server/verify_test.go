package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/backup"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness/member"
)

// backUp writes a backup with three records into a directory, and as an archive. It returns the path of the first.
func backUp(t *testing.T, dir, archive string) string {
	m := member.Start(t, server.MemberOptions{})
	c, err := client.Dial(t.Context(), []string{m.Addr().String()}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	for range 3 {
		_, err := c.Append(t.Context(), nil, []byte("value"))
		require.NoError(t, err)
	}
	from, err := c.Backup(t.Context())
	require.NoError(t, err)
	defer from.Close()
	var b bytes.Buffer
	_, err = backup.ToArchive(t.Context(), from, &b, backup.Options{})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(archive, b.Bytes(), 0o600))
	result, err := backup.ToDirectory(t.Context(), from, dir, backup.Options{})
	require.NoError(t, err)
	return result.Path
}

func TestVerify(t *testing.T) {
	dir, archive := t.TempDir(), filepath.Join(t.TempDir(), "zue.tar")
	newest := backUp(t, dir, archive)
	verify := func(code int, args ...string) (stdout, stderr string) {
		t.Helper()
		var out, errs bytes.Buffer
		require.Equal(t, code, run(t.Context(), append([]string{"verify"}, args...), &out, &errs), "%s", &errs)
		return out.String(), errs.String()
	}
	for given, path := range map[string]string{dir: newest, newest: newest, archive: archive} {
		text, _ := verify(0, given)
		require.Contains(t, text, filepath.Base(path)+" is complete and undamaged")
		require.Contains(t, text, "default  1           3")
		text, _ = verify(0, given, "--json")
		var c backupContents
		require.NoError(t, json.Unmarshal([]byte(text), &c))
		require.Equal(t, []backupTopic{{"default", 1, 3}}, c.Topics)
		require.EqualValues(t, 3, c.EndOffset)
		require.Len(t, c.Cluster, 16)
		require.Positive(t, c.Bytes)
	}

	b, err := os.ReadFile(archive)
	require.NoError(t, err)
	b[bytes.Index(b, []byte("ZUESEGM"))+100] ^= 1
	require.NoError(t, os.WriteFile(archive, b, 0o600))
	for path, want := range map[string]string{archive: "back up to a new directory", filepath.Join(dir, "missing"): "no such file", t.TempDir(): "incomplete"} {
		_, stderr := verify(exitFailed, path)
		require.Contains(t, stderr, want)
	}
	require.Contains(t, refused(t, exitUsage, "verify"), "missing: <backup>")
	require.Contains(t, refused(t, exitUsage, "verify", "a", "b"), "too many arguments")
}
