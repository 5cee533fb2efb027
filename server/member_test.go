package server_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/spelling"
)

// failing is a file system whose writes and syncs fail once fail was called.
type failing struct {
	vfs.OS
	err atomic.Pointer[error]
	// If at is not empty, only the first write that contains it fails.
	at string
}

func (f *failing) fail(err error) { f.err.Store(&err) }

func (f *failing) fault(p []byte) error {
	err := f.err.Load()
	if err == nil || f.at != "" && (!bytes.Contains(p, []byte(f.at)) || !f.err.CompareAndSwap(err, nil)) {
		return nil
	}
	return *err
}

// Create implements vfs.FS.
func (f *failing) Create(name string) (vfs.File, error) {
	file, err := f.OS.Create(name)
	return failingFile{file, f}, errors.Join(err, f.fault(nil))
}

// Open implements vfs.FS.
func (f *failing) Open(name string, writable bool) (vfs.File, error) {
	file, err := f.OS.Open(name, writable)
	if err != nil {
		return nil, err
	}
	return failingFile{file, f}, nil
}

type failingFile struct {
	vfs.File
	fs *failing
}

// WriteAt implements vfs.File.
func (f failingFile) WriteAt(p []byte, off int64) (int, error) {
	if err := f.fs.fault(p); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

// WriteSync implements vfs.File.
func (f failingFile) WriteSync(p []byte, off int64) error {
	if err := f.fs.fault(p); err != nil {
		return err
	}
	return f.File.WriteSync(p, off)
}

// Sync implements vfs.File.
func (f failingFile) Sync() error {
	return errors.Join(f.fs.fault(nil), f.File.Sync())
}

// awaitEnd waits until the member has ended, and returns its error.
func awaitEnd(n *servertest.Node) error {
	n.T.Helper()
	m := n.Member
	n.Member = nil
	select {
	case <-m.Done():
		return m.Err()
	case <-time.After(servertest.Patience):
		n.T.Fatal("the member is still running")
		return nil
	}
}

// The leader's disk fails: its node ends with the error, and another node becomes the leader. Only the append in flight
// may or may not be in the log.
func TestClusterDiskFails(t *testing.T) {
	t.Parallel()
	disks := map[int]*failing{}
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		if disks[int(o.Self)] == nil {
			disks[int(o.Self)] = &failing{}
		}
		o.Storage.FS = disks[int(o.Self)]
	})
	led := c.Leader()
	p := led.Dial()
	p.Append("a")
	c.AwaitWhole(1)
	disks[int(led.ID)].fail(syscall.EIO)
	b, err := wire.AppendRequest{Value: []byte("b")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.Conn.Write(b)
	require.NoError(t, err)
	p.Refused(wire.CodeQuorumFailed)
	err = awaitEnd(led)
	require.ErrorIs(t, err, syscall.EIO)
	require.ErrorContains(t, err, "check the disk and its free space")
	next := c.Leader()
	q := next.Dial()
	end := q.Append("c") + 1
	require.GreaterOrEqual(t, end, uint64(2))

	delete(disks, int(led.ID)) // a new disk
	led.Start()
	c.AwaitWhole(end)
}

// A running node finds damage that it cannot repair. It renames its data directory, and starts with an empty one on the
// same port.
func TestClusterDamagedWhileRunning(t *testing.T) {
	t.Parallel()
	disks := map[int]*failing{}
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		disks[int(o.Self)] = &failing{at: "damaged value"}
		o.Storage.FS = disks[int(o.Self)]
	})
	led := c.Leader()
	p := led.Dial()
	p.Append("a")
	c.AwaitWhole(1)
	n := c.Followers(led)[0]
	was := n.Status().Cluster.Incarnation
	disks[int(n.ID)].fail(fmt.Errorf("injected: %w", storage.ErrCorrupt))
	p.Append("damaged value")
	c.Eventually("renamed", func() error {
		aside, err := filepath.Glob(n.Dir + "/old/damaged-*")
		if len(aside) == 0 {
			return errors.Join(errors.New("not yet"), err)
		}
		return nil
	})
	c.Eventually("another incarnation", func() error {
		if is := n.Status().Cluster.Incarnation; is == was {
			return errors.New(is)
		}
		return nil
	})
	c.AwaitWhole(2)
	require.Equal(t, "damaged value", n.Dial().Value(1))
}

// A node with a wrong secret cannot connect to the others.
func TestClusterSecret(t *testing.T) {
	t.Parallel()
	secret := "one"
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.SecretFile = servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), secret)
	})
	led := c.Leader()
	led.Dial().Append("a")
	c.AwaitWhole(1)
	n := c.Followers(led)[0]
	n.Shutdown()
	secret = "another"
	n.Start()
	c.Eventually("a warning", func() error {
		if w := strings.Join(n.Status().Warnings, "\n"); !strings.Contains(w, "no connection to") || !strings.Contains(w, "secret") {
			return errors.New(w)
		}
		return nil
	})
	n.Shutdown()
	secret = "one"
	n.Start()
	c.AwaitWhole(1)
}

// In a new cluster, it does not matter which copies of the secret have a byte order mark.
func TestClusterSecretWithMark(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		saved := spelling.Saved("secret\n")[[]string{1: "clean", 2: "mark", 3: "utf-16le"}[o.Self]]
		o.SecretFile = servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), string(saved))
	})
	c.Leader().Dial().Append("a")
	c.AwaitWhole(1)
	for _, n := range c.Nodes {
		n.Shutdown()
	}
	for _, n := range c.Nodes {
		n.Start()
	}
	c.Leader().Dial().Append("b")
	c.AwaitWhole(2)
}

// If appends are not synced, a node whose machine was restarted keeps its incarnation if it was stopped in order.
func TestClusterUnsynced(t *testing.T) {
	t.Parallel()
	boots := map[int]string{1: "a", 2: "a", 3: "a"}
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.Storage.Sync = storage.SyncInterval(10 * time.Millisecond)
		o.SetBootID(boots[int(o.Self)])
	})
	led := c.Leader()
	p := led.Dial()
	require.Zero(t, p.Batch(servertest.Encoded(batch.CodecNone, "a")).Copies, "no copy is known to be on disk")
	c.AwaitWhole(1)
	st := led.Status()
	require.Contains(t, st.SyncMeaning, "in the memory of a majority of the nodes")
	require.Contains(t, strings.Join(st.Warnings, "\n"), "--sync is interval=10ms")
	n := c.Followers(led)[0]
	was := n.Status().Cluster.Incarnation
	n.Shutdown()
	boots[int(n.ID)] = "b"
	n.Start()
	c.AwaitWhole(1)
	require.Equal(t, was, n.Status().Cluster.Incarnation, "the node was stopped in order")
}

// The server compresses single records.
func TestClusterCompression(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.Storage.Compression = batch.CodecZstd })
	n := c.Leader()
	p := n.Dial()
	value := strings.Repeat("a", 100_000)
	require.Zero(t, p.Append(value))
	require.Equal(t, value, n.Dial().Value(0))
	require.Less(t, len(p.Fetch(servertest.FetchOne{MaxBytes: 1 << 20}).Data), 10_000)
}

// A leader that stops does not wait for an append longer than its context allows.
func TestClusterStopDoesNotWait(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.Conf.Quorum, o.Conf.Timeout, o.Conf.Heartbeat = 3, time.Hour, time.Minute
	})
	led := c.Leader()
	p := led.Dial()
	p.Append("a")
	c.AwaitWhole(1)
	c.Followers(led)[0].Shutdown()
	b, err := wire.AppendRequest{Value: []byte("b")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.Conn.Write(b)
	require.NoError(t, err)
	c.Eventually("an append in flight", func() error {
		if st := led.Status(); st.EndOffset != 2 {
			return fmt.Errorf("the log ends at %d", st.EndOffset)
		}
		return nil
	})
	m := led.Member
	led.Member = nil
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond) // too short to transfer leadership
	defer cancel()
	began := time.Now()
	require.NoError(t, m.Stop(ctx))
	if *harness.Measure {
		require.Less(t, time.Since(began), 15*time.Second)
	}
}

// Nodes can connect even if clients use all connections.
func TestNodesConnectDespiteMaxConnections(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Server.MaxConnections = 2 })
	led := c.Leader()
	a, b := led.Dial(), led.Dial()
	require.EqualValues(t, 0, a.Append("a"))
	require.EqualValues(t, 1, b.Append("b"))
	over := led.Dial()
	over.Send(wire.ReadRequest{})
	require.Contains(t, over.Refused(wire.CodeOverloaded), "2 connections")
	silent := led.Dial()
	require.Contains(t, silent.Refused(wire.CodeOverloaded), "2 connections")
	c.AwaitWhole(2)
	c.Eventually("two connections", func() error {
		if n := led.Status().Connections; n != 2 {
			return fmt.Errorf("there are %d", n)
		}
		return nil
	})
	n := c.Followers(led)[0]
	n.Shutdown()
	n.Start()
	c.AwaitWhole(2)
}

// A peer hello is refused unless it is the first frame.
func TestPeerHelloMustBeFirst(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1)
	n := c.Leader()
	p := n.Dial()
	p.Append("a")
	hello := wire.PeerHello{Version: wire.PeerVersion, From: 2, To: 1, Nonce: make([]byte, wire.MinNonce)}
	p.Send(hello)
	require.Contains(t, p.Refused(wire.CodeInvalidMessage), "must be the first frame")
	require.EqualValues(t, 1, p.Append("b"))
	p = n.Dial()
	p.Send(hello)
	require.Equal(t, wire.TypePeerChallenge, p.Frame().Type)
}

// Invalid options and data directories are rejected, and the listener is closed.
func TestStartMemberFails(t *testing.T) {
	t.Parallel()
	parsed, err := conf.Parse("cluster.conf", []byte("node 1 127.0.0.1 1 leader"))
	require.NoError(t, err)
	listen := func() server.Listener {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		return l.(server.Listener)
	}
	l := listen()
	_, err = server.StartMember(server.MemberOptions{Dir: t.TempDir(), Conf: parsed, Self: 2, Listener: l})
	require.ErrorContains(t, err, "node 2 is not in cluster.conf")
	_, err = l.Accept()
	require.ErrorIs(t, err, net.ErrClosed)
	_, err = server.StartMember(server.MemberOptions{
		Dir: t.TempDir(), Conf: parsed, Self: 1, Listener: listen(), Storage: storage.Options{SegmentBytes: 1},
	})
	require.ErrorContains(t, err, "segment size")
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	_, err = server.StartMember(server.MemberOptions{Dir: file, Conf: parsed, Self: 1, Listener: listen()})
	require.Error(t, err)
}

// The logs of all nodes are damaged. The nodes must not found a new, empty cluster; they wait for a node that has the
// records.
func TestAllLogsDamaged(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	for range 100 {
		p.Append(strings.Repeat("a", 100))
	}
	c.AwaitWhole(100)
	id := led.Status().Cluster.ID
	for _, n := range c.Nodes {
		n.Shutdown()
		damageHeader(t, n.Dir)
	}
	for _, n := range c.Nodes {
		n.Start()
	}
	c.Eventually("all joining", func() error {
		for _, n := range c.Nodes {
			if st := n.Status(); st.Role != "joining" || st.Cluster.ID != id || len(st.Warnings) < 2 {
				return fmt.Errorf("node %d is %s in %s: %q", n.ID, st.Role, st.Cluster.ID, st.Warnings)
			}
		}
		return nil
	})
}
