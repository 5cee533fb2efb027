package main

import (
	"bytes"
	"crypto/x509/pkix"
	"encoding/json"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/rebuild"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/tests/harness/member"
	"github.com/zue-log/zue/tests/harness/s3mock"
	"github.com/zue-log/zue/tests/harness/tiered"
	"github.com/zue-log/zue/tests/wiretest"
)

// openBackup reads an archive, or a backup in a directory.
func openBackup(t *testing.T, path string) (*rebuild.Source, error) {
	dir, base := repository.SplitLocation(path)
	if base == "" {
		return rebuild.Open(t.Context(), path, rebuild.Options{})
	}
	c, err := repository.List(t.Context(), bucket.Dir{Path: dir}, repository.Transfer{})
	require.NoError(t, err)
	plan, err := c.Plan(repository.Point{BaseBackup: base})
	require.NoError(t, err)
	return rebuild.Inspect(t.Context(), plan, rebuild.Options{})
}

func TestBackupCommand(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a", "b", "c")
	dir, tmp := filepath.Join(t.TempDir(), "backups"), t.TempDir()
	var paths []string
	for range 3 {
		r := runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, dir, "--keep", "2", "--json")
		require.Equal(t, exitOK, r.code, r.stderr)
		var result struct {
			Path      string
			EndOffset uint64 `json:"end_offset"`
			Removed   []string
		}
		require.NoError(t, json.Unmarshal([]byte(r.stdout), &result))
		require.EqualValues(t, 3, result.EndOffset)
		paths = append(paths, result.Path)
		require.Len(t, result.Removed, max(0, len(paths)-2))
	}
	require.NoFileExists(t, paths[0])

	archive := filepath.Join(tmp, "a.tar")
	r := runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, archive)
	require.Equal(t, exitOK, r.code, r.stderr)
	require.Contains(t, r.stdout, archive+": ")
	r = runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, "-")
	require.Equal(t, exitOK, r.code, r.stderr)
	require.Contains(t, r.stderr, "all records before global offset 3")
	piped := filepath.Join(tmp, "b.tar")
	require.NoError(t, os.WriteFile(piped, []byte(r.stdout), 0o600))

	for _, path := range []string{paths[1], paths[2], archive, piped} {
		src, err := openBackup(t, path)
		require.NoError(t, err)
		topics, err := src.Topics()
		require.NoError(t, err)
		require.Equal(t, []rebuild.Topic{{Name: "default", Partitions: 1, Records: 3}}, topics)
		require.NoError(t, src.Close())
	}
	left, err := filepath.Glob(filepath.Join(tmp, "*"))
	require.NoError(t, err)
	require.Equal(t, []string{archive, piped}, left, "no temporary files")

	var stderr bytes.Buffer
	require.Equal(t, exitFailed,
		run(t.Context(), []string{"backup", "--nodes", "127.0.0.1:" + port, "-"}, nil, brokenWriter{}, &stderr))
	require.Contains(t, stderr.String(), "disk full")
}

// A node without a leader may be days behind. Its backup is written, but replaces none, and a script must notice.
func TestBackupOfNodeWithoutLeader(t *testing.T) {
	t.Parallel()
	s := wiretest.Start(t, wiretest.Options{Script: func(n int, f wire.Frame) *wiretest.Action {
		if f.Type == wire.TypeReadIndexRequest && n > 0 {
			return wiretest.Refuse(wire.CodeUnknown, "no leader")
		}
		return nil
	}})
	dir := t.TempDir()
	args := []string{"backup", dir, "--keep", "1", "--nodes", s.Address()}
	r := runCommand(t.Context(), nil, args...)
	require.Equal(t, exitOK, r.code, r.stderr)
	r = runCommand(t.Context(), nil, args...)
	require.Equal(t, exitFailed, r.code)
	require.Contains(t, r.stderr, "the backup is written, but may be missing the newest records")
	require.Contains(t, runCommand(t.Context(), nil, "backup", "list", dir).stdout, "has 2 backups")
}

func TestBackupToUnmountedVolume(t *testing.T) {
	port, _ := startServer(t, "a")
	volume, fstab := t.TempDir(), filepath.Join(t.TempDir(), "fstab")
	require.NoError(t, os.WriteFile(fstab, []byte("host:/export "+volume+" nfs\n"), 0o600))
	t.Setenv("LIBMOUNT_FSTAB", fstab)
	for _, name := range []string{"backups", "a.tar"} {
		r := runCommand(t.Context(), nil, "backup", "--nodes", "127.0.0.1:"+port, filepath.Join(volume, name))
		require.Contains(t, r.stderr, "is not mounted")
	}
	created, err := os.ReadDir(volume)
	require.NoError(t, err)
	require.Empty(t, created)
}

func TestWrongUsageOfBackup(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]string{
		"":                    "missing: <directory>",
		"d --keep 0":          "--keep 0: must be at least 1",
		"x.tar --keep 2":      "--keep is for backups in a directory",
		"- --keep 2":          "--keep is for backups in a directory",
		"d --keep many":       "--keep many: must be a whole number",
		"list":                "missing: <location>",
		"list d e":            "too many arguments",
		"list ftp://d":        "location: must be s3://name/prefix, azblob://container/prefix or file:///directory",
		"s3://k:hidden@b":     "must not have credentials",
		"list s3://b?hidden":  "must not have credentials",
		"d e":                 "too many arguments",
		"d --keep 2 --bogus ": "unknown flag",
	} {
		r := runCommand(t.Context(), nil, append([]string{"backup"}, strings.Fields(args)...)...)
		require.Equal(t, exitUsage, r.code, args)
		require.Contains(t, r.stderr, want, args)
		require.NotContains(t, r.stderr, "hidden")
	}
}

func TestListBackups(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "first", "second")
	dir := t.TempDir()
	backup := func(code int, args ...string) string {
		t.Helper()
		r := runCommand(t.Context(), nil, append([]string{"backup"}, args...)...)
		require.Equal(t, code, r.code, r.stderr)
		return r.stdout + r.stderr
	}
	require.Contains(t, backup(exitFailed, "list", dir), "there is no backup in "+dir)
	backup(exitOK, "--nodes", "127.0.0.1:"+port, dir)
	path, _, _ := strings.Cut(backup(exitOK, "--nodes", "127.0.0.1:"+port, "file://"+dir), ": ")
	for _, location := range []string{dir + "/", "file://" + dir, path} {
		require.Regexp(t, "^"+dir+` has 2 backups, in .*\n\nbase backup +time +end offset +size\n(00000[12]-\S+ +\S+Z +2 +.*B\n){2}$`, backup(exitOK, "list", location))
	}
	require.Contains(t, backup(exitUsage, "verify", dir), "zue-server verify")
	require.Regexp(t, `^{"location":"[^"]+","bytes":\d+,"base_backups":\[{"name":"000001-[^"]+","time":"[^"]+","end_offset":2,"bytes":\d+},.*"problems":\[]}\n$`,
		backup(exitOK, "list", dir, "--json"))

	segments, err := filepath.Glob(dir + "/segments/000001*/*")
	require.NoError(t, err)
	require.NoError(t, os.Remove(segments[0]))
	require.Contains(t, backup(exitFailed, "list", dir, "--json"),
		`"damaged":true}],"restore_windows":[],"problems":["an object is missing: `)
	backup(exitOK, "--nodes", "127.0.0.1:"+port, dir)
	require.Regexp(t, `has 1 problem\n$`, backup(exitFailed, "list", dir))
	backup(exitOK, "--nodes", "127.0.0.1:"+port, dir, "--keep", "2")
	backup(exitOK, "list", dir)
}

func TestListContinuousBackup(t *testing.T) {
	t.Parallel()
	b := bucket.Dir{Path: t.TempDir()}
	log, err := storage.Open(t.TempDir(),
		storage.Options{Sync: storage.SyncNever(), SegmentBytes: storage.MinSegmentBytes})
	require.NoError(t, err)
	defer log.Close()
	_, err = log.Append(storage.Record{})
	require.NoError(t, err)
	snap, err := log.Snapshot(func(saved []byte) ([]byte, error) { return saved, nil })
	require.NoError(t, err)
	defer snap.Release()
	c, err := repository.List(t.Context(), b, repository.Transfer{})
	require.NoError(t, err)
	base, _, err := c.WriteBaseBackup(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
		repository.BaseBackupOptions{Cluster: 7, Time: time.Date(2020, 1, 15, 8, 0, 0, 5e8, time.UTC)})
	require.NoError(t, err)
	_, err = log.Append(storage.Record{}, storage.Record{})
	require.NoError(t, err)
	entries, err := log.Excerpt(base.End.Index, math.MaxUint64, math.MaxInt, nil)
	require.NoError(t, err)
	defer entries.Release()
	_, err = repository.WriteArchivedSegments(t.Context(), b, []repository.Upload{{ArchivedSegment: repository.ArchivedSegment{Cluster: 7}, Entries: entries}}, repository.Transfer{})
	require.NoError(t, err)
	require.NoError(t, repository.WriteHead(t.Context(), b, 7, entries.EndLogPos))

	r := runCommand(t.Context(), nil, "backup", "list", b.Path)
	require.Regexp(t, `(?s)continuous backup of cluster 0000000000000007, .*\nrestorable: from 2020-01-15T08:00:01Z to \S+Z, global end offsets 1 to 3\n`, r.stdout)

	// Cluster 8 has replaced cluster 7, and cluster 10 has replaced cluster 8.
	folder := repository.PromotedFolder(b, 8)
	require.NoError(t, repository.WriteMark(t.Context(), b, 7, []byte(`{"former":"7","cluster":"8"}`)))
	require.Contains(t, runCommand(t.Context(), nil, "backup", "list", b.Path).stdout,
		"is in the folder cluster-0000000000000008 of its --bucket, which was not found here\n")
	require.NoError(t, repository.Acquire(t.Context(), folder, 8))
	require.NoError(t, repository.WriteMark(t.Context(), folder, 8, []byte(`{"former":"8","cluster":"10"}`)))
	require.NoError(t, repository.Acquire(t.Context(), repository.PromotedFolder(b, 10), 10))
	newest := "the backup of the new cluster 000000000000000a is in " + b.Path + "/cluster-000000000000000a\n"
	require.Contains(t, runCommand(t.Context(), nil, "backup", "list", b.Path).stdout, newest)
	require.Contains(t, runCommand(t.Context(), nil, "backup", "list", folder.String()).stderr, newest)

	require.NoError(t, os.RemoveAll(b.Path+"/log"))
	r = runCommand(t.Context(), nil, "backup", "list", b.Path, "--json")
	require.Equal(t, exitFailed, r.code)
	require.Regexp(t,
		`"cluster":"0000000000000007",.*"from_offset":1,"end_offset":1}].*from global offset 1 on"],"replaced":{`,
		r.stdout)
}

func TestBackupWithTieredRecords(t *testing.T) {
	t.Parallel()
	var o zueserver.MemberOptions
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	m := tiered.Start(t, o, 1)
	for _, to := range []string{t.TempDir(), filepath.Join(t.TempDir(), "zue.tar"), "-"} {
		r := runCommand(t.Context(), nil, "backup", "--nodes", m.Addr().String(), to)
		require.Equal(t, exitOK, r.code, r.stderr)
		require.Regexp(t, `does not include \d+ B of tiered records, which are only in `+o.Backup.Bucket.String(), r.stderr)
	}
	member.Stop(t, m)
	require.Regexp(t, `\ntiered: \d+ B in 1 object;`,
		runCommand(t.Context(), nil, "backup", "list", o.Backup.Bucket.String()).stdout)
}

func TestAlterAsksBeforeItDeletesTieredRecords(t *testing.T) {
	t.Parallel()
	var o zueserver.MemberOptions
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	m := tiered.Start(t, o, 1)
	alter := func(code int, args string) {
		r := runCommand(t.Context(), nil, strings.Fields("topic alter default --nodes "+m.Addr().String()+" "+args)...)
		require.Equal(t, code, r.code, "%s: %s", args, r.stderr)
	}
	alter(exitUsage, "remote.storage.enable=false remote.log.delete.on.disable=true")
	alter(exitUsage, "retention.bytes=1")
	alter(exitUsage, "retention.ms=7d")
	alter(exitOK, "retention.ms=7d --yes")
	alter(exitOK, "retention.ms=8d local.retention.ms=1h remote.storage.enable=true")
	alter(exitOK, "retention.ms=forever")
	alter(exitUsage, "retention.ms=")
}

// A backup has all records and credentials, so other accounts on the machine must not be able to read it.
func TestBackupWithCertificateIsPrivate(t *testing.T) {
	t.Parallel()
	dir, files := t.TempDir(), t.TempDir()
	write := func(name string, content []byte) string {
		require.NoError(t, os.WriteFile(filepath.Join(files, name), content, 0o600))
		return filepath.Join(files, name)
	}
	expires := time.Now().AddDate(1, 0, 0)
	ca, err := pki.NewCA(expires)
	require.NoError(t, err)
	request := pki.Request{Subject: pkix.Name{CommonName: "root"}, Hosts: []string{"127.0.0.1"}, Expires: expires}
	pair, err := pki.Issue(ca, request)
	require.NoError(t, err)
	caFile, cert, key := write("ca", ca.Cert), write("cert", pair.Cert), write("key", pair.Key)
	m := member.Start(t, zueserver.MemberOptions{
		Dir: dir,
		TLS: zueserver.TLSOptions{CertFile: cert, KeyFile: key, ClientCAFile: caFile},
	})
	run := func(args ...string) {
		args = append(args, "--nodes", m.Addr().String(), "--tls-ca", caFile)
		r := runCommand(t.Context(), strings.NewReader("battery-staple\n"), args...)
		require.Equal(t, exitOK, r.code, r.stderr)
	}
	run("user", "add", "root", "--key-file", filepath.Join(dir, "admin.key"))
	for _, name := range []string{"backup.tar", "backups"} {
		run("backup", filepath.Join(files, name), "--tls-cert", cert, "--tls-key", key)
	}
	require.NoError(t, filepath.Walk(files, func(path string, info os.FileInfo, err error) error {
		if err == nil && !info.IsDir() && info.Name() != ".lock" {
			require.Zero(t, info.Mode().Perm()&0o077, path)
		}
		return err
	}))
}

func TestBackupWaitsForTheBucket(t *testing.T) {
	provider := s3mock.Start(t, "key")
	provider.SetEnvironment(t)
	port, _ := startServer(t, "a")
	var stdout, stderr bytes.Buffer
	args := []string{"backup", "--nodes", "127.0.0.1:" + port, "s3://backups/zue?region=auto"}
	require.Equal(t, exitOK, run(t.Context(), args, nil, &stdout, provider.RecoverOnMessage(&stderr)), "%s", &stderr)
	require.Regexp(t, "^zue-client: waiting for the bucket, .*: 503 SlowDown", stderr.String())
	require.Regexp(t, `s3://backups/zue/base/[\w.-]+\?region=auto`, stdout.String())
}
