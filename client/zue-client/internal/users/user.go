package users

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/net/api"
)

// userAction uses a client, and prints the result.
type userAction func(context.Context, *client.Client) error

func (a *app) userCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "user",
		Short: "Add, list and delete users, and change passwords",
		Long: `user manages the users of a cluster. Once there is a user, all clients must log in. Add the first one on a
server's machine, with --key-file. It becomes an administrator. Later users have no rights until you grant some.

A new password comes from the terminal, or from the first line of standard input.`,
		Example: `  zue-client user add root --key-file /var/lib/zue/data/admin.key
  zue-client user add shop --user root`,
	})
	sub := func(name, short string, prepare func(*cobra.Command, []string) (userAction, error)) *cobra.Command {
		return a.withUsers(&cobra.Command{Use: name, Short: short, Example: "  zue-client user " + name + " shop --user root"}, prepare, "name")
	}
	add := sub("add", "Add a user", a.withNewPassword("added user", a.addUser))
	add.Long, add.Example = cmd.Long, cmd.Example
	remove := sub("delete", "Delete a user with its tokens, which ends its logins", func(_ *cobra.Command, args []string) (userAction, error) {
		return func(ctx context.Context, c *client.Client) error {
			return a.userChanged(c.DeleteUser(ctx, args[0]), "deleted user", args[0])
		}, nil
	})
	remove.Aliases = []string{"rm"}
	cmd.AddCommand(add, remove,
		sub("password", "Change a user's password, which ends its logins but keeps its tokens", a.withNewPassword("changed the password of", (*client.Client).SetPassword)),
		a.withUsers(&cobra.Command{Use: "list", Aliases: []string{"ls"}, Short: "List the users with their rights", Example: "  zue-client user list --user root"},
			func(*cobra.Command, []string) (userAction, error) { return a.listUsers, nil }),
	)
	return cmd
}

// withUsers completes a command. names are its arguments. prepare gets their values before the timeout
// starts, so it can ask questions.
func (a *app) withUsers(cmd *cobra.Command, prepare func(*cobra.Command, []string) (userAction, error), names ...string) *cobra.Command {
	for _, name := range names {
		cmd.Use += " <" + name + ">"
	}
	cmd.Args = cli.WantArgs(names...)
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
		do, err := prepare(cmd, args)
		if err != nil {
			return err
		}
		return a.WithClient(cmd.Context(), s, client.Options{}, do)
	})
	return cmd
}

func (a *app) withNewPassword(done string, set func(*client.Client, context.Context, string, string) error) func(*cobra.Command, []string) (userAction, error) {
	return func(cmd *cobra.Command, args []string) (userAction, error) {
		password, err := a.newPassword(cmd.Context(), args[0])
		if err == nil {
			err = program.CheckPassword(password)
		}
		return func(ctx context.Context, c *client.Client) error {
			return a.userChanged(set(c, ctx, args[0], password), done, args[0])
		}, err
	}
}

// addUser adds a user, and warns if it has no permissions. The first user has some, and so has one that an earlier ACL names.
func (a *app) addUser(c *client.Client, ctx context.Context, name, password string) error {
	if err := c.AddUser(ctx, name, password); err != nil {
		return err
	}
	users, _ := c.Users(ctx) // the user was added, even if this fails
	for _, u := range users {
		if u.Name == name && len(u.Grants) == 0 {
			a.Warn(`user %s has no permissions yet: add some with "zue-client grant"`, name)
		}
	}
	return nil
}

// newPassword asks twice on a terminal. Otherwise it reads a line of standard input.
func (a *app) newPassword(ctx context.Context, name string) (string, error) {
	password, err := a.InputPassword(ctx, "New password of "+name)
	if err != nil || !progress.IsTerminal(a.Stdin) {
		return password, err
	}
	again, err := cli.AskPassword(ctx, "Repeat it")
	if err == nil && again != password {
		err = errors.New("the passwords differ: nothing was changed")
	}
	return password, err
}

// userChanged prints the result of a change, unless it has failed.
func (a *app) userChanged(err error, done, name string) error {
	if err != nil {
		return err
	}
	return a.Print(done+" "+name+"\n", map[string]string{"user": name})
}

func (a *app) listUsers(ctx context.Context, c *client.Client) error {
	type grant struct {
		Permission string `json:"permission"`
		On         string `json:"on"`
		ACL        bool   `json:"acl,omitempty"`
	}
	type user struct {
		Name   string  `json:"name"`
		Grants []grant `json:"grants"`
	}
	all, err := c.Users(ctx)
	if err != nil {
		return err
	}
	var t cli.Table
	list := []user{}
	t.Add("user\trights")
	for _, u := range all {
		grants, texts := []grant{}, []string{}
		for _, g := range u.Grants {
			text := fmt.Sprint(g.Permission, " ", g.Pattern)
			if g.ACL {
				text += " (ACL)"
			}
			grants, texts = append(grants, grant{g.Permission.String(), g.Pattern, g.ACL}), append(texts, text)
		}
		list = append(list, user{u.Name, grants})
		t.Add("%s\t%s", cli.Printable(u.Name), cli.Printable(cmp.Or(strings.Join(texts, ", "), "none")))
	}
	return a.Print(t.String(), list)
}

// grantCommand returns the command grant or revoke. done is the format of its result.
func (a *app) grantCommand(name, short, done string, change func(*client.Client, context.Context, string, api.Grant) error) *cobra.Command {
	return a.withUsers(&cobra.Command{
		Use: name, Short: short, ValidArgsFunction: cli.Positions(cli.Words(), cli.Words("read", "write", "admin", "describe"), a.TopicNames()),
		Long: short + `. <topic> is a name, or a prefix followed by *. The rights are:

  read      read records, also in a consumer group
  write     append records
  admin     both, and create, change, trim and delete topics; on * also manage users, nodes and backups
  describe  only see partitions, offsets and settings

read on group:<name> reserves a consumer group for the users with this grant.
write on transaction:<id> allows using a transactional id, and describe allows seeing it.
revoke also removes the ACLs that "user list" shows.`,
		Example: fmt.Sprintf("  zue-client %s shop write orders --user root\n  zue-client %[1]s billing read 'orders*' --user root", name),
	}, func(cmd *cobra.Command, args []string) (userAction, error) {
		for right := api.PermissionDescribe; right <= api.MaxPermission; right++ {
			if right.String() == args[1] {
				return func(ctx context.Context, c *client.Client) error {
					return a.userChanged(change(c, ctx, args[0], api.Grant{Permission: right, Pattern: args[2]}), fmt.Sprintf(done, right, args[2]), args[0])
				}, nil
			}
		}
		return nil, program.Usagef("right %q: must be read, write, admin or describe", args[1])
	}, "user", "permission", "topic")
}
