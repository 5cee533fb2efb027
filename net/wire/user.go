package wire

import (
	"crypto/sha256"
	"fmt"

	"github.com/zue-log/zue/net/scram"
)

// Limits of logins and users.
const (
	// MaxLoginMessage is the maximum length of a SCRAM message, in bytes.
	MaxLoginMessage = 1024
	// MaxUserName and MaxPattern are the maximum lengths of a user's name and of a grant's pattern, in bytes.
	MaxUserName = 64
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
	// RightWrite allows appending records.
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

// GroupPrefix starts the pattern of a grant on consumer groups.
const GroupPrefix = "group:"

// Grant is a right on topics or consumer groups.
type Grant struct {
	Right Right
	// Pattern is a name, or a prefix followed by "*". It means topics, unless it starts with [GroupPrefix].
	Pattern string
}

// User is a user with its grants.
type User struct {
	Name   string
	Grants []Grant
}

// LoginRequest has one of the client's two messages of SCRAM-SHA-256. The response is a [LoginResponse] or an [Error].
type LoginRequest struct{ Message string }

// LoginResponse has the server's answer to a message of SCRAM-SHA-256.
type LoginResponse struct{ Message string }

// UserOp is the kind of a [UserChangeRequest].
type UserOp uint8

// The kinds of changes.
const (
	// UserAdd adds a user with a credential.
	UserAdd UserOp = 1 + iota
	// UserPassword replaces a user's credential.
	UserPassword
	// UserDelete deletes a user.
	UserDelete
	// UserGrant adds a grant to a user.
	UserGrant
	// UserRevoke removes a grant from a user.
	UserRevoke
)

// UserChangeRequest changes one user. The response is a [UserChangeResponse] or an [Error].
type UserChangeRequest struct {
	Op         UserOp
	Name       string
	Credential scram.Credential // only for UserAdd and UserPassword
	Grant      Grant            // only for UserGrant and UserRevoke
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
	case UserAdd, UserPassword:
		c.uint32(&m.Credential.Iterations, "iterations")
		c.array(m.Credential.Salt[:], "credential")
		c.array(m.Credential.StoredKey[:], "credential")
		c.array(m.Credential.ServerKey[:], "credential")
	case UserGrant, UserRevoke:
		c.grant(&m.Grant)
	case UserDelete:
	default:
		c.fail(fmt.Sprintf("operation %d: must be %d to %d", m.Op, UserAdd, UserRevoke))
	}
}

func (c *codec) user(u *User) {
	c.text(&u.Name, "name", MaxUserName)
	for i := range list(c, &u.Grants, "grants", 0, MaxGrants, 1+lengthSize) {
		c.grant(&u.Grants[i])
	}
}

func (c *codec) grant(g *Grant) {
	c.uint8((*uint8)(&g.Right), "right")
	c.text(&g.Pattern, "pattern", MaxPattern)
	if g.Right < RightDescribe || g.Right > RightAdmin {
		c.fail(fmt.Sprintf("right %d: must be %d to %d", g.Right, RightDescribe, RightAdmin))
	}
}
