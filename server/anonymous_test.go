package server

import (
	"net"
	"net/http"
	"net/netip"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
)

// disguisingListener listens on loopback, but makes new connections appear to come from another address.
type disguisingListener struct {
	Listener
	remote *atomic.Value // a string
}

type disguisedConn struct {
	net.Conn
	remote net.Addr
}

func (c *disguisedConn) RemoteAddr() net.Addr { return c.remote }

func (l disguisingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	address := netip.AddrPortFrom(netip.MustParseAddr(l.remote.Load().(string)), 1)
	return &disguisedConn{c, net.TCPAddrFromAddrPort(address)}, nil
}

const publicAddress, publicNodeAddress = "203.0.113.7", "198.51.100.7" // reserved for documentation

func startDisguising(t *testing.T, nodes int, address string, allowAnonymous bool) (c *testCluster, remote *atomic.Value) {
	remote = new(atomic.Value)
	remote.Store(address)
	return startCluster(t, nodes, func(o *MemberOptions) {
		o.Listener, o.Server.AllowAnonymous = disguisingListener{o.Listener, remote}, allowAnonymous
	}), remote
}

func TestPublicClientsNeedUsers(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, remote := startDisguising(t, 1, publicAddress, false)
	n := c.nodes[0]
	web := newAPI(t, n.addr)
	for _, route := range []string{"GET /v1/topics", "GET /status", "GET /metrics", "GET /subjects"} {
		require.Contains(t, web.want(http.StatusForbidden, route, ""), "--allow-anonymous")
	}
	web.want(http.StatusOK, "GET /livez", "")
	p := peerOn(t, dial(t, n.addr))
	p.send(wire.PartitionReadRequest{})
	p.refused(wire.CodeUnauthenticated)
	require.Error(t, kafkaClient(t, n.addr, kgo.RequestRetries(0)).Ping(ctx))
	require.NotEmpty(t, c.logged("--allow-anonymous"), "Kafka's protocol cannot tell the client why")

	remote.Store("100.64.0.1")
	require.NoError(t, kafkaClient(t, n.addr).Ping(ctx))

	// An admin key works from anywhere, so that the first user can be added.
	remote.Store(publicAddress)
	require.NoError(t, connect(t, n.addr, withKey(t, n.dir, nil)).AddUser(ctx, "root", passwordOf("root")))
	_, err := connect(t, n.addr, client.Options{User: "root", Password: passwordOf("root")}).Users(ctx)
	require.NoError(t, err)

	c, _ = startDisguising(t, 1, publicAddress, true)
	newAPI(t, c.nodes[0].addr).want(http.StatusOK, "GET /v1/topics", "")
}

func TestNodesWithPublicAddressesAreServed(t *testing.T) {
	t.Parallel()
	c, remote := startDisguising(t, 3, publicNodeAddress, false)
	address := c.leader().addr
	newAPI(t, address).want(http.StatusOK, "GET /v1/topics", "")
	remote.Store(publicAddress)
	newAPI(t, address).want(http.StatusForbidden, "GET /v1/topics", "")
}
