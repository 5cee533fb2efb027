package harness

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// Node is a zue-server process that a test can stop and restart. The fields may be changed while it is stopped.
type Node struct {
	ID     int
	Host   string
	Port   int
	Dir    string
	Conf   string // path of cluster.conf; if empty, the node does not bootstrap a cluster with others
	Flags  []string
	Launch func(*exec.Cmd) error // starts a command, on this host or on a simulated one
	Log    *Output               // the output of all its runs

	*Process // nil: not running
	t        testing.TB
}

// NewNode returns a node with a free port of 127.0.0.1 and a new data directory, and does not start it. When the test
// ends, the node is killed. If the test has failed, its log is shown.
func NewNode(t testing.TB, id int, flags ...string) *Node {
	t.Helper()
	n := &Node{
		ID: id, Host: "127.0.0.1", Port: FreePorts(t, 1)[0], Dir: filepath.Join(t.TempDir(), "data"), Flags: flags,
		Launch: (*exec.Cmd).Start, Log: &Output{}, t: t,
	}
	t.Cleanup(func() {
		n.Kill()
		if t.Failed() {
			t.Logf("log of node %d:\n%s", n.ID, n.Log)
		}
	})
	return n
}

// ClusterConf returns the lines of cluster.conf for nodes 1, 2, ... with these addresses. Node 1 leads first.
func ClusterConf(addresses ...string) string {
	conf, role := "", "leader"
	for i, address := range addresses {
		conf += fmt.Sprintf("node %d %s %s\n", i+1, strings.Replace(address, ":", " ", 1), role)
		role = "follower"
	}
	return conf
}

// Configure gives the node a cluster.conf with this text.
func (n *Node) Configure(conf string) {
	n.t.Helper()
	n.Conf = n.Dir + ".conf"
	require.NoError(n.t, os.WriteFile(n.Conf, []byte(conf), 0o600))
}

// Address returns "host:port".
func (n *Node) Address() string { return net.JoinHostPort(n.Host, strconv.Itoa(n.Port)) }

// Start starts the node unless it is running. wrapper is an optional command prefix, such as "env", "NAME=value".
func (n *Node) Start(wrapper ...string) {
	n.t.Helper()
	if n.Process != nil {
		return
	}
	args := slices.Concat(wrapper, []string{Server, strconv.Itoa(n.Port), n.Dir})
	if n.Conf != "" {
		args = append(args, n.Conf, strconv.Itoa(n.ID))
	}
	n.Process = start(n.t, exec.Command(args[0], append(args[1:], n.Flags...)...), n.Launch, n.Log)
}

// Kill ends the node with SIGKILL, if it is running.
func (n *Node) Kill() {
	if n.Process != nil {
		_ = n.End(syscall.SIGKILL) // its error says "killed"
		n.Process = nil
	}
}

// Stop stops the node gracefully.
func (n *Node) Stop() {
	n.t.Helper()
	err := n.End(syscall.SIGTERM)
	n.Process = nil
	require.NoError(n.t, err, "%s", n.Log)
}

// Wipe deletes the data of a node that is not running.
func (n *Node) Wipe() {
	n.t.Helper()
	require.Nil(n.t, n.Process)
	require.NoError(n.t, os.RemoveAll(n.Dir))
}

// CheckErased returns an error if text still occurs in a file of the node's data directory, not counting
// subdirectories. It also fails if the node renames a file during the search.
func (n *Node) CheckErased(text string) error {
	files, err := os.ReadDir(n.Dir)
	if err != nil {
		return err
	}
	for _, f := range files {
		if f.IsDir() { // subdirectories hold old logs that the node has replaced
			continue
		}
		b, err := os.ReadFile(filepath.Join(n.Dir, f.Name()))
		if err != nil {
			return err
		}
		if bytes.Contains(b, []byte(text)) {
			return fmt.Errorf("%s of node %d has %s", f.Name(), n.ID, text)
		}
	}
	return nil
}
