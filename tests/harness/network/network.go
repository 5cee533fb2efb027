// Package network simulates network partitions between real server processes. It puts a TCP proxy in front of each
// node, so that a test can cut each direction between two nodes separately.
package network

import (
	"encoding/binary"
	"io"
	"net"
	"slices"
	"sync"
	"testing"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

// Network is a set of TCP proxies, one in front of each node, with which a test partitions a cluster. The zero Network
// has no proxies.
type Network struct {
	proxies map[int]*proxy
	links   map[[2]int]*link // by the numbers of sender and recipient
}

// New puts a TCP proxy in front of each node, so that a test can cut the links between them. It adds a flag to each
// node that advertises the proxy's address, so it must be called before the nodes start.
func New(t testing.TB, nodes []*harness.Node) Network {
	t.Helper()
	n := Network{map[int]*proxy{}, map[[2]int]*link{}}
	for _, to := range nodes {
		links := map[int]*link{}
		for _, from := range nodes {
			if to != from {
				links[from.ID] = newLink()
				n.links[[2]int{from.ID, to.ID}] = links[from.ID]
			}
		}
		n.proxies[to.ID] = newProxy(t, to.Address(), links)
		to.Flags = append(slices.Clone(to.Flags), "--advertise", n.Advertised(to))
	}
	return n
}

// Advertised returns the address of a node's proxy, or the node's own address if it has no proxy.
func (n Network) Advertised(node *harness.Node) string {
	if p := n.proxies[node.ID]; p != nil {
		return p.listener.Addr().String()
	}
	return node.Address()
}

// Direct translates a proxy's address to that of the node behind it. It returns other addresses unchanged.
func (n Network) Direct(address string) string {
	for _, p := range n.proxies {
		if p.listener.Addr().String() == address {
			return p.target
		}
	}
	return address
}

// Start starts the nodes with a cluster.conf that lists the addresses of their proxies, and ends with extraConf.
func (n Network) Start(nodes []*harness.Node, extraConf string) {
	var addresses []string
	for _, node := range nodes {
		addresses = append(addresses, n.Advertised(node))
	}
	for _, node := range nodes {
		node.Configure(harness.ClusterConf(addresses...) + extraConf)
		node.Start()
	}
}

// Cut blocks the connections that node fromID opens to node toID. If the last argument is false, it unblocks them.
func (n Network) Cut(fromID, toID int, cut bool) { n.links[[2]int{fromID, toID}].setCut(cut) }

// OneWay partitions a node in one direction. If outgoing is true, it blocks the connections that the node opens to its
// peers, and otherwise those that its peers open to it.
func (n Network) OneWay(id int, outgoing bool) {
	for ends, k := range n.links {
		if outgoing && ends[0] == id || !outgoing && ends[1] == id {
			k.setCut(true)
		}
	}
}

// Isolate cuts all links from and to a node. Clients still reach the node.
func (n Network) Isolate(id int) {
	n.OneWay(id, true)
	n.OneWay(id, false)
}

// CutIncoming blocks all connections to a node's proxy, including those of clients. It is the only partition that works
// with TLS, which hides from the proxy who has opened a connection.
func (n Network) CutIncoming(id int) {
	n.OneWay(id, false)
	n.proxies[id].clients.setCut(true)
}

// Heal restores all links.
func (n Network) Heal() {
	for _, k := range n.links {
		k.setCut(false)
	}
	for _, p := range n.proxies {
		p.clients.setCut(false)
	}
}

// proxy is a TCP proxy in front of a node, at the address that the node advertises. It groups the incoming connections
// into one link for each peer, so that a test can block the traffic from a single peer.
type proxy struct {
	listener net.Listener
	target   string
	links    map[int]*link // by the number of the node that connects
	clients  *link         // the connections that are not known to come from a node
	tasks    sync.WaitGroup
}

// newProxy starts a TCP proxy that forwards to the address target until the test ends. links maps the id of each peer
// to the set of its connections, which the test can block.
func newProxy(t testing.TB, target string, links map[int]*link) *proxy {
	t.Helper()
	p := &proxy{listener: harness.Listen(t), target: target, links: links, clients: newLink()}
	p.tasks.Go(p.accept)
	t.Cleanup(func() {
		_ = p.listener.Close()
		p.clients.drop()
		for _, k := range p.links {
			k.drop()
		}
		p.tasks.Wait()
	})
	return p
}

// accept accepts and forwards connections until the listener is closed.
func (p *proxy) accept() {
	for {
		c, err := p.listener.Accept()
		if err != nil {
			return
		}
		p.clients.keep(c) // so that the cleanup closes c even if its sender is not yet identified
		p.tasks.Go(func() {
			defer p.clients.forget(c)
			// k holds the connections from the same sender, which the test can block together.
			k, first, err := p.identify(c)
			if err == nil {
				k.keep(c)
				k.forward(c, first, p.target)
			}
		})
	}
}

// identify reads the first frame of a connection to learn which node has opened it. It returns that node's link, or the
// link for clients, and the bytes that it has read.
func (p *proxy) identify(c net.Conn) (k *link, first []byte, err error) {
	first = make([]byte, wire.HeaderSize)
	if _, err := io.ReadFull(c, first); err != nil {
		return nil, nil, err
	}
	size := binary.LittleEndian.Uint32(first)
	if size > 1<<10 { // too large for the hello with which a node introduces itself
		return p.clients, first, nil
	}
	first = append(first, make([]byte, size)...)
	if _, err := io.ReadFull(c, first[wire.HeaderSize:]); err != nil {
		return nil, nil, err
	}
	if size > 0 && wire.Type(first[wire.HeaderSize]) == wire.TypePeerHello {
		hello, err := wire.Parse[wire.PeerHello](first[wire.HeaderSize+1:])
		if err == nil && p.links[int(hello.From)] != nil {
			return p.links[int(hello.From)], first, nil
		}
	}
	return p.clients, first, nil
}

// link has the connections that one node dials to another. While it is cut, it drops all data without closing
// connections, like a broken network.
type link struct {
	mu    sync.Mutex
	cut   bool
	conns map[net.Conn]bool
}

func newLink() *link { return &link{conns: map[net.Conn]bool{}} }

// drop closes all connections.
func (k *link) drop() {
	k.mu.Lock()
	defer k.mu.Unlock()
	for c := range k.conns {
		_ = c.Close()
	}
}

// setCut cuts or restores the link. Data that is in flight when the link is cut is lost.
func (k *link) setCut(cut bool) {
	k.mu.Lock()
	was := k.cut
	k.cut = cut
	k.mu.Unlock()
	if was && !cut {
		k.drop() // the connections may have lost data in mid-stream
	}
}

func (k *link) isCut() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.cut
}

// keep adds c to the link's open connections.
func (k *link) keep(c net.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conns[c] = true
}

// forget closes c, and removes it from the link's open connections.
func (k *link) forget(c net.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.conns, c)
	_ = c.Close()
}

// forward connects c to target, and copies data in both directions until either side closes. first holds the bytes that
// were already read from c.
// While the test has cut the link, all data is silently discarded.
func (k *link) forward(c net.Conn, first []byte, target string) {
	defer k.forget(c)
	if k.isCut() { // drop all data
		_, _ = io.Copy(io.Discard, c)
		return
	}
	to, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	k.keep(to)
	defer k.forget(to)
	if _, err := to.Write(first); err != nil {
		return
	}
	var both sync.WaitGroup
	pump := func(from, to net.Conn) {
		defer from.Close()
		defer to.Close()
		b := make([]byte, 64<<10)
		for {
			n, err := from.Read(b)
			if err != nil {
				return
			}
			if k.isCut() {
				continue
			}
			if _, err := to.Write(b[:n]); err != nil {
				return
			}
		}
	}
	both.Go(func() { pump(c, to) })
	both.Go(func() { pump(to, c) })
	both.Wait()
}
