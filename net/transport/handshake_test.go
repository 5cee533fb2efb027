package transport

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// A node refuses a node whose configuration differs. Both log the reason, with a hint, and only once.
func TestNodesWithDifferentConfigurationsRefuseEachOther(t *testing.T) {
	for name, c := range map[string]struct {
		change           func(a, b *Options)
		dialer, acceptor string
	}{
		"different secrets": {
			change:   func(a, b *Options) { a.Secrets, b.Secrets = secrets("one"), secrets("two") },
			dialer:   "node 2 and this node have different cluster secrets: give all nodes the same secret",
			acceptor: `node 1 closed the connection: \"node 2 and node 1 have different cluster secrets`,
		},
		"secret only there": {
			change:   func(a, b *Options) { b.Secrets = secrets("two") },
			dialer:   "node 2 has a cluster secret, but this node has none: give all nodes the same secret",
			acceptor: `node 1 closed the connection: \"node 2 has a cluster secret, but node 1 has none`,
		},
		"secret only here": {
			change:   func(a, b *Options) { a.Secrets = secrets("one") },
			dialer:   "this node has a cluster secret, but node 2 has none: give all nodes the same secret",
			acceptor: `node 1 closed the connection: \"node 1 has a cluster secret, but node 2 has none`,
		},
		"another node's address": {
			change:   func(a, b *Options) { a.Cluster.Peers = map[uint16][]string{3: {"2"}} },
			dialer:   `node 3 closed the connection: \"node 1 expected node 3, but this is node 2: check the addresses`,
			acceptor: "node 1 expected node 3, but this is node 2: check the addresses",
		},
		"different clusters": {
			change:   func(a, b *Options) { a.Cluster.ID, b.Cluster.ID = 1, 2 },
			dialer:   `node 2 closed the connection: \"node 1 belongs to cluster 0000000000000001, and node 2 to cluster 0000000000000002: if one`,
			acceptor: "node 1 belongs to cluster 0000000000000001, and this node to cluster 0000000000000002: if one of them should join",
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, f *fabric) {
				a, b := &node{}, &node{}
				oa, ob := f.options(a, 1, 2), f.options(b, 2, 1)
				c.change(&oa, &ob)
				f.start(b, ob)
				f.start(a, oa, "unreachable")
				wait(time.Minute)
				require.False(t, a.Links()[0].Urgent.Connected)
				unquoted := strings.ReplaceAll(a.Links()[0].Urgent.LastError, `"`, `\"`)
				require.Contains(t, unquoted, c.dialer)
				require.Equal(t, 2, a.log.count("\n"), "one line for each priority:\n%s", a.log.String())
				refused := 0
				for line := range strings.Lines(b.log.String()) {
					if strings.Contains(line, "handshake with another node failed") {
						refused++
						require.Contains(t, strings.ReplaceAll(line, `\\\"`, `\"`), c.acceptor)
					}
				}
				require.Equal(t, 1, refused, b.log.String())
				require.Greater(t, f.dialed("2"), 50, "node 1 keeps trying")
				require.Positive(t, a.lost(slices.Sorted(maps.Keys(oa.Cluster.Peers))[0]))
			})
		})
	}
}

// Both ends of the handshake refuse builds from before the first release, and programs that are not nodes.
func TestMalformedHandshakes(t *testing.T) {
	hello := wire.PeerHello{Version: wire.PeerVersion, From: 1, To: 2, Nonce: make([]byte, 16)}
	earlier := hello
	earlier.Version = 4
	nobody := hello
	nobody.From = 0
	twin := hello
	twin.From = 2
	challenge := wire.PeerChallenge{Version: wire.PeerVersion, Node: 2, Nonce: make([]byte, 16)}
	earlierChallenge, laterChallenge, another := challenge, challenge, challenge
	earlierChallenge.Version, laterChallenge.Version, another.Node = 4, 99, 3
	welcome := wire.PeerWelcome{}.AppendTo(nil)
	beyond := append(challenge.AppendTo(nil), 1, 0, 0, 0, 0x25, 2, 0, 0, 0, 0x25, 0)
	for name, c := range map[string]struct {
		send []byte
		want string
		dial bool // test the dialer, not the acceptor
	}{
		"earlier hello": {earlier.AppendTo(nil),
			"node 1 uses version 4 of the protocol between nodes, and this node needs at least version 5", false},
		"own number":      {twin.AppendTo(nil), "two nodes have the number of node 2", false},
		"node 0":          {nobody.AppendTo(nil), "node numbers start at 1", false},
		"malformed hello": {[]byte{2, 0, 0, 0, 0x22, 1}, "malformed peer_hello", false},
		"no proof":        {append(hello.AppendTo(nil), welcome...), "unexpected peer_welcome from node 1", false},
		"malformed proof": {append(hello.AppendTo(nil), 1, 0, 0, 0, 0x24), "malformed peer_proof", false},
		"malformed error": {append(hello.AppendTo(nil), 1, 0, 0, 0, 0xFF), "malformed error", false},
		"too long":        {append(hello.AppendTo(nil), 0, 0, 1, 0, 0x24), "must be at most", false},
		"silence":         {hello.AppendTo(nil), "i/o timeout", false},
		"earlier challenge": {earlierChallenge.AppendTo(nil),
			"node 2 uses version 4 of the protocol between nodes, and this node needs at least version 5", true},
		"later challenge": {laterChallenge.AppendTo(nil), "node 2 has chosen version 99, which was not offered", true},
		"another node":    {another.AppendTo(nil), "the address of node 2 belongs to node 3", true},
		"client message":  {wire.AppendResponse{}.AppendTo(nil), "unexpected append_response from node 2", true},
		"malformed":       {[]byte{1, 0, 0, 0, 0x23}, "malformed peer_challenge", true},
		"long welcome": {append(beyond[:len(beyond)-11:len(beyond)-11], 2, 0, 0, 0, 0x25, 0),
			"malformed peer_welcome", true},
		"second challenge": {append(challenge.AppendTo(nil), challenge.AppendTo(nil)...),
			"unexpected peer_challenge from node 2", true},
		"silence at first": {nil, "i/o timeout", true},
		"a refusal": {(&wire.Error{Code: wire.CodeOverloaded, Message: "too many"}).AppendTo(nil),
			`node 2 closed the connection: "too many"`, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				x, y := net.Pipe()
				result := make(chan error, 1)
				tr, err := New(Options{
					Self:    2,
					Cluster: Cluster{Peers: map[uint16][]string{1: {"1"}}},
					Dial:    nowhere,
					Receive: func(uint16, wire.Frame) error { return nil },
				})
				require.NoError(t, err)
				go func() {
					if c.dial {
						_, err := (&Transport{opts: Options{Self: 1}}).dialHandshake(y, "", 2, Urgent)
						y.Close()
						result <- err
					} else {
						result <- serve(tr, y)
					}
				}()
				go drain(x)
				_, _ = x.Write(c.send)
				got := <-result
				tr.Close()
				x.Close()
				require.ErrorContains(t, got, c.want)
			})
		})
	}
}

// A node of a later release offers a higher version, and both nodes then use the version of this one.
func TestHelloOfALaterRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tr, err := New(Options{
			Self:    2,
			Cluster: Cluster{Peers: map[uint16][]string{1: {"1"}}},
			Dial:    nowhere,
			Receive: func(uint16, wire.Frame) error { return nil },
		})
		require.NoError(t, err)
		defer tr.Close()
		x, y := net.Pipe()
		defer x.Close()
		go func() { _ = serve(tr, y) }()

		hello := wire.PeerHello{Version: wire.PeerVersion + 1, From: 1, To: 2, Nonce: make([]byte, 16)}
		_, err = x.Write(hello.AppendTo(nil))
		require.NoError(t, err)
		dec := wire.NewDecoder(x, maxHandshakeFrame)
		challenge, err := expect[wire.PeerChallenge](dec, wire.TypePeerChallenge, 2)
		require.NoError(t, err)
		require.EqualValues(t, wire.PeerVersion, challenge.Version)
		_, err = x.Write(wire.PeerProof{}.AppendTo(nil))
		require.NoError(t, err)
		_, err = expect[wire.PeerWelcome](dec, wire.TypePeerWelcome, 2)
		require.NoError(t, err)
	})
}

// nowhere fails every dial.
func nowhere(context.Context, string) (net.Conn, error) {
	return nil, errors.New("connection refused")
}

func drain(conn net.Conn) {
	b := make([]byte, 100)
	for {
		if _, err := conn.Read(b); err != nil {
			return
		}
	}
}

// The number of logged refusals is bounded, whatever strangers send.
func TestRefusalsAreBounded(t *testing.T) {
	r := refusals{}
	now := time.Now()
	lines := 0
	for i := range 100_000 {
		if r.shouldLog(uint16(i), time.Duration(i).String(), now) {
			lines++
		}
	}
	require.Equal(t, maxRefusals, lines)
	require.False(t, r.shouldLog(1, "new", now))
	require.True(t, r.shouldLog(1, "new", now.Add(refusalPause)))
	require.False(t, r.shouldLog(1, "new", now.Add(time.Hour)))
}

func secrets(all ...string) func() []string { return func() []string { return all } }
