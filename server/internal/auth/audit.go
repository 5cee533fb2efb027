package auth

import (
	"maps"
	"slices"
	"strings"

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
	if change.Op != CreateACL && change.Op != DeleteACL {
		return t.isAuditRole(change.Role) || t.isAuditor(Principal{Name: change.Name})
	}
	p := api.ParsePattern(change.ACL.Pattern)
	switch onTopic := p.Type == api.TopicResource; {
	case onTopic && !p.Prefixed && wire.IsAuditTopic(p.Name):
		return true
	case onTopic && p.Prefixed && change.ACL.Deny && strings.HasPrefix(wire.AccessAuditTopic, p.Name):
		// The prefix covers one audit topic or both, and can reach an auditor through User:* or any of its roles.
		return slices.ContainsFunc(slices.Collect(maps.Values(t.acls)), (*aclSet).namesAuditTopic)
	}
	return t.isAuditor(change.Principal)
}

func (t *Table) isAuditor(p Principal) bool {
	return t.acls[p].namesAuditTopic() || !p.IsRole && slices.ContainsFunc(t.user(p.Name).Roles, t.isAuditRole)
}

func (t *Table) isAuditRole(role string) bool {
	return t.isAuditor(Principal{Name: role, IsRole: true})
}

func (s *aclSet) namesAuditTopic() bool {
	names := func(topic string) bool { return len(s.rules[api.Pattern{Type: api.TopicResource, Name: topic}]) > 0 }
	return s != nil && (names(wire.AuditTopic) || names(wire.AccessAuditTopic))
}
