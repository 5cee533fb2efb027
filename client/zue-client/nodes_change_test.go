package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	zueserver "github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness/member"
)

// startNewNode runs a server that waits until it is added to a cluster, until the test ends.
func startNewNode(t *testing.T, id core.NodeID, secret ...byte) (address string, m *zueserver.Member) {
	t.Helper()
	file := ""
	if secret != nil {
		file = filepath.Join(t.TempDir(), "secret")
		require.NoError(t, os.WriteFile(file, secret, 0o600))
	}
	m = member.Start(t, zueserver.MemberOptions{Join: true, Self: id, SecretFile: file})
	return m.Addr().String(), m
}

// A single server gets two nodes, one of them is replaced, and both are removed. Each command can be repeated.
func TestAddReplaceRemove(t *testing.T) {
	t.Parallel()
	port, first := startServer(t, "a", "b")
	second, _ := startNewNode(t, 2)
	third, gone := startNewNode(t, 3)
	cluster := func(command string, args ...string) result {
		t.Helper()
		return runCommand(t.Context(), nil,
			append([]string{"cluster", command, "--nodes", "127.0.0.1:" + port}, args...)...)
	}
	for range 2 {
		got := cluster("add", "2", second, "--force")
		require.Equal(t, ok("node 2 has joined, and has all records. It becomes a voter together with the next node that you add, "+
			"because 2 voters tolerate no more failures than 1\n"), got)
	}
	for range 2 {
		require.Equal(t, ok("node 3 has joined; voters: 1, 2, 3\n"), cluster("add", "3", third, "--force"))
	}
	require.Equal(t, ok(`{"node":2,"voter":true,"voters":[1,2,3]}`+"\n"), cluster("add", "2", second, "--json"))

	fresh, m := startNewNode(t, 3)
	got := cluster("add", "3", fresh)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr,
		"node 3 is in the cluster already, at "+third+": choose another number, or use \"cluster replace\"")
	got = cluster("replace", "3", fresh)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "node 3 still runs at "+third+": stop it first")
	require.NoError(t, gone.Stop(t.Context()))
	for range 2 {
		require.Equal(t, ok("node 3 has joined; voters: 1, 2, 3\n"), cluster("replace", "3", fresh))
	}
	require.Equal(t, []uint16{1, 2, 3}, m.Status().Cluster.Voters)
	require.EqualValues(t, 2, m.Status().CommittedOffset)

	require.Equal(t, ok("removed: 2, 3. Stop these nodes, if they are running\n"), cluster("remove", "2", "3"))
	require.Equal(t, ok("not in the cluster: 2, 3\n"), cluster("remove", "2", "3"))
	require.Equal(t, "standalone", first.Status().Role)
}

// The node with the lowest number is replaced while it does not respond.
func TestReplaceFirstNode(t *testing.T) {
	t.Parallel()
	port, first := startServer(t, "a")
	second, _ := startNewNode(t, 2)
	third, _ := startNewNode(t, 3)
	require.Equal(t, exitOK,
		runCommand(t.Context(), nil, "cluster", "add", "--force", "--nodes", "127.0.0.1:"+port, "2", second).code)
	require.Equal(t, exitOK,
		runCommand(t.Context(), nil, "cluster", "add", "--force", "--nodes", "127.0.0.1:"+port, "3", third).code)
	require.NoError(t, first.Stop(t.Context()))
	fresh, _ := startNewNode(t, 1)
	require.Equal(t, ok("node 1 has joined; voters: 1, 2, 3\n"),
		runCommand(t.Context(), nil, "cluster", "replace", "--nodes", second, "1", fresh))
}

// The commands say why a node cannot join.
func TestAddFails(t *testing.T) {
	t.Parallel()
	port, first := startServer(t, "a")
	other, _ := startServer(t, "b")
	second, _ := startNewNode(t, 2)
	for _, c := range []struct{ command, id, address, want string }{
		{"add", "2", "127.0.0.1:1", "no server responds at 127.0.0.1:1: start it there with zue-server --join 2 1 <data_dir>; it accepts connections from other machines only with --listen"},
		{"add", "1", "127.0.0.1:" + other, "node 1 is in the cluster already"},
		{"add", "2", "127.0.0.1:" + other, "is a single server with another log: stop it, move its data directory away, and start it with zue-server --join 2 " + other},
		{"add", "3", second, "the server at " + second + " is node 2: check the address"},
		{"replace", "2", second, "node 2 is not in the cluster: use \"cluster add\" for a new node"},
	} {
		got := runCommand(t.Context(), nil, "cluster", c.command, "--nodes", "127.0.0.1:"+port, c.id, c.address)
		require.Equal(t, exitFailed, got.code, c)
		require.Contains(t, got.stderr, c.want)
	}
	require.Equal(t, "standalone", first.Status().Role, fmt.Sprintf("%+v", first.Status().Cluster))

	secret, _ := startNewNode(t, 2, []byte("secret")...)
	got := runCommand(t.Context(), nil, "cluster", "add", "--force", "--nodes", "127.0.0.1:"+port, "2", secret,
		"--timeout", "2s")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "cannot join as node 2: node 2 has a cluster secret, but this node has none")
	require.Equal(t, "standalone", first.Status().Role, "the node was not added")

	got = runCommand(t.Context(), nil, "cluster", "add", "--force", "--nodes", "127.0.0.1:"+port, "2",
		forwardOnce(t, second), "--timeout", "2s")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "node 2 has not joined")
}

// forwardOnce returns an address at which only the first connection reaches target.
func forwardOnce(t *testing.T, target string) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server, err := net.Dial("tcp", target)
	require.NoError(t, err)
	t.Cleanup(func() { l.Close(); server.Close() })
	go func() {
		for first := true; ; first = false {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			if first {
				go io.Copy(conn, server)
				io.Copy(server, conn)
			}
			conn.Close()
		}
	}()
	return l.Addr().String()
}

// The command gives up if the cluster stops while it waits for the new node.
func TestAddGivesUpWithoutCluster(t *testing.T) {
	t.Parallel()
	port, first := startServer(t, "a")
	second, _ := startNewNode(t, 2)
	neverJoins := forwardOnce(t, second)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ended := make(chan result, 1)
	go func() {
		ended <- runCommand(ctx, nil, "cluster", "add", "--force", "--nodes", "127.0.0.1:"+port, "2", neverJoins,
			"--timeout", "2s")
	}()
	require.Eventually(t, func() bool { return len(first.Status().Cluster.Nodes) == 2 }, time.Minute, time.Millisecond)
	require.NoError(t, first.Stop(t.Context()))
	require.Equal(t, exitFailed, (<-ended).code)
	require.NoError(t, ctx.Err(), "the command has waited for ever")
}

func TestAddRefusesWhileMemberWouldBootstrap(t *testing.T) {
	t.Parallel()
	const risk = "node 1 would start a new, empty cluster if it lost its disk: restart it with --join 1"
	for _, force := range []bool{false, true} {
		dir := t.TempDir()
		_, first := startServerIn(t, dir)
		second, _ := startNewNode(t, 2)
		run := func(args ...string) result {
			return runCommand(t.Context(), nil, append(args, "--nodes", first.Addr().String())...)
		}
		require.NotContains(t, run("doctor").stdout, risk)
		got := run("cluster", "add", "2", second)
		require.Equal(t, exitFailed, got.code)
		require.Contains(t, got.stderr, risk)
		require.Len(t, first.Status().Cluster.Nodes, 1)

		if force {
			require.Equal(t, exitOK, run("cluster", "add", "2", second, "--force").code)
			require.Contains(t, run("doctor").stdout, risk)
			continue
		}
		require.NoError(t, first.Stop(t.Context()))
		first = member.Start(t, zueserver.MemberOptions{Dir: dir, Join: true, Self: 1})
		require.Equal(t, exitOK, run("cluster", "add", "2", second).code)
		require.NotContains(t, run("doctor").stdout, risk)
	}
}

// Only the command can find out that a node runs although the leader cannot reach it.
func TestReplaceRefusesANodeThatIsCutOff(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t, "a")
	o := zueserver.MemberOptions{Join: true, Self: 2, Dir: t.TempDir()}
	second := member.Start(t, o)
	cutOff := second.Addr().String()
	require.Equal(t, exitOK,
		runCommand(t.Context(), nil, "cluster", "add", "--force", "--nodes", "127.0.0.1:"+port, "2", cutOff).code)
	require.NoError(t, second.Stop(t.Context()))

	o.SecretFile = filepath.Join(t.TempDir(), "secret") // which the leader does not have
	require.NoError(t, os.WriteFile(o.SecretFile, []byte("secret"), 0o600))
	l, err := net.Listen("tcp", cutOff)
	require.NoError(t, err)
	o.Listener = l.(zueserver.Listener)
	member.Start(t, o)

	fresh, _ := startNewNode(t, 2)
	got := runCommand(t.Context(), nil, "cluster", "replace", "--nodes", "127.0.0.1:"+port, "2", fresh)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "node 2 still runs at "+cutOff)
}
