package conn

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNeighborhood(t *testing.T) {
	at := func(ip string) net.Addr {
		return net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(ip), 1))
	}
	n := NewNeighborhood([]string{"198.51.100.1", "2001:db8:1::1"})
	n.subnets = func() ([]net.Addr, error) {
		return []net.Addr{&net.IPNet{IP: net.IPv4(192, 0, 2, 9), Mask: net.CIDRMask(24, 32)}}, nil
	}
	n.addNode(at("::ffff:198.51.100.2"))
	for _, ip := range []string{
		"127.0.0.2", "::1", "10.0.0.1", "172.31.0.1", "::ffff:192.168.0.1", "fd00::1", "169.254.0.1", "fe80::1%eth0",
		"100.64.0.0", "100.127.255.255", "192.0.2.200", "198.51.100.1", "198.51.100.2", "2001:db8:1::1",
	} {
		require.True(t, n.contains(at(ip)), ip)
	}
	for _, ip := range []string{"203.0.113.1", "::ffff:203.0.113.1", "100.128.0.0", "172.32.0.1", "198.51.100.3", "2001:db8:1::2"} {
		require.False(t, n.contains(at(ip)), ip)
	}
	require.True(t, n.contains(&net.UnixAddr{}))
}
