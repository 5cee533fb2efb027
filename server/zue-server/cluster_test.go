package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/tests/harness"
)

// Exit codes.
const (
	exitFailed = 1
	exitUsage  = 2
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// write creates a file and returns its name.
func write(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// refused runs the program with invalid arguments, and returns its message without the usage.
func refused(t *testing.T, code int, args ...string) string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	require.Equal(t, code, run(t.Context(), args, &stdout, &stderr), "%s", &stderr)
	require.Empty(t, stdout.String())
	text, _, _ := strings.Cut(stderr.String(), "\n\nUsage:")
	return strings.TrimSuffix(text, "\n")
}

const threeNodes = `node 1 127.0.0.1 9001 leader
node 2 127.0.0.1 9002 follower
node 3 127.0.0.1 9003 follower
`

func TestClusterUsage(t *testing.T) {
	const forwarded = ". If a router or a container forwards that port to this one, set --listen"
	dir := filepath.Join(t.TempDir(), "data")
	good, bad := write(t, "cluster.conf", threeNodes), write(t, "bad.conf",
		"node 1 127.0.0.1 99999 leader\nnode 1 127.0.0.1 9002 leader\nfoo 3\n")
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"9001", dir, good}, "zue-server: missing: <node_id>, the number of this node in cluster.conf"},
		{[]string{"9001", dir, "--topics", "a", "partitions=3"},
			`zue-server: "partitions=3" is not a cluster.conf: if it belongs to a flag, put quotes around its value`},
		{[]string{"9001"}, "zue-server: missing: <data_dir>"},
		{[]string{}, "zue-server: missing: <port> <data_dir>"},
		{[]string{"9001", dir, good, "1", "2"}, `zue-server: too many arguments, from "2" on`},
		{[]string{"9005", dir, good, "1"},
			"zue-server: port 9005: must be 9001, the port of node 1 in " + good + forwarded},
		{[]string{"0", dir, good, "1"}, "zue-server: port 0: must be 9001, the port of node 1 in " + good + forwarded},
		{[]string{"9001", dir, good, "7"}, "zue-server: node id 7: " + good + " has only nodes 1, 2 and 3"},
		{[]string{"9001", dir, good, "one"}, `zue-server: node id "one": must be a number from 1 to 65534`},
		{[]string{"x", dir, bad, "0"}, `zue-server: port "x": must be a number from 0 to 65535
` + bad + `:1: port "99999": must be a number from 1 to 65535
` + bad + `:2: node 1 is already on line 1
` + bad + `:2: the leader is already on line 1
` + bad + `:3: "foo": must be node, quorum, timeout, max_lag, heartbeat, election or election_timeout
node id "0": must be a number from 1 to 65534`},
		{[]string{"9001", dir, bad + "x", "1"},
			"zue-server: read cluster.conf: open " + bad + "x: no such file or directory"},
		{[]string{"9001", dir, good, "1", "--join=1"}, "zue-server: --join 1: leave out <cluster.conf> and <node_id>: the cluster tells the new node about the others"},
		{[]string{"9001", dir, "--join=0"}, "zue-server: --join 0: must be a number from 1 to 65534"},
		{[]string{"9001", dir, "--join=65535"}, "zue-server: --join 65535: must be a number from 1 to 65534"},
		{[]string{"9001", dir, "--advertise=host"},
			"zue-server: --advertise host: must be host:port, such as log1.example:9001"},
		{[]string{"9001", dir, good, "1", "--cluster-secret-file="},
			`zue-server: --cluster-secret-file "": must be the name of a file`},
		{[]string{"9001", dir, good, "1", "--listen="},
			`zue-server: --listen "": must be an address; 0.0.0.0 listens on all`},
	} {
		require.Equal(t, c.want, refused(t, exitUsage, c.args...))
	}
	require.NoDirExists(t, dir)
}

func TestFlagsOutOfRange(t *testing.T) {
	args := []string{"9001", filepath.Join(t.TempDir(), "data"), "--segment-size=1KiB", "--index-interval=12", "--segment-age=1ns", "--retention-age=1ns",
		"--max-connections=-1", "--max-memory=1MiB"}
	require.Equal(t, `zue-server: --segment-size 1KiB: must be between 16KiB and 1GiB
--index-interval 12: must be between 64 and 1048576
--max-connections -1: must be at least 1
--max-memory 1MiB: must be between 64MiB and 1TiB
--retention-age 1ns: must be at least 1ms, or 0 for never
--segment-age 1ns: must be at least 1ms`, refused(t, exitUsage, args...))
	for _, flag := range []string{"--retention-age", "--scrub-interval"} {
		require.Contains(t, refused(t, exitUsage, args[0], args[1], flag+"=-1s"), flag+" -1s: must be a duration")
	}
}

func TestHostNamesThatCannotMatch(t *testing.T) {
	for _, name := range []string{"zue.example:9001", "*.example", "http://zue.example"} {
		require.Contains(t, refused(t, exitUsage, "9001", filepath.Join(t.TempDir(), "data"), "--http-host", name),
			"must be an exact name")
	}
}

func TestSecretFile(t *testing.T) {
	c := config{member: server.MemberOptions{SecretFile: write(t, "secret", " \n")}}
	require.ErrorContains(t, c.readSecret(), "the file is empty")
	c.member.SecretFile = write(t, "secret", "a secret\n")
	require.NoError(t, c.readSecret())
	secrets, err := server.ReadSecrets(c.member.SecretFile)
	require.NoError(t, err)
	require.Equal(t, []string{"a secret"}, secrets)
	require.Empty(t, c.warnings)
	require.NoError(t, os.Chmod(c.member.SecretFile, 0o644))
	require.NoError(t, c.readSecret())
	require.Len(t, c.warnings, 1)
	require.Contains(t, c.warnings[0].message, "all users of this machine can read")
	c.member.SecretFile += "x"
	require.Error(t, c.readSecret())
}

// TestListenHost checks that a node listens on its host in cluster.conf, if that is an address of this machine.
func TestListenHost(t *testing.T) {
	listens := func(host, others string) (string, error) {
		parsed, err := conf.Parse("cluster.conf", []byte("node 1 "+host+" 9001 leader\n"+others))
		require.NoError(t, err)
		c := config{
			addressFlags: addressFlags{confSource: "cluster.conf"},
			member:       server.MemberOptions{Conf: parsed, Self: 1},
		}
		return c.listenHost(t.Context())
	}
	for host, want := range map[string]string{
		"127.0.0.1": "127.0.0.1", "127.0.0.2": "127.0.0.2", "0.0.0.0": "0.0.0.0", "localhost": "127.0.0.1",
	} {
		got, err := listens(host, "")
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	_, err := listens("192.0.2.1", "") // reserved for documentation
	require.ErrorContains(t, err, "not an address of this machine")
	require.ErrorContains(t, err, "--listen")
	_, err = listens("missing.invalid", "")
	require.ErrorContains(t, err, "lookup missing.invalid")
	addrs, err := ownAddresses()
	require.NoError(t, err)
	for addr := range addrs {
		got, err := listens(addr, "")
		require.NoError(t, err)
		require.Equal(t, addr, got)
	}
	if name, err := os.Hostname(); err == nil {
		if ips, err := net.DefaultResolver.LookupNetIP(t.Context(), "ip", name); err == nil && len(ips) == 1 && ips[0].IsLoopback() && name != "localhost" {
			_, err = listens(name, "node 2 192.0.2.1 9002 follower\n")
			require.ErrorContains(t, err, "which other machines cannot reach")
		}
	}
}

// TestClusterProgram runs a cluster of three, and checks that a server refuses the data directory of another one.
func TestClusterProgram(t *testing.T) {
	var text strings.Builder
	ports := harness.FreePorts(t, 3)
	for i := range 3 {
		fmt.Fprintf(&text, "node %d 127.0.0.1 %d %s\n", i+1, ports[i], []string{"leader", "follower", "follower"}[i])
	}
	path, secret, dir := write(t, "cluster.conf", text.String()), write(t, "secret", "secret"), t.TempDir()
	args := func(i int) []string {
		return []string{fmt.Sprint(ports[i]), filepath.Join(dir, fmt.Sprint(i+1)), path, fmt.Sprint(i + 1), "--cluster-secret-file", secret, "--segment-size=1MiB"}
	}
	ctx, cancel := context.WithCancelCause(t.Context())
	var running sync.WaitGroup
	var logs [3]harness.Output
	var codes [3]int
	for i := range 3 {
		running.Go(func() { codes[i] = run(ctx, args(i), &bytes.Buffer{}, &logs[i]) })
	}
	for deadline := time.Now().Add(time.Minute); !strings.Contains(logs[0].String(), "role=leader"); <-time.After(5 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "%s", &logs[0])
	}
	require.Contains(t, logs[0].String(), fmt.Sprintf("msg=listening address=127.0.0.1:%d node=1", ports[0]))
	cancel(errors.New("the test is done"))
	running.Wait()
	for i := range 3 {
		require.Zero(t, codes[i], "%s", &logs[i])
		require.Contains(t, logs[i].String(), `msg=stopping reason="the test is done"`)
		require.Contains(t, logs[i].String(), "msg=stopped")
	}

	require.Contains(t, refused(t, exitFailed, "0", filepath.Join(dir, "1"), "--join", "2"),
		"has the log of node 1 of cluster")
	other := args(1)
	other[1] = filepath.Join(dir, "1")
	require.Contains(t, refused(t, exitFailed, other...), "not of node 2: give each node its own directory")
}
