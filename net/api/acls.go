package api

import (
	"strings"
)

// ResourceType is a kind of thing to which an [ACL] can apply.
type ResourceType string

// The types of resources.
const (
	TopicResource       ResourceType = "topic"
	GroupResource       ResourceType = "group"
	TransactionResource ResourceType = "transaction" // a transactional id
	SubjectResource     ResourceType = "subject"     // of the schema registry, unless it belongs to a topic
	ClusterResource     ResourceType = "cluster"
)

// Permissions returns the single operations that exist on resources of the type, as in Kafka.
func (t ResourceType) Permissions() []Permission {
	switch t {
	case TopicResource:
		return []Permission{
			PermissionDescribe, PermissionRead, PermissionWrite, PermissionCreate, PermissionDelete, PermissionAlter,
			PermissionDescribeConfigs, PermissionAlterConfigs,
		}
	case GroupResource:
		return []Permission{
			PermissionDescribe, PermissionRead, PermissionDelete, PermissionDescribeConfigs, PermissionAlterConfigs,
		}
	case TransactionResource:
		return []Permission{PermissionDescribe, PermissionWrite}
	case SubjectResource:
		return []Permission{
			PermissionDescribe, PermissionRead, PermissionWrite, PermissionDescribeConfigs, PermissionAlterConfigs,
		}
	case ClusterResource:
		return []Permission{
			PermissionDescribe, PermissionCreate, PermissionAlter, PermissionDescribeConfigs, PermissionAlterConfigs,
			PermissionIdempotentWrite, PermissionClusterAction,
		}
	}
	return nil
}

const (
	// ClusterName is the name of the only resource of the type [ClusterResource], as in Kafka.
	ClusterName = "kafka-cluster"
	// ClusterPattern is the [ACL.Pattern] for the cluster.
	ClusterPattern = "cluster:" + ClusterName

	// UserPrincipal and RolePrincipal precede the name in a principal, as in "User:shop" and "Role:billing".
	UserPrincipal, RolePrincipal = "User:", "Role:"
	// Everyone is the user name whose ACLs apply to all users.
	Everyone = "*"
	// SSOPrefix begins the name of each user from single sign-on, and of no other user.
	SSOPrefix = "oidc:"

	// AdminRole is the built-in role of administrators. Like Kafka's super users, they are not subject to ACLs.
	AdminRole = "zue-admin"
	// MonitorRole is the built-in role that allows seeing the metrics and the whole status.
	MonitorRole = "zue-monitor"
)

// Pattern selects the resource with a name, or all resources whose names have a prefix. The empty prefix is Kafka's
// wildcard.
type Pattern struct {
	Type     ResourceType
	Name     string
	Prefixed bool
}

// ParsePattern parses the notation of [ACL.Pattern], such as "orders" or "group:billing-*". A literal name that ends
// with * is written in double quotes. ParsePattern checks neither the type nor the name.
func ParsePattern(text string) Pattern {
	p := Pattern{Type: TopicResource, Name: text}
	if resourceType, name, found := strings.Cut(text, ":"); found {
		p = Pattern{Type: ResourceType(resourceType), Name: name}
	}
	if isQuoted(p.Name) {
		p.Name = p.Name[1 : len(p.Name)-1]
	} else {
		p.Name, p.Prefixed = strings.CutSuffix(p.Name, "*")
	}
	return p
}

func isQuoted(name string) bool { return len(name) >= 2 && name[0] == '"' && name[len(name)-1] == '"' }

// String returns the shortest text from which [ParsePattern] returns p.
func (p Pattern) String() string {
	name := p.Name
	if p.Prefixed {
		name += "*"
	} else if strings.HasSuffix(name, "*") || isQuoted(name) {
		name = `"` + name + `"`
	}
	if p.Type == TopicResource && !strings.Contains(name, ":") {
		return name
	}
	return string(p.Type) + ":" + name
}

// Matches reports whether the pattern selects the resource of its type with this name.
func (p Pattern) Matches(name string) bool {
	return p.Name == name || p.Prefixed && strings.HasPrefix(name, p.Name)
}

// ACL allows or denies an operation on some resources to the user or role that has the ACL. It means what it means in
// Kafka: a request needs an ACL that allows it, and must have none that denies it.
type ACL struct {
	Permission Permission `json:"permission" enum:"describe,read,write,admin,create,delete,alter,describe-configs,alter-configs,idempotent-write,cluster-action"`
	Pattern    string     `json:"on" doc:"A name, or a prefix followed by *. It refers to topics unless it begins with group:, transaction: or subject:, or is cluster:kafka-cluster."`
	Deny       bool       `json:"deny,omitempty" nullable:"true" doc:"The ACL denies the operation instead of allowing it."`
	Host       string     `json:"host,omitempty" nullable:"true" doc:"The IP address or the network, such as 10.1.0.0/16, of the clients to which the ACL applies. By default, all."`
}

// Canonical returns the ACL as the server lists it, so that "topic:orders" from the host "*" becomes "orders".
func (a ACL) Canonical() ACL {
	a.Pattern = ParsePattern(a.Pattern).String()
	if a.Host == "*" {
		a.Host = ""
	}
	return a
}

// String describes the ACL, as in "read on orders" or "deny write on logs-* from 10.0.0.7".
func (a ACL) String() string {
	text := a.Permission.String() + " on " + a.Pattern
	if a.Deny {
		text = "deny " + text
	}
	if a.Host != "" {
		text += " from " + a.Host
	}
	return text
}

// The operations on ACLs and roles. Changes require the alter permission on the cluster.
var (
	CreateACLs = Op[PrincipalACLs, None]{
		Name:    "acl.create",
		HTTP:    "POST /v1/acls",
		Summary: "Add ACLs to a user or a role, all in one step",
	}
	DeleteACLs = Op[PrincipalACLs, None]{
		Name:    "acl.delete",
		HTTP:    "POST /v1/acls/delete",
		Summary: "Remove ACLs from a user or a role, all in one step",
	}
	CanI = Op[AccessQuery, Decision]{
		Name:    "acl.check",
		HTTP:    "GET /v1/can-i",
		Summary: "Say whether a user may do something, and which ACL decides",
	}
	ListRoles = Op[NamePage, RoleList]{
		Name:    "role.list",
		HTTP:    "GET /v1/roles",
		Summary: "List all roles or, without the describe permission on the cluster, the user's own",
	}
	AssignRole = Op[UserRole, None]{
		Name:    "role.assign",
		HTTP:    "POST /v1/users/{user}/roles",
		Summary: "Give a user a role",
	}
	UnassignRole = Op[UserRole, None]{
		Name:    "role.unassign",
		HTTP:    "DELETE /v1/users/{user}/roles/{role}",
		Summary: "Take a role from a user",
	}
	DeleteRole = Op[RoleName, None]{
		Name:    "role.delete",
		HTTP:    "DELETE /v1/roles/{role}",
		Summary: "Delete the ACLs of a role, and take it from all users",
	}
)

// PrincipalACLs is the argument of [CreateACLs] and [DeleteACLs].
type PrincipalACLs struct {
	Principal string `json:"principal" example:"User:shop" doc:"User:<name>, Role:<name>, or User:* for all users."`
	ACLs      []ACL  `json:"acls" nullable:"false" minItems:"1" maxItems:"10000"`
}

// AccessQuery is the argument of [CanI]. Setting User or Roles requires the describe permission on the cluster.
type AccessQuery struct {
	Permission Permission `json:"permission" enum:"describe,read,write,admin,create,delete,alter,describe-configs,alter-configs,idempotent-write,cluster-action"`
	Resource   string     `json:"on" maxLength:"1024" example:"orders" doc:"A topic, group:<name>, transaction:<id>, subject:<name> or cluster:kafka-cluster."`
	User       string     `json:"user,omitempty" maxLength:"256" doc:"By default, the client itself."`
	Roles      []string   `json:"roles,omitempty" maxItems:"100" doc:"Further roles, such as those in the user's token from single sign-on."`
	Host       string     `json:"host,omitempty" maxLength:"64" doc:"The IP address from which the user connects. By default, that of the client."`
}

// Decision is the result of [CanI].
type Decision struct {
	Allowed   bool     `json:"allowed"`
	Reason    string   `json:"reason"`
	User      string   `json:"user"`
	Roles     []string `json:"roles,omitempty" doc:"The roles of the user."`
	Principal string   `json:"principal,omitempty" doc:"The user or role that has the deciding ACL."`
	ACL       *ACL     `json:"acl,omitempty" doc:"The deciding ACL, if there is one."`
}

// RoleList is a page of roles, sorted by name.
type RoleList struct {
	Roles []Role `json:"roles"`
	Next  string `json:"next,omitempty" doc:"If there are more roles, the value of after for the next page."`
}

// Role is a named set of ACLs. It exists as long as it has an ACL or a user.
type Role struct {
	Name      string   `json:"name"`
	ACLs      []ACL    `json:"acls"`
	Users     []string `json:"users" doc:"Without the users who get the role from single sign-on."`
	MayChange bool     `json:"may_change" doc:"The client's permissions allow it to assign and delete this role, and to change the role's ACLs."`
}

// RoleName names a role.
type RoleName struct {
	Role string `json:"role" example:"billing"`
}

// UserRole names a user and one of its roles.
type UserRole struct {
	User string `json:"user" example:"shop"`
	Role string `json:"role" example:"billing"`
}
