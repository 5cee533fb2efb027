package conn

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"
)

const (
	// lookupTime limits how long the first client from a public address waits for the addresses of the nodes.
	lookupTime = 2 * time.Second
	// maxNodeAddresses limits the addresses of nodes that are remembered. Without a secret, any host can pose as one.
	maxNodeAddresses = 1024
)

// sharedAddressSpace is the range of RFC 6598, which VPNs and the networks of some Kubernetes clusters use.
var sharedAddressSpace = netip.MustParsePrefix("100.64.0.0/10")

// Neighborhood has the addresses from which a cluster without users serves anonymous clients: loopback, private
// networks, the subnets of this machine, and the cluster's nodes. Its methods may be called concurrently.
type Neighborhood struct {
	subnets     func() ([]net.Addr, error)
	listedNodes func() []netip.Addr

	mu             sync.Mutex
	connectedNodes map[netip.Addr]bool // a node may be missing from cluster.conf, or connect from another address
}

// NewNeighborhood returns the neighborhood of a node whose cluster.conf lists these hosts.
func NewNeighborhood(hosts []string) *Neighborhood {
	return &Neighborhood{
		subnets:        net.InterfaceAddrs,
		listedNodes:    sync.OnceValue(func() []netip.Addr { return lookUp(hosts) }),
		connectedNodes: map[netip.Addr]bool{},
	}
}

// lookUp returns the addresses of those hosts that can be resolved. The others become known when their nodes connect.
func lookUp(hosts []string) (all []netip.Addr) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTime)
	defer cancel()
	for _, host := range hosts {
		addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
		for _, a := range addresses {
			all = append(all, a.Unmap())
		}
	}
	return all
}

// addNode adds the address from which another node has connected.
func (n *Neighborhood) addNode(remote net.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.connectedNodes) < maxNodeAddresses {
		n.connectedNodes[ipOf(remote)] = true
	}
}

// contains reports whether a client's address belongs to the neighborhood. It may block for up to lookupTime.
func (n *Neighborhood) contains(remote net.Addr) bool {
	ip := ipOf(remote)
	// Loopback and link-local addresses are not global, and neither is that of a connection without TCP.
	if !ip.IsGlobalUnicast() || ip.IsPrivate() || sharedAddressSpace.Contains(ip) {
		return true
	}
	n.mu.Lock()
	isConnectedNode := n.connectedNodes[ip]
	n.mu.Unlock()
	return isConnectedNode || n.inOwnSubnet(ip) || slices.Contains(n.listedNodes(), ip)
}

func (n *Neighborhood) inOwnSubnet(ip netip.Addr) bool {
	subnets, _ := n.subnets() // after an error, there are none
	return slices.ContainsFunc(subnets, func(a net.Addr) bool {
		subnet, ok := a.(*net.IPNet)
		return ok && subnet.Contains(ip.AsSlice())
	})
}

// ipOf returns the IP address of a TCP connection's end, and otherwise the zero value.
func ipOf(a net.Addr) netip.Addr {
	tcp, _ := a.(*net.TCPAddr) // AddrPort accepts nil
	return tcp.AddrPort().Addr().Unmap().WithZone("")
}
