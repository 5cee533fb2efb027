package replication

import (
	"encoding/binary"
	"io"
	"net"
	"sync"
	"testing"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/tests/harness"
)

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
