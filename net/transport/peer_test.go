package transport

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// connected returns the numbers of the nodes to which a node is connected, and the address of each.
func connected(n *node) map[uint16]string {
	to := map[uint16]string{}
	for _, l := range n.Links() {
		if l.Urgent.Connected && l.Bulk.Connected {
			to[l.Node] = l.Address
		}
	}
	return to
}

// A node can respond to a node that it did not know, at the address in its hello. It forgets the other node when the
// connections end.
func TestUnknownNodeIsLearned(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b := &node{}, &node{}
		oa := f.options(a, 1, 2)
		oa.Cluster.ID, oa.Cluster.Address = 7, "1"
		f.start(a, oa)
		f.start(b, f.options(b, 2))
		require.False(t, b.Send(1, Urgent, frame(wire.TypeHeartbeat), nil))
		wait(3 * time.Second)
		require.True(t, b.Send(1, Urgent, frame(wire.TypeHeartbeat, "answer"), nil))
		synctest.Wait()
		require.Equal(t, []got{{2, wire.TypeHeartbeat, "answer"}}, a.received())

		f.stop(a)
		wait(time.Second)
		require.Empty(t, b.Links())
		dials := f.dialed("1")
		wait(time.Minute)
		require.Equal(t, dials, f.dialed("1"))
	})
}

// A node that does not know its own address is not forgotten at once, and the error says that it needs its address.
func TestUnknownAddress(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b := &node{}, &node{}
		f.start(a, f.options(a, 1, 2))
		f.start(b, f.options(b, 2))
		wait(3 * time.Second)
		require.True(t, b.Links()[0].Urgent.Accepted)
		require.Equal(t, "the address of node 1 is unknown: set --listen or --advertise there",
			b.Links()[0].Urgent.LastError)
	})
}

func TestSetCluster(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b, c := &node{}, &node{}, &node{}
		f.start(a, f.options(a, 1))
		f.start(b, f.options(b, 2))
		f.start(c, f.options(c, 3))
		require.NoError(t, a.SetCluster(Cluster{
			Announcement: Announcement{Address: "1"}, Peers: map[uint16][]string{2: {"2"}, 3: {"3"}},
		}))
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "2", 3: "3"}, connected(a))
		require.Equal(t, map[uint16]string{1: "1"}, connected(b))

		// Node 3 is no longer listed, but stays as long as it is connected itself.
		require.NoError(t, a.SetCluster(Cluster{
			Announcement: Announcement{Address: "1"}, Peers: map[uint16][]string{2: {"2"}},
		}))
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "2", 3: "3"}, connected(a))
		f.stop(c)
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "2"}, connected(a))

		require.ErrorContains(t, a.SetCluster(Cluster{Peers: map[uint16][]string{1: {"1"}}}),
			"node 1, which is this node")
		require.Equal(t, map[uint16]string{2: "2"}, connected(a))
		a.Close()
		require.NoError(t, a.SetCluster(Cluster{Peers: map[uint16][]string{3: {"3"}}}))
	})
}

// A node tries all addresses of another one, and the address that the other node has sent.
func TestSeveralAddresses(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b := &node{}, &node{}
		f.start(a, f.options(a, 1))
		require.NoError(t, a.SetCluster(Cluster{
			Announcement: Announcement{Address: "1"}, Peers: map[uint16][]string{2: {"old", "older"}},
		}))
		wait(3 * time.Second)
		require.Equal(t, "old: connection refused; older: connection refused", a.Links()[0].Bulk.LastError)
		f.start(b, f.options(b, 2), "older")
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "older"}, connected(a))

		o := f.options(b, 2, 1)
		o.Cluster.Address = "new"
		f.mu.Lock()
		delete(f.nodes, "older")
		f.mu.Unlock()
		b.Close()
		f.start(b, o, "new")
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "new"}, connected(a))
	})
}

// While a machine replaces another one with the same number, only the machine at the listed address is connected.
func TestReplacedMachine(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, old, fresh := &node{}, &node{}, &node{}
		oa := f.options(a, 1)
		oa.Cluster = Cluster{Announcement: Announcement{Address: "1"}, Peers: map[uint16][]string{2: {"old"}}}
		f.start(a, oa)
		o := f.options(old, 2, 1)
		o.Cluster.Address = "old"
		f.start(old, o, "old")
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "old"}, connected(a))

		o = f.options(fresh, 2)
		o.Cluster.Address = "fresh"
		f.start(fresh, o, "fresh")
		require.NoError(t, a.SetCluster(Cluster{
			Announcement: Announcement{Address: "1"}, Peers: map[uint16][]string{2: {"fresh"}},
		}))
		wait(3 * time.Second)
		require.Equal(t, map[uint16]string{2: "fresh"}, connected(a))
		require.Equal(t, map[uint16]string{1: "1"}, connected(fresh))
		wait(time.Minute)
		require.Contains(t, old.Links()[0].Urgent.LastError,
			"node 2 has the address old, and a node with the same number is connected from fresh: stop one of them")
		require.True(t, fresh.Links()[0].Urgent.Connected)
		require.Less(t, f.dialed("fresh"), 6, "the connection is stable")
	})
}
