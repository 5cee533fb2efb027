package server

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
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
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/kafka"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

const testSecret = "a secret with 32 or more characters"

// writeFile replaces a file atomically, and returns its path.
func writeFile(t testing.TB, path, text string) string {
	t.Helper()
	require.NoError(t, errors.Join(os.WriteFile(path+".new", []byte(text), 0o600), os.Rename(path+".new", path)))
	return path
}

// testCA issues certificates for 127.0.0.1.
type testCA struct {
	t testing.TB
	pki.Pair
}

func newCA(t testing.TB) testCA {
	p, err := pki.NewCA(time.Now().AddDate(1, 0, 0))
	require.NoError(t, err)
	return testCA{t, p}
}

func (a testCA) issue(node bool, valid time.Duration) pki.Pair {
	p, err := pki.Issue(a.Pair, pki.Request{Hosts: []string{"127.0.0.1"}, Node: node, Expires: time.Now().Add(valid)})
	require.NoError(a.t, err)
	return p
}

func (a testCA) files(dir string, p pki.Pair) TLSOptions {
	write := func(name string, b []byte) string { return writeFile(a.t, filepath.Join(dir, name), string(b)) }
	return TLSOptions{CertFile: write("cert", p.Cert), KeyFile: write("key", p.Key), CAFile: write("ca", a.Cert)}
}

func (a testCA) trust() *tls.Config {
	c := &tls.Config{RootCAs: x509.NewCertPool()}
	c.RootCAs.AppendCertsFromPEM(a.Cert)
	return c
}

// secureCluster has a secret, the administrator root, and one record in each of the topics default, mine and theirs.
// The user reader may read mine, and the user writer may write it.
type secureCluster struct {
	*testCluster
	ca         testCA // of the nodes
	usersCA    testCA
	tls        *tls.Config // nil: no TLS
	files      string      // directory of certificates and secrets
	led        *testNode
	root       *client.Client
	partitions map[string]uint32
}

var readAllGroups = api.ACL{Permission: api.PermissionRead, Pattern: "group:*"}

func passwordOf(user string) string { return "password of " + user }

func startSecure(t testing.TB, nodes int, withTLS bool, tune ...func(*broker.Options)) *secureCluster {
	c := &secureCluster{ca: newCA(t), usersCA: newCA(t), files: t.TempDir(), partitions: map[string]uint32{}}
	var files TLSOptions
	if withTLS {
		c.tls, files = c.ca.trust(), c.ca.files(c.files, c.ca.issue(true, time.Hour))
		files.ClientCAFile = writeFile(t, filepath.Join(c.files, "users-ca"), string(c.usersCA.Cert))
	}
	c.testCluster = startCluster(t, nodes, func(o *MemberOptions) {
		o.TLS, o.HTTP.Pprof, o.SecretFile = files, true, writeFile(t, filepath.Join(c.files, fmt.Sprint("secret", o.Self)), testSecret)
		if withTLS {
			// With the race detector on a busy machine, a large append over TLS can exceed the default of 5 s. The
			// timeout stays below patience, because a test may have to wait for an append to fail.
			o.Conf.Timeout = patience / 2
		}
		o.test.tune = func(s *broker.Options) {
			for _, f := range tune {
				f(s)
			}
		}
	})
	if c.led = c.nodes[0]; nodes > 1 {
		c.led = c.leader()
	}
	ctx, last := t.Context(), c.nodes[nodes-1] // a follower passes the change on
	require.NoError(t, connect(t, last.addr, withKey(t, last.dir, c.tls)).AddUser(ctx, "root", passwordOf("root")))
	c.root = connect(t, c.led.addr, c.as("root"))
	for user, right := range map[string]api.Permission{"reader": api.PermissionRead, "writer": api.PermissionWrite} {
		require.NoError(t, c.root.AddUser(ctx, user, passwordOf(user)))
		require.NoError(t, c.root.Grant(ctx, "User:"+user, api.ACL{Permission: right, Pattern: "mi*"}))
	}
	require.NoError(t, c.root.Grant(ctx, "User:reader", readAllGroups))
	p := c.connectAs(c.led, "root")
	c.partitions = map[string]uint32{"default": 0, "mine": p.create("mine", 1)[0], "theirs": p.create("theirs", 1)[0]}
	for name, partition := range c.partitions {
		p.appendTo(partition, "record of "+name)
	}
	c.whole(c.led.Status().EndOffset)
	c.partitions[wire.UsersTopic] = c.led.current.usersPartition()
	return c
}

func withKey(t testing.TB, dir string, config *tls.Config) client.Options {
	keys, err := ReadSecrets(filepath.Join(dir, AdminKeyFile))
	require.NoError(t, err)
	return client.Options{TLS: config, User: api.KeyUser(keys[0]), Password: keys[0]}
}

func connect(t testing.TB, addr string, o client.Options) *client.Client {
	t.Helper()
	o.DialTimeout = patience
	c, err := client.Dial(t.Context(), []string{addr}, o)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

func (c *secureCluster) as(user string) client.Options {
	return client.Options{TLS: c.tls, User: user, Password: passwordOf(user)}
}

// connectAs connects as a user, or without authentication if user is empty.
func (c *secureCluster) connectAs(n *testNode, user string) *peer {
	c.t.Helper()
	var conn net.Conn = dial(c.t, n.addr)
	if config := c.tls.Clone(); config != nil {
		config.ServerName = "127.0.0.1"
		conn = tls.Client(conn, config)
	}
	if user != "" {
		require.NoError(c.t, wire.Authenticate(conn, user, passwordOf(user)))
	}
	return peerOn(c.t, conn)
}

func requireCode(t testing.TB, want wire.Code, err error) {
	t.Helper()
	var e *wire.Error
	require.ErrorAs(t, err, &e)
	require.Equal(t, want.String(), e.Code.String(), e.Message)
}

// frameOf is a message that is already encoded.
type frameOf []byte

func (f frameOf) AppendTo(dst []byte) []byte { return append(dst, f...) }

func TestFirstAdministrator(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1).nodes[0]
	stranger, waiting := connect(t, n.addr, client.Options{}), n.dial()
	requireCode(t, wire.CodeUnauthenticated, stranger.AddUser(t.Context(), "first", "password"))
	waiting.send(callOf(api.ChangeTopics, api.TopicChanges{Changes: []api.TopicChange{{
		Op: api.CreateTopic, Name: wire.UsersTopic, Partitions: 1,
	}}}))
	waiting.refused(wire.CodeForbidden)
	waiting.send(wire.FetchRequest{
		WaitMillis: 20_000,
		MinBytes:   1,
		MaxBytes:   1 << 20,
		Partitions: []wire.FetchPartition{{Partition: wire.WholeLog}},
	})
	info, err := os.Stat(filepath.Join(n.dir, AdminKeyFile))
	require.NoError(t, err)
	require.EqualValues(t, 0o600, info.Mode().Perm())

	local := connect(t, n.addr, withKey(t, n.dir, nil))
	require.NoError(t, local.AddUser(t.Context(), "root", "password"))
	requireCode(t, wire.CodeUnauthenticated, waiting.fetched().Error)
	_, err = stranger.Append(t.Context(), nil, []byte("v"))
	requireCode(t, wire.CodeUnauthenticated, err)
	requireCode(t, wire.CodeInvalidUser, local.DeleteUser(t.Context(), "root"))

	// Without a secret, no host is a node.
	require.ErrorContains(t, local.AddNode(t.Context(), api.NewNode{Node: 2, Address: "127.0.0.1:1", Force: true}),
		"needs a secret")
	p := n.dial()
	p.send(peerHelloTo(1))
	require.Equal(t, wire.TypePeerChallenge, p.frame().Type)
	p.send(wire.PeerProof{})
	require.Contains(t, p.refused(wire.CodeUnknown), "needs a secret")
	led := startCluster(t, 3).leader()
	require.ErrorContains(t, connect(t, led.addr, withKey(t, led.dir, nil)).AddUser(t.Context(), "root", "password"),
		"needs a secret")
}

func peerHelloTo(node uint16) wire.PeerHello {
	return wire.PeerHello{Version: wire.PeerVersion, From: 9, To: node, Nonce: make([]byte, wire.MaxNonce)}
}

func TestNothingWithoutAuthentication(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	p := c.connectAs(c.led, "")
	for i := range 256 {
		if typ := wire.Type(i); strings.HasSuffix(typ.String(), "_request") && typ != wire.TypeHelloRequest && typ != wire.TypeAuthRequest {
			p.send(frameOf{1, 0, 0, 0, byte(typ)})
			p.refused(wire.CodeUnauthenticated)
		}
	}
	p.send(frameOf{0, 0, 1, 0, 1}) // the server does not wait for a large frame
	p.refused(wire.CodeUnauthenticated)
	for _, v := range kafka.Versions() {
		if k := kmsg.Key(v.ApiKey); k != kmsg.ApiVersions && k != kmsg.SASLHandshake && k != kmsg.SASLAuthenticate {
			conn, r := dial(t, c.led.addr), k.Request()
			r.SetVersion(v.MaxVersion)
			sendKafka(t, conn, r)
			_, err := conn.Read(make([]byte, 1))
			require.ErrorIs(t, err, io.EOF, k.Name())
		}
	}
}

func TestWrongPassword(t *testing.T) {
	t.Parallel()
	const delay, guesses = 50 * time.Millisecond, 8
	c := startSecure(t, 1, false, func(s *broker.Options) { s.Limits.Timeouts.AuthDelay = delay })
	for _, user := range []string{"reader", "misplaced-password"} {
		began, errs := time.Now(), make(chan error)
		for range guesses {
			conn := dial(t, c.led.addr)
			go func() { errs <- wire.Authenticate(conn, user, "a guess") }()
		}
		for range guesses {
			require.Equal(t, &wire.Error{Code: wire.CodeUnauthenticated, Message: "authentication failed: wrong user name or password"}, <-errs)
		}
		require.GreaterOrEqual(t, time.Since(began), guesses*delay, "more connections must not guess faster")
	}
	require.EqualValues(t, 2*guesses, c.led.Status().Security.FailedAuthentications)
	require.Contains(t, c.led.log.String(), "authentication failed")
	require.NotRegexp(t, "password of|a guess|misplaced", c.led.log.String())
}

// If a cached password skipped the delay after a wrong one, a guesser would not need to wait for its failures.
func TestCachedPasswordWaitsForItsTurn(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	get := func(password string) int {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+c.led.addr+"/status", nil)
		require.NoError(t, err)
		r.SetBasicAuth("reader", password)
		r.Close = true
		response, err := http.DefaultClient.Do(r)
		require.NoError(t, err)
		defer response.Body.Close()
		return response.StatusCode
	}
	require.Equal(t, http.StatusOK, get(passwordOf("reader")))

	began, guesser, failed := time.Now(), dial(t, c.led.addr), make(chan error, 1)
	go func() { failed <- wire.Authenticate(guesser, "reader", "a guess") }()
	require.Eventually(t, func() bool { return c.led.Status().Security.FailedAuthentications == 1 }, patience,
		time.Millisecond)
	require.Equal(t, http.StatusOK, get(passwordOf("reader")))
	require.GreaterOrEqual(t, time.Since(began), c.led.current.broker.Limits.Timeouts.AuthDelay)
	require.Error(t, <-failed)

	require.NoError(t, c.root.SetPassword(t.Context(), "reader", "another password"))
	require.Equal(t, http.StatusUnauthorized, get(passwordOf("reader")))
}

func TestReplayedAuthentication(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	var overheard bytes.Buffer
	conn := dial(t, c.led.addr)
	require.NoError(t, wire.Authenticate(struct {
		io.Reader
		io.Writer
	}{conn, io.MultiWriter(conn, &overheard)}, "root", passwordOf("root")))
	require.NotContains(t, overheard.String(), passwordOf("root"))
	p := c.connectAs(c.led, "")
	p.send(frameOf(overheard.Bytes()))
	require.Equal(t, wire.TypeAuthResponse, p.frame().Type)
	p.refused(wire.CodeUnauthenticated)
}

func TestPermissions(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, true)
	mine, reader, writer, root := c.partitions["mine"], c.connectAs(c.led, "reader"), c.connectAs(c.led, "writer"), c.connectAs(c.led, "root")
	forbidden := func(p *peer, requests ...message) {
		t.Helper()
		for _, m := range requests {
			p.send(m)
			p.refused(wire.CodeForbidden)
		}
	}
	fetch := func(p *peer, partition uint32) wire.FetchedPartition {
		return p.fetchSeveral(wire.FetchRequest{
			MaxBytes: 1 << 20, Partitions: []wire.FetchPartition{{Partition: partition}},
		})[0]
	}
	cannotRead := func(p *peer, partition uint32) {
		t.Helper()
		forbidden(p, wire.PartitionReadRequest{Partition: partition})
		requireCode(t, wire.CodeForbidden, fetch(p, partition).Error)
	}
	cannotWrite := func(p *peer, topic string) {
		t.Helper()
		partition := c.partitions[topic]
		forbidden(p, singleRecord{partition: partition}, trimOf(topic, 0, 1))
		p.sendBatch(encoded(batch.CodecNone, "x").to(partition))
		p.refused(wire.CodeForbidden)
	}
	require.Equal(t, []string{"record of mine"}, valuesOf(t, fetch(reader, mine), 0))
	require.EqualValues(t, 1, writer.appendTo(mine, "v"))
	cannotWrite(reader, "mine")
	cannotRead(writer, mine)
	for _, topic := range []string{"default", "theirs", wire.UsersTopic} {
		partition := c.partitions[topic]
		cannotRead(reader, partition)
		cannotWrite(writer, topic)
		forbidden(reader, wire.ReadIndexRequest{Partition: partition}, wire.OffsetForTimeRequest{Partition: partition},
			callOf(api.LookUpTopics, api.TopicLookup{Names: []string{topic}}))
	}
	cannotRead(root, c.partitions[wire.UsersTopic])
	cannotWrite(root, wire.UsersTopic)
	requireCode(t, wire.CodeForbidden, fetch(reader, wire.WholeLog).Error)
	forbidden(reader, wire.ReadRequest{}, wire.ProducerRequest{}, wire.SnapshotRequest{}, callOf(api.GetHash, api.GlobalOffset{}), callOf(api.Transfer, api.NodeID{}),
		callOf(api.ClaimBucket, api.BucketClaim{}),
		callOf(api.RemoveNodes, api.NodeIDs{Nodes: []uint16{1}}), callOf(api.RaiseLevel, api.FormatLevel{Level: 1}),
		callOf(api.AddNode, api.NewNode{Node: 2, Address: "127.0.0.1:1"}),
		callOf(api.ChangeTopics, api.TopicChanges{Changes: []api.TopicChange{{Op: api.DeleteTopic, Name: "mine"}}}),
		callOf(api.CreateACLs, api.PrincipalACLs{Principal: "User:reader", ACLs: []api.ACL{api.ACL{Permission: api.PermissionAdmin, Pattern: "*"}}}),
		callOf(api.SetPassword, api.Password{User: "root", Credentials: scram.NewCredentials("mine now")}))
	require.Len(t, reader.topics(api.TopicLookup{}).Topics, 1)

	// Changes apply to open connections, and to new topics.
	later := root.create("mind", 1)[0]
	require.Zero(t, writer.appendTo(later, "v"))
	require.NoError(t, c.root.Revoke(t.Context(), "User:writer", api.ACL{Permission: api.PermissionWrite, Pattern: "mi*"}))
	c.partitions["mind"] = later
	cannotWrite(writer, "mind")
	require.NoError(t, connect(t, c.led.addr, c.as("reader")).SetPassword(t.Context(), "reader", "another one"))
	require.NoError(t, c.root.DeleteUser(t.Context(), "writer"))
	for _, p := range []*peer{reader, writer} {
		p.send(callOf(api.GetStatus, api.None{}))
		p.refused(wire.CodeUnauthenticated)
	}
}

func TestHTTPRights(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, true)
	browser := &http.Client{Transport: &http.Transport{TLSClientConfig: c.tls}}
	defer browser.CloseIdleConnections()
	get := func(user, host, path string, want int) string {
		t.Helper()
		r, err := http.NewRequest(http.MethodGet, "https://"+c.led.addr+path, nil)
		require.NoError(t, err)
		if r.Host = host; user != "" {
			r.SetBasicAuth(user, passwordOf(user))
		}
		a, err := browser.Do(r)
		require.NoError(t, err)
		defer a.Body.Close()
		body, err := io.ReadAll(a.Body)
		require.NoError(t, err)
		require.Equal(t, want, a.StatusCode, "%s as %q: %s", path, user, body)
		return string(body)
	}
	require.NoError(t, c.root.AssignRole(t.Context(), "reader", api.MonitorRole))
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
	c.eventually("the status of all nodes", func() error {
		if body := get("reader", "", "/v1/cluster", http.StatusOK); strings.Count(body, `"authentication_required":true`) != 3 {
			return errors.New(body)
		}
		return nil
	})
}

// A node that has lost its users is not open to everyone.
func TestLostUsers(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	for _, n := range c.nodes {
		n.stop()
	}
	wiped := c.nodes[2]
	require.NoError(t, os.RemoveAll(wiped.dir))
	wiped.start()
	p := c.connectAs(wiped, "")
	p.send(wire.ReadRequest{})
	p.refused(wire.CodeOverloaded)
	c.nodes[0].start()
	c.nodes[1].start()
	c.eventually("authentication", func() error {
		return wire.Authenticate(dial(t, wiped.addr), "reader", passwordOf("reader"))
	})
	require.FileExists(t, filepath.Join(wiped.dir, AuthRequiredFile))

	// A log that was restored to a time before its users.
	n := startCluster(t, 1).nodes[0]
	n.dial().append("v")
	n.stop()
	writeFile(t, filepath.Join(n.dir, AuthRequiredFile), "")
	n.start()
	p = n.dial()
	p.send(wire.ReadRequest{})
	p.refused(wire.CodeUnauthenticated)
	require.NoError(t, connect(t, n.addr, withKey(t, n.dir, nil)).AddUser(t.Context(), "root", passwordOf("root")))
	require.Equal(t, "v", c.connectAs(n, "root").value(0))
	require.NotContains(t, n.log.String(), "unknown file")
}

// A node that has missed the first user must not answer an auth request with "no users", because clients do not retry
// that.
func TestAuthOnNodeThatMissedFirstUser(t *testing.T) {
	t.Parallel()
	secretFile := writeFile(t, filepath.Join(t.TempDir(), "secret"), testSecret)
	c := startCluster(t, 3, func(o *MemberOptions) { o.SecretFile = secretFile })
	c.whole(c.leader().Status().EndOffset)
	late := c.nodes[2]
	late.stop()
	require.NoError(t, connect(t, c.leader().addr, client.Options{User: api.KeyUser(testSecret), Password: testSecret}).
		AddUser(t.Context(), "root", passwordOf("root")))
	c.nodes[0].stop()
	c.nodes[1].stop()
	late.start()
	requireCode(t, wire.CodeOverloaded, wire.Authenticate(dial(t, late.addr), "root", passwordOf("root")))
	c.nodes[0].start()
	c.nodes[1].start()
	c.whole(c.leader().Status().EndOffset)
	connect(t, late.addr, client.Options{User: "root", Password: passwordOf("root")})
}

func TestChangeSecret(t *testing.T) {
	t.Parallel()
	const next = "the next secret of the running cluster"
	c := startSecure(t, 3, false)
	old := connect(t, c.led.addr, client.Options{User: api.KeyUser(testSecret), Password: testSecret})
	for _, secrets := range [][]string{{testSecret, next}, {next, testSecret}, {next}} {
		for _, n := range c.nodes {
			writeFile(t, n.opts.SecretFile, strings.Join(secrets, "\n"))
			c.eventually("the reload", func() error {
				if got := n.Status().Security.Secrets; len(got) != len(secrets) || got[0] != api.KeyUser(secrets[0]) {
					return fmt.Errorf("secrets %v", got)
				}
				return nil
			})
			n.current.cluster.Disconnect() // new handshakes must succeed at each step
			_, err := c.root.Append(t.Context(), nil, []byte("v"))
			require.NoError(t, err)
			c.whole(c.leader().Status().EndOffset)
		}
	}
	_, err := old.Status(t.Context())
	requireCode(t, wire.CodeUnauthenticated, err)
}

func TestConnectionsThatNeverAuthenticate(t *testing.T) {
	// Not parallel: on a busy machine, its load would delay the heartbeats of all clusters in this process.
	c := startSecure(t, 3, true, func(s *broker.Options) { s.Limits.Timeouts.Unauthenticated = time.Hour })
	term, slow := c.led.Status().Cluster.Term, dial(t, c.led.addr)
	require.NoError(t, slow.SetDeadline(time.Time{}))
	var open sync.WaitGroup
	attacker := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	for i := range 10_000 {
		conn, err := attacker.Dial("tcp", c.led.addr)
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
			c.connectAs(c.led, "writer").appendTo(c.partitions["mine"], "v")
			require.LessOrEqual(t, c.led.Status().Security.UnauthenticatedConns, 512)
		}
	}
	t.Cleanup(open.Wait)
	require.NoError(t, wire.Authenticate(tls.Client(slow, &tls.Config{InsecureSkipVerify: true}), "root", passwordOf("root")), "the oldest unauthenticated connection has another origin")
	require.Equal(t, term, c.led.Status().Cluster.Term)
	c.led.current.cluster.Disconnect() // nodes get in, too
	c.connectAs(c.led, "writer").appendTo(c.partitions["mine"], "v")
	c.whole(c.led.Status().EndOffset)
}

func TestUnauthenticatedTimeout(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, AuthRequiredFile), "")
	m := startSingle(t, harness.Listen(t).(Listener), dir, storage.Options{}, func(s *broker.Options) {
		s.Limits.Timeouts.Unauthenticated = 10 * time.Millisecond
	})
	defer m.Stop(t.Context())
	_, err := dial(t, m.Addr().String()).Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.Zero(t, m.Status().Security.UnauthenticatedConns)
}

// exposedListener claims to listen on all addresses.
type exposedListener struct{ Listener }

func (exposedListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4zero} }

func TestUnprotectedWarning(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1, func(o *MemberOptions) { o.Listener = exposedListener{o.Listener} }).nodes[0]
	const warning = "anyone who can connect can read and write"
	require.Eventually(t, func() bool { return strings.Contains(n.log.String(), warning) }, patience, time.Millisecond)
	require.Contains(t, n.Status().Warnings, unprotectedWarning)
	_, page := fetch(t, "http://"+n.addr+"/v1/cluster")
	require.Contains(t, page, warning)
	require.NoError(t, connect(t, n.addr, withKey(t, n.dir, nil)).AddUser(t.Context(), "root", "password"))
	require.NotContains(t, n.Status().Warnings, unprotectedWarning)
}

func (s *instance) usersPartition() uint32 {
	t, _ := s.node.Catalog().Lookup(wire.UsersTopic)
	return t.Partitions[0]
}
