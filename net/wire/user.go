package wire

import (
	"crypto/sha256"
	"encoding/binary"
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

// The rights. Each includes RightDescribe, and RightAdmin includes all others.
const (
	// RightDescribe allows seeing the partitions, offsets and settings of a topic.
	RightDescribe Right = 1 + iota
	// RightRead allows reading records, and being a member of a consumer group.
	RightRead
	// RightWrite allows appending records.
	RightWrite
	// RightAdmin allows creating, changing, trimming and deleting topics. On "*", it allows everything.
	RightAdmin
)

// String returns the name of the right, such as "read".
func (r Right) String() string {
	if r < RightDescribe || r > RightAdmin {
		return fmt.Sprintf("right %d", uint8(r))
	}
	return [...]string{"describe", "read", "write", "admin"}[r-1]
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

func appendFrame(dst []byte, t Type, payload []byte) []byte {
	return append(appendHeader(dst, t, len(payload)), payload...)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m LoginRequest) AppendTo(dst []byte) []byte {
	return appendFrame(dst, TypeLoginRequest, appendBytes(nil, []byte(m.Message)))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m LoginResponse) AppendTo(dst []byte) []byte {
	return appendFrame(dst, TypeLoginResponse, appendBytes(nil, []byte(m.Message)))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m UserChangeRequest) AppendTo(dst []byte) []byte {
	b := appendBytes([]byte{byte(m.Op)}, []byte(m.Name))
	switch c := &m.Credential; m.Op {
	case UserAdd, UserPassword:
		b = append(binary.LittleEndian.AppendUint32(b, c.Iterations), c.Salt[:]...)
		b = append(append(b, c.StoredKey[:]...), c.ServerKey[:]...)
	case UserGrant, UserRevoke:
		b = m.Grant.appendTo(b)
	}
	return appendFrame(dst, TypeUserChangeRequest, b)
}

func (g Grant) appendTo(dst []byte) []byte {
	return appendBytes(append(dst, byte(g.Right)), []byte(g.Pattern))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (UserChangeResponse) AppendTo(dst []byte) []byte {
	return appendHeader(dst, TypeUserChangeResponse, 0)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (UsersRequest) AppendTo(dst []byte) []byte { return appendHeader(dst, TypeUsersRequest, 0) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m UsersResponse) AppendTo(dst []byte) []byte {
	b := binary.LittleEndian.AppendUint32(nil, uint32(len(m.Users)))
	for _, u := range m.Users {
		b = binary.LittleEndian.AppendUint32(appendBytes(b, []byte(u.Name)), uint32(len(u.Grants)))
		for _, g := range u.Grants {
			b = g.appendTo(b)
		}
	}
	return appendFrame(dst, TypeUsersResponse, b)
}

// ParseLoginRequest parses the payload of a frame of [TypeLoginRequest]. The error is a [*MalformedError].
func ParseLoginRequest(payload []byte) (LoginRequest, error) {
	p := parser{t: TypeLoginRequest, b: payload}
	m := LoginRequest{p.text("message", MaxLoginMessage)}
	return m, p.end()
}

// ParseLoginResponse parses the payload of a frame of [TypeLoginResponse]. The error is a [*MalformedError].
func ParseLoginResponse(payload []byte) (LoginResponse, error) {
	p := parser{t: TypeLoginResponse, b: payload}
	m := LoginResponse{p.text("message", MaxLoginMessage)}
	return m, p.end()
}

// ParseUserChangeRequest parses the payload of a frame of [TypeUserChangeRequest]. The error is a [*MalformedError].
func ParseUserChangeRequest(payload []byte) (UserChangeRequest, error) {
	p := parser{t: TypeUserChangeRequest, b: payload}
	m := UserChangeRequest{Op: UserOp(p.uint8("operation")), Name: p.text("name", MaxUserName)}
	switch c := &m.Credential; m.Op {
	case UserAdd, UserPassword:
		c.Iterations = p.uint32("iterations")
		for _, field := range [][]byte{c.Salt[:], c.StoredKey[:], c.ServerKey[:]} {
			copy(field, p.take(len(field), "credential"))
		}
	case UserGrant, UserRevoke:
		m.Grant = p.grant()
	case UserDelete:
	default:
		p.fail(fmt.Sprintf("operation %d: must be %d to %d", m.Op, UserAdd, UserRevoke))
	}
	return m, p.end()
}

func (p *parser) grant() Grant {
	g := Grant{Right(p.uint8("right")), p.text("pattern", MaxPattern)}
	if g.Right < RightDescribe || g.Right > RightAdmin {
		p.fail(fmt.Sprintf("right %d: must be %d to %d", g.Right, RightDescribe, RightAdmin))
	}
	return g
}

// ParseUserChangeResponse parses the payload of a frame of [TypeUserChangeResponse]. The error is a [*MalformedError].
func ParseUserChangeResponse(payload []byte) (UserChangeResponse, error) {
	return UserChangeResponse{}, checkEnd(TypeUserChangeResponse, payload)
}

// ParseUsersRequest parses the payload of a frame of [TypeUsersRequest]. The error is a [*MalformedError].
func ParseUsersRequest(payload []byte) (UsersRequest, error) {
	return UsersRequest{}, checkEnd(TypeUsersRequest, payload)
}

// ParseUsersResponse parses the payload of a frame of [TypeUsersResponse]. The error is a [*MalformedError].
func ParseUsersResponse(payload []byte) (UsersResponse, error) {
	p := parser{t: TypeUsersResponse, b: payload}
	m := UsersResponse{make([]User, p.count("users", 0, MaxUsers, lengthSize+countSize))}
	for i := range m.Users {
		u := &m.Users[i]
		u.Name = p.text("name", MaxUserName)
		for range p.count("grants", 0, MaxGrants, 1+lengthSize) {
			u.Grants = append(u.Grants, p.grant())
		}
	}
	return m, p.end()
}
