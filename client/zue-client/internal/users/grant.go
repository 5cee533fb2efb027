package users

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/api"
)

const grantHelp = `<who> is a user, role:<name>, or * for all users.
The users and roles of single sign-on are oidc:<name> and role:oidc:<name>.
A <resource> is a topic, group:<name>, transaction:<id>, subject:<name> or cluster:kafka-cluster.
A name that ends with * is a prefix.

<permissions> is one of these shortcuts:
  producer   write to the named topics, and use the named transactional ids
  consumer   read the named topics, and use the named groups
  streams    run the Kafka Streams application with this id: its internal topics, group and transactional ids
  team       do everything with the topics, groups, transactional ids and subjects that have this prefix

or a list of Kafka's operations, separated by commas:
  read, write, describe, create, delete, alter, describe-configs, alter-configs, and admin for all of them`

func (a *app) grantCommand() *cobra.Command {
	return a.aclCommand(&cobra.Command{
		Use:   "grant",
		Short: "Allow or deny operations to a user or a role",
		Long:  "grant adds ACLs, all in one step, and says which of them existed already.\n\n" + grantHelp,
		Example: `  zue-client grant shop producer orders
  zue-client grant billing consumer 'orders*' group:billing
  zue-client grant role:payments team 'payments.*'
  zue-client grant '*' read,write 'payments.*' --deny --from 10.9.0.0/16`,
	}, "added", (*client.Client).Grant)
}

func (a *app) revokeCommand() *cobra.Command {
	return a.aclCommand(&cobra.Command{
		Use:   "revoke",
		Short: "Remove ACLs from a user or a role",
		Long: `revoke removes the ACLs that "zue-client grant" adds for the same arguments. If one of them does not exist,
it changes nothing. Other ACLs may still allow the operation, so check the result with "zue-client can-i".`,
		Example: "  zue-client revoke shop producer orders\n  zue-client revoke role:interns read salaries --deny",
	}, "removed", (*client.Client).Revoke)
}

// aclCommand completes the grant or the revoke command. change is Client.Grant or Client.Revoke, and done is the word
// with which the command reports each ACL.
func (a *app) aclCommand(
	cmd *cobra.Command, done string, change func(*client.Client, context.Context, string, ...api.ACL) error,
) *cobra.Command {
	var deny bool
	var host string
	cmd.Flags().BoolVar(&deny, "deny", false, "the ACLs deny the operations, whatever other ACLs allow")
	cmd.Flags().StringVar(&host, "from", "", "the ACLs apply only to clients at this IP `address` or in this network")
	words := append(slices.Sorted(maps.Keys(shortcuts)), "read", "write", "admin", "describe")
	cmd.ValidArgsFunction = cli.Positions(cli.Words(), cli.Words(words...), a.TopicNames())
	a.withAction(cmd, func(cmd *cobra.Command, args []string) (userAction, error) {
		if cli.Given(cmd, "from") && host == "" {
			return nil, program.Usagef("--from is empty: name an address, or leave the flag out for all clients")
		}
		principal := principalOf(args[0])
		acls, err := parseACLs(args[1], args[2:])
		for i := range acls {
			acls[i].Deny, acls[i].Host = deny, host
		}
		return func(ctx context.Context, c *client.Client) error {
			var before []api.ACL
			if cmd.Name() == "grant" {
				before = aclsOf(ctx, c, principal)
			}
			if err := change(c, ctx, principal, acls...); err != nil {
				return err
			}
			if cmd.Name() == "grant" {
				a.warnOfSurprises(args[1], acls)
				a.warnOfSimilarRole(ctx, c, principal)
			}
			return a.Print(describeACLs(done, api.PrincipalACLs{Principal: principal, ACLs: acls}, before))
		}, err
	}, "who", "permissions", "resource")
	return repeatLastArg(cmd, 3)
}

// aclsOf returns the ACLs of a principal. It ignores errors, because the change that follows reports them.
func aclsOf(ctx context.Context, c *client.Client, principal string) []api.ACL {
	if name, isRole := strings.CutPrefix(principal, api.RolePrincipal); isRole {
		roles, _ := c.Roles(ctx)
		if i := slices.IndexFunc(roles, func(r api.Role) bool { return r.Name == name }); i >= 0 {
			return roles[i].ACLs
		}
		return nil
	}
	// Begin just before the user, because there may be thousands.
	name := strings.TrimPrefix(principal, api.UserPrincipal)
	_, lastRune := utf8.DecodeLastRuneInString(name)
	for after := name[:len(name)-lastRune]; after < name; {
		page, _ := client.Call(ctx, c, api.ListUsers, api.NamePage{After: after})
		if i := slices.IndexFunc(page.Users, func(u api.User) bool { return u.Name == name }); i >= 0 {
			return page.Users[i].ACLs
		}
		after = cmp.Or(page.Next, name)
	}
	return nil
}

// describeACLs returns the output of grant or revoke, as text and for JSON. It marks the ACLs that are in before.
func describeACLs(done string, changed api.PrincipalACLs, before []api.ACL) (string, any) {
	result := struct {
		api.PrincipalACLs
		Existed []api.ACL `json:"existed,omitempty"`
	}{PrincipalACLs: changed}
	var text strings.Builder
	for _, acl := range changed.ACLs {
		verb := done
		if slices.Contains(before, acl.Canonical()) {
			verb = "exists already"
			result.Existed = append(result.Existed, acl)
		}
		fmt.Fprintf(&text, "%s for %s: %s\n", verb, changed.Principal, acl)
	}
	return text.String(), result
}

// repeatLastArg lets a command that requires count arguments take more of the last one.
func repeatLastArg(cmd *cobra.Command, count int) *cobra.Command {
	check := cmd.Args
	cmd.Use += "..."
	cmd.Args = func(cmd *cobra.Command, args []string) error { return check(cmd, args[:min(len(args), count)]) }
	return cmd
}

// warnOfSurprises points out grants that do less than people expect.
func (a *app) warnOfSurprises(permissions string, acls []api.ACL) {
	onGroup := func(acl api.ACL) bool { return api.ParsePattern(acl.Pattern).Type == api.GroupResource }
	if permissions == "consumer" && !acls[0].Deny && !slices.ContainsFunc(acls, onGroup) {
		a.Warn("a consumer group needs a permission of its own: add group:<name> unless it has one")
	}
	deniesAllTopics := slices.Contains(acls, api.ACL{Permission: api.PermissionAdmin, Pattern: "*", Deny: true})
	if deniesAllTopics && !slices.ContainsFunc(acls, onGroup) {
		a.Warn("* covers only topics: to deny everything, add 'group:*' 'transaction:*' 'subject:*' %s",
			api.ClusterPattern)
	}
	if slices.Contains(acls, api.ACL{Permission: api.PermissionAdmin, Pattern: "*"}) {
		a.Warn(`* covers only topics: to make an administrator, use "zue-client role assign %s <user>"`, api.AdminRole)
	}
}

// warnOfSimilarRole warns if a grant for role:payments or oidc:payments was probably meant for role:oidc:payments.
func (a *app) warnOfSimilarRole(ctx context.Context, c *client.Client, principal string) {
	name, isRole := strings.CutPrefix(principal, api.RolePrincipal)
	name, isSSOUser := strings.CutPrefix(name, api.UserPrincipal+api.SSOPrefix)
	if !isRole && !isSSOUser {
		return
	}
	roles, _ := c.Roles(ctx) // the ACLs were added, even if this fails
	if slices.ContainsFunc(roles, func(r api.Role) bool { return r.Name == api.SSOPrefix+name }) {
		a.Warn("these ACLs do not apply to the provider's group %s, which is role:%s%[1]s", name, api.SSOPrefix)
	}
}

// principalOf converts "shop" to "User:shop", and "role:billing" to "Role:billing".
func principalOf(who string) string {
	for _, prefix := range []string{api.UserPrincipal, api.RolePrincipal} {
		if len(who) >= len(prefix) && strings.EqualFold(who[:len(prefix)], prefix) {
			return prefix + who[len(prefix):]
		}
	}
	return api.UserPrincipal + who
}

// shortcut stands for the ACLs that a kind of client needs.
type shortcut struct {
	// wants describes the valid arguments.
	wants string
	// expand returns the ACLs for one argument, or none if it is invalid.
	expand func(api.Pattern) []api.ACL
}

// shortcuts has the shortcuts of grant and revoke. Those for a producer and a consumer have no ACL in common, so that
// revoking one leaves the other intact.
var shortcuts = map[string]shortcut{
	"producer": {"a topic or transaction:<id>", func(p api.Pattern) []api.ACL {
		return allowIf(p.Type == api.TopicResource || p.Type == api.TransactionResource, api.PermissionWrite, p)
	}},
	"consumer": {"a topic or group:<name>", func(p api.Pattern) []api.ACL {
		return allowIf(p.Type == api.TopicResource || p.Type == api.GroupResource, api.PermissionRead, p)
	}},
	"streams": {"the application.id", func(id api.Pattern) []api.ACL {
		return allowIf(id.Type == api.TopicResource && !id.Prefixed, api.PermissionAdmin,
			api.Pattern{Type: api.TopicResource, Name: id.Name + "-", Prefixed: true},
			api.Pattern{Type: api.GroupResource, Name: id.Name},
			api.Pattern{Type: api.TransactionResource, Name: id.Name + "-", Prefixed: true})
	}},
	"team": {"a prefix followed by *, such as 'payments.*'", func(p api.Pattern) []api.ACL {
		// With an empty prefix, the team would own everything. That is more likely an unset variable in a script.
		return allowIf(p.Type == api.TopicResource && p.Prefixed && p.Name != "", api.PermissionAdmin, p,
			api.Pattern{Type: api.GroupResource, Name: p.Name, Prefixed: true},
			api.Pattern{Type: api.TransactionResource, Name: p.Name, Prefixed: true},
			api.Pattern{Type: api.SubjectResource, Name: p.Name, Prefixed: true})
	}},
}

// allowIf returns the ACLs that allow an operation on the patterns, or none unless valid is true.
func allowIf(valid bool, permission api.Permission, patterns ...api.Pattern) (acls []api.ACL) {
	if !valid {
		return nil
	}
	for _, p := range patterns {
		acls = append(acls, api.ACL{Permission: permission, Pattern: p.String()})
	}
	return acls
}

// parseACLs returns the ACLs for each of the comma-separated permissions and shortcuts on each resource.
func parseACLs(permissions string, resources []string) (acls []api.ACL, err error) {
	for _, resource := range resources {
		for word := range strings.SplitSeq(permissions, ",") {
			if s, ok := shortcuts[word]; ok {
				expanded := s.expand(api.ParsePattern(resource))
				if expanded == nil {
					return nil, program.Usagef("%s %q: must be %s", word, resource, s.wants)
				}
				acls = append(acls, expanded...)
				continue
			}
			permission, err := parsePermission(word)
			if err != nil {
				return nil, err
			}
			acls = append(acls, api.ACL{Permission: permission, Pattern: resource})
		}
	}
	return acls, nil
}

func parsePermission(word string) (api.Permission, error) {
	p, known := api.ParsePermission(word)
	if !known {
		return p, program.Usagef("permission %q: must be read, write, describe, create, delete, alter, "+
			"describe-configs, alter-configs or admin", word)
	}
	return p, nil
}

func (a *app) canICommand() *cobra.Command {
	var q api.AccessQuery
	cmd := a.withAction(&cobra.Command{
		Use:   "can-i",
		Short: "Check whether a user may do something, and show which ACL decides",
		Long: `can-i prints yes or no with the reason, and exits with status 1 after no. <resource> is a topic,
group:<name>, transaction:<id>, subject:<name> or cluster:kafka-cluster.

The server sees the roles from single sign-on only in a token. So if you ask about such a user, name them with --role.`,
		Example: `  zue-client can-i write orders
  zue-client can-i read group:billing --as oidc:ann --role oidc:payments --from 10.1.2.3`,
		ValidArgsFunction: cli.Positions(cli.Words("read", "write", "describe", "create", "delete"), a.TopicNames()),
	}, func(_ *cobra.Command, args []string) (_ userAction, err error) {
		q.Resource = args[1]
		q.Permission, err = parsePermission(args[0])
		return func(ctx context.Context, c *client.Client) error { return a.canI(ctx, c, q) }, err
	}, "permission", "resource")
	cmd.Flags().StringVar(&q.User, "as", "", "ask about this `user` instead of yourself")
	cmd.Flags().StringArrayVar(&q.Roles, "role", nil, "assume that the user also has this `role`; can be repeated")
	cmd.Flags().StringVar(&q.Host, "from", "", "assume that the user connects from this IP `address` instead of yours")
	return cmd
}

func (a *app) canI(ctx context.Context, c *client.Client, q api.AccessQuery) error {
	for i, role := range q.Roles {
		q.Roles[i] = strings.TrimPrefix(role, "role:") // as grant wants it
	}
	if strings.HasPrefix(q.User, api.SSOPrefix) && len(q.Roles) == 0 {
		a.Warn("the answer ignores the roles in the user's token: name them with --role oidc:<name>")
	}
	d, err := c.CanI(ctx, q)
	if err != nil {
		return err
	}
	if d.Allowed {
		return a.Print("yes: "+cli.Printable(d.Reason)+"\n", d)
	}
	if err := a.Print("no: "+cli.Printable(d.Reason)+"\n", d); err != nil {
		return err
	}
	return fmt.Errorf("user %q (roles: %s) does not have %s on %s", d.User, listOrDash(d.Roles), q.Permission, q.Resource)
}
