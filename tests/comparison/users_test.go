package comparison

import (
	"crypto/pbkdf2"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	zue "github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
)

// password is that of all users.
const password = "the-password"

// withUsers requires authentication, and checks permissions. Scripts authenticate as the administrator root.
var withUsers = &setup{
	kafka: []string{
		"--add-scram=SCRAM-SHA-256=[name=root,password=" + password + "]",
		"listener.security.protocol.map=CLIENT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
		"sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512", "sasl.mechanism.inter.broker.protocol=SCRAM-SHA-256",
		"listener.name.client.scram-sha-256.sasl.jaas.config=" + scramModule, "listener.name.client.scram-sha-512.sasl.jaas.config=" + scramModule,
		"authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer", "super.users=User:root;User:ANONYMOUS",
		"transaction.state.log.num.partitions=1",
	},
	zue: func(t *testing.T) string {
		dir := t.TempDir()
		address := startZue(t, server.MemberOptions{Dir: dir})
		text, err := os.ReadFile(filepath.Join(dir, server.AdminKeyFile))
		require.NoError(t, err)
		key := strings.TrimSpace(string(text))
		c, err := zue.Dial(t.Context(), []string{address}, zue.Options{User: api.KeyUser(key), Password: key})
		require.NoError(t, err)
		defer c.Close()
		require.NoError(t, c.AddUser(t.Context(), "root", password))
		return address
	},
	auth: authenticateAs("root"),
}

const scramModule = `org.apache.kafka.common.security.scram.ScramLoginModule required username="root" password="` + password + `";`

// authenticate authenticates, and returns the last response.
func (c *client) authenticate(m sasl.Mechanism) *kmsg.SASLAuthenticateResponse {
	t := c.script.t
	require.Zero(t, c.send(&kmsg.SASLHandshakeRequest{Mechanism: m.Name()}).(*kmsg.SASLHandshakeResponse).ErrorCode)
	session, message, err := m.Authenticate(t.Context(), "")
	require.NoError(t, err)
	for {
		a := c.send(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: message}).(*kmsg.SASLAuthenticateResponse)
		if a.ErrorCode != 0 {
			return a
		}
		var done bool
		done, message, err = session.Challenge(a.SASLAuthBytes)
		require.NoError(t, err)
		if done {
			a.SASLAuthBytes = a.SASLAuthBytes[:2] // the rest is random
			return a
		}
	}
}

// unauthenticated returns a client that does not authenticate by itself.
func (s *script) unauthenticated() *client {
	c := s.dial("unauthenticated")
	c.auth = nil
	return c
}

type upsertion = kmsg.AlterUserSCRAMCredentialsRequestUpsertion

var (
	salt         = []byte("a salt as long as Kafka's own")
	salted256, _ = pbkdf2.Key(sha256.New, password, salt, 4096, sha256.Size)
	salted512, _ = pbkdf2.Key(sha512.New, password, salt, 4096, sha512.Size)
)

func credential(user string, mechanism int8) upsertion {
	u := upsertion{Name: user, Mechanism: mechanism, Iterations: 4096, Salt: salt, SaltedPassword: salted256}
	if mechanism == 2 {
		u.SaltedPassword = salted512
	}
	return u
}

// setCredentials sets credentials, and waits until they are in use.
func (s *script) setCredentials(all ...upsertion) {
	for _, r := range s.send(&kmsg.AlterUserSCRAMCredentialsRequest{Upsertions: all}).(*kmsg.AlterUserSCRAMCredentialsResponse).Results {
		require.NoError(s.t, kerr.ErrorForCode(r.ErrorCode))
	}
	s.settle()
}

// settle waits until Kafka uses all earlier changes of users and ACLs. It applies them in order.
func (s *script) settle() {
	s.labels.counts["marker"]++
	marker := allow("marker", kmsg.ACLResourceTypeGroup,
		fmt.Sprintf("marker %x %d", s.name(""), s.labels.counts["marker"]), kmsg.ACLOperationDescribe)
	a := s.send(&kmsg.CreateACLsRequest{Creations: []creation{marker}}).(*kmsg.CreateACLsResponse)
	require.NoError(s.t, kerr.ErrorForCode(a.Results[0].ErrorCode))
	s.until("an ACL", func() int16 {
		return int16(1 - len(s.send(describeRequest(filterOf(marker))).(*kmsg.DescribeACLsResponse).Resources))
	})
}

func TestSASLHandshake(t *testing.T) {
	compare(t, withUsers, kmsg.SASLHandshake, func(s *script) {
		ask := func(c *client, name, mechanism string) {
			a := c.send(&kmsg.SASLHandshakeRequest{Mechanism: mechanism}).(*kmsg.SASLHandshakeResponse)
			slices.Sort(a.SupportedMechanisms)
			s.expect(name, a)
		}
		for _, mechanism := range []string{
			"SCRAM-SHA-256", "SCRAM-SHA-512", "scram-sha-256", "SCRAM-SHA-1", "PLAIN", "GSSAPI", "",
		} {
			ask(s.unauthenticated(), fmt.Sprintf("%q", mechanism), mechanism)
		}
		s.send(&kmsg.ListGroupsRequest{})
		ask(s.client, "after authentication", "SCRAM-SHA-256")
		s.ask("a request after that", &kmsg.ListPartitionReassignmentsRequest{TimeoutMillis: 60_000})
		s.unauthenticated().ask("a request without authentication", &kmsg.ListGroupsRequest{})

		c := s.unauthenticated()
		c.send(&kmsg.SASLHandshakeRequest{Mechanism: "SCRAM-SHA-256"})
		if s.version == 0 {
			first := "n,,n=root,r=nonce"
			c.write(append(binary.BigEndian.AppendUint32(nil, uint32(len(first))), first...))
			s.expect("a message without a header", rawResponse{Start: c.read()[:7]})
		} else {
			ask(c, "twice", "SCRAM-SHA-256")
		}
	})
}

func TestSASLAuthenticate(t *testing.T) {
	compare(t, withUsers, kmsg.SASLAuthenticate, func(s *script) {
		only512, odd := s.name("only512"), s.name("a b,c=d")
		s.setCredentials(credential(only512, 2), credential(odd, 1))
		try := func(name string, m sasl.Mechanism) {
			c := s.unauthenticated()
			s.expect(name, c.authenticate(m))
			c.ask(name+", and a request", &kmsg.DescribeClusterRequest{EndpointType: 1})
		}
		try("ordinary", scram.Auth{User: "root", Pass: password}.AsSha256Mechanism())
		try("SHA-512", scram.Auth{User: only512, Pass: password}.AsSha512Mechanism())
		try("odd name", scram.Auth{User: odd, Pass: password}.AsSha256Mechanism())
		try("other mechanism", scram.Auth{User: only512, Pass: password}.AsSha256Mechanism())
		try("wrong password", scram.Auth{User: only512, Pass: "wrong"}.AsSha512Mechanism())
		try("unknown user", scram.Auth{User: s.name("unknown"), Pass: password}.AsSha256Mechanism())
		try("as itself", scram.Auth{Zid: only512, User: only512, Pass: password}.AsSha512Mechanism())
		try("as another user", scram.Auth{Zid: "root", User: only512, Pass: password}.AsSha512Mechanism())
		for _, message := range []string{
			"", "x", "n,,n=root", "n,,n=,r=x", "p=tls-unique,,n=root,r=x", "c=biws,r=x,p=AAAA",
		} {
			c := s.unauthenticated()
			c.send(&kmsg.SASLHandshakeRequest{Mechanism: "SCRAM-SHA-256"})
			c.ask(fmt.Sprintf("message %q", message), &kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte(message)})
		}
		s.unauthenticated().ask("without a handshake",
			&kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte("n,,n=root,r=x")})
		s.ask("after authentication", &kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte("n,,n=root,r=x")})
		s.ask("a request after that", &kmsg.DescribeClusterRequest{EndpointType: 1})
	})
}

// TestWithoutUsers sends the requests for authentication, users and ACLs to a server that has none.
func TestWithoutUsers(t *testing.T) {
	compare(t, plain, kmsg.DescribeUserSCRAMCredentials, func(s *script) {
		acl := allow("a", kmsg.ACLResourceTypeTopic, "a", kmsg.ACLOperationRead)
		s.ask("DescribeACLs", describeRequest(filterOf(acl)))
		s.ask("CreateACLs", &kmsg.CreateACLsRequest{Creations: []creation{acl, acl}})
		s.ask("DeleteACLs", &kmsg.DeleteACLsRequest{Filters: []filter{filterOf(acl)}})
		s.ask("describe a user", describeUsers(s.name("a")))
		s.ask("add a user", &kmsg.AlterUserSCRAMCredentialsRequest{Upsertions: []upsertion{credential(s.name("a"), 1)}})
		s.ask("SASLAuthenticate", &kmsg.SASLAuthenticateRequest{})
		s.ask("SASLHandshake", &kmsg.SASLHandshakeRequest{Mechanism: "SCRAM-SHA-256"})
	})
}

func describeUsers(names ...string) *kmsg.DescribeUserSCRAMCredentialsRequest {
	r := &kmsg.DescribeUserSCRAMCredentialsRequest{}
	for _, name := range names {
		r.Users = append(r.Users, kmsg.DescribeUserSCRAMCredentialsRequestUser{Name: name})
	}
	return r
}

// expectUsers makes the description of the script's users a case.
func (s *script) expectUsers(name string, r *kmsg.DescribeUserSCRAMCredentialsRequest) {
	a := s.send(r).(*kmsg.DescribeUserSCRAMCredentialsResponse)
	a.Results = slices.DeleteFunc(a.Results, func(u kmsg.DescribeUserSCRAMCredentialsResponseResult) bool {
		return !strings.HasPrefix(u.User, s.name(""))
	})
	for _, u := range a.Results { // Kafka's order is that of a hash table
		slices.SortFunc(u.CredentialInfos, func(a, b kmsg.DescribeUserSCRAMCredentialsResponseResultCredentialInfo) int {
			return int(a.Mechanism - b.Mechanism)
		})
	}
	s.expect(name, a)
}

func TestDescribeUserSCRAMCredentials(t *testing.T) {
	compare(t, withUsers, kmsg.DescribeUserSCRAMCredentials, func(s *script) {
		one, both, onlyACL := s.name("one"), s.name("both"), s.name("only an ACL")
		s.createACLs(allow(onlyACL, kmsg.ACLResourceTypeTopic, s.name("a"), kmsg.ACLOperationRead))
		s.setCredentials(credential(one, 2), credential(both, 2))
		s.setCredentials(credential(both, 1))
		s.expectUsers("null", describeUsers())
		s.expectUsers("empty",
			&kmsg.DescribeUserSCRAMCredentialsRequest{Users: []kmsg.DescribeUserSCRAMCredentialsRequestUser{}})
		s.expectUsers("both", describeUsers(both))
		s.ask("unknown", describeUsers(one, s.name("unknown"), onlyACL, "*"))
		s.ask("empty name", describeUsers(""))
		s.ask("twice", describeUsers(one, one, s.name("unknown"), s.name("unknown")))
	})
}

func TestAlterUserSCRAMCredentials(t *testing.T) {
	type deletions = []kmsg.AlterUserSCRAMCredentialsRequestDeletion
	compare(t, withUsers, kmsg.AlterUserSCRAMCredentials, func(s *script) {
		ask := func(name string, d deletions, u ...upsertion) {
			s.ask(name, &kmsg.AlterUserSCRAMCredentialsRequest{Deletions: d, Upsertions: u})
		}
		a, b := s.name("a"), s.name("b")
		ask("nothing", nil)
		ask("add", nil, credential(a, 1), credential(b, 2))
		ask("second mechanism", nil, credential(a, 2))
		ask("both mechanisms", nil, credential(s.name("c"), 1), credential(s.name("c"), 2), credential(s.name("d"), 1))
		ask("delete and set", deletions{{Name: a, Mechanism: 1}}, credential(a, 2))
		ask("delete twice", deletions{{Name: a, Mechanism: 1}, {Name: a, Mechanism: 2}})
		ask("invalid, then valid", nil, credential(s.name("e"), 9), credential(s.name("e"), 1))
		ask("delete the missing", deletions{{Name: b, Mechanism: 1}, {Name: s.name("unknown"), Mechanism: 1}})
		ask("delete an empty name", deletions{{Mechanism: 1}})
		ask("empty name", nil, credential("", 9))
		for _, mechanism := range []int8{0, 3, -1} {
			ask(fmt.Sprint("mechanism ", mechanism), deletions{{Name: a, Mechanism: mechanism}},
				credential(b, mechanism))
		}
		for _, iterations := range []int32{-1, 0, 4095, 16384, 16385} {
			u := credential(b, 2)
			u.Iterations = iterations
			ask(fmt.Sprint("iterations ", iterations), nil, u)
		}
		ask("empty salt", nil, upsertion{Name: s.name("f"), Mechanism: 1, Iterations: 4096, SaltedPassword: salted256})
		ask("empty password", nil, upsertion{Name: s.name("g"), Mechanism: 1, Iterations: 4096, Salt: salt})
		ask("short password", nil,
			upsertion{Name: s.name("h"), Mechanism: 1, Iterations: 4096, Salt: salt, SaltedPassword: []byte{1}})
		ask("delete", deletions{{Name: a, Mechanism: 1}, {Name: s.name("d"), Mechanism: 1}})
		s.settle()
		s.expectUsers("afterwards", describeUsers())
		ask("name of a key", nil, credential("@"+a, 1))
		ask("long name", nil, credential(a+strings.Repeat("a", 300), 1))
	})
}
