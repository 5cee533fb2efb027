package auth

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/errcode"
)

// plainName matches the names that UserAdd accepts. Kafka's tools may use others, such as the subject of a certificate.
var plainName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._@-]{0,63}$`)

// isPrintable reports whether a text has 1 to maxBytes bytes of UTF-8, without control or other invisible characters.
func isPrintable(text string, maxBytes int) bool {
	invisible := func(r rune) bool { return (r < ' ' || r > '~') && unicode.Is(unicode.C, r) }
	return text != "" && len(text) <= maxBytes && utf8.ValidString(text) && !strings.ContainsFunc(text, invisible)
}

// CheckNewName returns an error unless [UserAdd] accepts a name.
func CheckNewName(name string) error {
	if !plainName.MatchString(name) {
		return errcode.New(errcode.InvalidUser,
			"user name %.100q: must start with a letter or digit, and have up to 64 letters, digits, '.', '_', "+
				"'@' and '-'",
			name)
	}
	return nil
}

// CheckUserName returns an error unless ACLs can refer to a user by this name.
func CheckUserName(name string) error {
	if !isPrintable(name, api.MaxUserName) || name[0] == '@' {
		return errcode.New(errcode.InvalidUser,
			"user name %.100q: must have 1 to %d bytes of printable text, and not start with @", name, api.MaxUserName)
	}
	return nil
}

// CheckRoleName returns an error unless a role can have this name.
func CheckRoleName(name string) error {
	if !isPrintable(name, api.MaxUserName) || name == api.Everyone {
		return errcode.New(errcode.InvalidUser,
			"role %.100q: must have 1 to %d bytes of printable text, and not be *", name, api.MaxUserName)
	}
	return nil
}

// Validate checks that a change is well-formed, regardless of which users exist.
func Validate(m UserChange) error {
	if m.Op < UserAdd || m.Op > lastUserOp {
		// A newer follower has forwarded it. To ignore it would report success for a change that was never made.
		return errcode.New(errcode.InvalidRequest,
			"the leader does not know change %d of users: upgrade all nodes", m.Op)
	}
	switch m.Op {
	case CreateACL, DeleteACL:
		_, invalidPrincipal := ParsePrincipal(m.Principal.String())
		_, invalidACL := newRule(m.ACL)
		if m.Principal == (Principal{Name: api.AdminRole, IsRole: true}) {
			return errcode.New(errcode.InvalidUser, "the role %s allows everything, and cannot have ACLs", api.AdminRole)
		}
		return cmp.Or(invalidPrincipal, invalidACL)
	case SetQuota:
		return checkQuota(m.Quota)
	case DeleteRole:
		if isBuiltIn(m.Role) {
			return errcode.New(errcode.InvalidUser, "the role %s is built in, and cannot be deleted", m.Role)
		}
		return CheckRoleName(m.Role)
	case UserAdd:
		if err := CheckNewName(m.Name); err != nil {
			return err
		}
	}
	return cmp.Or(CheckUserName(m.Name), validateForUser(m))
}

// validateForUser validates a change of one user, apart from the characters of its name.
func validateForUser(m UserChange) error {
	switch {
	case m.Name == api.Everyone:
		return errcode.New(errcode.InvalidUser, "the name * means all users, and can have only ACLs")
	case m.Op == AssignRole || m.Op == UnassignRole:
		return CheckRoleName(m.Role)
	case isSSO(m.Name):
		// Deleting such a user would not lock it out. It would even lift the ACLs that deny it something.
		return errcode.New(errcode.InvalidUser,
			"user %.100q belongs to the identity provider: here you can change only its ACLs and roles", m.Name)
	case m.Op == UserCreateToken:
		return checkToken(m.Token)
	case len(m.Credentials) == 0 && (m.Op == UserAdd || m.Op == UserPassword || m.Op == UserSetCredentials):
		return errcode.New(errcode.InvalidUser, "user %.100q needs a credential", m.Name)
	}
	return checkCredentials(m.Credentials)
}

func checkCredentials(credentials []scram.Credential) error {
	for i, c := range credentials {
		switch {
		case !slices.Contains(scram.Mechanisms, c.Mechanism):
			return errcode.New(errcode.InvalidUser, "mechanism %d: must be %d or %d",
				c.Mechanism, scram.SHA256, scram.SHA512)
		case i > 0 && c.Mechanism <= credentials[i-1].Mechanism:
			return errcode.New(errcode.InvalidUser, "the mechanisms of the credentials must ascend")
		case c.Iterations < scram.MinIterations || c.Iterations > scram.MaxIterations:
			return errcode.New(errcode.InvalidUser, "%d iterations: must be %d to %d",
				int32(c.Iterations), scram.MinIterations, scram.MaxIterations)
		case len(c.Salt) > scram.MaxSalt:
			return errcode.New(errcode.InvalidUser, "salt of %d bytes: must have at most %d",
				len(c.Salt), scram.MaxSalt)
		case len(c.StoredKey) != c.Mechanism.KeySize() || len(c.ServerKey) != c.Mechanism.KeySize():
			return errcode.New(errcode.InvalidUser, "the keys of mechanism %d must have %d bytes",
				c.Mechanism, c.Mechanism.KeySize())
		}
	}
	return nil
}
