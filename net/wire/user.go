package wire

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/zue-log/zue/net/scram"
)

// Limits of logins and users.
const (
	// MaxLoginMessage is the maximum length of a SCRAM message, in bytes.
	MaxLoginMessage = 1024
	// MaxUserName and MaxPattern are the maximum lengths of a user's name and of a grant's pattern, in bytes.
	MaxUserName = 256
	MaxPattern  = 256
	// MaxUsers is the maximum number of users, and MaxGrants that of the grants of one user.
	MaxUsers  = 5000
	MaxGrants = 1000
)

// KeyUser returns the name that logs in with a key as its password. Keys are the cluster's secret, and the contents of
// the file admin.key in a server's data directory. The name starts with "@", which no user's name does.
func KeyUser(key string) string {
	sum := sha256.Sum256([]byte("zue key " + key))
	return fmt.Sprintf("@%x", sum[:4])
}

// Right is what a grant allows.
type Right uint8

// The rights. The first four include RightDescribe, and RightAdmin includes all others.
const (
	// RightDescribe allows seeing the partitions, offsets and settings of a topic.
	RightDescribe Right = 1 + iota
	// RightRead allows reading records, and being a member of a consumer group.
	RightRead
	// RightWrite allows appending records, or using a transactional id.
	RightWrite
	// RightAdmin allows creating, changing, trimming and deleting topics. On "*", it allows everything.
	RightAdmin

	// The other rights are the parts of RightAdmin that Kafka's ACLs can allow one by one.

	// RightCreate allows creating topics.
	RightCreate
	// RightDelete allows deleting and trimming topics, and deleting groups and their offsets.
	RightDelete
	// RightAlter allows adding partitions. On the cluster, it allows changing ACLs and passwords.
	RightAlter
	// RightDescribeConfigs allows seeing settings.
	RightDescribeConfigs
	// RightAlterConfigs allows seeing and changing settings.
	RightAlterConfigs
	// RightIdempotentWrite on the cluster allows getting the id of a producer.
	RightIdempotentWrite
	// RightClusterAction on the cluster is the right of Kafka's own nodes.
	RightClusterAction

	// MaxRight is the last right.
	MaxRight = RightClusterAction
)

// String returns the name of the right, such as "read".
func (r Right) String() string {
	if r < RightDescribe || r > MaxRight {
		return fmt.Sprintf("right %d", uint8(r))
	}
	return [...]string{
		"describe", "read", "write", "admin", "create", "delete", "alter", "describe-configs", "alter-configs", "idempotent-write", "cluster-action",
	}[r-1]
}

const (
	// GroupPrefix starts the pattern of a grant on consumer groups, and ClusterPrefix that of an ACL on the cluster.
	GroupPrefix, ClusterPrefix = "group:", "cluster:"
	// TransactionPrefix starts the pattern of a grant on transactional ids.
	TransactionPrefix = "transaction:"
	// Everyone is the name under which the ACLs for all users are kept.
	Everyone = "*"
)

// Grant is a right on topics, on consumer groups, on transactional ids or on the cluster.
type Grant struct {
	Right Right
	// Pattern is a name, or a prefix followed by "*". It means topics, unless it starts with [GroupPrefix], [TransactionPrefix]
	// or [ClusterPrefix].
	Pattern string
	// ACL marks a grant that allows only what an ACL of Kafka allows. On topics, it includes no rights on groups or on the cluster.
	// Only ACLs can have the rights after RightAdmin, and be granted to a name that is not a user yet.
	ACL bool
}

// User is a user with its grants and tokens.
type User struct {
	Name   string
	Grants []Grant
	Tokens []Token // the oldest first
}

// LoginRequest has one of the client's two messages of SCRAM. The response is a [LoginResponse] or an [Error].
type LoginRequest struct{ Message string }

// LoginResponse has the server's answer to a message of SCRAM.
type LoginResponse struct{ Message string }

// UserOp is the kind of a [UserChangeRequest].
type UserOp uint8

// The kinds of changes.
const (
	// UserAdd adds a user with credentials.
	UserAdd UserOp = 1 + iota
	// UserPassword replaces all credentials of a user.
	UserPassword
	// UserDelete deletes a user.
	UserDelete
	// UserGrant adds a grant to a user.
	UserGrant
	// UserRevoke removes a user's grants with this right and pattern, whether they are ACLs or not.
	UserRevoke
	// UserSetCredentials replaces the credentials of some mechanisms, and adds the user if necessary.
	UserSetCredentials
	// UserDeleteCredential deletes the credential of one mechanism. The user keeps its grants, but loses its tokens with its
	// last credential.
	UserDeleteCredential
	// UserCreateToken adds a token to a user. The server sets the token's ID and Created.
	UserCreateToken
	// UserRevokeToken removes the user's token with this ID.
	UserRevokeToken
)

// UserChangeRequest changes one user. The response is a [UserChangeResponse] or an [Error].
type UserChangeRequest struct {
	Op          UserOp
	Name        string
	Credentials []scram.Credential // only for UserAdd, UserPassword and UserSetCredentials
	Mechanism   scram.Mechanism    // only for UserDeleteCredential
	Grant       Grant              // only for UserGrant and UserRevoke
	Token       Token              // only for UserCreateToken, without the ID, and for UserRevokeToken, with only the ID
	TokenHash   TokenHash          // only for UserCreateToken
}

// UserChangeResponse says that the change is committed.
type UserChangeResponse struct{}

// UsersRequest asks for the users. The response is a [UsersResponse] or an [Error].
type UsersRequest struct{}

// UsersResponse has all users for an administrator, sorted by name. Other users get only themselves.
type UsersResponse struct{ Users []User }

// AppendTo appends the frame to dst and returns the longer slice.
func (m LoginRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m LoginResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m UserChangeRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m UserChangeResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m UsersRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m UsersResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

func (c *codec) userChange(m *UserChangeRequest) {
	c.uint8((*uint8)(&m.Op), "operation")
	c.text(&m.Name, "name", MaxUserName)
	switch m.Op {
	case UserAdd, UserPassword, UserSetCredentials:
		for i := range list(c, &m.Credentials, "credentials", 0, len(scram.Mechanisms), 1) {
			c.credential(&m.Credentials[i])
		}
	case UserDeleteCredential:
		c.mechanism(&m.Mechanism)
	case UserGrant, UserRevoke:
		c.grant(&m.Grant)
	case UserCreateToken:
		c.array(m.TokenHash[:], "token hash")
		c.tokenDetails(&m.Token)
	case UserRevokeToken:
		c.tokenID(&m.Token)
	case UserDelete:
	default:
		c.fail(fmt.Sprintf("operation %d: must be %d to %d", m.Op, UserAdd, UserRevokeToken))
	}
}

func (c *codec) mechanism(m *scram.Mechanism) {
	c.uint8((*uint8)(m), "mechanism")
	if !slices.Contains(scram.Mechanisms, *m) {
		c.fail(fmt.Sprintf("mechanism %d: must be %d or %d", *m, scram.SHA256, scram.SHA512))
	}
}

func (c *codec) credential(v *scram.Credential) {
	c.mechanism(&v.Mechanism)
	c.uint32(&v.Iterations, "iterations")
	c.bytes(&v.Salt, "salt", scram.MaxSalt, false)
	if c.parsing { // the payload may be reused
		size := v.Mechanism.KeySize()
		v.Salt, v.StoredKey, v.ServerKey = slices.Clone(v.Salt), make([]byte, size), make([]byte, size)
	}
	c.array(v.StoredKey, "stored key")
	c.array(v.ServerKey, "server key")
}

func (c *codec) user(u *User) {
	c.text(&u.Name, "name", MaxUserName)
	for i := range list(c, &u.Grants, "grants", 0, MaxGrants, 1+lengthSize) {
		c.grant(&u.Grants[i])
	}
	for i := range list(c, &u.Tokens, "tokens", 0, MaxTokens, 2*lengthSize+2*8) {
		c.tokenID(&u.Tokens[i])
		c.tokenDetails(&u.Tokens[i])
	}
}

func (c *codec) grant(g *Grant) {
	const aclBit = 0x80
	right := uint8(g.Right)
	if g.ACL {
		right |= aclBit
	}
	c.uint8(&right, "right")
	if c.parsing {
		g.Right, g.ACL = Right(right&^aclBit), right&aclBit != 0
	}
	c.text(&g.Pattern, "pattern", MaxPattern)
	if g.Right < RightDescribe || g.Right > MaxRight {
		c.fail(fmt.Sprintf("right %d: must be %d to %d", g.Right, RightDescribe, MaxRight))
	}
}
