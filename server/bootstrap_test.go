package server

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// grow adds all other nodes to the first one, and waits until they are voters.
func (c *testCluster) grow() {
	first := c.nodes[0]
	for _, n := range c.nodes[1:] {
		system := first.instance().broker.System()
		_, err := broker.Call(&system, api.AddNode,
			api.NewNode{Node: uint16(n.id), Address: n.addr, Leader: first.addr, Force: true})
		require.NoError(c.t, err)
	}
	c.whole(first.Status().EndOffset)
	c.awaitPeersSeen()
}

// awaitPeersSeen waits until each node has saved the addresses of all others.
func (c *testCluster) awaitPeersSeen() {
	for _, n := range c.nodes {
		c.eventually("saved addresses", func() error {
			text, _ := os.ReadFile(filepath.Join(n.dir, cluster.PeersFile))
			if strings.Count(string(text), "127.0.0.1") != len(c.nodes)-1 {
				return fmt.Errorf("node %d has %q", n.id, text)
			}
			return nil
		})
	}
}

// changeOptions changes the options with which nodes start from now on.
func (c *testCluster) changeOptions(change func(*MemberOptions)) {
	before := c.tune
	c.tune = func(o *MemberOptions) {
		before(o)
		change(o)
	}
}

func stopNodes(nodes ...*testNode) {
	for _, n := range nodes {
		n.stop()
	}
}

func startNodes(nodes ...*testNode) {
	for _, n := range nodes {
		n.start()
	}
}

// startEmpty starts stopped nodes with new directories.
func startEmpty(nodes ...*testNode) {
	for _, n := range nodes {
		n.dir = n.t.TempDir()
		n.start()
	}
}

func (n *testNode) awaitWarning(text string) {
	n.t.Helper()
	n.eventually("a warning with "+text, func() error {
		if all := strings.Join(n.Status().Warnings, "\n"); !strings.Contains(all, text) {
			return errors.New(all)
		}
		return nil
	})
}

// requireSuperseded waits until the node has ended, and checks that it does not start again.
func (n *testNode) requireSuperseded() {
	n.t.Helper()
	require.ErrorIs(n.t, n.ended(), ErrSuperseded)
	_, err := StartMember(n.options(n.listen()))
	require.ErrorIs(n.t, err, ErrSuperseded)
	require.ErrorContains(n.t, err, "zue-server rejoin "+n.dir)
}

// rejoin resolves the refusal, starts the node, and returns the directory with its former log.
func (n *testNode) rejoin() string {
	old, err := Rejoin(n.dir)
	require.NoError(n.t, err)
	n.start()
	return old
}

// requireNotSuperseded checks that the node has not accepted a testimony. A node saves its refusal before it responds
// to the dialer.
func (n *testNode) requireNotSuperseded() {
	n.t.Helper()
	require.NoError(n.t, cluster.CheckSuperseded(n.dir))
}

func TestWipedNodeOfGrownClusterServesNobody(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		tls, forgetsSecret bool
		index              int
	}{
		"secret":                {},
		"TLS":                   {tls: true},
		"command has no secret": {forgetsSecret: true},
		"node 2 without --join": {index: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newServers(t, t.TempDir(), 3)
			first, lost := c.nodes[0], c.nodes[test.index]
			require.NoError(t, connect(t, first.addr, withKey(t, first.dir, nil)).AddUser(t.Context(), "root", passwordOf("root")))
			secret := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
			c.changeOptions(func(o *MemberOptions) { o.SecretFile = secret })
			if test.tls {
				ca := newCA(t)
				files := ca.files(t.TempDir(), ca.issue(true, time.Hour))
				c.changeOptions(func(o *MemberOptions) { o.TLS = files })
			}
			stopNodes(c.nodes...)
			startNodes(c.nodes...)
			c.grow()
			end := first.Status().EndOffset

			lost.stop()
			c.changeOptions(func(o *MemberOptions) { o.Join = false })
			if test.forgetsSecret {
				c.changeOptions(func(o *MemberOptions) { o.SecretFile = "" })
			}
			startEmpty(lost)
			lost.requireSuperseded()

			c.changeOptions(func(o *MemberOptions) { o.SecretFile = secret })
			lost.rejoin()
			c.whole(end)
			require.True(t, lost.instance().users.AuthRequired())
		})
	}
}

func TestSupersededNodeKeepsWhatItAcknowledged(t *testing.T) {
	t.Parallel()
	for _, disk := range []string{"empty", "snapshot of the single server", "snapshot with a learner"} {
		t.Run(disk, func(t *testing.T) {
			t.Parallel()
			c := newServers(t, t.TempDir(), 3)
			first, replacement := c.nodes[0], t.TempDir()
			first.dial().append("of the cluster")
			if disk == "snapshot with a learner" {
				first.add(c.nodes[1])
				c.nodes[1].awaitWarning("does not vote yet")
			}
			if disk != "empty" {
				first.stop()
				require.NoError(t, os.CopyFS(replacement, os.DirFS(first.dir)))
				first.start()
				c.eventually("a ready server", first.Ready)
			}
			c.grow()
			stopNodes(c.nodes...)

			first.dir = replacement
			first.start()
			open := first.dial()
			offset := open.append("meanwhile")
			startNodes(c.nodes[1:]...)
			first.requireSuperseded()
			_, err := open.c.Read(make([]byte, 1))
			require.Error(t, err)
			require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
			if disk != "empty" {
				require.ErrorContains(t, StaySeparate(first.dir), "zue-server restore")
			}

			old := first.rejoin()
			c.whole(1)
			require.Equal(t, "of the cluster", first.dial().value(0))
			src, err := rebuild.Open(t.Context(), old, rebuild.Options{Copy: true})
			require.NoError(t, err)
			defer src.Close()
			restored := t.TempDir()
			_, err = src.Install(t.Context(), restored)
			require.NoError(t, err)
			require.Equal(t, "meanwhile", newServers(t, restored, 1).nodes[0].dial().value(offset))
		})
	}
}

// All nodes start while their volumes are not mounted. When one volume is back, both clusters dial each other.
func TestOnlyTheLaterClusterStops(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.awaitPeersSeen()
	original := c.nodes[0]
	volume := original.dir
	stopNodes(c.nodes...)
	startEmpty(c.nodes...)
	c.awaitPeersSeen()
	original.stop()
	original.dir = volume
	original.start()
	for _, n := range c.nodes[1:] {
		n.requireSuperseded()
		require.NoError(t, StaySeparate(n.dir))
		n.start()
		n.awaitWarning("belongs to cluster")
	}
	original.awaitWarning("belongs to cluster")
	for _, n := range c.nodes {
		n.requireNotSuperseded()
	}
}

func TestOldNodeCannotStopRecoveredCluster(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	c.awaitPeersSeen()
	stopNodes(c.nodes...)
	survivor, stale := c.nodes[0], c.nodes[1]
	src, err := rebuild.Open(t.Context(), survivor.dir, rebuild.Options{})
	require.NoError(t, err)
	defer src.Close()
	_, err = src.Replace(t.Context(), survivor.dir, rebuild.OldPath(vfs.OS{}, survivor.dir, "before", time.Now()))
	require.NoError(t, err)
	startNodes(survivor, stale)
	stale.awaitWarning("belongs to cluster")
	survivor.requireNotSuperseded()
}

func TestMistypedAddressCannotStopAnotherServer(t *testing.T) {
	t.Parallel()
	c := newServers(t, t.TempDir(), 3)
	c.grow()
	c.nodes[0].stop()
	other := newServers(t, t.TempDir(), 1).nodes[0]
	led := c.leader()
	require.NoError(t, connect(t, led.addr, client.Options{}).AddNode(t.Context(), api.NewNode{Node: 1, Address: other.addr, Replace: true}))
	led.awaitWarning("belongs to cluster")
	other.requireNotSuperseded()
}

func TestStrangerCannotStopProtectedServer(t *testing.T) {
	t.Parallel()
	withUsers := newServers(t, t.TempDir(), 1).nodes[0]
	require.NoError(t, connect(t, withUsers.addr, withKey(t, withUsers.dir, nil)).AddUser(t.Context(), "root", passwordOf("root")))
	secret := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	withSecret := startCluster(t, 1, func(o *MemberOptions) { o.SecretFile = secret }).nodes[0]
	for _, n := range []*testNode{withUsers, withSecret} {
		conn, err := net.Dial("tcp", n.addr)
		require.NoError(t, err)
		defer conn.Close()
		hello := wire.PeerHello{
			Version: wire.PeerVersion, From: 2, To: 1, Cluster: 7, KnownSince: 1, Nonce: make([]byte, wire.MinNonce),
		}
		_, err = wire.Exchange(conn, hello.AppendTo(nil), wire.TypePeerChallenge)
		require.NoError(t, err)
		_, err = wire.Exchange(conn, wire.PeerProof{}.AppendTo(nil), wire.TypePeerWelcome)
		require.ErrorContains(t, err, "secret")
		n.requireNotSuperseded()
	}
}

func TestWipedMajoritySaysWhatToDo(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	stopNodes(c.nodes...)
	c.nodes[2].start()
	startEmpty(c.nodes[:2]...)
	for _, n := range c.nodes[:2] {
		n.awaitWarning("zue-server recover")
		require.Error(t, n.Ready())
	}
}

func TestBucketOfEarlierClusterPreventsBootstrap(t *testing.T) {
	t.Parallel()
	b := bucket.Dir{Path: t.TempDir()}
	require.NoError(t, repository.WriteHead(t.Context(), b, 7, storage.Position{}))
	c := startCluster(t, 3, func(o *MemberOptions) { o.Backup.Bucket = b })
	requireRefusal := func() {
		for _, n := range c.nodes {
			n.awaitWarning("zue-server restore")
			require.Equal(t, api.RoleWaiting, n.Status().Role)
			require.Error(t, n.Ready())
		}
		stopNodes(c.nodes...)
	}
	requireRefusal()

	require.NoError(t, errors.Join(os.RemoveAll(b.Path), os.Mkdir(b.Path, 0o700))) // as if the share were not mounted
	startNodes(c.nodes...)
	requireRefusal()

	for _, n := range c.nodes {
		require.NoError(t, StaySeparate(n.dir))
		n.start()
	}
	c.whole(0)
}

func TestWipedNodeRejoinsWhateverItsBucketSays(t *testing.T) {
	t.Parallel()
	b := bucket.Dir{Path: t.TempDir()}
	c := startCluster(t, 3, func(o *MemberOptions) { o.Backup.Bucket = b })
	c.leader().dial().append("a")
	c.eventually("an owner of the bucket", func() error {
		if err := repository.CheckOwner(t.Context(), b, 0); !errors.Is(err, repository.ErrForeign) {
			return fmt.Errorf("the check has returned %v", err)
		}
		return nil
	})
	unusable := writeFile(t, filepath.Join(t.TempDir(), "file"), "not a directory")
	for _, b.Path = range []string{b.Path, unusable} {
		c.whole(1)
		n := c.followers(c.leader())[0]
		n.stop()
		startEmpty(n)
		c.whole(1)
		require.NotContains(t, fmt.Sprint(n.Status().Warnings), "new cluster")
		n.stop()
		n.start() // although its bucket may never have worked
	}
}

func TestNodeWithTheOnlyCopyRefusesAndKeepsIt(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.whole(0)
	c.leader().dial().append("on all nodes")
	c.whole(1)
	stopNodes(c.nodes...)
	keeper, rolledBack, snapshot := c.nodes[0], c.nodes[1], t.TempDir()
	require.NoError(t, os.CopyFS(snapshot, os.DirFS(rolledBack.dir)))
	startNodes(keeper, rolledBack)
	c.eventually("a ready node", keeper.Ready)
	offset := c.leader().dial().append("the only copy")
	c.eventually("a node that knows of the commit", func() error {
		if committed := keeper.Status().CommittedOffset; committed <= offset {
			return fmt.Errorf("committed offset %d", committed)
		}
		return nil
	})
	stopNodes(keeper, rolledBack)

	rolledBack.dir = snapshot
	startNodes(c.nodes[1:]...)
	c.eventually("a ready node", rolledBack.Ready)
	c.leader().dial().append("another history")
	keeper.start()
	keeper.requireSuperseded()
	require.ErrorContains(t, cluster.CheckSuperseded(keeper.dir),
		"the only copy of acknowledged records, from global offset")

	old := keeper.rejoin()
	c.whole(2)
	require.Equal(t, "another history", keeper.dial().value(offset))
	src, err := rebuild.Open(t.Context(), old, rebuild.Options{Copy: true})
	require.NoError(t, err)
	defer src.Close()
	restored := t.TempDir()
	_, err = src.Install(t.Context(), restored)
	require.NoError(t, err)
	require.Equal(t, "the only copy", newServers(t, restored, 1).nodes[0].dial().value(offset))
}
