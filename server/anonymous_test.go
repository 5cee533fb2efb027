package server_test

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
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
)

// disguisingListener listens on loopback, but makes new connections appear to come from another address.
type disguisingListener struct {
	server.Listener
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

func startDisguising(
	t *testing.T, nodes int, address string, allowAnonymous bool,
) (c *servertest.Cluster, remote *atomic.Value) {
	remote = new(atomic.Value)
	remote.Store(address)
	return servertest.StartCluster(t, nodes, func(o *server.MemberOptions) {
		o.Listener, o.Server.AllowAnonymous = disguisingListener{o.Listener, remote}, allowAnonymous
	}), remote
}

func TestPublicClientsNeedUsers(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, remote := startDisguising(t, 1, publicAddress, false)
	n := c.Nodes[0]
	web := servertest.NewAPI(t, n.Address)
	for _, route := range []string{"GET /v1/topics", "GET /status", "GET /metrics", "GET /subjects"} {
		require.Contains(t, web.Want(http.StatusForbidden, route, ""), "--allow-anonymous")
	}
	web.Want(http.StatusOK, "GET /livez", "")
	p := servertest.PeerOn(t, servertest.Dial(t, n.Address))
	p.Send(wire.PartitionReadRequest{})
	p.Refused(wire.CodeUnauthenticated)
	require.Error(t, servertest.KafkaClient(t, n.Address, kgo.RequestRetries(0)).Ping(ctx))
	require.NotEmpty(t, c.Logged("--allow-anonymous"), "Kafka's protocol cannot tell the client why")

	remote.Store("100.64.0.1")
	require.NoError(t, servertest.KafkaClient(t, n.Address).Ping(ctx))

	// An admin key works from anywhere, so that the first user can be added.
	remote.Store(publicAddress)
	require.NoError(t, servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil)).AddUser(ctx, "root",
		servertest.PasswordOf("root")))
	_, err := servertest.Connect(t, n.Address,
		client.Options{User: "root", Password: servertest.PasswordOf("root")}).Users(ctx)
	require.NoError(t, err)

	c, _ = startDisguising(t, 1, publicAddress, true)
	servertest.NewAPI(t, c.Nodes[0].Address).Want(http.StatusOK, "GET /v1/topics", "")
}

func TestNodesWithPublicAddressesAreServed(t *testing.T) {
	t.Parallel()
	c, remote := startDisguising(t, 3, publicNodeAddress, false)
	address := c.Leader().Address
	servertest.NewAPI(t, address).Want(http.StatusOK, "GET /v1/topics", "")
	remote.Store(publicAddress)
	servertest.NewAPI(t, address).Want(http.StatusForbidden, "GET /v1/topics", "")
}
