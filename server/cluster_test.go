package server_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func TestCluster(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	require.EqualValues(t, 0, p.Append("a"))
	require.Equal(t, servertest.Receipt{
		AppendedBatch: wire.AppendedBatch{First: 1, Count: 2}, Term: led.Status().Cluster.Term, Copies: 2,
	},
		upToTwoCopies(p.Batch(servertest.Encoded(batch.CodecZstd, "b", "c"))))

	m := servertest.Encoded(batch.CodecNone, "d")
	m.Conditional, m.EndOffset = true, 2
	p.SendBatch(m)
	require.Contains(t, p.Refused(wire.CodeOffsetMismatch), "it ends at offset 3")
	m.EndOffset = 3
	require.EqualValues(t, 3, p.Batch(m).First)
	m = servertest.Encoded(batch.CodecNone, "x")
	m.Checksum++
	p.SendBatch(m)
	require.Contains(t, p.Refused(wire.CodeInvalidMessage), "checksum")

	for _, n := range c.Nodes {
		q := n.Dial()
		require.EqualValues(t, 4, q.ReadIndex(), "a read index request waits until this node has the records")
		for i, want := range []string{"a", "b", "c", "d"} {
			require.Equal(t, want, q.Value(uint64(i)))
		}
		if n != led {
			b, err := wire.AppendRequest{Value: []byte("x")}.AppendTo(nil)
			require.NoError(t, err)
			_, err = q.Conn.Write(bytes.Repeat(b, 2))
			require.NoError(t, err)
			require.Equal(t, fmt.Sprintf("this node is not the leader: send the request to node %d at %s", led.ID,
				led.Address), q.Refused(wire.CodeNotLeader))
			q.Refused(wire.CodeNotLeader)
			q.Send(wire.ProducerRequest{})
			require.Contains(t, q.Refused(wire.CodeNotLeader), led.Address)

			// After a hello, refusals name the leader in a field.
			q.Hello()
			_, err = q.Conn.Write(b)
			require.NoError(t, err)
			require.Equal(t, led.Address, q.Refusal().Leader)
			q.Send(servertest.CallOf(api.AddNode, api.NewNode{Node: 9, Address: "127.0.0.1:1"}))
			require.Equal(t, led.Address, q.Refusal().Leader)
		}
		require.NotEmpty(t, q.Fetch(servertest.FetchOne{Offset: 2, MaxBytes: 1 << 20}).Data)
	}
	c.AwaitWhole(4)
}

// upToTwoCopies returns m with at most 2 copies, because the third copy may or may not be counted.
func upToTwoCopies(m servertest.Receipt) servertest.Receipt {
	m.Copies = min(m.Copies, 2)
	return m
}

func TestClusterProducers(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	a, b := p.Producer(), p.Producer()
	require.NotEqual(t, a, b)
	require.EqualValues(t, 0, p.Batch(servertest.Produced(a, 0, 0, "a", "b")).First)
	again := p.Batch(servertest.Produced(a, 0, 0, "a", "b"))
	require.True(t, again.Duplicate)
	require.EqualValues(t, 0, again.First)
	p.SendBatch(servertest.Produced(a, 0, 3, "x"))
	require.Contains(t, p.Refused(wire.CodeSequenceGap), "next sequence: 2")
	// Several batches of one producer are in flight.
	for i := range int32(5) {
		p.SendBatch(servertest.Produced(a, 0, 2+i, "c"))
	}
	for i := range uint64(5) {
		require.Equal(t, 2+i, p.Receipt().First)
	}
	// The next leader recognises duplicates, too.
	led.Shutdown()
	p = c.Leader().Dial()
	require.True(t, p.Batch(servertest.Produced(a, 0, 6, "c")).Duplicate)
	require.EqualValues(t, 7, p.Batch(servertest.Produced(a, 0, 7, "d")).First)
	led.Start()
	c.AwaitWhole(8)
}

// Several sessions pipeline records and batches. Each append is answered in order, and is in the log once.
func TestClusterPipelines(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes = 16 << 20
		// With the race detector on a busy machine, this load can occupy the leader for longer than the default
		// timeouts.
		o.Conf.ElectionTimeout = 30 * time.Second
		o.Conf.Timeout = servertest.Patience
		o.Conf.Heartbeat = 5 * time.Second
	})
	led := c.Leader()
	const sessions, requests = 6, 3000
	var seen sync.Map
	var all sync.WaitGroup
	for s := range sessions {
		p := led.Dial()
		require.NoError(t, p.Conn.SetDeadline(time.Now().Add(servertest.Patience)))
		all.Go(func() {
			var b []byte
			for i := range requests {
				if i%10 == 9 {
					b, _ = servertest.Encoded(batch.CodecNone, fmt.Sprintf("%d/%d", s, i),
						strings.Repeat("x", 500)).AppendTo(b)
				} else {
					b, _ = wire.AppendRequest{Value: fmt.Appendf(nil, "%d/%d", s, i)}.AppendTo(b)
				}
			}
			var sent sync.WaitGroup
			sent.Go(func() { _, _ = p.Conn.Write(b) })
			defer sent.Wait()
			last := int64(-1)
			for i := range requests {
				var offset uint64
				if i%10 == 9 {
					offset = p.Receipt().First
				} else {
					offset = p.Offset()
				}
				if int64(offset) <= last {
					t.Errorf("session %d, request %d: offset %d behind %d", s, i, offset, last)
				}
				last = int64(offset)
				if other, is := seen.LoadOrStore(offset, fmt.Sprintf("%d/%d", s, i)); is {
					t.Errorf("offset %d was also returned for %v", offset, other)
				}
			}
		})
	}
	all.Wait()
	end := uint64(sessions * (requests + requests/10))
	c.AwaitWhole(end)
	for _, n := range c.Nodes {
		q := n.Dial()
		seen.Range(func(offset, value any) bool {
			if offset.(uint64)%97 == 0 {
				require.Equal(t, value, q.Value(offset.(uint64)))
			}
			return true
		})
	}
}

// When the leader is stopped, another node becomes the leader, and appends succeed there.
func TestClusterStop(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	for i := range uint64(10) {
		require.Equal(t, i, p.Append("x"))
	}
	c.AwaitWhole(10)
	led.Shutdown()
	require.Contains(t, led.Log.String(), "leadership transferred")
	require.Contains(t, p.Refused(wire.CodeOverloaded), "this node is shutting down")
	next := c.Leader()
	require.NotSame(t, led, next)
	require.EqualValues(t, 10, next.Dial().Append("y"))
	led.Start()
	c.AwaitWhole(11)
	require.Equal(t, "y", led.Dial().Value(10))
}

// A node whose data directory was deleted joins again and gets all records.
func TestClusterWiped(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	p.Append("a")
	c.AwaitWhole(1)
	n := c.Followers(led)[0]
	before := n.Status().Cluster.Incarnation
	n.Shutdown()
	require.NoError(t, os.RemoveAll(n.Dir))
	p.Append("b")
	n.Start()
	c.AwaitWhole(2)
	require.NotEqual(t, before, n.Status().Cluster.Incarnation)
	require.Equal(t, "a", n.Dial().Value(0))
}

// If a node's log is too damaged to open, the node renames its data directory and joins again.
func TestClusterDamaged(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	for range 100 {
		p.Append(strings.Repeat("a", 100))
	}
	c.AwaitWhole(100)
	n := c.Followers(led)[0]
	n.Shutdown()
	damageHeader(t, n.Dir)
	n.Start()
	c.AwaitWhole(100)
	aside, err := filepath.Glob(n.Dir + "/old/damaged-*")
	require.NoError(t, err)
	require.Len(t, aside, 1)
	require.Contains(t, n.Log.String(), "moved_to="+aside[0])
	require.Contains(t, strings.Join(n.Status().Warnings, "\n"), aside[0])
	require.Equal(t, strings.Repeat("a", 100), n.Dial().Value(50))
}

// damageHeader overwrites the header of a segment, so that the log cannot be opened.
func damageHeader(t *testing.T, dir string) {
	t.Helper()
	f, err := os.OpenFile(servertest.Damage(t, dir), os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("garbage"), 0)
	require.NoError(t, errors.Join(err, f.Close()))
}

// A record is damaged on one node after another. Each node repairs it before readers get it.
func TestClusterRepairs(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	p := c.Leader().Dial()
	for range 100 {
		p.Append(strings.Repeat("a", 100))
	}
	c.AwaitWhole(100)
	for _, n := range c.Nodes {
		servertest.Damage(t, n.Dir)
		q := n.Dial()
		for i := range uint64(100) {
			require.Equal(t, strings.Repeat("a", 100), q.Value(i))
		}
		st := n.Status()
		require.EqualValues(t, 1, st.Cluster.Repaired, "%v", st.Warnings)
		require.Zero(t, st.Cluster.Damaged)
	}
}

// The only member of a cluster keeps its damaged log.
func TestOnlyMemberKeepsDamagedLog(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1)
	n := c.Leader()
	p := n.Dial()
	for range 100 {
		p.Append(strings.Repeat("a", 100))
	}
	n.Shutdown()
	damageHeader(t, n.Dir)
	_, err := server.StartMember(n.Options(n.Listen()))
	require.ErrorIs(t, err, storage.ErrCorrupt)
	require.ErrorContains(t, err, "zue-server salvage "+n.Dir)
	aside, err := filepath.Glob(n.Dir + "/old/damaged-*")
	require.NoError(t, err)
	require.Empty(t, aside)
}

// A node does not start with the data directory of another server.
func TestDataDirs(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 2)
	n := c.Leader()
	n.Dial().Append("a")
	cluster := n.Status().Cluster.ID
	n.Shutdown()
	o := n.Options(n.Listen())
	o.Self = 3 - n.ID
	_, err := server.StartMember(o)
	require.ErrorIs(t, err, server.ErrDataDir)
	require.ErrorContains(t, err,
		fmt.Sprintf("has the log of node %d of cluster %s, not of node %d", n.ID, cluster, o.Self))
	_, err = server.StartMember(server.MemberOptions{
		Dir: n.Dir, Listener: n.Listen().(server.Listener), Join: true, Self: 3 - n.ID,
	})
	require.ErrorIs(t, err, server.ErrDataDir)

	o = n.Options(n.Listen())
	o.Dir = t.TempDir()
	log, err := storage.Open(o.Dir, storage.Options{})
	require.NoError(t, err)
	_, err = log.Append(storage.Record{Value: []byte("a")})
	require.NoError(t, err)
	require.NoError(t, log.Close())
	_, err = server.StartMember(o)
	require.ErrorIs(t, err, server.ErrDataDir)
	require.ErrorContains(t, err, "start a single server with it, and add the other nodes")
	n.Start()
}

func TestClusterStatus(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	led.Dial().Append("a")
	c.AwaitWhole(1)
	for _, n := range c.Nodes {
		st := n.Status()
		require.Equal(t, led.Status().Cluster.ID, st.Cluster.ID)
		require.Len(t, st.Cluster.ID, 16)
		require.EqualValues(t, n.ID, st.Cluster.Node)
		require.Equal(t, n.Address, st.Cluster.Address)
		require.EqualValues(t, led.ID, st.Cluster.Leader)
		require.Equal(t, led.Address, st.Cluster.LeaderAddress)
		require.Equal(t, []uint16{1, 2, 3}, st.Cluster.Voters)
		require.Equal(t, 2, st.Cluster.Quorum)
		require.Equal(t, "an acknowledged record is on the disks of a majority of the nodes", st.SyncMeaning)
		require.Empty(t, st.Warnings)
		if n != led {
			require.Equal(t, "follower", st.Role)
			require.Empty(t, st.Cluster.Replicas)
		}
	}
	c.Eventually("reports", func() error {
		for _, r := range led.Status().Cluster.Replicas {
			if !r.InSync || r.Kind != "voter" || r.Lag == nil || *r.Lag != 0 || r.End != 1 || r.Committed != 1 {
				return fmt.Errorf("%+v", r)
			}
		}
		return nil
	})
	n := c.Followers(led)[0]
	n.Shutdown()
	c.Eventually("a replica out of sync", func() error {
		if st := led.Status(); st.Cluster.InSync != 2 || st.Cluster.InSyncChanges < 3 {
			return fmt.Errorf("%d are in sync, %d changes", st.Cluster.InSync, st.Cluster.InSyncChanges)
		}
		return nil
	})
	require.Contains(t, led.Log.String(), "replica is no longer in sync")
	other := c.Followers(led)[1]
	other.Shutdown()
	c.Eventually("a warning", func() error {
		st := led.Status()
		if w := strings.Join(st.Warnings, "\n"); !strings.Contains(w, "appends are refused") {
			return fmt.Errorf("%s: %q", st.Role, w)
		}
		return nil
	})
	n.Start()
	other.Start()
	c.AwaitWhole(1)
}

// A node that waits for the first start of its cluster names the missing nodes.
func TestWaitingCluster(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	for _, n := range c.Nodes {
		n.Shutdown()
		require.NoError(t, os.RemoveAll(n.Dir))
	}
	n := c.Nodes[1]
	n.Start()
	c.Eventually("the missing nodes", func() error {
		if st := n.Status(); st.Role != "waiting" || len(st.Cluster.Missing) != 2 {
			return fmt.Errorf("%+v", st.Cluster)
		}
		return nil
	})
	w := strings.Join(n.Status().Warnings, "\n")
	require.Contains(t, w, "node 1 at "+c.Nodes[0].Address+", node 3 at "+c.Nodes[2].Address)
	p := n.Dial()
	b, err := wire.AppendRequest{Value: []byte("x")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.Conn.Write(b)
	require.NoError(t, err)
	require.Contains(t, p.Refused(wire.CodeNotLeader), "knows no leader")
	c.Nodes[0].Start()
	c.Nodes[2].Start()
	c.AwaitWhole(0)
}

// The leader and the membership can be changed, and invalid changes are refused.
func TestManage(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3)
	led := c.Leader()
	p := led.Dial()
	p.Append("a")
	p.Append("b")
	c.AwaitWhole(2)
	var chains []api.LogHash
	for _, n := range c.Nodes {
		q := n.Dial()
		q.Send(servertest.CallOf(api.GetHash, api.GlobalOffset{Offset: 1}))
		m, err := api.GetHash.Result(q.Frame().Payload)
		require.NoError(t, err)
		require.EqualValues(t, 1, m.First)
		require.EqualValues(t, 2, m.Next)
		chains = append(chains, m)
		q.Send(servertest.CallOf(api.GetHash, api.GlobalOffset{Offset: 2}))
		q.Refused(wire.CodeInvalidOffset)
		if n != led {
			q.Send(servertest.CallOf(api.Transfer, api.NodeID{Node: uint16(n.ID)}))
			require.Contains(t, q.Refused(wire.CodeNotLeader), led.Address)
			q.Send(servertest.CallOf(api.AddNode, api.NewNode{Node: 4, Address: "127.0.0.1:1"}))
			require.Contains(t, q.Refused(wire.CodeNotLeader), led.Address)
		}
	}
	require.Equal(t, chains[0], chains[1])
	require.Equal(t, chains[0], chains[2])
	for address, want := range map[string]string{
		"":             "must be host:port",
		"h:0":          "the port must be a number from 1 to 65535",
		"0.0.0.0:9001": "other machines can reach it",
		led.Address:    fmt.Sprintf("%s is the address of node %d", led.Address, led.ID),
		"10.0.0.4:1": "node 4 at 10.0.0.4:1 cannot reach this server at " + led.Address +
			": name this server by an address that other machines can reach",
	} {
		p.Send(servertest.CallOf(api.AddNode, api.NewNode{Node: 4, Address: address}))
		require.Contains(t, p.Refused(wire.CodeChangeRefused), want)
	}
	p.Send(servertest.CallOf(api.Transfer, api.NodeID{Node: 9}))
	require.Contains(t, p.Refused(wire.CodeChangeRefused), "node 9 is not in the cluster")
	p.Send(servertest.CallOf(api.RemoveNodes, api.NodeIDs{Nodes: []uint16{9}}))
	require.Contains(t, p.Refused(wire.CodeChangeRefused), "it is not in the cluster")
	next := c.Followers(led)[1]
	p.Send(servertest.CallOf(api.Transfer, api.NodeID{Node: uint16(next.ID)}))
	m, err := api.Transfer.Result(p.Frame().Payload)
	require.NoError(t, err)
	require.EqualValues(t, next.ID, m.Node)
	c.Eventually("another leader", func() error {
		if st := next.Status(); st.Role != "leader" {
			return errors.New(st.Role)
		}
		return nil
	})
}

// A single server refuses to transfer leadership.
func TestSingleServerRefusesTransfer(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	p.Send(servertest.CallOf(api.Transfer, api.NodeID{}))
	require.Contains(t, p.Refused(wire.CodeChangeRefused), "the only node")
	servertest.SendHex(t, p.Conn, "0a000000 01 ffffffff 01000000 76")
	require.EqualValues(t, 0, p.Offset())
}

// BenchmarkClusterAppends measures one client with 1,024 appends of 100 B in flight, and three nodes in this process.
func BenchmarkClusterAppends(b *testing.B) {
	c := servertest.StartCluster(b, 3, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes, o.Conf.ElectionTimeout = 64<<20, 5*time.Second
	})
	conn := c.Leader().Dial().Conn
	require.NoError(b, conn.SetDeadline(time.Time{}))
	frame, err := wire.AppendRequest{Value: make([]byte, 100)}.AppendTo(nil)
	require.NoError(b, err)
	const inFlight = 1024
	b.ReportAllocs()
	b.ResetTimer()
	var sender sync.WaitGroup
	window := make(chan struct{}, inFlight)
	sender.Go(func() {
		out := bytes.Repeat(frame, inFlight)
		for n := b.N; n > 0; {
			window <- struct{}{}
			k := 1
			for k < min(n, inFlight) && len(window) < inFlight {
				window <- struct{}{}
				k++
			}
			if _, err := conn.Write(out[:k*len(frame)]); err != nil {
				b.Error(err)
				return
			}
			n -= k
		}
	})
	in := make([]byte, 13*inFlight)
	for n := b.N * 13; n > 0; {
		k, err := conn.Read(in[:min(n, len(in))])
		if err != nil {
			b.Fatal(err)
		}
		for range (n+12)/13 - (n-k+12)/13 {
			<-window
		}
		n -= k
	}
	sender.Wait()
	b.StopTimer()
	c.AwaitWhole(uint64(b.N))
}
