package api

import (
	"crypto/sha256"
	"fmt"

	"github.com/zue-log/zue/net/scram"
)

// Limits of users.
const (
	// MaxUserName and MaxPattern are the maximum lengths of a user's name and of a grant's pattern, in bytes.
	MaxUserName = 256
	MaxPattern  = 256
	// MaxUsers is the maximum number of users, and MaxGrants that of the grants of one user.
	MaxUsers  = 5000
	MaxGrants = 1000
)

// KeyUser returns the user name with which a client authenticates when it uses key as its password. key is either the
// cluster secret or the contents of admin.key in a server's data directory. The name starts with "@", so it cannot
// collide with a real user.
func KeyUser(key string) string {
	sum := sha256.Sum256([]byte("zue key " + key))
	return fmt.Sprintf("@%x", sum[:4])
}

// The operations on users. Changes require an administrator who has not authenticated with a token, except that users
// may set their own passwords. The first user can be added only with the cluster secret or admin.key, and becomes an
// administrator.
var (
	ListUsers = Op[None, UserList]{
		Name:    "user.list",
		HTTP:    "GET /v1/users",
		Summary: "List users; only administrators see users other than themselves",
	}
	AddUser = Op[Password, None]{
		Name:    "user.add",
		HTTP:    "POST /v1/users",
		Summary: "Add a user without permissions",
	}
	SetPassword = Op[Password, None]{
		Name:    "user.password",
		HTTP:    "POST /v1/users/{user}/password",
		Summary: "Change the password of a user",
	}
	DeleteUser = Op[UserName, None]{
		Name:    "user.delete",
		HTTP:    "DELETE /v1/users/{user}",
		Summary: "Delete a user with its tokens",
	}
	GrantPermission = Op[UserGrant, None]{
		Name:    "user.grant",
		HTTP:    "POST /v1/users/{user}/grant",
		Summary: "Give a user a permission",
	}
	RevokePermission = Op[UserGrant, None]{
		Name:    "user.revoke",
		HTTP:    "POST /v1/users/{user}/revoke",
		Summary: "Revoke a permission from a user",
	}
)

// UserList has users, sorted by name.
type UserList struct {
	Users []User `json:"users"`
}

// User is a user with its grants and tokens.
type User struct {
	Name   string  `json:"name"`
	Grants []Grant `json:"grants"`
	Tokens []Token `json:"tokens" doc:"The oldest first."`
}

// UserName names a user.
type UserName struct {
	User string `json:"user" example:"shop"`
}

// Password is a user's new password, either in plain text or as SCRAM credentials.
type Password struct {
	User        string             `json:"user" example:"shop"`
	Password    string             `json:"password,omitempty" minLength:"8" maxLength:"1024"`
	Credentials []scram.Credential `json:"credentials,omitempty" maxItems:"2" doc:"Instead of password, so that the server never sees it (RFC 5802). Mechanism 1 is SCRAM-SHA-256, and 2 is SCRAM-SHA-512."`
}

// UserGrant names a user and the permission to grant or revoke.
type UserGrant struct {
	User string `json:"user" example:"shop"`
	Grant
}
