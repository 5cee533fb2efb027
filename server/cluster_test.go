package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

const patience = harness.Timeout

// testCluster is a cluster in this process, on real files.
type testCluster struct {
	t     testing.TB
	conf  conf.Conf
	nodes []*testNode
	tune  func(*MemberOptions)
}

// testNode is a node of a testCluster. Member is nil while the node is stopped.
type testNode struct {
	*testCluster
	id   core.NodeID
	addr string
	dir  string
	log  *harness.Output
	*Member
}

// startCluster starts a cluster of n nodes.
func startCluster(t testing.TB, n int, tune ...func(*MemberOptions)) *testCluster {
	t.Helper()
	c := &testCluster{t: t, tune: func(*MemberOptions) {}}
	if len(tune) > 0 {
		c.tune = tune[0]
	}
	var lines strings.Builder
	var listeners []net.Listener
	for i := range n {
		l := harness.Listen(t)
		listeners = append(listeners, l)
		role := "follower"
		if i == 0 {
			role = "leader"
		}
		fmt.Fprintf(&lines, "node %d 127.0.0.1 %d %s\n", i+1, l.Addr().(*net.TCPAddr).Port, role)
	}
	lines.WriteString("election_timeout 2000\nheartbeat 300\nmax_lag 1000000\n")
	var err error
	c.conf, err = conf.Parse("cluster.conf", []byte(lines.String()))
	require.NoError(t, err)
	for i, l := range listeners {
		node := &testNode{
			testCluster: c,
			id:          core.NodeID(i + 1),
			addr:        l.Addr().String(),
			dir:         filepath.Join(t.TempDir(), "data"),
			log:         &harness.Output{},
		}
		c.nodes = append(c.nodes, node)
		node.startOn(l)
	}
	t.Cleanup(func() {
		for _, node := range c.nodes {
			if node.Member != nil {
				node.stop()
			}
			if t.Failed() {
				t.Logf("log of node %d:\n%s", node.id, node.log)
			}
		}
	})
	return c
}

func (n *testNode) options(l net.Listener) MemberOptions {
	logger := slog.New(slog.NewTextHandler(n.log, nil))
	o := MemberOptions{
		Dir: n.dir, Conf: n.conf, Self: n.id, Listener: l.(Listener),
		Storage: storage.Options{SegmentBytes: 1 << 20, Logger: logger},
	}
	n.tune(&o)
	tuneBroker := o.test.tune
	o.test.tune = func(b *broker.Options) {
		b.AuditInterval = 0 // so that the log grows only when the test causes it
		if tuneBroker != nil {
			tuneBroker(b)
		}
	}
	return o
}

func (n *testNode) startOn(l net.Listener) {
	n.t.Helper()
	var err error
	n.Member, err = StartMember(n.options(l))
	require.NoError(n.t, err)
}

// start starts a node that was stopped.
func (n *testNode) start() {
	n.t.Helper()
	n.startOn(n.listen())
}

func (n *testNode) listen() net.Listener {
	n.t.Helper()
	l, err := net.Listen("tcp", n.addr)
	require.NoError(n.t, err)
	return l
}

// stop stops a node in order.
func (n *testNode) stop() {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	m := n.Member
	n.Member = nil
	require.NoError(n.t, m.Stop(ctx))
}

func (n *testNode) dial() *peer { return newPeer(n.t, n.addr) }

// eventually waits until holds returns nil.
func (c *testCluster) eventually(what string, holds func() error) {
	c.t.Helper()
	for deadline := time.Now().Add(patience); ; <-time.After(5 * time.Millisecond) {
		err := holds()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("%s: not within %v: %v", what, patience, err)
		}
	}
}

// leader waits until all nodes that are up agree on a leader.
func (c *testCluster) leader() (led *testNode) {
	c.t.Helper()
	c.eventually("a leader", func() error {
		led = nil
		for _, n := range c.nodes {
			if n.Member == nil {
				continue
			}
			st := n.Status()
			if id := st.Cluster.Leader; id == 0 || led != nil && core.NodeID(id) != led.id {
				return fmt.Errorf("node %d says that %d leads", n.id, id)
			}
			led = c.nodes[st.Cluster.Leader-1]
		}
		if led.Member == nil || led.Status().Role != "leader" && len(c.nodes) > 1 {
			return errors.New("the node no longer leads")
		}
		return nil
	})
	return led
}

// whole waits until all nodes are voters and in sync, and have committed all records before end.
func (c *testCluster) whole(end uint64) {
	c.t.Helper()
	c.eventually("all nodes up to date", func() error {
		leaders := 0
		for _, n := range c.nodes {
			st := n.Status()
			if st.CommittedOffset != end || len(st.Cluster.Voters) != len(c.nodes) || st.Cluster.Changing || len(st.Cluster.Learners) > 0 {
				return fmt.Errorf("node %d: %s, committed %d, not %d; voters %v", n.id, st.Role, st.CommittedOffset,
					end, st.Cluster.Voters)
			}
			if st.Role == "leader" || st.Role == "standalone" {
				leaders++
				if st.Cluster.InSync != len(c.nodes) {
					return fmt.Errorf("%d are in sync", st.Cluster.InSync)
				}
			}
		}
		if leaders != 1 {
			return fmt.Errorf("%d lead", leaders)
		}
		return nil
	})
}

// followers returns the other nodes.
func (c *testCluster) followers(led *testNode) (f []*testNode) {
	for _, n := range c.nodes {
		if n != led {
			f = append(f, n)
		}
	}
	return f
}

// append appends a record, and returns its offset.
func (p *peer) append(value string) uint64 {
	p.t.Helper()
	b, err := wire.AppendRequest{Value: []byte(value)}.AppendTo(nil)
	require.NoError(p.t, err)
	_, err = p.c.Write(b)
	require.NoError(p.t, err)
	return p.offset()
}

// offset reads an append response.
func (p *peer) offset() uint64 {
	p.t.Helper()
	f := p.frame()
	if f.Type == wire.TypeError {
		e, _ := wire.ParseError(f.Payload)
		p.t.Fatal(e)
	}
	m, err := wire.Parse[wire.AppendResponse](f.Payload)
	require.NoError(p.t, err)
	return m.Offset
}

// value reads the value at an offset.
func (p *peer) value(offset uint64) string {
	p.t.Helper()
	p.send(wire.ReadRequest{Offset: offset})
	f := p.frame()
	require.Equal(p.t, wire.TypeReadResponse, f.Type, "%q", f.Payload)
	m, err := wire.Parse[wire.ReadResponse](f.Payload)
	require.NoError(p.t, err)
	return string(m.Value)
}

// readIndex returns the end offset of a read index response.
func (p *peer) readIndex() uint64 {
	p.t.Helper()
	p.send(wire.ReadIndexRequest{})
	f := p.frame()
	require.Equal(p.t, wire.TypeReadIndexResponse, f.Type, "%q", f.Payload)
	m, err := wire.Parse[wire.ReadIndexResponse](f.Payload)
	require.NoError(p.t, err)
	return m.End
}

func TestCluster(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	require.EqualValues(t, 0, p.append("a"))
	require.Equal(t, receipt{wire.AppendedBatch{First: 1, Count: 2}, led.Status().Cluster.Term, 2},
		upToTwoCopies(p.batch(encoded(batch.CodecZstd, "b", "c"))))

	m := encoded(batch.CodecNone, "d")
	m.Conditional, m.EndOffset = true, 2
	p.sendBatch(m)
	require.Contains(t, p.refused(wire.CodeOffsetMismatch), "it ends at offset 3")
	m.EndOffset = 3
	require.EqualValues(t, 3, p.batch(m).First)
	m = encoded(batch.CodecNone, "x")
	m.Checksum++
	p.sendBatch(m)
	require.Contains(t, p.refused(wire.CodeInvalidMessage), "checksum")

	for _, n := range c.nodes {
		q := n.dial()
		require.EqualValues(t, 4, q.readIndex(), "a read index request waits until this node has the records")
		for i, want := range []string{"a", "b", "c", "d"} {
			require.Equal(t, want, q.value(uint64(i)))
		}
		if n != led {
			b, err := wire.AppendRequest{Value: []byte("x")}.AppendTo(nil)
			require.NoError(t, err)
			_, err = q.c.Write(bytes.Repeat(b, 2))
			require.NoError(t, err)
			require.Equal(t, fmt.Sprintf("this node is not the leader: send the request to node %d at %s", led.id, led.addr), q.refused(wire.CodeNotLeader))
			q.refused(wire.CodeNotLeader)
			q.send(wire.ProducerRequest{})
			require.Contains(t, q.refused(wire.CodeNotLeader), led.addr)

			// After a hello, refusals name the leader in a field.
			q.hello()
			_, err = q.c.Write(b)
			require.NoError(t, err)
			require.Equal(t, led.addr, q.refusal().Leader)
			q.send(callOf(api.AddNode, api.NewNode{Node: 9, Address: "127.0.0.1:1"}))
			require.Equal(t, led.addr, q.refusal().Leader)
		}
		require.NotEmpty(t, q.fetch(fetchOne{Offset: 2, MaxBytes: 1 << 20}).Data)
	}
	c.whole(4)
}

// upToTwoCopies returns m with at most 2 copies, because the third copy may or may not be counted.
func upToTwoCopies(m receipt) receipt {
	m.Copies = min(m.Copies, 2)
	return m
}

func TestClusterProducers(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	a, b := p.producer(), p.producer()
	require.NotEqual(t, a, b)
	require.EqualValues(t, 0, p.batch(produced(a, 0, 0, "a", "b")).First)
	again := p.batch(produced(a, 0, 0, "a", "b"))
	require.True(t, again.Duplicate)
	require.EqualValues(t, 0, again.First)
	p.sendBatch(produced(a, 0, 3, "x"))
	require.Contains(t, p.refused(wire.CodeSequenceGap), "next sequence: 2")
	// Several batches of one producer are in flight.
	for i := range int32(5) {
		p.sendBatch(produced(a, 0, 2+i, "c"))
	}
	for i := range uint64(5) {
		require.Equal(t, 2+i, p.receipt().First)
	}
	// The next leader recognises duplicates, too.
	led.stop()
	p = c.leader().dial()
	require.True(t, p.batch(produced(a, 0, 6, "c")).Duplicate)
	require.EqualValues(t, 7, p.batch(produced(a, 0, 7, "d")).First)
	led.start()
	c.whole(8)
}

// Several sessions pipeline records and batches. Each append is answered in order, and is in the log once.
func TestClusterPipelines(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, func(o *MemberOptions) {
		o.Storage.SegmentBytes = 16 << 20
		// With the race detector on a busy machine, this load can occupy the leader for longer than the default
		// timeouts.
		o.Conf.Static = true
		o.Conf.Timeout = patience
		o.Conf.Heartbeat = 5 * time.Second
	})
	led := c.leader()
	const sessions, requests = 6, 3000
	var seen sync.Map
	var all sync.WaitGroup
	for s := range sessions {
		p := led.dial()
		require.NoError(t, p.c.SetDeadline(time.Now().Add(patience)))
		all.Go(func() {
			var b []byte
			for i := range requests {
				if i%10 == 9 {
					b, _ = encoded(batch.CodecNone, fmt.Sprintf("%d/%d", s, i), strings.Repeat("x", 500)).AppendTo(b)
				} else {
					b, _ = wire.AppendRequest{Value: fmt.Appendf(nil, "%d/%d", s, i)}.AppendTo(b)
				}
			}
			var sent sync.WaitGroup
			sent.Go(func() { _, _ = p.c.Write(b) })
			defer sent.Wait()
			last := int64(-1)
			for i := range requests {
				var offset uint64
				if i%10 == 9 {
					offset = p.receipt().First
				} else {
					offset = p.offset()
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
	c.whole(end)
	for _, n := range c.nodes {
		q := n.dial()
		seen.Range(func(offset, value any) bool {
			if offset.(uint64)%97 == 0 {
				require.Equal(t, value, q.value(offset.(uint64)))
			}
			return true
		})
	}
}

// When the leader is stopped, another node becomes the leader, and appends succeed there.
func TestClusterStop(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	for i := range uint64(10) {
		require.Equal(t, i, p.append("x"))
	}
	c.whole(10)
	led.stop()
	require.Contains(t, led.log.String(), "leadership transferred")
	require.Contains(t, p.refused(wire.CodeOverloaded), "this node is shutting down")
	next := c.leader()
	require.NotSame(t, led, next)
	require.EqualValues(t, 10, next.dial().append("y"))
	led.start()
	c.whole(11)
	require.Equal(t, "y", led.dial().value(10))
}

// A node whose data directory was deleted joins again and gets all records.
func TestClusterWiped(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	p.append("a")
	c.whole(1)
	n := c.followers(led)[0]
	before := n.Status().Cluster.Incarnation
	n.stop()
	require.NoError(t, os.RemoveAll(n.dir))
	p.append("b")
	n.start()
	c.whole(2)
	require.NotEqual(t, before, n.Status().Cluster.Incarnation)
	require.Equal(t, "a", n.dial().value(0))
}

// If a node's log is too damaged to open, the node renames its data directory and joins again.
func TestClusterDamaged(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	for range 100 {
		p.append(strings.Repeat("a", 100))
	}
	c.whole(100)
	n := c.followers(led)[0]
	n.stop()
	damageHeader(t, n.dir)
	n.start()
	c.whole(100)
	aside, err := filepath.Glob(n.dir + "/old/damaged-*")
	require.NoError(t, err)
	require.Len(t, aside, 1)
	require.Contains(t, n.log.String(), "moved_to="+aside[0])
	require.Contains(t, strings.Join(n.Status().Warnings, "\n"), aside[0])
	require.Equal(t, strings.Repeat("a", 100), n.dial().value(50))
}

// damage changes a byte of the oldest record that has 100 times an a, and returns the path of its segment.
func damage(t *testing.T, dir string) string {
	t.Helper()
	segments, err := filepath.Glob(filepath.Join(dir, "*.log"))
	require.NoError(t, err)
	for _, path := range segments {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		if at := bytes.Index(content, bytes.Repeat([]byte("a"), 100)); at >= 0 {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			require.NoError(t, err)
			_, err = f.WriteAt([]byte("b"), int64(at))
			require.NoError(t, err)
			require.NoError(t, f.Close())
			return path
		}
	}
	require.Fail(t, "no such record", segments)
	return ""
}

// damageHeader overwrites the header of a segment, so that the log cannot be opened.
func damageHeader(t *testing.T, dir string) {
	t.Helper()
	f, err := os.OpenFile(damage(t, dir), os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = f.WriteAt([]byte("garbage"), 0)
	require.NoError(t, errors.Join(err, f.Close()))
}

// A record is damaged on one node after another. Each node repairs it before readers get it.
func TestClusterRepairs(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	p := c.leader().dial()
	for range 100 {
		p.append(strings.Repeat("a", 100))
	}
	c.whole(100)
	for _, n := range c.nodes {
		damage(t, n.dir)
		q := n.dial()
		for i := range uint64(100) {
			require.Equal(t, strings.Repeat("a", 100), q.value(i))
		}
		st := n.Status()
		require.EqualValues(t, 1, st.Cluster.Repaired, "%v", st.Warnings)
		require.Zero(t, st.Cluster.Damaged)
	}
}

// The only member of a cluster keeps its damaged log.
func TestOnlyMemberKeepsDamagedLog(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	n := c.leader()
	p := n.dial()
	for range 100 {
		p.append(strings.Repeat("a", 100))
	}
	n.stop()
	damageHeader(t, n.dir)
	_, err := StartMember(n.options(n.listen()))
	require.ErrorIs(t, err, storage.ErrCorrupt)
	require.ErrorContains(t, err, "zue-server salvage "+n.dir)
	aside, err := filepath.Glob(n.dir + "/old/damaged-*")
	require.NoError(t, err)
	require.Empty(t, aside)
}

// A node does not start with the data directory of another server.
func TestDataDirs(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 2)
	n := c.leader()
	n.dial().append("a")
	cluster := n.Status().Cluster.ID
	n.stop()
	o := n.options(n.listen())
	o.Self = 3 - n.id
	_, err := StartMember(o)
	require.ErrorIs(t, err, ErrDataDir)
	require.ErrorContains(t, err,
		fmt.Sprintf("has the log of node %d of cluster %s, not of node %d", n.id, cluster, o.Self))
	_, err = StartMember(MemberOptions{Dir: n.dir, Listener: n.listen().(Listener), Join: true, Self: 3 - n.id})
	require.ErrorIs(t, err, ErrDataDir)

	o = n.options(n.listen())
	o.Dir = t.TempDir()
	log, err := storage.Open(o.Dir, storage.Options{})
	require.NoError(t, err)
	_, err = log.Append(storage.Record{Value: []byte("a")})
	require.NoError(t, err)
	require.NoError(t, log.Close())
	_, err = StartMember(o)
	require.ErrorIs(t, err, ErrDataDir)
	require.ErrorContains(t, err, "start a single server with it, and add the other nodes")
	n.start()
}

func TestClusterStatus(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	led.dial().append("a")
	c.whole(1)
	for _, n := range c.nodes {
		st := n.Status()
		require.Equal(t, led.Status().Cluster.ID, st.Cluster.ID)
		require.Len(t, st.Cluster.ID, 16)
		require.EqualValues(t, n.id, st.Cluster.Node)
		require.Equal(t, n.addr, st.Cluster.Address)
		require.EqualValues(t, led.id, st.Cluster.Leader)
		require.Equal(t, led.addr, st.Cluster.LeaderAddress)
		require.Equal(t, []uint16{1, 2, 3}, st.Cluster.Voters)
		require.Equal(t, 2, st.Cluster.Quorum)
		require.Equal(t, "an acknowledged record is on the disks of a majority of the nodes", st.SyncMeaning)
		require.Empty(t, st.Warnings)
		if n != led {
			require.Equal(t, "follower", st.Role)
			require.Empty(t, st.Cluster.Replicas)
		}
	}
	c.eventually("reports", func() error {
		for _, r := range led.Status().Cluster.Replicas {
			if !r.InSync || r.Kind != "voter" || r.Lag == nil || *r.Lag != 0 || r.End != 1 || r.Committed != 1 {
				return fmt.Errorf("%+v", r)
			}
		}
		return nil
	})
	n := c.followers(led)[0]
	n.stop()
	c.eventually("a replica out of sync", func() error {
		if st := led.Status(); st.Cluster.InSync != 2 || st.Cluster.InSyncChanges < 3 {
			return fmt.Errorf("%d are in sync, %d changes", st.Cluster.InSync, st.Cluster.InSyncChanges)
		}
		return nil
	})
	require.Contains(t, led.log.String(), "replica is no longer in sync")
	other := c.followers(led)[1]
	other.stop()
	c.eventually("a warning", func() error {
		st := led.Status()
		if w := strings.Join(st.Warnings, "\n"); !strings.Contains(w, "appends are refused") {
			return fmt.Errorf("%s: %q", st.Role, w)
		}
		return nil
	})
	n.start()
	other.start()
	c.whole(1)
}

// A node that waits for the first start of its cluster names the missing nodes.
func TestWaitingCluster(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	for _, n := range c.nodes {
		n.stop()
		require.NoError(t, os.RemoveAll(n.dir))
	}
	n := c.nodes[1]
	n.start()
	c.eventually("the missing nodes", func() error {
		if st := n.Status(); st.Role != "waiting" || len(st.Cluster.Missing) != 2 {
			return fmt.Errorf("%+v", st.Cluster)
		}
		return nil
	})
	w := strings.Join(n.Status().Warnings, "\n")
	require.Contains(t, w, "node 1 at "+c.nodes[0].addr+", node 3 at "+c.nodes[2].addr)
	p := n.dial()
	b, err := wire.AppendRequest{Value: []byte("x")}.AppendTo(nil)
	require.NoError(t, err)
	_, err = p.c.Write(b)
	require.NoError(t, err)
	require.Contains(t, p.refused(wire.CodeNotLeader), "knows no leader")
	c.nodes[0].start()
	c.nodes[2].start()
	c.whole(0)
}

// The leader and the membership can be changed, and invalid changes are refused.
func TestManage(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	led := c.leader()
	p := led.dial()
	p.append("a")
	p.append("b")
	c.whole(2)
	var chains []api.LogHash
	for _, n := range c.nodes {
		q := n.dial()
		q.send(callOf(api.GetHash, api.GlobalOffset{Offset: 1}))
		m, err := api.GetHash.Result(q.frame().Payload)
		require.NoError(t, err)
		require.EqualValues(t, 1, m.First)
		require.EqualValues(t, 2, m.Next)
		chains = append(chains, m)
		q.send(callOf(api.GetHash, api.GlobalOffset{Offset: 2}))
		q.refused(wire.CodeInvalidOffset)
		if n != led {
			q.send(callOf(api.Transfer, api.NodeID{Node: uint16(n.id)}))
			require.Contains(t, q.refused(wire.CodeNotLeader), led.addr)
			q.send(callOf(api.AddNode, api.NewNode{Node: 4, Address: "127.0.0.1:1"}))
			require.Contains(t, q.refused(wire.CodeNotLeader), led.addr)
		}
	}
	require.Equal(t, chains[0], chains[1])
	require.Equal(t, chains[0], chains[2])
	for address, want := range map[string]string{
		"":             "must be host:port",
		"h:0":          "the port must be a number from 1 to 65535",
		"0.0.0.0:9001": "other machines can reach it",
		led.addr:       fmt.Sprintf("%s is the address of node %d", led.addr, led.id),
		"10.0.0.4:1":   "node 4 at 10.0.0.4:1 cannot reach this server at " + led.addr + ": name this server by an address that other machines can reach",
	} {
		p.send(callOf(api.AddNode, api.NewNode{Node: 4, Address: address}))
		require.Contains(t, p.refused(wire.CodeChangeRefused), want)
	}
	p.send(callOf(api.Transfer, api.NodeID{Node: 9}))
	require.Contains(t, p.refused(wire.CodeChangeRefused), "node 9 is not in the cluster")
	p.send(callOf(api.RemoveNodes, api.NodeIDs{Nodes: []uint16{9}}))
	require.Contains(t, p.refused(wire.CodeChangeRefused), "it is not in the cluster")
	next := c.followers(led)[1]
	p.send(callOf(api.Transfer, api.NodeID{Node: uint16(next.id)}))
	m, err := api.Transfer.Result(p.frame().Payload)
	require.NoError(t, err)
	require.EqualValues(t, next.id, m.Node)
	c.eventually("another leader", func() error {
		if st := next.Status(); st.Role != "leader" {
			return errors.New(st.Role)
		}
		return nil
	})
}

// A single server refuses to transfer leadership.
func TestSingleServerRefusesTransfer(t *testing.T) {
	t.Parallel()
	addr, _, _ := start(t, storage.Options{})
	p := newPeer(t, addr)
	p.send(callOf(api.Transfer, api.NodeID{}))
	require.Contains(t, p.refused(wire.CodeChangeRefused), "the only node")
	send(t, p.c, "0a000000 01 ffffffff 01000000 76")
	require.EqualValues(t, 0, p.offset())
}

// BenchmarkClusterAppends measures one client with 1,024 appends of 100 B in flight, and three nodes in this process.
func BenchmarkClusterAppends(b *testing.B) {
	c := startCluster(b, 3, func(o *MemberOptions) {
		o.Storage.SegmentBytes, o.Conf.ElectionTimeout = 64<<20, 5*time.Second
	})
	conn := c.leader().dial().c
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
	c.whole(uint64(b.N))
}
