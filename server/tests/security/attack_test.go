package server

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
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// A thief repeats a change on several connections, so that one is always waiting behind the administrator's.
func TestThiefCannotUndoLockout(t *testing.T) {
	t.Parallel()
	c, all := startSecure(t, 3, false), api.ACL{Permission: api.PermissionAdmin, Pattern: api.ClusterPattern}
	race := func(n *testNode, victim string, repeated, lockout message) {
		change := func(conn net.Conn, m message) error {
			_, err := wire.Exchange(conn, m.AppendTo(nil), wire.TypeCallResponse)
			return err
		}
		connectAs := func(user string) net.Conn {
			conn := dial(t, n.addr)
			require.NoError(t, wire.Authenticate(conn, user, passwordOf(user)))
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
	password := func(p string) message {
		return callOf(api.SetPassword, api.Password{User: "reader", Credentials: scram.NewCredentials(p)})
	}
	for _, n := range []*testNode{c.led, c.followers(c.led)[0]} {
		race(n, "reader", password(passwordOf("reader")), password("not stolen"))
		require.NoError(t, wire.Authenticate(dial(t, c.led.addr), "reader", "not stolen"))
		race(n, "writer", callOf(api.CreateACLs, api.PrincipalACLs{Principal: "User:writer", ACLs: []api.ACL{all}}),
			callOf(api.DeleteACLs, api.PrincipalACLs{Principal: "User:writer", ACLs: []api.ACL{all}}))
		requireCode(t, wire.CodeUnknownUser, c.root.Revoke(t.Context(), "User:writer", all))
	}
}

func TestUnauthenticatedConnsGetFewResponses(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false, func(s *broker.Options) { s.Limits.Timeouts.Unauthenticated = time.Hour })
	for _, request := range [][]byte{
		wire.HelloRequest{Version: wire.ProtocolVersion}.AppendTo(nil),
		kmsg.NewRequestFormatter().AppendRequest(nil, &kmsg.ApiVersionsRequest{}, 1),
		[]byte("OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n"),
	} {
		conn := dial(t, c.led.addr)
		_, err := conn.Write(bytes.Repeat(request, 100))
		require.NoError(t, err)
		_, err = io.Copy(io.Discard, conn)
		require.NotErrorIs(t, err, os.ErrDeadlineExceeded, "the server must close the connection: %q", request)
	}
}

func TestHTTPFloodClosesOnlyItsOwnConnections(t *testing.T) {
	t.Parallel()
	addr := startCluster(t, 1).nodes[0].addr
	get := func(conn net.Conn) {
		_, err := io.WriteString(conn, "HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n")
		require.NoError(t, err)
		_, err = http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
	}
	honest, attacker := dial(t, addr), net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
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
	secret := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	c := &secureCluster{testCluster: startCluster(t, 3, func(o *MemberOptions) {
		o.SecretFile, o.Storage.SegmentBytes = secret, storage.MinSegmentBytes
		o.RetentionAge, o.RetentionBytes, o.CleanInterval = time.Millisecond, 100, 10*time.Millisecond
	})}
	led := c.leader()
	key := connect(t, led.addr, withKey(t, led.dir, nil))
	for _, user := range []string{"root", "gone", "reader"} {
		require.NoError(t, key.AddUser(t.Context(), user, passwordOf(user)))
	}
	require.NoError(t, key.DeleteUser(t.Context(), "gone"))
	s := led.current
	c.eventually("the compaction of the deleted user", func() error {
		_, err := key.Append(t.Context(), nil, make([]byte, 4000))
		require.NoError(t, err)
		if _, lease, err := s.node.Partitions().Record(s.usersPartition(), 2, partition.Unreserved); err == nil {
			lease.Release()
			return errors.New("its record exists")
		}
		return nil
	})
	for i, n := range c.followers(led) {
		if n.stop(); i == 1 {
			require.NoError(t, os.RemoveAll(n.dir))
		}
		n.start()
		c.eventually("readiness", n.Ready)
		c.eventually("authentication", func() error {
			return wire.Authenticate(dial(t, n.addr), "reader", passwordOf("reader"))
		})
		require.ErrorContains(t, wire.Authenticate(dial(t, n.addr), "gone", passwordOf("gone")), conn.ErrAuth.Message)
	}
}
