// Package network lets tests cut each direction between two real nodes.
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

// Network has a proxy in front of each node. The zero Network has no proxies.
type Network struct {
	doors map[int]*door
	links map[[2]int]*link // by the numbers of sender and recipient
}

// New starts the proxies of nodes that do not run yet, and makes the nodes advertise them.
func New(t testing.TB, nodes []*harness.Node) Network {
	t.Helper()
	n := Network{map[int]*door{}, map[[2]int]*link{}}
	for _, to := range nodes {
		links := map[int]*link{}
		for _, from := range nodes {
			if to != from {
				links[from.ID] = newLink()
				n.links[[2]int{from.ID, to.ID}] = links[from.ID]
			}
		}
		n.doors[to.ID] = newDoor(t, to.Address(), links)
		to.Flags = append(slices.Clone(to.Flags), "--advertise", n.Advertised(to))
	}
	return n
}

// Advertised returns the address of a node's proxy, or else of the node.
func (n Network) Advertised(node *harness.Node) string {
	if d := n.doors[node.ID]; d != nil {
		return d.listener.Addr().String()
	}
	return node.Address()
}

// Direct returns the address behind a proxy. It returns other addresses unchanged.
func (n Network) Direct(address string) string {
	for _, d := range n.doors {
		if d.listener.Addr().String() == address {
			return d.target
		}
	}
	return address
}

// Start writes cluster.conf for each node, with the ports of the proxies and further lines, and starts the nodes.
func (n Network) Start(nodes []*harness.Node, lines string) {
	var addresses []string
	for _, node := range nodes {
		addresses = append(addresses, n.Advertised(node))
	}
	for _, node := range nodes {
		node.Configure(harness.ClusterConf(addresses...) + lines)
		node.Start()
	}
}

// Cut cuts or restores the direction from one node to another.
func (n Network) Cut(from, to int, cut bool) { n.links[[2]int{from, to}].setCut(cut) }

// OneWay cuts everything that a node sends, or everything that it receives.
func (n Network) OneWay(id int, sends bool) {
	for ends, k := range n.links {
		if sends && ends[0] == id || !sends && ends[1] == id {
			k.setCut(true)
		}
	}
}

// Isolate cuts all links from and to a node. Clients still reach the node.
func (n Network) Isolate(id int) {
	n.OneWay(id, true)
	n.OneWay(id, false)
}

// Heal restores all links.
func (n Network) Heal() {
	for _, k := range n.links {
		k.setCut(false)
	}
}

// door is a TCP proxy in front of a node, at the address that the node advertises. It finds out which node a connection
// comes from, and passes it to the link between the two.
type door struct {
	listener net.Listener
	target   string
	links    map[int]*link // by the number of the node that connects
	clients  *link         // is never cut
	tasks    sync.WaitGroup
}

// newDoor starts a proxy for the node at an address.
func newDoor(t testing.TB, target string, links map[int]*link) *door {
	t.Helper()
	d := &door{listener: harness.Listen(t), target: target, links: links, clients: newLink()}
	d.tasks.Go(d.accept)
	t.Cleanup(func() {
		_ = d.listener.Close()
		d.clients.drop()
		for _, k := range d.links {
			k.drop()
		}
		d.tasks.Wait()
	})
	return d
}

func (d *door) accept() {
	for {
		c, err := d.listener.Accept()
		if err != nil {
			return
		}
		d.clients.keep(c) // until the link is known
		d.tasks.Go(func() {
			defer d.clients.forget(c)
			k, first, err := d.from(c)
			if err == nil {
				k.keep(c)
				k.forward(c, first, d.target)
			}
		})
	}
}

// from reads the first frame of a connection, and returns the link to which it belongs.
func (d *door) from(c net.Conn) (k *link, first []byte, err error) {
	first = make([]byte, wire.HeaderSize)
	if _, err := io.ReadFull(c, first); err != nil {
		return nil, nil, err
	}
	size := binary.LittleEndian.Uint32(first)
	if size > 1<<10 {
		return d.clients, first, nil
	}
	first = append(first, make([]byte, size)...)
	if _, err := io.ReadFull(c, first[wire.HeaderSize:]); err != nil {
		return nil, nil, err
	}
	if size > 0 && wire.Type(first[wire.HeaderSize]) == wire.TypePeerHello {
		if hello, err := wire.Parse[wire.PeerHello](first[wire.HeaderSize+1:]); err == nil && d.links[int(hello.From)] != nil {
			return d.links[int(hello.From)], first, nil
		}
	}
	return d.clients, first, nil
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
		k.drop() // data is missing in them
	}
}

func (k *link) isCut() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.cut
}

func (k *link) keep(c net.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conns[c] = true
}

func (k *link) forget(c net.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.conns, c)
	_ = c.Close()
}

// forward copies data in both directions until the connection ends. first was read from it already.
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
