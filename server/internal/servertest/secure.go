package servertest

import (
	"crypto/tls"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
)

// Secret is long enough for the nodes of a cluster with users.
const Secret = "a secret with 32 or more characters"

// ReadAllGroups allows a user to join any group.
var ReadAllGroups = api.ACL{Permission: api.PermissionRead, Pattern: "group:*"}

// SecureCluster has a secret, the administrator root, and one record in each of the topics default, mine and theirs.
// The user reader may read mine, and the user writer may write it.
type SecureCluster struct {
	*Cluster
	CA         CA // of the nodes
	UsersCA    CA
	TLS        *tls.Config // nil: no TLS
	files      string      // directory of certificates and secrets
	Led        *Node
	Root       *client.Client
	Partitions map[string]uint32
}

// StartSecure starts a [SecureCluster]. tune changes the broker of each node before it starts.
func StartSecure(t testing.TB, nodes int, withTLS bool, tune ...func(*broker.Options)) *SecureCluster {
	c := &SecureCluster{CA: NewCA(t), UsersCA: NewCA(t), files: t.TempDir(), Partitions: map[string]uint32{}}
	var files server.TLSOptions
	if withTLS {
		c.TLS, files = c.CA.Trust(), c.CA.Files(c.files, c.CA.Issue(true, time.Hour))
		files.ClientCAFile = WriteFile(t, filepath.Join(c.files, "users-ca"), string(c.UsersCA.Cert))
	}
	c.Cluster = StartCluster(t, nodes, func(o *server.MemberOptions) {
		o.TLS, o.HTTP.Pprof, o.SecretFile = files, true, WriteFile(t,
			filepath.Join(c.files, fmt.Sprint("secret", o.Self)), Secret)
		if withTLS {
			// With the race detector on a busy machine, a large append over TLS can exceed the default of 5 s. The
			// timeout stays below Patience, because a test may have to wait for an append to fail.
			o.Conf.Timeout = Patience / 2
		}
		TuneBroker(o, tune...)
	})
	c.Led = c.Nodes[0]
	if nodes > 1 {
		c.Led = c.Leader()
	}
	ctx, last := t.Context(), c.Nodes[nodes-1] // a follower passes the change on
	require.NoError(t, Connect(t, last.Address, WithKey(t, last.Dir, c.TLS)).AddUser(ctx, "root", PasswordOf("root")))
	c.Root = Connect(t, c.Led.Address, c.As("root"))
	for user, right := range map[string]api.Permission{"reader": api.PermissionRead, "writer": api.PermissionWrite} {
		require.NoError(t, c.Root.AddUser(ctx, user, PasswordOf(user)))
		require.NoError(t, c.Root.Grant(ctx, "User:"+user, api.ACL{Permission: right, Pattern: "mi*"}))
	}
	require.NoError(t, c.Root.Grant(ctx, "User:reader", ReadAllGroups))
	p := c.ConnectAs(c.Led, "root")
	c.Partitions = map[string]uint32{"default": 0, "mine": p.Create("mine", 1)[0], "theirs": p.Create("theirs", 1)[0]}
	for name, partition := range c.Partitions {
		p.AppendTo(partition, "record of "+name)
	}
	c.AwaitWhole(c.Led.Status().EndOffset)
	c.Partitions[wire.UsersTopic] = c.Led.Instance().UsersPartition()
	return c
}

// PasswordOf returns the password that tests give to a user.
func PasswordOf(user string) string { return "password of " + user }

// As returns the options with which a Go client authenticates as a user.
func (c *SecureCluster) As(user string) client.Options {
	return client.Options{TLS: c.TLS, User: user, Password: PasswordOf(user)}
}

// ConnectAs connects as a user, or without authentication if user is empty.
func (c *SecureCluster) ConnectAs(n *Node, user string) *Peer {
	c.T.Helper()
	var conn net.Conn = Dial(c.T, n.Address)
	if config := c.TLS.Clone(); config != nil {
		config.ServerName = "127.0.0.1"
		conn = tls.Client(conn, config)
	}
	if user != "" {
		require.NoError(c.T, wire.Authenticate(conn, user, PasswordOf(user)))
	}
	return PeerOn(c.T, conn)
}

// Kafka returns a client that logs in with SCRAM, unless user is empty.
func (c *SecureCluster) Kafka(user string, opts ...kgo.Opt) *kgo.Client {
	if c.TLS != nil {
		opts = append(opts, kgo.DialTLSConfig(c.TLS))
	}
	if user != "" {
		opts = append(opts, kgo.SASL(scram.Auth{User: user, Pass: PasswordOf(user)}.AsSha256Mechanism()))
	}
	return KafkaClient(c.T, c.Led.Address, opts...)
}

// RawKafka returns an authenticated connection to the leader.
func (c *SecureCluster) RawKafka(user string) *net.TCPConn {
	conn, err := net.Dial("tcp", c.Led.Address)
	require.NoError(c.T, err)
	c.T.Cleanup(func() { _ = conn.Close() })
	AuthenticateKafka(c.T, conn, user)
	return conn.(*net.TCPConn)
}

// ReadAudit returns the records of an audit topic.
func (c *SecureCluster) ReadAudit(topic string) (records []audit.Record) {
	c.T.Helper()
	for _, value := range NewAPI(c.T, c.Led.Address).As("root").
		Page("/v1/topics/" + topic + "/records?limit=1000").Values() {
		records = append(records, Decoded[audit.Record](c.T, value))
	}
	// A record whose commit has timed out is sent again.
	seen := map[string]int{}
	return slices.DeleteFunc(records, func(r audit.Record) bool {
		seen[r.ID+string(r.Outcome)]++
		return seen[r.ID+string(r.Outcome)] > 1
	})
}

// AuditRecords is like ReadAudit, but first has each running node commit its pending records.
func (c *SecureCluster) AuditRecords(topic string) []audit.Record {
	c.T.Helper()
	for _, n := range c.Nodes {
		if n.Member != nil {
			c.Eventually("audit records committed", func() error {
				return n.Instance().Broker.Audit.Flush(c.T.Context())
			})
		}
	}
	return c.ReadAudit(topic)
}

// AuditSummaries returns one line for each audit record.
func AuditSummaries(records []audit.Record) (lines []string) {
	for _, r := range records {
		lines = append(lines, fmt.Sprintf("%s: %s %s %v", r.User, r.Event, r.Outcome, r.Details))
	}
	return lines
}
