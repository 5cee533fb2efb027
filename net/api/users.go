package api

import (
	"crypto/sha256"
	"fmt"

	"github.com/zue-log/zue/net/scram"
)

// Limits of users.
const (
	// MaxUserName is the maximum length of the name of a user or a role, and MaxPattern that of the name or prefix in
	// an ACL, in bytes.
	MaxUserName = 256
	MaxPattern  = 256
	// MaxACLs is the maximum number of ACLs of one user or role, and MaxRoles that of the roles of one user or token.
	MaxACLs  = 10_000
	MaxRoles = 100
)

// KeyUser returns the user name with which a client authenticates when it uses key as its password. key is either the
// cluster secret or the contents of admin.key in a server's data directory. The name starts with "@", so it cannot
// collide with a real user.
func KeyUser(key string) string {
	sum := sha256.Sum256([]byte("zue key " + key))
	return fmt.Sprintf("@%x", sum[:4])
}

// The operations on users. Changes require the alter permission on the cluster and a client that has not authenticated
// with an API token, except that users may set their own passwords. Only administrators may change administrators. The
// first user can be added only with the cluster secret or admin.key, and becomes an administrator.
var (
	ListUsers = Op[NamePage, UserList]{
		Name:    "user.list",
		HTTP:    "GET /v1/users",
		Summary: "List all users or, without the describe permission on the cluster, only the user itself",
	}
	AddUser = Op[Password, None]{
		Name:    "user.add",
		HTTP:    "POST /v1/users",
		Summary: "Add a user without permissions",
	}
	SetPassword = Op[Password, None]{
		Name:    "user.password",
		HTTP:    "POST /v1/users/{user}/password",
		Summary: "Change the password of a user, and keep all tokens",
	}
	ResetPassword = Op[PasswordReset, RevokedTokens]{
		Name:    "user.reset",
		HTTP:    "POST /v1/users/{user}/password/reset",
		Summary: "Change the password of a user, and revoke the tokens that the user has created",
	}
	DeleteUser = Op[UserName, None]{
		Name:    "user.delete",
		HTTP:    "DELETE /v1/users/{user}",
		Summary: "Delete a user with its ACLs, tokens and quotas",
	}
)

// NamePage selects a page of a list that is sorted by name.
type NamePage struct {
	After string `json:"after,omitempty" doc:"The page begins after this name."`
}

// UserList is a page of users, sorted by name.
type UserList struct {
	Users []User `json:"users"`
	Next  string `json:"next,omitempty" doc:"If there are more users, the value of after for the next page."`
}

// User is a user with its roles, its own ACLs and its tokens.
type User struct {
	Name      string   `json:"name"`
	Roles     []string `json:"roles"`
	ACLs      []ACL    `json:"acls"`
	Tokens    []Token  `json:"tokens" doc:"The oldest first."`
	MayChange bool     `json:"may_change" doc:"The client's permissions allow it to delete this user, and to change the user's password, roles and ACLs."`
	// TokensHidden is never set by servers that are older than this field.
	TokensHidden bool `json:"tokens_hidden,omitempty" doc:"tokens is empty because only an administrator may see the tokens of other users."`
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

// PasswordReset is the argument of [ResetPassword].
type PasswordReset Password

// Repeatable implements [Repeater]. A repetition would report that no tokens were revoked.
func (PasswordReset) Repeatable() bool { return false }

// RevokedTokens is the result of [ResetPassword].
type RevokedTokens struct {
	Tokens []UserToken `json:"revoked_tokens" doc:"Sorted by user, and then the oldest first."`
	// Doubtful is 0 unless the user is an administrator, because nobody else can create tokens for other users.
	Doubtful int `json:"doubtful_tokens,omitempty" doc:"The number of other users' tokens that stay valid, but whose creator is unknown and may be this user."`
}

// UserToken is a token with the user as whom it authenticates.
type UserToken struct {
	User string `json:"user"`
	Token
}
