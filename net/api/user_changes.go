package api

import "github.com/zue-log/zue/net/scram"

// ChangeUsers makes many changes of users, roles, ACLs and quotas, either all or none. Each change needs the permission
// of the operation that it names, and sees the effect of those before it.
var ChangeUsers = Op[UserChanges, None]{
	Name:    "user.change",
	HTTP:    "POST /v1/user-changes",
	Summary: "Change many users, roles, ACLs and quotas at one instant",
}

// UserChanges is the argument of [ChangeUsers].
type UserChanges struct {
	Changes []UserChange `json:"changes" nullable:"false" minItems:"1" maxItems:"10000"`
	DryRun  bool         `json:"dry_run,omitempty" doc:"Only check the changes."`
}

// Repeatable implements [Repeater]. A repeated removal would fail, and so hide that all changes were made.
func (c UserChanges) Repeatable() bool { return c.DryRun }

// UserChange is one of [UserChanges]. It has only the members that its operation uses.
type UserChange struct {
	Op          string             `json:"op" enum:"user.add,user.delete,role.assign,role.unassign,acl.create,acl.delete,quota.set"`
	User        string             `json:"user,omitempty" doc:"For user.add, user.delete, role.assign and role.unassign."`
	Credentials []scram.Credential `json:"credentials,omitempty" maxItems:"2" doc:"For user.add."`
	Role        string             `json:"role,omitempty" doc:"For role.assign and role.unassign."`
	Principal   string             `json:"principal,omitempty" doc:"For acl.create and acl.delete: User:<name> or Role:<name>."`
	ACL         ACL                `json:"acl,omitzero" doc:"For acl.create and acl.delete."`
	Quota       Quota              `json:"quota,omitzero" doc:"For quota.set."`
}
