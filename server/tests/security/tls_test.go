package security_test

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/tests/harness"
)

// Both ends of a connection between nodes need a valid certificate of a node.
func TestNodeCertificates(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, true)
	for name, test := range map[string]struct {
		pki.Pair
		refusal string
	}{
		"node":               {c.CA.Issue(true, time.Hour), ""},
		"wrong CA":           {servertest.NewCA(t).Issue(true, time.Hour), "unknown authority"},
		"expired":            {c.CA.Issue(true, -time.Minute), "expired"},
		"client certificate": {c.CA.Issue(false, time.Hour), "URI:zue:node"},
		"no certificate":     {pki.Pair{}, "PEM"},
	} {
		t.Run(name, func(t *testing.T) {
			config := c.CA.Trust()
			cert, _ := tls.X509KeyPair(test.Cert, test.Key)
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
			for _, config.NextProtos = range [][]string{nil, {"zue-node"}} {
				conn, err := tls.Dial("tcp", c.Led.Address, config)
				require.NoError(t, err)
				defer conn.Close()
				_, err = wire.Exchange(conn, servertest.PeerHelloTo(1).AppendTo(nil), wire.TypePeerChallenge)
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
			conn, err := c.Led.Instance().Keys.DialNode(t.Context(), l.Addr().String())
			require.Equal(t, test.refusal == "", err == nil, "as the acceptor: %v", err)
			if err == nil {
				conn.Close()
				return
			}
			_, err = auth.NewKeyring(c.CA.Files(t.TempDir(), test.Pair), "")
			require.ErrorContains(t, err, test.refusal, "a server does not start with it")
		})
	}
}

func TestServerCertificateAndReload(t *testing.T) {
	t.Parallel()
	ca, next, dir := servertest.NewCA(t), servertest.NewCA(t), t.TempDir()
	files := ca.Files(dir, ca.Issue(false, -time.Minute))
	files.CAFile = ""
	n := servertest.StartCluster(t, 1, func(o *server.MemberOptions) { o.TLS = files }).Nodes[0]
	try := func(trusted servertest.CA) error {
		c, err := client.Dial(t.Context(), []string{n.Address}, client.Options{TLS: trusted.Trust()})
		if err == nil {
			c.Close()
		}
		return err
	}
	require.ErrorContains(t, try(ca), "expired")
	require.Contains(t, fmt.Sprint(n.Status().Warnings), "the certificate is valid only until")
	next.Files(dir, next.Issue(false, time.Hour))
	n.Eventually("the new certificate", func() error { return try(next) })
	require.ErrorContains(t, try(ca), "unknown authority")
	servertest.WriteFile(t, files.CertFile, "half a file")
	require.Eventually(t, func() bool {
		return strings.Contains(fmt.Sprint(n.Status().Warnings), "PEM")
	}, servertest.Patience,
		10*time.Millisecond)
	require.NoError(t, try(next))
}

func TestPlainTextBesideTLS(t *testing.T) {
	t.Parallel()
	ca := servertest.NewCA(t)
	var files server.TLSOptions
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.TLS = files })
	files = ca.Files(t.TempDir(), ca.Issue(true, time.Hour))
	end := uint64(0)
	for _, files.Optional = range []bool{true, false} {
		for _, n := range c.Nodes { // the cluster changes over while it runs
			c.AwaitWhole(end)
			n.Shutdown()
			n.Start()
			var o client.Options
			if !files.Optional {
				o.TLS = ca.Trust()
			}
			_, err := servertest.Connect(t, c.Leader().Address, o).Append(t.Context(), nil, []byte("v"))
			require.NoError(t, err)
			end++
		}
		code, _ := servertest.Get(t, "http://"+c.Nodes[0].Address+"/status")
		require.Equal(t, files.Optional, code == http.StatusOK)
		require.Equal(t, files.Optional, servertest.KafkaClient(t, c.Nodes[0].Address).Ping(t.Context()) == nil)
	}
	c.AwaitWhole(end)
	for _, m := range []servertest.Message{wire.ReadRequest{}, servertest.PeerHelloTo(1)} {
		p := c.Nodes[0].Dial()
		p.Send(m)
		p.Refused(wire.CodeTLSRequired)
	}
}

func TestLargeRecordAndBackupWithTLS(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := servertest.StartSecure(t, 3, true)
	value := make([]byte, 5<<20)
	_, _ = rand.Read(value)
	offset, err := c.Root.Append(t.Context(), nil, value)
	require.NoError(t, err)
	c.AwaitWhole(c.Led.Status().EndOffset)
	follower := servertest.Connect(t, c.Followers(c.Led)[0].Address, c.As("root"))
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
	require.False(t, bytes.Contains(all, []byte(servertest.PasswordOf("root"))))
}
