package server

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/tests/harness"
)

// Both ends of a connection between nodes need a valid certificate of a node.
func TestNodeCertificates(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, true)
	for name, test := range map[string]struct {
		pki.Pair
		refusal string
	}{
		"node":               {c.ca.issue(true, time.Hour), ""},
		"wrong CA":           {newCA(t).issue(true, time.Hour), "unknown authority"},
		"expired":            {c.ca.issue(true, -time.Minute), "expired"},
		"client certificate": {c.ca.issue(false, time.Hour), "URI:zue:node"},
		"no certificate":     {pki.Pair{}, "PEM"},
	} {
		t.Run(name, func(t *testing.T) {
			config := c.ca.trust()
			cert, _ := tls.X509KeyPair(test.Cert, test.Key)
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
			for _, config.NextProtos = range [][]string{nil, {"zue-node"}} {
				conn, err := tls.Dial("tcp", c.led.addr, config)
				require.NoError(t, err)
				defer conn.Close()
				_, err = wire.Exchange(conn, peerHelloTo(1).AppendTo(nil), wire.TypePeerChallenge)
				require.Equal(t, test.refusal == "" && config.NextProtos != nil, err == nil, "as the dialer: %v", err)
			}

			l := tls.NewListener(harness.Listen(t), &tls.Config{Certificates: []tls.Certificate{cert}})
			defer l.Close()
			go func() {
				if conn, err := l.Accept(); err == nil {
					_, _ = io.Copy(io.Discard, conn)
					conn.Close()
				}
			}()
			conn, err := c.led.keys.DialNode(t.Context(), l.Addr().String())
			require.Equal(t, test.refusal == "", err == nil, "as the acceptor: %v", err)
			if err == nil {
				conn.Close()
				return
			}
			_, err = auth.NewKeyring(c.ca.files(t.TempDir(), test.Pair), "")
			require.ErrorContains(t, err, test.refusal, "a server does not start with it")
		})
	}
}

func TestServerCertificateAndReload(t *testing.T) {
	t.Parallel()
	ca, next, dir := newCA(t), newCA(t), t.TempDir()
	files := ca.files(dir, ca.issue(false, -time.Minute))
	files.CAFile = ""
	n := startCluster(t, 1, func(o *MemberOptions) { o.TLS = files }).nodes[0]
	try := func(trusted testCA) error {
		c, err := client.Dial(t.Context(), []string{n.addr}, client.Options{TLS: trusted.trust()})
		if err == nil {
			c.Close()
		}
		return err
	}
	require.ErrorContains(t, try(ca), "expired")
	require.Contains(t, fmt.Sprint(n.Status().Warnings), "the certificate is valid only until")
	next.files(dir, next.issue(false, time.Hour))
	n.eventually("the new certificate", func() error { return try(next) })
	require.ErrorContains(t, try(ca), "unknown authority")
	writeFile(t, files.CertFile, "half a file")
	require.Eventually(t, func() bool { return strings.Contains(fmt.Sprint(n.Status().Warnings), "PEM") }, patience,
		10*time.Millisecond)
	require.NoError(t, try(next))
}

func TestPlainTextBesideTLS(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	var files TLSOptions
	c := startCluster(t, 3, func(o *MemberOptions) { o.TLS = files })
	files = ca.files(t.TempDir(), ca.issue(true, time.Hour))
	end := uint64(0)
	for _, files.Optional = range []bool{true, false} {
		for _, n := range c.nodes { // the cluster changes over while it runs
			c.whole(end)
			n.stop()
			n.start()
			var o client.Options
			if !files.Optional {
				o.TLS = ca.trust()
			}
			_, err := connect(t, c.leader().addr, o).Append(t.Context(), nil, []byte("v"))
			require.NoError(t, err)
			end++
		}
		code, _ := fetch(t, "http://"+c.nodes[0].addr+"/status")
		require.Equal(t, files.Optional, code == http.StatusOK)
		require.Equal(t, files.Optional, kafkaClient(t, c.nodes[0].addr).Ping(t.Context()) == nil)
	}
	c.whole(end)
	for _, m := range []message{wire.ReadRequest{}, peerHelloTo(1)} {
		p := c.nodes[0].dial()
		p.send(m)
		p.refused(wire.CodeTLSRequired)
	}
}

func TestLargeRecordAndBackupWithTLS(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := startSecure(t, 3, true)
	value := make([]byte, 5<<20)
	_, _ = rand.Read(value)
	offset, err := c.root.Append(t.Context(), nil, value)
	require.NoError(t, err)
	c.whole(c.led.Status().EndOffset)
	follower := connect(t, c.followers(c.led)[0].addr, c.as("root"))
	rec, err := follower.Read(t.Context(), offset)
	require.NoError(t, err)
	require.True(t, bytes.Equal(value, rec.Value))
	b, err := follower.Backup(t.Context())
	require.NoError(t, err)
	defer b.Close()
	var all []byte
	for i, f := range b.Files() {
		data := make([]byte, f.Size)
		require.NoError(t, b.ReadAt(t.Context(), i, data, 0))
		all = append(all, data...)
	}
	require.True(t, bytes.Contains(all, value))
	require.False(t, bytes.Contains(all, []byte(passwordOf("root"))))
}

// BenchmarkTLS compares synced appends with TLS and authentication to those with neither. Each iteration is a short run
// of both, so that noise affects them alike.
func BenchmarkTLS(b *testing.B) {
	for _, nodes := range []int{1, 3} {
		for _, load := range []struct{ clients, inFlight, records int }{{1, 1, 100}, {64, 1, 2048}, {1, 1024, 16384}} {
			b.Run(fmt.Sprintf("nodes=%d/clients=%d/each=%d", nodes, load.clients, load.inFlight), func(b *testing.B) {
				plain, secure := startCluster(b, nodes).nodes[0], startSecure(b, nodes, true)
				if plain.whole(0); nodes > 1 {
					plain = plain.leader()
				}
				require.NoError(b, secure.root.Grant(b.Context(), "User:writer", api.ACL{Permission: api.PermissionWrite, Pattern: "default"}))
				var conns [2][]net.Conn
				for range load.clients {
					conns[0], conns[1] = append(conns[0], dial(b, plain.addr)), append(conns[1],
						secure.connectAs(secure.led, "writer").c)
				}
				var rates [2][]float64
				b.ReportAllocs()
				for b.Loop() {
					for i := range conns {
						began := time.Now()
						appendOn(b, conns[i], load.inFlight, load.records)
						rates[i] = append(rates[i], float64(load.records)/time.Since(began).Seconds())
					}
				}
				require.GreaterOrEqual(b, int(secure.led.Status().EndOffset), b.N*load.records)
				median := func(i int) float64 { return slices.Sorted(slices.Values(rates[i]))[b.N/2] }
				b.ReportMetric(median(0), "plain/s")
				b.ReportMetric(median(1)/median(0), "tls/plain")
			})
		}
	}
}
