//go:build packaging

package deploy

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/crypto/ssh"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

// operator is the user who deploys. dir has the inventory, and home the ssh keys. The last machine has the Debian
// packages.
type operator struct {
	dir, home string
	hosts     []*host
}

func newOperator(t *testing.T, machines int) *operator {
	t.Helper()
	newNetwork(t)
	o := &operator{dir: t.TempDir(), home: t.TempDir()}
	public, private, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(t, err)
	block, err := ssh.MarshalPrivateKey(private, "")
	require.NoError(t, err)
	key, err := ssh.NewPublicKey(public)
	require.NoError(t, err)
	require.NoError(t, os.Mkdir(filepath.Join(o.home, ".ssh"), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(o.home, ".ssh/id_ed25519"), pem.EncodeToMemory(block), 0o600))
	known := ""
	for i := range machines {
		h := newHost(t, i+1, ssh.MarshalAuthorizedKey(key), i == machines-1)
		o.hosts = append(o.hosts, h)
		known += h.hostKey(t)
	}
	require.NoError(t, os.WriteFile(filepath.Join(o.home, ".ssh/known_hosts"), []byte(known), 0o600))
	return o
}

// command returns a call of zue-deploy.
func (o *operator) command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, os.Getenv(deployVariable), append([]string{"--timeout=1m"}, args...)...)
	cmd.Dir = o.dir
	cmd.Env = []string{"HOME=" + o.home, "PATH=" + os.Getenv("PATH")}
	return cmd
}

// run runs zue-deploy, which must succeed, and returns its output.
func (o *operator) run(t *testing.T, args ...string) string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := o.command(t.Context(), args...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	t.Logf("$ zue-deploy %v\n%s%s", args, &stderr, &stdout)
	require.NoError(t, err)
	return stderr.String() + stdout.String()
}

// fails runs zue-deploy, which must fail, and returns its output.
func (o *operator) fails(t *testing.T, args ...string) string {
	t.Helper()
	out, err := o.command(t.Context(), args...).CombinedOutput()
	t.Logf("$ zue-deploy %v\n%s", args, out)
	var exit *exec.ExitError
	require.ErrorAs(t, err, &exit)
	require.Equal(t, 1, exit.ExitCode())
	return string(out)
}

// disturb runs zue-deploy, calls do at the first event of this kind, and returns what zue-deploy prints to standard
// error. zue-deploy must fail.
func (o *operator) disturb(t *testing.T, kind string, do func(node int, deploy *os.Process), args ...string) string {
	t.Helper()
	cmd := o.command(t.Context(), append(args, "--json")...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	done := false
	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		t.Log(lines.Text())
		var event struct {
			Node  int
			Event string
		}
		require.NoError(t, json.Unmarshal(lines.Bytes(), &event))
		if event.Event == kind && !done {
			do(event.Node, cmd.Process)
			done = true
		}
	}
	require.Error(t, cmd.Wait())
	t.Log(stderr.String())
	require.True(t, done, "no event %s", kind)
	return stderr.String()
}

func (o *operator) addresses() (all []string) {
	for _, h := range o.hosts {
		all = append(all, h.address+":9000")
	}
	return all
}

// TestDeploy takes a cluster through its life: from empty machines through upgrades and the death of machines to its
// end.
func TestDeploy(t *testing.T) {
	o := newOperator(t, 5)
	first, second := newBuild(t, ""), newBuild(t, "second build")
	o.run(t, "init", "root@"+o.hosts[0].address, "admin@"+o.hosts[1].address, "root@"+o.hosts[2].address)
	o.edit(t, "#programs bin", "programs "+first)
	o.edit(t, "ssh=root@"+o.hosts[2].address, "jump=admin@"+o.hosts[1].address+" --max-connections=5000")
	o.hosts[1].sudoers(t, "root ALL=(ALL) ALL\n")
	require.Regexp(t, `node 2: start sftp as root: .*\n.*sudo: a password is required`, o.fails(t, "check"))
	o.hosts[1].sudoers(t, sudoers)
	o.run(t, "check")
	require.Contains(t, o.run(t, "plan"), "create /etc/zue/server.env")

	start := time.Now()
	o.run(t, "up")
	c, err := client.Dial(t.Context(), o.addresses()[:1], client.Options{})
	require.NoError(t, err)
	_, err = c.Append(t.Context(), nil, []byte("the first"))
	require.NoError(t, err)
	require.NoError(t, c.Close())
	t.Logf("FIGURE: from empty machines to the first append: %v", time.Since(start).Round(time.Millisecond))
	require.Equal(t, 3, strings.Count(o.run(t, "plan"), "nothing to change"))

	l := startLoad(t, client.Options{}, o.addresses()...)
	before := testUpgrade(t, o, l, second)
	testBadBuild(t, o, second)
	l = testSecure(t, o, l)
	testChangeSecret(t, o, l)
	testDeathDuringUpgrade(t, o, l, before)
	testReplace(t, o, l, before, second)
	testAddRemove(t, o)
	l.stop(t)
	testNewWithTLS(t, o.home, o.hosts[4])

	require.Contains(t, o.fails(t, "down"), "stopped nothing")
	o.run(t, "down", "--yes")
	require.Contains(t, o.fails(t, "status"), "no server is running")
	testMistakes(t, o)
	o.run(t, "up")
	o.run(t, "down", "--yes")
	require.Equal(t, 3, strings.Count(o.run(t, "upgrade", "--programs", second), "uses build"))
}

// testMistakes makes mistakes that would harm a stopped cluster, or go unnoticed.
func testMistakes(t *testing.T, o *operator) {
	for _, c := range []struct{ name, option, command, want string }{
		{"flag", "--retention=1h", "up", "zue-server has no flag --retention"},
		{"dir", "dir=/srv/zue", "up", "has its log in /var/lib/zue/data"},
		{"build", "", "upgrade --to current", "no machine has build current"},
	} {
		t.Run(c.name, func(t *testing.T) {
			o.edit(t, "\n#all", "\nall "+c.option+" #")
			defer o.edit(t, "\nall "+c.option+" #", "\n#all")
			require.Contains(t, o.fails(t, strings.Fields(c.command)...), c.want)
		})
	}
}

// testBadBuild upgrades to a build that starts, but cannot connect to other nodes. The upgrade must stop after the
// first node, although the leader counts this node as in sync for some seconds more. Then it goes back to the programs
// in good.
func testBadBuild(t *testing.T, o *operator, good string) {
	current, err := os.Readlink(filepath.Join(o.hosts[0].root, ".upper/lib/zue/current"))
	require.NoError(t, err)
	bad := t.TempDir()
	for program, environment := range map[string]string{
		"zue-client": "", "zue-server": "ZUE_CLUSTER_SECRET_FILE=/etc/hosts",
	} {
		script := fmt.Sprintf("#!/bin/sh\n%s exec /usr/lib/zue/%s/%s \"$@\"\n", environment, current, program)
		require.NoError(t, os.WriteFile(filepath.Join(bad, program), []byte(script), 0o755))
	}
	out := o.fails(t, "upgrade", "--programs", bad, "--timeout", "3s")
	require.Equal(t, 1, strings.Count(out, "uses build"))
	o.run(t, "upgrade", "--programs", good)
}

// edit replaces a text in the inventory.
func (o *operator) edit(t *testing.T, old, text string) {
	t.Helper()
	path := filepath.Join(o.dir, "zue-deploy.conf")
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Contains(t, string(content), old)
	require.NoError(t, os.WriteFile(path, bytes.Replace(content, []byte(old), []byte(text), 1), 0o600))
}

// newBuild returns a directory with the programs. The mark makes their contents differ from other builds, although they
// do the same.
func newBuild(t *testing.T, mark string) string {
	t.Helper()
	dir := t.TempDir()
	for _, path := range []string{harness.Server, harness.Client} {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		content = append(content, mark...) // the kernel ignores bytes after the sections
		require.NoError(t, os.WriteFile(filepath.Join(dir, filepath.Base(path)), content, 0o755))
	}
	return dir
}

// testUpgrade returns the build from which it has upgraded.
func testUpgrade(t *testing.T, o *operator, l *load, second string) (before string) {
	other := t.TempDir() // a build with another file format
	for _, program := range []string{"zue-server", "zue-client"} {
		script := "#!/bin/sh\necho 'zue-server version 9.0.0 (storage 9.0.0, format 9, wire 9.0.0, protocol 1, go1.99)'\n"
		require.NoError(t, os.WriteFile(filepath.Join(other, program), []byte(script), 0o755))
	}
	require.Contains(t, o.fails(t, "upgrade", "--programs", other), "runs format version 1, and build ")

	l.pause()
	start := time.Now()
	out := o.run(t, "upgrade", "--programs", second)
	t.Logf("FIGURE: the upgrade took %v; the longest append took %v",
		time.Since(start).Round(time.Millisecond), l.pause())
	require.Equal(t, 3, strings.Count(out, "uses build"))
	require.Regexp(t, `(?s)restarts.*restarts.*leads no longer.*restarts`, out, "the leader is the last")
	require.NotContains(t, o.run(t, "upgrade", "--programs", second), "restarts", "nothing is left to upgrade")
	_, before, _ = strings.Cut(out, "--to ")
	before, _, _ = strings.Cut(before, `"`)
	return before
}

// testDeathDuringUpgrade goes back to a build, and kills a machine when zue-deploy restarts its server. The machine
// comes back with another secret.
func testDeathDuringUpgrade(t *testing.T, o *operator, l *load, build string) {
	var dead *host
	stderr := o.disturb(t, "restarting", func(node int, _ *os.Process) {
		dead = o.hosts[node-1]
		dead.kill(t)
	}, "upgrade", "--to", build)
	require.Contains(t, stderr, fmt.Sprintf("node %d: ", slices.Index(o.hosts, dead)+1))
	t.Logf("FIGURE: a machine died; the longest append took %v", l.pause())
	other := strings.Repeat("another secret ", 4)
	require.NoError(t, os.WriteFile(filepath.Join(dead.root, "etc/zue/secret"), []byte(other), 0o640))
	dead.boot(t)
	// If the dead machine was the jump host of node 3, the lock there stays until it expires.
	harness.Command(t, "flock", "--wait", "60",
		fmt.Sprintf("/proc/%d/root/run/zue-deploy.lock", o.hosts[2].process.Process.Pid), "true")
	require.Contains(t, o.run(t, "upgrade", "--to", build), "has new files: secret")
}

// testReplace replaces a machine of a cluster that runs build. The operator has the programs of another build.
func testReplace(t *testing.T, o *operator, l *load, build, other string) {
	require.Empty(t, l.errors(), "the client retries by itself")
	dead, spare := o.hosts[0], o.hosts[3]
	dead.kill(t)
	testCollect(t, o)
	o.edit(t, dead.address+":9000 ssh=root@"+dead.address, spare.address+":9000")
	o.disturb(t, "started", func(_ int, deploy *os.Process) {
		require.NoError(t, deploy.Signal(syscall.SIGSTOP))
		require.Contains(t, o.fails(t, "up"), "another zue-deploy is changing the cluster")
		require.NoError(t, deploy.Kill())
	}, "replace", "1", "--programs", other)
	out := o.fails(t, "up")
	require.Contains(t, out, `node 1 is not part of the cluster: run "zue-deploy add 1", or "zue-deploy replace 1"`)
	require.NotContains(t, out, "restarts", "the cluster continues")
	o.run(t, "replace", "1", "--programs", other)
	status := o.run(t, "status")
	require.Contains(t, status, "3 of 3 voters are in sync")
	require.Equal(t, 3, strings.Count(status, "runs build "+build))
	t.Logf("FIGURE: a machine was replaced; the longest append took %v", l.pause())
	for _, err := range l.errors() { // the leader has died
		require.ErrorIs(t, err, client.ErrMaybeApplied)
	}
	require.Contains(t, o.run(t, "logs", "--lines", "3"), "\n1: time=")
	require.Contains(t, o.run(t, "logs", "--json", "--lines", "1"), `"node":1,"event":"log","message":"time=`)
}

// testAddRemove adds and removes a machine that has the files of the Debian packages.
func testAddRemove(t *testing.T, o *operator) {
	o.edit(t, "\n# Options of all nodes", fmt.Sprintf("node 4 %s:9000\n\n# Options of all nodes", o.hosts[4].address))
	require.Contains(t, o.fails(t, "up"), `node 4 is not part of the cluster: run "zue-deploy add 4"`)
	o.edit(t, "node 4 ", "node 4 "+o.hosts[4].address+":9000 --sync=sometimes #")
	require.Contains(t, o.fails(t, "add", "4"), "ZUE_SYNC=sometimes: must be always")
	o.edit(t, "--sync=sometimes", "--sync=always")
	require.Contains(t, o.run(t, "add", "4"), "node 4 has joined")
	require.NotContains(t, o.run(t, "add", "4"), "restarts", "node 4 is a member")
	require.Contains(t, o.run(t, "status"), "runs the programs of a Debian package")
	require.Contains(t, o.fails(t, "upgrade"), "upgrade the package on all machines")
	o.run(t, "restart", "2", "4")
	require.Contains(t, o.run(t, "remove", "4"), "keeps its log in /var/lib/zue/data/old/removed-")
	o.run(t, "remove", "4") // a repetition is no error
	o.edit(t, "node 4 ", "#node 4 ")
}

func testCollect(t *testing.T, o *operator) {
	name := strings.TrimSpace(o.run(t, "collect"))
	name = name[strings.LastIndexByte(name, '\n')+1:]
	f, err := os.Open(filepath.Join(o.dir, name))
	require.NoError(t, err)
	defer f.Close()
	uncompressed, err := gzip.NewReader(f)
	require.NoError(t, err)
	secret, err := os.ReadFile(filepath.Join(o.dir, "zue.secret"))
	require.NoError(t, err)
	files := map[string]string{}
	for archive := tar.NewReader(uncompressed); ; {
		header, err := archive.Next()
		if err == io.EOF {
			break
		}
		require.NoError(t, err)
		content, err := io.ReadAll(archive)
		require.NoError(t, err)
		files[header.Name] = string(content)
		require.NotContains(t, string(content), strings.TrimSpace(string(secret)), header.Name)
		require.NotContains(t, string(content), "client 0 record", header.Name)
		require.NotContains(t, string(content), "PRIVATE KEY", header.Name)
	}
	for _, name := range []string{"status.txt", "doctor.txt", "node-1/machine.txt.error", "node-3/status.json", "node-2/metrics.txt", "node-2/log.txt", "node-3/server.env", "node-3/machine.txt", "node-3/service.txt"} {
		require.NotEmpty(t, files[name], "%s of %v", name, slices.Sorted(maps.Keys(files)))
		if name != "doctor.txt" { // a machine is dead
			require.Empty(t, files[name+".error"])
		}
	}
}
