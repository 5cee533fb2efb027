package users

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
)

func (a *app) roleCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "role",
		Short: "Assign, list and delete roles",
		Long: `A role is a named set of ACLs. You create it by granting something to role:<name>. Users get a role from
"role assign", or from their single sign-on token. Two roles are built in:
  zue-admin    may do everything, whatever the ACLs say
  zue-monitor  may see the metrics and the whole status`,
		Example: `  zue-client grant role:payments team 'payments.*'
  zue-client role assign payments shop`,
	})
	sub := func(name, short, example string, run func(context.Context, *client.Client, []string) error, args ...string) {
		sub := &cobra.Command{Use: name, Short: short, Example: "  zue-client role " + name + example}
		cmd.AddCommand(a.withAction(sub, func(_ *cobra.Command, args []string) (userAction, error) {
			return func(ctx context.Context, c *client.Client) error { return run(ctx, c, args) }, nil
		}, args...))
	}
	sub("assign", "Give a role to a user", " zue-monitor prometheus", a.assignRole, "role", "user")
	sub("unassign", "Take a role from a user", " payments shop", a.unassignRole, "role", "user")
	sub("delete", "Delete the ACLs of a role, and take it from all users", " payments", a.deleteRole, "role")
	sub("list", "List the roles with their users and permissions", "", a.listRoles)
	return cmd
}

func (a *app) assignRole(ctx context.Context, c *client.Client, args []string) error {
	m := api.UserRole{Role: args[0], User: args[1]}
	if err := c.AssignRole(ctx, m.User, m.Role); err != nil {
		return err
	}
	roles, _ := c.Roles(ctx) // the role was assigned, even if this fails
	hasNoACLs := slices.ContainsFunc(roles, func(r api.Role) bool { return r.Name == m.Role && len(r.ACLs) == 0 })
	if hasNoACLs && m.Role != api.AdminRole && m.Role != api.MonitorRole {
		a.Warn(`role %s has no permissions yet: add some with "zue-client grant role:%[1]s"`, m.Role)
	}
	return a.Print(fmt.Sprintf("assigned role %s to %s\n", m.Role, m.User), m)
}

func (a *app) unassignRole(ctx context.Context, c *client.Client, args []string) error {
	m := api.UserRole{Role: args[0], User: args[1]}
	if err := c.UnassignRole(ctx, m.User, m.Role); err != nil {
		return err
	}
	return a.Print(fmt.Sprintf("took role %s from %s\n", m.Role, m.User), m)
}

func (a *app) deleteRole(ctx context.Context, c *client.Client, args []string) error {
	if err := c.DeleteRole(ctx, args[0]); err != nil {
		return err
	}
	return a.Print("deleted role "+args[0]+"\n", api.RoleName{Role: args[0]})
}

func (a *app) listRoles(ctx context.Context, c *client.Client, _ []string) error {
	all, err := c.Roles(ctx)
	if err != nil {
		return err
	}
	var t cli.Table
	t.Add("role\tusers\tpermissions")
	for _, r := range all {
		permissions := listOrDash(r.ACLs)
		switch {
		case r.Name == api.AdminRole:
			permissions = "everything"
		case r.Name == api.MonitorRole && len(r.ACLs) == 0:
			permissions = "metrics and status"
		}
		t.Add("%s\t%s\t%s", cli.Printable(r.Name), listOrDash(r.Users), permissions)
	}
	return a.PrintList(t.String(), cli.Items(all))
}
