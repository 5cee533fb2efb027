package integration

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

const rebuildRecords = 4000

// fill appends records of 2 KB.
func fill(t *testing.T, port string) {
	t.Helper()
	var lines strings.Builder
	for i := range rebuildRecords {
		fmt.Fprintf(&lines, "value %d %02000d\n", i, 0)
	}
	cmd := exec.Command(harness.Client, "produce", "default", "--nodes", "127.0.0.1:"+port, "--batch-bytes", "256KiB")
	cmd.Stdin = strings.NewReader(lines.String())
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// survivor returns the data directory of node 2 of a cluster that had three. It calls while with a copy of this
// directory and the port of node 2, while the nodes run.
func survivor(t *testing.T, while func(dir, port string)) string {
	dir := t.TempDir()
	ports := harness.FreePorts(t, 3)
	port := strconv.Itoa(ports[0])
	dev := harness.Start(t, exec.Command(harness.Server, "dev", "--dir", dir, "--port", port))
	dev.Await("Ctrl-C stops")
	fill(t, port)
	living := filepath.Join(t.TempDir(), "node2")
	require.NoError(t, os.CopyFS(living, os.DirFS(filepath.Join(dir, "node2"))))
	while(living, strconv.Itoa(ports[1]))
	require.NoError(t, dev.End(syscall.SIGINT))
	return filepath.Join(dir, "node2")
}

// values returns the records that fill has appended, by their numbers, with their global offsets.
func values(t *testing.T, dir string) map[int]uint64 {
	t.Helper()
	log, err := storage.Open(dir, storage.Options{ReadOnly: true, ManualCommit: true})
	require.NoError(t, err)
	defer log.Close()
	require.NoError(t, log.Commit(log.LastPosition().Index))
	it, err := log.Iterate(log.FirstOffset())
	require.NoError(t, err)
	defer it.Close()
	found := map[int]uint64{}
	for it.Next() {
		var n int
		if _, err := fmt.Sscanf(string(it.Record().Value), "value %d", &n); err == nil {
			found[n] = it.Record().Offset
		}
	}
	require.NoError(t, it.Err())
	return found
}

// killed runs zue-server with these arguments, kills it after d, and returns whether it had ended before.
func killed(t *testing.T, d time.Duration, args ...string) bool {
	t.Helper()
	var out bytes.Buffer
	cmd := exec.Command(harness.Server, args...)
	cmd.Stdout, cmd.Stderr = &out, &out
	require.NoError(t, cmd.Start())
	timer := time.AfterFunc(d, func() { _ = cmd.Process.Kill() }) // it may have ended
	defer timer.Stop()
	err := cmd.Wait()
	var exit *exec.ExitError
	if errors.As(err, &exit) && !exit.Exited() {
		return false
	}
	if err != nil { // the run before was killed after its last step
		require.Regexp(t, "nothing to recover|file already exists", out.String())
	}
	return true
}

// testKilled kills a command again and again, each time a little later, until it has ended. The
// directory result then has all records of want, and a server works with it.
func testKilled(t *testing.T, want map[int]uint64, result string, args ...string) {
	kills := 0
	for d := 5 * time.Millisecond; !killed(t, d, args...); d += d/4 + time.Millisecond {
		kills++
	}
	require.Greater(t, kills, 1)
	require.Equal(t, want, values(t, result))
	s := startServer(t, result)
	out, err := exec.Command(harness.Client, "append", s.Host, s.port, "key", "value").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NoError(t, s.End(syscall.SIGTERM))
	require.Equal(t, want, values(t, result))
}

func TestRebuildIsKilled(t *testing.T) {
	t.Parallel()
	dir := survivor(t, func(dir, _ string) {
		out, err := exec.Command(harness.Server, "recover", dir, "--yes").CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out),
			"3 of 3 nodes are a majority, and these still run: 1, 3. Start this node again with "+dir)
	})
	want := values(t, dir)
	require.Len(t, want, rebuildRecords)
	restored := filepath.Join(t.TempDir(), "restored")
	testKilled(t, want, restored, "restore", dir, restored)
	testKilled(t, want, dir, "recover", dir, "--yes")
	aside, err := filepath.Glob(dir + "/old/before-*")
	require.NoError(t, err)
	require.Len(t, aside, 1)
	require.Equal(t, want, values(t, aside[0]))
}

// TestSalvage damages one record in the newest segment of a single server.
func TestSalvage(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	s := startServer(t, dir)
	fill(t, s.port)
	s.Kill()
	want := values(t, dir)
	damage(t, dir, "value 3000 ") // in the last segment, because a start checks only that one
	out, err := exec.Command(harness.Server, "0", dir).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "zue-server salvage "+dir)

	out, err = exec.Command(harness.Server, "salvage", dir).CombinedOutput()
	require.Error(t, err, "it needs a confirmation")
	require.Contains(t, string(out), "topic default, partition 0: offsets ")
	testKilled(t, lacking(t, want, string(out)), dir, "salvage", dir, "--yes")
	aside, err := filepath.Glob(dir + "/old/damaged-*")
	require.NoError(t, err)
	require.Len(t, aside, 1)
	out, err = exec.Command(harness.Server, "salvage", dir, "--yes").CombinedOutput()
	require.NoError(t, err)
	require.Contains(t, string(out), "Nothing is damaged")
}

func TestRebuildForScripts(t *testing.T) {
	t.Parallel()
	tmp := t.TempDir()
	dir, backups := filepath.Join(tmp, "data"), filepath.Join(tmp, "backups")
	output := func(program string, args ...string) string {
		out, err := exec.Command(program, args...).Output()
		require.NoError(t, err, args)
		return string(out)
	}
	s := startServer(t, dir)
	for _, value := range []string{"first", "second", "third"} {
		output(harness.Client, "append", s.Host, s.port, "-", value)
		output(harness.Client, "backup", "--nodes", s.Address(), backups)
	}
	require.NoError(t, s.End(syscall.SIGTERM))
	require.Regexp(t, `^{"data_dir":".*/new","changed":true,"cluster":"\w{16}","node":1,"end_offset":3}\n$`,
		output(harness.Server, "restore", backups, filepath.Join(tmp, "new"), "--json"), "it takes the newest backup")
	require.Contains(t, output(harness.Server, "restore", backups, filepath.Join(tmp, "third"), "--node-id", "3", "--json"), `"node":3,`)
	require.Contains(t, startServer(t, filepath.Join(tmp, "third")).Log.String(), "node=3")
	require.Regexp(t, `^{"data_dir":".*/data","changed":false}\n$`, output(harness.Server, "salvage", dir, "--json"))
	damage(t, dir, "second")
	require.Regexp(t, `"old_dir":".*/data/old/damaged-\w+","lost":\[\[1,1]]}\n$`,
		output(harness.Server, "salvage", dir, "--json", "--yes"))
}

// damage flips a bit in the only segment with this text.
func damage(t *testing.T, dir, text string) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "*.log"))
	require.NoError(t, err)
	for _, file := range files {
		b, err := os.ReadFile(file)
		require.NoError(t, err)
		if at := bytes.Index(b, []byte(text)); at >= 0 {
			f, err := os.OpenFile(file, os.O_WRONLY, 0) // a running server may have mapped it, so do not truncate it
			require.NoError(t, err)
			_, err = f.WriteAt([]byte{b[at] ^ 1}, int64(at))
			require.NoError(t, errors.Join(err, f.Close()))
			return
		}
	}
	t.Fatalf("no segment has %q", text)
}

// lacking returns the records that salvage has not listed as lost.
func lacking(t *testing.T, records map[int]uint64, output string) map[int]uint64 {
	t.Helper()
	var first, last uint64
	_, list, _ := strings.Cut(output, "- global offsets ")
	_, err := fmt.Sscanf(list, "%d to %d", &first, &last)
	require.NoError(t, err, output)
	left := map[int]uint64{}
	for n, offset := range records {
		if offset < first || offset > last {
			left[n] = offset
		}
	}
	require.Less(t, len(left), len(records))
	require.Greater(t, len(left), len(records)/2)
	return left
}

// TestUsersSurviveRebuilds passes one log through recover, backup, restore and salvage, and then adds a node.
func TestUsersSurviveRebuilds(t *testing.T) {
	t.Parallel()
	files := t.TempDir()
	password, secret := filepath.Join(files, "password"), filepath.Join(files, "secret")
	require.NoError(t, os.WriteFile(secret, []byte("a secret with 32 or more characters"), 0o600))
	require.NoError(t, os.WriteFile(password, []byte("a password"), 0o600))
	run := func(args ...string) string {
		r := harness.RunClient(t, strings.NewReader("a password"), args...)
		require.Zero(t, r.Code, r.Stderr)
		return r.Stdout
	}
	asRoot := func(args ...string) string {
		return run(append(args, "--user", "root", "--password-file", password)...)
	}
	rebuilt := func(dir string, args ...string) *server {
		out, err := exec.Command(harness.Server, args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		s := startServer(t, dir, "--cluster-secret-file", secret)
		require.Contains(t, harness.RunClient(t, nil, "read", s.Host, s.port, "0").Stderr, "requires authentication")
		return s
	}
	dir := survivor(t, func(dir, port string) { // the response of node 2 says that it has the user
		run("user", "add", "--nodes", "127.0.0.1:"+port, "root", "--key-file", filepath.Join(dir, "admin.key"))
	})
	s := rebuilt(dir, "recover", dir, "--yes")
	asRoot("user", "add", "--nodes", s.Address(), "newest-user")
	archive := filepath.Join(files, "backup.tar")
	for _, to := range []string{archive, filepath.Join(files, "backups")} {
		asRoot("backup", "--nodes", s.Address(), to)
		require.NoError(t, filepath.Walk(to, func(path string, info fs.FileInfo, err error) error {
			if err == nil && !info.IsDir() && info.Name() != ".lock" {
				require.Zero(t, info.Mode()&0o077, "other users of the machine can read the hashes in %s", path)
			}
			return err
		}))
	}

	dir = filepath.Join(files, "restored")
	s = rebuilt(dir, "restore", archive, dir)
	require.Contains(t, asRoot("user", "list", "--nodes", s.Address()), "newest-user")
	require.NoError(t, s.End(syscall.SIGTERM))
	damage(t, dir, "user\tnewest-user") // the key of the user's record, not the name in the audit log
	s = rebuilt(dir, "salvage", dir, "--yes", "--accept-loss", "users")
	require.Equal(t, "user  roles      permissions\nroot  zue-admin  -\n", asRoot("user", "list", "--nodes", s.Address()),
		"the table before the lost one")

	// A new node knows no users before it has joined.
	joining := startServer(t, filepath.Join(files, "joining"), "--join", "3", "--cluster-secret-file", secret)
	require.Contains(t, asRoot("cluster", "add", "--force", "--nodes", s.Address(), "3", joining.Address()),
		"node 3 has joined")
}

// A server finishes a replacement of its log that was interrupted while the files were moved.
func TestServerFinishesSwap(t *testing.T) {
	t.Parallel()
	built, dir := t.TempDir(), t.TempDir()
	for value, dir := range map[string]string{"former": dir, "new": built} {
		s := startServer(t, dir)
		s.append("-", value)
		s.Stop()
	}
	require.NoError(t, os.Remove(built+"/lock"))
	require.NoError(t, os.Rename(built, dir+"/new.for-before"))
	require.NoError(t, os.MkdirAll(dir+"/old/before", 0o755))
	require.NoError(t, os.Rename(dir+"/state", dir+"/old/before/state"))
	out, err := exec.Command(harness.Server, "verify", dir).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "was interrupted")

	require.Equal(t, "new", startServer(t, dir).read("0"))
	require.Equal(t, "former", startServer(t, dir+"/old/before").read("0"))
}
