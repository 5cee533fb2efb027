package server_test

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
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

func stopNodes(nodes ...*servertest.Node) {
	for _, n := range nodes {
		n.Shutdown()
	}
}

func startNodes(nodes ...*servertest.Node) {
	for _, n := range nodes {
		n.Start()
	}
}

// startEmpty starts stopped nodes with new directories.
func startEmpty(nodes ...*servertest.Node) {
	for _, n := range nodes {
		n.Dir = n.T.TempDir()
		n.Start()
	}
}

func awaitNodeWarning(n *servertest.Node, text string) {
	n.T.Helper()
	n.Eventually("a warning with "+text, func() error {
		if all := strings.Join(n.Status().Warnings, "\n"); !strings.Contains(all, text) {
			return errors.New(all)
		}
		return nil
	})
}

// requireSuperseded waits until the node has ended, and checks that it does not start again.
func requireSuperseded(n *servertest.Node) {
	n.T.Helper()
	require.ErrorIs(n.T, awaitEnd(n), server.ErrSuperseded)
	_, err := server.StartMember(n.Options(n.Listen()))
	require.ErrorIs(n.T, err, server.ErrSuperseded)
	require.ErrorContains(n.T, err, "zue-server rejoin "+n.Dir)
}

// rejoin resolves the refusal, starts the node, and returns the directory with its former log.
func rejoin(n *servertest.Node) string {
	old, err := server.Rejoin(n.Dir)
	require.NoError(n.T, err)
	n.Start()
	return old
}

// requireNotSuperseded checks that the node has not accepted a testimony. A node saves its refusal before it responds
// to the dialer.
func requireNotSuperseded(n *servertest.Node) {
	n.T.Helper()
	require.NoError(n.T, cluster.CheckSuperseded(n.Dir))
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
			c := servertest.NewServers(t, t.TempDir(), 3)
			first, lost := c.Nodes[0], c.Nodes[test.index]
			require.NoError(t, servertest.Connect(t, first.Address, servertest.WithKey(t, first.Dir, nil)).
				AddUser(t.Context(), "root", servertest.PasswordOf("root")))
			secret := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
			c.ChangeOptions(func(o *server.MemberOptions) { o.SecretFile = secret })
			if test.tls {
				ca := servertest.NewCA(t)
				files := ca.Files(t.TempDir(), ca.Issue(true, time.Hour))
				c.ChangeOptions(func(o *server.MemberOptions) { o.TLS = files })
			}
			stopNodes(c.Nodes...)
			startNodes(c.Nodes...)
			c.Grow()
			end := first.Status().EndOffset

			lost.Shutdown()
			c.ChangeOptions(func(o *server.MemberOptions) { o.Join = false })
			if test.forgetsSecret {
				c.ChangeOptions(func(o *server.MemberOptions) { o.SecretFile = "" })
			}
			startEmpty(lost)
			requireSuperseded(lost)

			c.ChangeOptions(func(o *server.MemberOptions) { o.SecretFile = secret })
			rejoin(lost)
			c.AwaitWhole(end)
			require.True(t, lost.Instance().Users.AuthRequired())
		})
	}
}

func TestSupersededNodeKeepsWhatItAcknowledged(t *testing.T) {
	t.Parallel()
	for _, disk := range []string{"empty", "snapshot of the single server", "snapshot with a learner"} {
		t.Run(disk, func(t *testing.T) {
			t.Parallel()
			c := servertest.NewServers(t, t.TempDir(), 3)
			first, replacement := c.Nodes[0], t.TempDir()
			first.Dial().Append("of the cluster")
			if disk == "snapshot with a learner" {
				first.Add(c.Nodes[1])
				awaitNodeWarning(c.Nodes[1], "does not vote yet")
			}
			if disk != "empty" {
				first.Shutdown()
				require.NoError(t, os.CopyFS(replacement, os.DirFS(first.Dir)))
				first.Start()
				c.Eventually("a ready server", first.Ready)
			}
			c.Grow()
			stopNodes(c.Nodes...)

			first.Dir = replacement
			first.Start()
			open := first.Dial()
			offset := open.Append("meanwhile")
			startNodes(c.Nodes[1:]...)
			requireSuperseded(first)
			_, err := open.Conn.Read(make([]byte, 1))
			require.Error(t, err)
			require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
			if disk != "empty" {
				require.ErrorContains(t, server.StaySeparate(first.Dir), "zue-server restore")
			}

			old := rejoin(first)
			c.AwaitWhole(1)
			require.Equal(t, "of the cluster", first.Dial().Value(0))
			src, err := rebuild.Open(t.Context(), old, rebuild.Options{Copy: true})
			require.NoError(t, err)
			defer src.Close()
			restored := t.TempDir()
			_, err = src.Install(t.Context(), restored)
			require.NoError(t, err)
			require.Equal(t, "meanwhile", servertest.NewServers(t, restored, 1).Nodes[0].Dial().Value(offset))
		})
	}
}

// All nodes start while their volumes are not mounted. When one volume is back, both clusters dial each other.
func TestOnlyTheLaterClusterStops(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitPeersSeen()
	original := c.Nodes[0]
	volume := original.Dir
	stopNodes(c.Nodes...)
	startEmpty(c.Nodes...)
	c.AwaitPeersSeen()
	original.Shutdown()
	original.Dir = volume
	original.Start()
	for _, n := range c.Nodes[1:] {
		requireSuperseded(n)
		require.NoError(t, server.StaySeparate(n.Dir))
		n.Start()
		awaitNodeWarning(n, "belongs to cluster")
	}
	awaitNodeWarning(original, "belongs to cluster")
	for _, n := range c.Nodes {
		requireNotSuperseded(n)
	}
}

func TestOldNodeCannotStopRecoveredCluster(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	c.AwaitPeersSeen()
	stopNodes(c.Nodes...)
	survivor, stale := c.Nodes[0], c.Nodes[1]
	src, err := rebuild.Open(t.Context(), survivor.Dir, rebuild.Options{})
	require.NoError(t, err)
	defer src.Close()
	_, err = src.Replace(t.Context(), survivor.Dir, rebuild.OldPath(vfs.OS{}, survivor.Dir, "before", time.Now()))
	require.NoError(t, err)
	startNodes(survivor, stale)
	awaitNodeWarning(stale, "belongs to cluster")
	requireNotSuperseded(survivor)
}

func TestMistypedAddressCannotStopAnotherServer(t *testing.T) {
	t.Parallel()
	c := servertest.NewServers(t, t.TempDir(), 3)
	c.Grow()
	c.Nodes[0].Shutdown()
	other := servertest.NewServers(t, t.TempDir(), 1).Nodes[0]
	led := c.Leader()
	require.NoError(t, servertest.Connect(t, led.Address, client.Options{}).AddNode(t.Context(),
		api.NewNode{Node: 1, Address: other.Address, Replace: true}))
	awaitNodeWarning(led, "belongs to cluster")
	requireNotSuperseded(other)
}

func TestStrangerCannotStopProtectedServer(t *testing.T) {
	t.Parallel()
	withUsers := servertest.NewServers(t, t.TempDir(), 1).Nodes[0]
	require.NoError(t, servertest.Connect(t, withUsers.Address, servertest.WithKey(t, withUsers.Dir, nil)).
		AddUser(t.Context(), "root", servertest.PasswordOf("root")))
	secret := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	withSecret := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.SecretFile = secret }).Nodes[0]
	for _, n := range []*servertest.Node{withUsers, withSecret} {
		conn, err := net.Dial("tcp", n.Address)
		require.NoError(t, err)
		defer conn.Close()
		hello := wire.PeerHello{
			Version: wire.PeerVersion, From: 2, To: 1, Cluster: 7, KnownSince: 1, Nonce: make([]byte, wire.MinNonce),
		}
		_, err = wire.Exchange(conn, hello.AppendTo(nil), wire.TypePeerChallenge)
		require.NoError(t, err)
		_, err = wire.Exchange(conn, wire.PeerProof{}.AppendTo(nil), wire.TypePeerWelcome)
		require.ErrorContains(t, err, "secret")
		requireNotSuperseded(n)
	}
}

func TestWipedMajoritySaysWhatToDo(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	stopNodes(c.Nodes...)
	c.Nodes[2].Start()
	startEmpty(c.Nodes[:2]...)
	for _, n := range c.Nodes[:2] {
		awaitNodeWarning(n, "zue-server recover")
		require.Error(t, n.Ready())
	}
}

func TestBucketOfEarlierClusterPreventsBootstrap(t *testing.T) {
	t.Parallel()
	b := bucket.Dir{Path: t.TempDir()}
	require.NoError(t, repository.WriteHead(t.Context(), b, 7, storage.Position{}))
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Backup.Bucket = b })
	requireRefusal := func() {
		for _, n := range c.Nodes {
			awaitNodeWarning(n, "zue-server restore")
			require.Equal(t, api.RoleWaiting, n.Status().Role)
			require.Error(t, n.Ready())
		}
		stopNodes(c.Nodes...)
	}
	requireRefusal()

	require.NoError(t, errors.Join(os.RemoveAll(b.Path), os.Mkdir(b.Path, 0o700))) // as if the share were not mounted
	startNodes(c.Nodes...)
	requireRefusal()

	for _, n := range c.Nodes {
		require.NoError(t, server.StaySeparate(n.Dir))
		n.Start()
	}
	c.AwaitWhole(0)
}

func TestWipedNodeRejoinsWhateverItsBucketSays(t *testing.T) {
	t.Parallel()
	b := bucket.Dir{Path: t.TempDir()}
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.Backup.Bucket = b })
	c.Leader().Dial().Append("a")
	c.Eventually("an owner of the bucket", func() error {
		if err := repository.CheckOwner(t.Context(), b, 0); !errors.Is(err, repository.ErrForeign) {
			return fmt.Errorf("the check has returned %v", err)
		}
		return nil
	})
	unusable := servertest.WriteFile(t, filepath.Join(t.TempDir(), "file"), "not a directory")
	for _, b.Path = range []string{b.Path, unusable} {
		c.AwaitWhole(1)
		n := c.Followers(c.Leader())[0]
		n.Shutdown()
		startEmpty(n)
		c.AwaitWhole(1)
		require.NotContains(t, fmt.Sprint(n.Status().Warnings), "new cluster")
		n.Shutdown()
		n.Start() // although its bucket may never have worked
	}
}

func TestNodeWithTheOnlyCopyRefusesAndKeepsIt(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	c.Leader().Dial().Append("on all nodes")
	c.AwaitWhole(1)
	stopNodes(c.Nodes...)
	keeper, rolledBack, snapshot := c.Nodes[0], c.Nodes[1], t.TempDir()
	require.NoError(t, os.CopyFS(snapshot, os.DirFS(rolledBack.Dir)))
	startNodes(keeper, rolledBack)
	c.Eventually("a ready node", keeper.Ready)
	offset := c.Leader().Dial().Append("the only copy")
	c.Eventually("a node that knows of the commit", func() error {
		if committed := keeper.Status().CommittedOffset; committed <= offset {
			return fmt.Errorf("committed offset %d", committed)
		}
		return nil
	})
	stopNodes(keeper, rolledBack)

	rolledBack.Dir = snapshot
	startNodes(c.Nodes[1:]...)
	c.Eventually("a ready node", rolledBack.Ready)
	c.Leader().Dial().Append("another history")
	keeper.Start()
	requireSuperseded(keeper)
	require.ErrorContains(t, cluster.CheckSuperseded(keeper.Dir),
		"the only copy of acknowledged records, from global offset")

	old := rejoin(keeper)
	c.AwaitWhole(2)
	require.Equal(t, "another history", keeper.Dial().Value(offset))
	src, err := rebuild.Open(t.Context(), old, rebuild.Options{Copy: true})
	require.NoError(t, err)
	defer src.Close()
	restored := t.TempDir()
	_, err = src.Install(t.Context(), restored)
	require.NoError(t, err)
	require.Equal(t, "the only copy", servertest.NewServers(t, restored, 1).Nodes[0].Dial().Value(offset))
}
