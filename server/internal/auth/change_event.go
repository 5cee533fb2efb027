package auth

import (
	"time"
)

// userEvents maps each kind of user change to the message of its audit line.
var userEvents = map[UserOp]string{
	UserAdd:              "user added",
	UserPassword:         "password changed",
	UserDelete:           "user deleted",
	CreateACL:            "ACL created",
	DeleteACL:            "ACL deleted",
	AssignRole:           "role assigned",
	UnassignRole:         "role unassigned",
	DeleteRole:           "role deleted",
	UserSetCredentials:   "credential set",
	UserDeleteCredential: "credential deleted",
	UserCreateToken:      "token created",
	UserRevokeToken:      "token revoked",
	SetQuota:             "quota set",
}

// Event returns the message of the audit line for a change.
func (m UserChange) Event() string { return userEvents[m.Op] }

// Attrs returns the attributes of the audit line for a change.
func (m UserChange) Attrs() []any {
	switch m.Op {
	case CreateACL, DeleteACL:
		return []any{"principal", m.Principal.String(), "acl", m.ACL.String()}
	case AssignRole, UnassignRole:
		return []any{"user", m.Name, "role", m.Role}
	case SetQuota:
		return []any{"entity", m.Quota.QuotaEntity.String(), "quota", string(m.Quota.Name), "value", m.Quota.Value}
	case DeleteRole:
		return []any{"role", m.Role}
	case UserCreateToken:
		attrs := []any{"user", m.Name, "token", m.TokenHash.ID()}
		if len(m.Token.Roles) > 0 {
			attrs = append(attrs, "roles", m.Token.Roles)
		}
		if m.Token.Expires != nil {
			attrs = append(attrs, "expires", m.Token.Expires.Format(time.RFC3339))
		}
		return attrs
	case UserRevokeToken:
		return []any{"user", m.Name, "token", m.Token.ID}
	}
	return []any{"user", m.Name}
}
