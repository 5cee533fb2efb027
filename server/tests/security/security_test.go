package security_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

func TestFirstAdministrator(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	stranger, waiting := servertest.Connect(t, n.Address, client.Options{}), n.Dial()
	servertest.RequireCode(t, wire.CodeUnauthenticated, stranger.AddUser(t.Context(), "first", "password"))
	waiting.Send(servertest.CallOf(api.ChangeTopics, api.TopicChanges{Changes: []api.TopicChange{{
		Op: api.CreateTopic, Name: wire.UsersTopic, Partitions: 1,
	}}}))
	waiting.Refused(wire.CodeForbidden)
	waiting.Send(wire.FetchRequest{
		WaitMillis: 20_000,
		MinBytes:   1,
		MaxBytes:   1 << 20,
		Partitions: []wire.FetchPartition{{Partition: wire.WholeLog}},
	})
	info, err := os.Stat(filepath.Join(n.Dir, server.AdminKeyFile))
	require.NoError(t, err)
	require.EqualValues(t, 0o600, info.Mode().Perm())

	local := servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil))
	require.NoError(t, local.AddUser(t.Context(), "root", "password"))
	servertest.RequireCode(t, wire.CodeUnauthenticated, waiting.Fetched().Error)
	_, err = stranger.Append(t.Context(), nil, []byte("v"))
	servertest.RequireCode(t, wire.CodeUnauthenticated, err)
	servertest.RequireCode(t, wire.CodeInvalidUser, local.DeleteUser(t.Context(), "root"))

	// Without a secret, no host is a node.
	require.ErrorContains(t, local.AddNode(t.Context(), api.NewNode{Node: 2, Address: "127.0.0.1:1", Force: true}),
		"needs a secret")
	p := n.Dial()
	p.Send(servertest.PeerHelloTo(1))
	require.Equal(t, wire.TypePeerChallenge, p.Frame().Type)
	p.Send(wire.PeerProof{})
	require.Contains(t, p.Refused(wire.CodeUnknown), "needs a secret")
	led := servertest.StartCluster(t, 3).Leader()
	require.ErrorContains(t, servertest.Connect(t, led.Address, servertest.WithKey(t, led.Dir, nil)).
		AddUser(t.Context(), "root", "password"),
		"needs a secret")
}

func TestNothingWithoutAuthentication(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	p := c.ConnectAs(c.Led, "")
	for i := range 256 {
		if typ := wire.Type(i); strings.HasSuffix(typ.String(), "_request") && typ != wire.TypeHelloRequest && typ != wire.TypeAuthRequest {
			p.Send(servertest.FrameOf{1, 0, 0, 0, byte(typ)})
			p.Refused(wire.CodeUnauthenticated)
		}
	}
	p.Send(servertest.FrameOf{0, 0, 1, 0, 1}) // the server does not wait for a large frame
	p.Refused(wire.CodeUnauthenticated)
	for _, v := range kafka.Versions() {
		if k := kmsg.Key(v.ApiKey); k != kmsg.ApiVersions && k != kmsg.SASLHandshake && k != kmsg.SASLAuthenticate {
			conn, r := servertest.Dial(t, c.Led.Address), k.Request()
			r.SetVersion(v.MaxVersion)
			servertest.SendKafka(t, conn, r)
			_, err := conn.Read(make([]byte, 1))
			require.ErrorIs(t, err, io.EOF, k.Name())
		}
	}
}

func TestWrongPassword(t *testing.T) {
	t.Parallel()
	const delay, guesses = 50 * time.Millisecond, 8
	c := servertest.StartSecure(t, 1, false, func(s *broker.Options) { s.Limits.Timeouts.AuthDelay = delay })
	for _, user := range []string{"reader", "misplaced-password"} {
		began, errs := time.Now(), make(chan error)
		for range guesses {
			conn := servertest.Dial(t, c.Led.Address)
			go func() { errs <- wire.Authenticate(conn, user, "a guess") }()
		}
		for range guesses {
			require.Equal(t, &wire.Error{Code: wire.CodeUnauthenticated, Message: "authentication failed: wrong user name or password"}, <-errs)
		}
		require.GreaterOrEqual(t, time.Since(began), guesses*delay, "more connections must not guess faster")
	}
	require.EqualValues(t, 2*guesses, c.Led.Status().Security.FailedAuthentications)
	require.Contains(t, c.Led.Log.String(), "authentication failed")
	require.NotRegexp(t, "password of|a guess|misplaced", c.Led.Log.String())
}

// If a cached password skipped the delay after a wrong one, a guesser would not need to wait for its failures.
func TestCachedPasswordWaitsForItsTurn(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	get := func(password string) int {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+c.Led.Address+"/status", nil)
		require.NoError(t, err)
		r.SetBasicAuth("reader", password)
		r.Close = true
		response, err := http.DefaultClient.Do(r)
		require.NoError(t, err)
		defer response.Body.Close()
		return response.StatusCode
	}
	require.Equal(t, http.StatusOK, get(servertest.PasswordOf("reader")))

	began, guesser, failed := time.Now(), servertest.Dial(t, c.Led.Address), make(chan error, 1)
	go func() { failed <- wire.Authenticate(guesser, "reader", "a guess") }()
	require.Eventually(t, func() bool {
		return c.Led.Status().Security.FailedAuthentications == 1
	}, servertest.Patience,
		time.Millisecond)
	require.Equal(t, http.StatusOK, get(servertest.PasswordOf("reader")))
	require.GreaterOrEqual(t, time.Since(began), c.Led.Instance().Broker.Limits.Timeouts.AuthDelay)
	require.Error(t, <-failed)

	require.NoError(t, c.Root.SetPassword(t.Context(), "reader", "another password"))
	require.Equal(t, http.StatusUnauthorized, get(servertest.PasswordOf("reader")))
}

func TestReplayedAuthentication(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	var overheard bytes.Buffer
	conn := servertest.Dial(t, c.Led.Address)
	require.NoError(t, wire.Authenticate(struct {
		io.Reader
		io.Writer
	}{conn, io.MultiWriter(conn, &overheard)}, "root", servertest.PasswordOf("root")))
	require.NotContains(t, overheard.String(), servertest.PasswordOf("root"))
	p := c.ConnectAs(c.Led, "")
	p.Send(servertest.FrameOf(overheard.Bytes()))
	require.Equal(t, wire.TypeAuthResponse, p.Frame().Type)
	p.Refused(wire.CodeUnauthenticated)
}

func TestPermissions(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, true)
	mine, reader, writer, root := c.Partitions["mine"], c.ConnectAs(c.Led, "reader"), c.ConnectAs(c.Led, "writer"),
		c.ConnectAs(c.Led, "root")
	forbidden := func(p *servertest.Peer, requests ...servertest.Message) {
		t.Helper()
		for _, m := range requests {
			p.Send(m)
			p.Refused(wire.CodeForbidden)
		}
	}
	fetch := func(p *servertest.Peer, partition uint32) wire.FetchedPartition {
		return p.FetchSeveral(wire.FetchRequest{
			MaxBytes: 1 << 20, Partitions: []wire.FetchPartition{{Partition: partition}},
		})[0]
	}
	cannotRead := func(p *servertest.Peer, partition uint32) {
		t.Helper()
		forbidden(p, wire.PartitionReadRequest{Partition: partition})
		servertest.RequireCode(t, wire.CodeForbidden, fetch(p, partition).Error)
	}
	cannotWrite := func(p *servertest.Peer, topic string) {
		t.Helper()
		partition := c.Partitions[topic]
		forbidden(p, servertest.SingleRecord{Partition: partition}, servertest.TrimOf(topic, 0, 1))
		p.SendBatch(servertest.Encoded(batch.CodecNone, "x").To(partition))
		p.Refused(wire.CodeForbidden)
	}
	require.Equal(t, []string{"record of mine"}, servertest.ValuesOf(t, fetch(reader, mine), 0))
	require.EqualValues(t, 1, writer.AppendTo(mine, "v"))
	cannotWrite(reader, "mine")
	cannotRead(writer, mine)
	for _, topic := range []string{"default", "theirs", wire.UsersTopic} {
		partition := c.Partitions[topic]
		cannotRead(reader, partition)
		cannotWrite(writer, topic)
		forbidden(reader, wire.ReadIndexRequest{Partition: partition}, wire.OffsetForTimeRequest{Partition: partition},
			servertest.CallOf(api.LookUpTopics, api.TopicLookup{Names: []string{topic}}))
	}
	cannotRead(root, c.Partitions[wire.UsersTopic])
	cannotWrite(root, wire.UsersTopic)
	servertest.RequireCode(t, wire.CodeForbidden, fetch(reader, wire.WholeLog).Error)
	forbidden(reader, wire.ReadRequest{}, wire.ProducerRequest{}, wire.SnapshotRequest{},
		servertest.CallOf(api.GetHash, api.GlobalOffset{}), servertest.CallOf(api.Transfer, api.NodeID{}),
		servertest.CallOf(api.ClaimBucket, api.BucketClaim{}),
		servertest.CallOf(api.RemoveNodes, api.NodeIDs{Nodes: []uint16{1}}), servertest.CallOf(api.RaiseLevel,
			api.FormatLevel{Level: 1}),
		servertest.CallOf(api.AddNode, api.NewNode{Node: 2, Address: "127.0.0.1:1"}),
		servertest.CallOf(api.ChangeTopics,
			api.TopicChanges{Changes: []api.TopicChange{{Op: api.DeleteTopic, Name: "mine"}}}),
		servertest.CallOf(api.CreateACLs, api.PrincipalACLs{
			Principal: "User:reader", ACLs: []api.ACL{api.ACL{Permission: api.PermissionAdmin, Pattern: "*"}},
		}),
		servertest.CallOf(api.SetPassword, api.Password{User: "root", Credentials: scram.NewCredentials("mine now")}))
	require.Len(t, reader.Topics(api.TopicLookup{}).Topics, 1)

	// Changes apply to open connections, and to new topics.
	later := root.Create("mind", 1)[0]
	require.Zero(t, writer.AppendTo(later, "v"))
	require.NoError(t,
		c.Root.Revoke(t.Context(), "User:writer", api.ACL{Permission: api.PermissionWrite, Pattern: "mi*"}))
	c.Partitions["mind"] = later
	cannotWrite(writer, "mind")
	require.NoError(t,
		servertest.Connect(t, c.Led.Address, c.As("reader")).SetPassword(t.Context(), "reader", "another one"))
	require.NoError(t, c.Root.DeleteUser(t.Context(), "writer"))
	for _, p := range []*servertest.Peer{reader, writer} {
		p.Send(servertest.CallOf(api.GetStatus, api.None{}))
		p.Refused(wire.CodeUnauthenticated)
	}
}

func TestHTTPRights(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, true)
	browser := &http.Client{Transport: &http.Transport{TLSClientConfig: c.TLS}}
	defer browser.CloseIdleConnections()
	get := func(user, host, path string, want int) string {
		t.Helper()
		r, err := http.NewRequest(http.MethodGet, "https://"+c.Led.Address+path, nil)
		require.NoError(t, err)
		if r.Host = host; user != "" {
			r.SetBasicAuth(user, servertest.PasswordOf(user))
		}
		a, err := browser.Do(r)
		require.NoError(t, err)
		defer a.Body.Close()
		body, err := io.ReadAll(a.Body)
		require.NoError(t, err)
		require.Equal(t, want, a.StatusCode, "%s as %q: %s", path, user, body)
		return string(body)
	}
	require.NoError(t, c.Root.AssignRole(t.Context(), "reader", api.MonitorRole))
	const records = "/v1/records?topics="
	for _, path := range []string{
		"/status", "/metrics", "/node.json", "/v1/cluster", "/v1/topics", records + "mine",
	} {
		get("reader", "", path, http.StatusOK)
		get("", "", path, http.StatusUnauthorized) // on the same connection
	}
	get("", "", "/livez", http.StatusOK)
	get("stranger", "", "/status", http.StatusUnauthorized)
	require.Contains(t, get("reader", "", "/metrics", http.StatusOK), "zue_failed_authentications_total 1\n")
	require.Contains(t, get("reader", "", records+"mine", http.StatusOK), "record of mine")
	get("reader", "", records+"theirs", http.StatusForbidden)
	get("writer", "", records+"mine", http.StatusForbidden)
	get("root", "", records+wire.UsersTopic, http.StatusForbidden)
	get("reader", "", "/debug/pprof/", http.StatusForbidden)
	get("root", "", "/debug/pprof/", http.StatusOK)
	get("root", "rebound.example", records+"mine", http.StatusForbidden) // DNS rebinding
	c.Eventually("the status of all nodes", func() error {
		if body := get("reader", "", "/v1/cluster", http.StatusOK); strings.Count(body, `"authentication_required":true`) != 3 {
			return errors.New(body)
		}
		return nil
	})
}

// A node that has lost its users is not open to everyone.
func TestLostUsers(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	for _, n := range c.Nodes {
		n.Shutdown()
	}
	wiped := c.Nodes[2]
	require.NoError(t, os.RemoveAll(wiped.Dir))
	wiped.Start()
	p := c.ConnectAs(wiped, "")
	p.Send(wire.ReadRequest{})
	p.Refused(wire.CodeOverloaded)
	c.Nodes[0].Start()
	c.Nodes[1].Start()
	c.Eventually("authentication", func() error {
		return wire.Authenticate(servertest.Dial(t, wiped.Address), "reader", servertest.PasswordOf("reader"))
	})
	require.FileExists(t, filepath.Join(wiped.Dir, server.AuthRequiredFile))

	// A log that was restored to a time before its users.
	n := servertest.StartCluster(t, 1).Nodes[0]
	n.Dial().Append("v")
	n.Shutdown()
	servertest.WriteFile(t, filepath.Join(n.Dir, server.AuthRequiredFile), "")
	n.Start()
	p = n.Dial()
	p.Send(wire.ReadRequest{})
	p.Refused(wire.CodeUnauthenticated)
	require.NoError(t, servertest.Connect(t, n.Address, servertest.WithKey(t, n.Dir, nil)).AddUser(t.Context(), "root",
		servertest.PasswordOf("root")))
	require.Equal(t, "v", c.ConnectAs(n, "root").Value(0))
	require.NotContains(t, n.Log.String(), "unknown file")
}

// A node that has missed the first user must not answer an auth request with "no users", because clients do not retry
// that.
func TestAuthOnNodeThatMissedFirstUser(t *testing.T) {
	t.Parallel()
	secretFile := servertest.WriteFile(t, filepath.Join(t.TempDir(), "secret"), servertest.Secret)
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) { o.SecretFile = secretFile })
	c.AwaitWhole(c.Leader().Status().EndOffset)
	late := c.Nodes[2]
	late.Shutdown()
	require.NoError(t, servertest.Connect(t, c.Leader().Address,
		client.Options{User: api.KeyUser(servertest.Secret), Password: servertest.Secret}).
		AddUser(t.Context(), "root", servertest.PasswordOf("root")))
	c.Nodes[0].Shutdown()
	c.Nodes[1].Shutdown()
	late.Start()
	servertest.RequireCode(t, wire.CodeOverloaded,
		wire.Authenticate(servertest.Dial(t, late.Address), "root", servertest.PasswordOf("root")))
	c.Nodes[0].Start()
	c.Nodes[1].Start()
	c.AwaitWhole(c.Leader().Status().EndOffset)
	servertest.Connect(t, late.Address, client.Options{User: "root", Password: servertest.PasswordOf("root")})
}

func TestChangeSecret(t *testing.T) {
	t.Parallel()
	const next = "the next secret of the running cluster"
	c := servertest.StartSecure(t, 3, false)
	old := servertest.Connect(t, c.Led.Address,
		client.Options{User: api.KeyUser(servertest.Secret), Password: servertest.Secret})
	for _, secrets := range [][]string{{servertest.Secret, next}, {next, servertest.Secret}, {next}} {
		for _, n := range c.Nodes {
			servertest.WriteFile(t, n.Instance().Options.SecretFile, strings.Join(secrets, "\n"))
			c.Eventually("the reload", func() error {
				if got := n.Status().Security.Secrets; len(got) != len(secrets) || got[0] != api.KeyUser(secrets[0]) {
					return fmt.Errorf("secrets %v", got)
				}
				return nil
			})
			n.Instance().Cluster.Disconnect() // new handshakes must succeed at each step
			_, err := c.Root.Append(t.Context(), nil, []byte("v"))
			require.NoError(t, err)
			c.AwaitWhole(c.Leader().Status().EndOffset)
		}
	}
	_, err := old.Status(t.Context())
	servertest.RequireCode(t, wire.CodeUnauthenticated, err)
}

func TestConnectionsThatNeverAuthenticate(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := servertest.StartSecure(t, 3, true, func(s *broker.Options) { s.Limits.Timeouts.Unauthenticated = time.Hour })
	term, slow := c.Led.Status().Cluster.Term, servertest.Dial(t, c.Led.Address)
	require.NoError(t, slow.SetDeadline(time.Time{}))
	var open sync.WaitGroup
	attacker := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	for i := range 10_000 {
		conn, err := attacker.Dial("tcp", c.Led.Address)
		if i == 0 && errors.Is(err, syscall.EADDRNOTAVAIL) {
			harness.Missing(t, "this system has only one loopback address")
		}
		require.NoError(t, err)
		defer conn.Close()
		open.Go(func() {
			defer conn.Close()
			switch i % 10 {
			case 0:
				_, _ = tls.Client(conn, &tls.Config{InsecureSkipVerify: true}).Write(wire.AuthRequest{Message: "n,,n=root,r=x"}.AppendTo(nil))
			case 1, 2, 3:
				_, _ = conn.Write([]byte{0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc}) // the start of a handshake
			}
			_, _ = io.Copy(io.Discard, conn)
		})
		if i%1000 == 999 {
			c.ConnectAs(c.Led, "writer").AppendTo(c.Partitions["mine"], "v")
			require.LessOrEqual(t, c.Led.Status().Security.UnauthenticatedConns, 512)
		}
	}
	t.Cleanup(open.Wait)
	require.NoError(t, wire.Authenticate(tls.Client(slow, &tls.Config{InsecureSkipVerify: true}), "root",
		servertest.PasswordOf("root")), "the oldest unauthenticated connection has another origin")
	require.Equal(t, term, c.Led.Status().Cluster.Term)
	c.Led.Instance().Cluster.Disconnect() // nodes get in, too
	c.ConnectAs(c.Led, "writer").AppendTo(c.Partitions["mine"], "v")
	c.AwaitWhole(c.Led.Status().EndOffset)
}

func TestUnauthenticatedTimeout(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	servertest.WriteFile(t, filepath.Join(dir, server.AuthRequiredFile), "")
	l := harness.Listen(t).(server.Listener)
	m := servertest.StartSingle(t, l, dir, storage.Options{}, func(s *broker.Options) {
		s.Limits.Timeouts.Unauthenticated = 10 * time.Millisecond
	})
	defer m.Stop(t.Context())
	_, err := servertest.Dial(t, m.Addr().String()).Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.Zero(t, m.Status().Security.UnauthenticatedConns)
}
