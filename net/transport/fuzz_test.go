package transport

import (
	"bytes"
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// script is a connection whose other end sends fixed bytes, whatever it receives.
type script struct{ send []byte }

func (s *script) Read(b []byte) (int, error) {
	if len(s.send) == 0 {
		return 0, io.EOF
	}
	n := copy(b, s.send)
	s.send = s.send[n:]
	return n, nil
}

func (*script) Write(b []byte) (int, error)      { return len(b), nil }
func (*script) Close() error                     { return nil }
func (*script) LocalAddr() net.Addr              { return &net.TCPAddr{} }
func (*script) RemoteAddr() net.Addr             { return &net.TCPAddr{} }
func (*script) SetDeadline(time.Time) error      { return nil }
func (*script) SetReadDeadline(time.Time) error  { return nil }
func (*script) SetWriteDeadline(time.Time) error { return nil }

// FuzzHandshake sends arbitrary bytes to both ends of the handshake. Neither panics, and no handshake succeeds without
// a proof of the secret.
func FuzzHandshake(f *testing.F) {
	hello := wire.PeerHello{Version: wire.PeerVersion, From: 1, To: 2, Nonce: make([]byte, 16)}.AppendTo(nil)
	challenge := wire.PeerChallenge{Version: wire.PeerVersion, Node: 2, Nonce: make([]byte, 16)}
	proof := wire.PeerProof{}.AppendTo(nil)
	heartbeat := frame(wire.TypeHeartbeat, "payload")
	f.Add(append(append(append(hello, proof...), heartbeat[0]...), heartbeat[1]...), false)
	f.Add(append(challenge.AppendTo(nil), wire.PeerWelcome{}.AppendTo(nil)...), false)
	challenge.Proof = make([]byte, wire.ProofSize)
	f.Add(challenge.AppendTo(nil), true)
	f.Add(append(hello, wire.PeerProof{Proof: make([]byte, wire.ProofSize)}.AppendTo(nil)...), true)
	f.Add(append(hello, (&wire.Error{Message: "no"}).AppendTo(nil)...), true)
	f.Fuzz(func(t *testing.T, send []byte, secret bool) {
		o := Options{
			Self: 2, Cluster: Cluster{Peers: map[uint16][]string{1: {"1"}}},
			Dial: func(ctx context.Context, _ string) (net.Conn, error) { <-ctx.Done(); return nil, ctx.Err() },
		}
		if secret {
			o.Secrets = secrets("secret")
		}
		o.Receive = func(from uint16, fr wire.Frame) error {
			require.False(t, secret)
			// Without a secret, a node may claim any number, because a new node is not among the peers yet.
			first, err := wire.NewDecoder(bytes.NewReader(send), wire.MaxPeerFrame).Read()
			require.NoError(t, err)
			claimed, err := wire.Parse[wire.PeerHello](first.Payload)
			require.NoError(t, err)
			require.Equal(t, claimed.From, from)
			require.NotContains(t, []uint16{0, o.Self}, from)
			require.True(t, fr.Type.IsPeer())
			return nil
		}
		tr, err := New(o)
		require.NoError(t, err)
		defer tr.Close()
		_ = serve(tr, &script{send})
		_, err = (&Transport{opts: Options{Self: 1, Secrets: o.Secrets}}).dialHandshake(&script{send}, "", 2, Urgent)
		require.False(t, secret && err == nil)
	})
}
