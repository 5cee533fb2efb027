package server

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
	"github.com/zue-log/zue/server/conf"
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

// ended waits until the member has ended, and returns its error.
func (n *testNode) ended() error {
	n.t.Helper()
	m := n.Member
	n.Member = nil
	select {
	case <-m.Done():
		return m.Err()
	case <-time.After(patience):
		n.t.Fatal("the member is still running")
		return nil
	}
}

// The leader's disk fails: its node ends with the error, and another node becomes the leader. Only the append in flight
// may or may not be in the log.
func TestClusterDiskFails(t *testing.T) {
	t.Parallel()
	disks := map[int]*failing{}
	c := startCluster(t, 3, func(o *MemberOptions) {
		if disks[int(o.Self)] == nil {
			disks[int(o.Self)] = &failing{}
		}
		o.Storage.FS = disks[int(o.Self)]
	})
	led := c.leader()
	p := led.dial()
	p.append("a")
	c.whole(1)
	disks[int(led.id)].fail(syscall.EIO)
	b, err := wire.AppendRequest{Value: []byte("b")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.c.Write(b)
	require.NoError(t, err)
	p.refused(wire.CodeQuorumFailed)
	err = led.ended()
	require.ErrorIs(t, err, syscall.EIO)
	require.ErrorContains(t, err, "check the disk and its free space")
	next := c.leader()
	q := next.dial()
	end := q.append("c") + 1
	require.GreaterOrEqual(t, end, uint64(2))

	delete(disks, int(led.id)) // a new disk
	led.start()
	c.whole(end)
}

// A running node finds damage that it cannot repair. It renames its data directory, and starts with an empty one on the
// same port.
func TestClusterDamagedWhileRunning(t *testing.T) {
	t.Parallel()
	disks := map[int]*failing{}
	c := startCluster(t, 3, func(o *MemberOptions) {
		disks[int(o.Self)] = &failing{at: "damaged value"}
		o.Storage.FS = disks[int(o.Self)]
	})
	led := c.leader()
	p := led.dial()
	p.append("a")
	c.whole(1)
	n := c.followers(led)[0]
	was := n.Status().Cluster.Incarnation
	disks[int(n.id)].fail(fmt.Errorf("injected: %w", storage.ErrCorrupt))
	p.append("damaged value")
	c.eventually("renamed", func() error {
		aside, err := filepath.Glob(n.dir + "/old/damaged-*")
		if len(aside) == 0 {
			return errors.Join(errors.New("not yet"), err)
		}
		return nil
	})
	c.eventually("another incarnation", func() error {
		if is := n.Status().Cluster.Incarnation; is == was {
			return errors.New(is)
		}
		return nil
	})
	c.whole(2)
	require.Equal(t, "damaged value", n.dial().value(1))
}

// A node with a wrong secret cannot connect to the others.
func TestClusterSecret(t *testing.T) {
	t.Parallel()
	secret := "one"
	c := startCluster(t, 3, func(o *MemberOptions) {
		o.SecretFile = writeFile(t, filepath.Join(t.TempDir(), "secret"), secret)
	})
	led := c.leader()
	led.dial().append("a")
	c.whole(1)
	n := c.followers(led)[0]
	n.stop()
	secret = "another"
	n.start()
	c.eventually("a warning", func() error {
		if w := strings.Join(n.Status().Warnings, "\n"); !strings.Contains(w, "no connection to") || !strings.Contains(w, "secret") {
			return errors.New(w)
		}
		return nil
	})
	n.stop()
	secret = "one"
	n.start()
	c.whole(1)
}

// In a new cluster, it does not matter which copies of the secret have a byte order mark.
func TestClusterSecretWithMark(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, func(o *MemberOptions) {
		saved := spelling.Saved("secret\n")[[]string{1: "clean", 2: "mark", 3: "utf-16le"}[o.Self]]
		o.SecretFile = writeFile(t, filepath.Join(t.TempDir(), "secret"), string(saved))
	})
	c.leader().dial().append("a")
	c.whole(1)
	for _, n := range c.nodes {
		n.stop()
	}
	for _, n := range c.nodes {
		n.start()
	}
	c.leader().dial().append("b")
	c.whole(2)
}

// If appends are not synced, a node whose machine was restarted keeps its incarnation if it was stopped in order.
func TestClusterUnsynced(t *testing.T) {
	t.Parallel()
	boots := map[int]string{1: "a", 2: "a", 3: "a"}
	c := startCluster(t, 3, func(o *MemberOptions) {
		o.Storage.Sync, o.test.bootID = storage.SyncInterval(10*time.Millisecond), boots[int(o.Self)]
	})
	led := c.leader()
	p := led.dial()
	require.Zero(t, p.batch(encoded(batch.CodecNone, "a")).Copies, "no copy is known to be on disk")
	c.whole(1)
	st := led.Status()
	require.Contains(t, st.SyncMeaning, "in the memory of a majority of the nodes")
	require.Contains(t, strings.Join(st.Warnings, "\n"), "--sync is interval=10ms")
	n := c.followers(led)[0]
	was := n.Status().Cluster.Incarnation
	n.stop()
	boots[int(n.id)] = "b"
	n.start()
	c.whole(1)
	require.Equal(t, was, n.Status().Cluster.Incarnation, "the node was stopped in order")
}

// The server compresses single records.
func TestClusterCompression(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1, func(o *MemberOptions) { o.Storage.Compression = batch.CodecZstd })
	n := c.leader()
	p := n.dial()
	value := strings.Repeat("a", 100_000)
	require.Zero(t, p.append(value))
	require.Equal(t, value, n.dial().value(0))
	require.Less(t, len(p.fetch(fetchOne{MaxBytes: 1 << 20}).Data), 10_000)
}

// A leader that stops does not wait for an append longer than its context allows.
func TestClusterStopDoesNotWait(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, func(o *MemberOptions) {
		o.Conf.Quorum, o.Conf.Timeout, o.Conf.Heartbeat = 3, time.Hour, time.Minute
	})
	led := c.leader()
	p := led.dial()
	p.append("a")
	c.whole(1)
	c.followers(led)[0].stop()
	b, err := wire.AppendRequest{Value: []byte("b")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.c.Write(b)
	require.NoError(t, err)
	c.eventually("an append in flight", func() error {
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
	c := startCluster(t, 3, func(o *MemberOptions) { o.Server.MaxConnections = 2 })
	led := c.leader()
	a, b := led.dial(), led.dial()
	require.EqualValues(t, 0, a.append("a"))
	require.EqualValues(t, 1, b.append("b"))
	over := led.dial()
	over.send(wire.ReadRequest{})
	require.Contains(t, over.refused(wire.CodeOverloaded), "2 connections")
	silent := led.dial()
	require.Contains(t, silent.refused(wire.CodeOverloaded), "2 connections")
	c.whole(2)
	c.eventually("two connections", func() error {
		if n := led.Status().Connections; n != 2 {
			return fmt.Errorf("there are %d", n)
		}
		return nil
	})
	n := c.followers(led)[0]
	n.stop()
	n.start()
	c.whole(2)
}

// A peer hello is refused unless it is the first frame.
func TestPeerHelloMustBeFirst(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	n := c.leader()
	p := n.dial()
	p.append("a")
	hello := wire.PeerHello{Version: wire.PeerVersion, From: 2, To: 1, Nonce: make([]byte, wire.MinNonce)}
	p.send(hello)
	require.Contains(t, p.refused(wire.CodeInvalidMessage), "must be the first frame")
	require.EqualValues(t, 1, p.append("b"))
	p = n.dial()
	p.send(hello)
	require.Equal(t, wire.TypePeerChallenge, p.frame().Type)
}

// Invalid options and data directories are rejected, and the listener is closed.
func TestStartMemberFails(t *testing.T) {
	t.Parallel()
	parsed, err := conf.Parse("cluster.conf", []byte("node 1 127.0.0.1 1 leader"))
	require.NoError(t, err)
	listen := func() Listener {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		return l.(Listener)
	}
	l := listen()
	_, err = StartMember(MemberOptions{Dir: t.TempDir(), Conf: parsed, Self: 2, Listener: l})
	require.ErrorContains(t, err, "node 2 is not in cluster.conf")
	_, err = l.Accept()
	require.ErrorIs(t, err, net.ErrClosed)
	_, err = StartMember(MemberOptions{
		Dir: t.TempDir(), Conf: parsed, Self: 1, Listener: listen(), Storage: storage.Options{SegmentBytes: 1},
	})
	require.ErrorContains(t, err, "segment size")
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	_, err = StartMember(MemberOptions{Dir: file, Conf: parsed, Self: 1, Listener: listen()})
	require.Error(t, err)
}

// The logs of all nodes are damaged. The nodes must not found a new, empty cluster; they wait for a node that has the
// records.
func TestAllLogsDamaged(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	for range 100 {
		p.append(strings.Repeat("a", 100))
	}
	c.whole(100)
	id := led.Status().Cluster.ID
	for _, n := range c.nodes {
		n.stop()
		damageHeader(t, n.dir)
	}
	for _, n := range c.nodes {
		n.start()
	}
	c.eventually("all joining", func() error {
		for _, n := range c.nodes {
			if st := n.Status(); st.Role != "joining" || st.Cluster.ID != id || len(st.Warnings) < 2 {
				return fmt.Errorf("node %d is %s in %s: %q", n.id, st.Role, st.Cluster.ID, st.Warnings)
			}
		}
		return nil
	})
}
