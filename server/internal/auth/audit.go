package auth

import (
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// TokenID returns the id of the API token that the client has shown, or "". The id is not secret.
func (id *Identity) TokenID() string {
	if id == nil || !id.hasToken() {
		return ""
	}
	return id.Token.ID()
}

// concernsAuditors reports whether a change affects who can read the audit log, which only administrators may decide.
// Guarding the ACLs is not enough, because a client could also take an auditor's role, or set an auditor's password.
func (t *Table) concernsAuditors(change UserChange) bool {
	if change.Op == CreateACL || change.Op == DeleteACL {
		p := api.ParsePattern(change.ACL.Pattern)
		return p.Type == api.TopicResource && !p.Prefixed && wire.IsAuditTopic(p.Name)
	}
	isAuditRole := func(role string) bool { return t.acls[Principal{Name: role, IsRole: true}].namesAuditTopic() }
	return isAuditRole(change.Role) ||
		t.acls[Principal{Name: change.Name}].namesAuditTopic() ||
		slices.ContainsFunc(t.user(change.Name).Roles, isAuditRole)
}

func (s *aclSet) namesAuditTopic() bool {
	names := func(topic string) bool { return len(s.rules[api.Pattern{Type: api.TopicResource, Name: topic}]) > 0 }
	return s != nil && (names(wire.AuditTopic) || names(wire.AccessAuditTopic))
}
