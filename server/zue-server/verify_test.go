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
	"github.com/zue-log/zue/storage/bucket"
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
	result, err := backup.ToBucket(t.Context(), from, bucket.Dir{Path: dir}, backup.Options{})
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
	for given, path := range map[string]string{dir: newest, "file://" + dir: newest, newest: newest, archive: archive} {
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
	for path, want := range map[string]string{archive: "the log is damaged", filepath.Join(dir, "missing"): "no such file", t.TempDir(): "incomplete"} {
		_, stderr := verify(exitFailed, path)
		require.Contains(t, stderr, want)
	}
	require.Contains(t, refused(t, exitUsage, "verify"), "missing: <backup>")
	require.Contains(t, refused(t, exitUsage, "verify", "a", "b"), "too many arguments")
}

// succeeds returns the output of a command.
func succeeds(t *testing.T, args ...string) string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	require.Zero(t, run(t.Context(), args, &stdout, &stderr), "%s", &stderr)
	return stdout.String()
}

func TestRestoreFromDirectory(t *testing.T) {
	dir := t.TempDir()
	first := backUp(t, dir, filepath.Join(t.TempDir(), "zue.tar"))
	second := backUp(t, dir, filepath.Join(t.TempDir(), "zue.tar"))
	for from, base := range map[string]string{dir: second, "file://" + dir + "/": second, first: first, "file://" + first: first} {
		require.Contains(t, succeeds(t, "restore", from, t.TempDir()), "Using base "+filepath.Base(base))
		require.Regexp(t, `^{"data_dir":"[^"]+","changed":true,"cluster":"\w{16}","node":1,"end_offset":2}\n$`,
			succeeds(t, "restore", from, t.TempDir(), "--until", "2", "--json"))
	}

	fails := func(want string, from string) {
		t.Helper()
		for _, args := range [][]string{{"verify", from}, {"restore", from, t.TempDir()}} {
			require.Contains(t, refused(t, exitFailed, append(args, "--json")...), want)
		}
	}
	fails("there is no backup in "+dir+"/other", "file://"+dir+"/other")
	fails("there is no backup 000009-20270115T080000.000Z", dir+"/base/000009-20270115T080000.000Z")
	segments, err := filepath.Glob(dir + "/segments/*/*")
	require.NoError(t, err)
	require.Len(t, segments, 2)
	good, err := os.ReadFile(segments[1])
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(segments[1], bytes.Replace(good, []byte("value"), []byte("other"), 1), 0o600))
	fails("its checksum is wrong; if it is in segments/, delete it", dir)
	require.NoError(t, os.Remove(segments[1]))
	fails("an object is missing: segments/"+filepath.Base(second), dir)
	succeeds(t, "verify", first)
	require.Contains(t, succeeds(t, "restore", first, t.TempDir(), "--json"), `"warnings":["an object is missing: `)

	third := backUp(t, dir, filepath.Join(t.TempDir(), "zue.tar"))
	require.Contains(t, refused(t, exitFailed, "verify", dir, "--json"), "to check only one base, name it, such as "+third)
	require.NoError(t, os.Remove(second)) // as the guide says
	succeeds(t, "verify", dir)
}

func TestSecretInLocationIsNotPrinted(t *testing.T) {
	for _, location := range []string{"s3://key:hidden@name/prefix", "s3://key:hid/hidden@name", "s3://name?key=hidden", "https://hidden", "file://hidden/dir", "s3://key:hidden"} {
		for _, args := range [][]string{
			{"verify", location}, {"restore", location, t.TempDir()}, {"restore", "backup", location}, {"0", t.TempDir(), "--bucket", location},
			{"0", t.TempDir(), "--bucket", location, "--bucket-keep", "0s"},
			{"0", t.TempDir(), "--bucket", "file://" + t.TempDir(), "--former-bucket", location},
		} {
			var output bytes.Buffer
			require.Equal(t, exitUsage, run(t.Context(), args, &output, &output), "%s", &output)
			require.Contains(t, output.String(), ": must ")
			require.NotContains(t, output.String(), "hidden")
		}
	}
}
