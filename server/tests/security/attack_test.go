package security_test

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// A thief repeats a change on several connections, so that one is always waiting behind the administrator's.
func TestThiefCannotUndoLockout(t *testing.T) {
	t.Parallel()
	c, all := servertest.StartSecure(t, 3, false), api.ACL{Permission: api.PermissionAdmin, Pattern: api.ClusterPattern}
	race := func(n *servertest.Node, victim string, repeated, lockout servertest.Message) {
		change := func(conn net.Conn, m servertest.Message) error {
			_, err := wire.Exchange(conn, m.AppendTo(nil), wire.TypeCallResponse)
			return err
		}
		connectAs := func(user string) net.Conn {
			conn := servertest.Dial(t, n.Address)
			require.NoError(t, wire.Authenticate(conn, user, servertest.PasswordOf(user)))
			return conn
		}
		root := connectAs("root")
		require.NoError(t, change(root, repeated))
		var thieves sync.WaitGroup
		var done atomic.Bool
		defer thieves.Wait()
		defer done.Store(true)
		for range 6 {
			conn := connectAs(victim)
			require.NoError(t, change(conn, repeated))
			thieves.Go(func() {
				for !done.Load() && change(conn, repeated) == nil {
				}
			})
		}
		require.NoError(t, change(root, lockout))
	}
	password := func(p string) servertest.Message {
		return servertest.CallOf(api.SetPassword, api.Password{User: "reader", Credentials: scram.NewCredentials(p)})
	}
	for _, n := range []*servertest.Node{c.Led, c.Followers(c.Led)[0]} {
		race(n, "reader", password(servertest.PasswordOf("reader")), password("not stolen"))
		require.NoError(t, wire.Authenticate(servertest.Dial(t, c.Led.Address), "reader", "not stolen"))
		race(n, "writer",
			servertest.CallOf(api.CreateACLs, api.PrincipalACLs{Principal: "User:writer", ACLs: []api.ACL{all}}),
			servertest.CallOf(api.DeleteACLs, api.PrincipalACLs{Principal: "User:writer", ACLs: []api.ACL{all}}))
		servertest.RequireCode(t, wire.CodeUnknownUser, c.Root.Revoke(t.Context(), "User:writer", all))
	}
}

func TestUnauthenticatedConnsGetFewResponses(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(s *broker.Options) { s.Limits.Timeouts.Unauthenticated = time.Hour })
	for _, request := range [][]byte{
		wire.HelloRequest{Version: wire.ProtocolVersion}.AppendTo(nil),
		kmsg.NewRequestFormatter().AppendRequest(nil, &kmsg.ApiVersionsRequest{}, 1),
		[]byte("OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n"),
	} {
		conn := servertest.Dial(t, c.Led.Address)
		_, err := conn.Write(bytes.Repeat(request, 100))
		require.NoError(t, err)
		_, err = io.Copy(io.Discard, conn)
		require.NotErrorIs(t, err, os.ErrDeadlineExceeded, "the server must close the connection: %q", request)
	}
}

func TestHTTPFloodClosesOnlyItsOwnConnections(t *testing.T) {
	t.Parallel()
	addr := servertest.StartCluster(t, 1).Nodes[0].Address
	get := func(conn net.Conn) {
		_, err := io.WriteString(conn, "HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n")
		require.NoError(t, err)
		_, err = http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
	}
	honest, attacker := servertest.Dial(t, addr), net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	get(honest)
	for range 300 {
		conn, err := attacker.Dial("tcp", addr)
		if errors.Is(err, syscall.EADDRNOTAVAIL) {
			harness.Missing(t, "this system has only one loopback address")
		}
		require.NoError(t, err)
		defer conn.Close()
		get(conn)
	}
	get(honest)
}

// Retention must not remove the users, and a node that copies a cleaned log must get them.
func TestUsersSurviveCleaning(t *testing.T) {
	t.Parallel()
	secret := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	c := &servertest.SecureCluster{Cluster: servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.SecretFile, o.Storage.SegmentBytes = secret, storage.MinSegmentBytes
		o.RetentionAge, o.RetentionBytes, o.CleanInterval = time.Millisecond, 100, 10*time.Millisecond
	})}
	led := c.Leader()
	key := servertest.Connect(t, led.Address, servertest.WithKey(t, led.Dir, nil))
	for _, user := range []string{"root", "gone", "reader"} {
		require.NoError(t, key.AddUser(t.Context(), user, servertest.PasswordOf(user)))
	}
	require.NoError(t, key.DeleteUser(t.Context(), "gone"))
	s := led.Instance()
	c.Eventually("the compaction of the deleted user", func() error {
		_, err := key.Append(t.Context(), nil, make([]byte, 4000))
		require.NoError(t, err)
		if _, lease, err := s.Node.Partitions().Record(s.UsersPartition(), 2, partition.Unreserved); err == nil {
			lease.Release()
			return errors.New("its record exists")
		}
		return nil
	})
	for i, n := range c.Followers(led) {
		if n.Shutdown(); i == 1 {
			require.NoError(t, os.RemoveAll(n.Dir))
		}
		n.Start()
		c.Eventually("readiness", n.Ready)
		c.Eventually("authentication", func() error {
			return wire.Authenticate(servertest.Dial(t, n.Address), "reader", servertest.PasswordOf("reader"))
		})
		require.ErrorContains(t, wire.Authenticate(servertest.Dial(t, n.Address), "gone",
			servertest.PasswordOf("gone")), conn.ErrAuth.Message)
	}
}
