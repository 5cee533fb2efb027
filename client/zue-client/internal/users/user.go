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
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
)

// userAction is the part of a user, token, grant or revoke command that sends the requests and prints the result.
type userAction func(context.Context, *client.Client) error

// prepareFunc checks the arguments of a command, and returns the action to run once the client is connected. It is
// called before --timeout starts, so it can prompt the user.
type prepareFunc = func(cmd *cobra.Command, args []string) (userAction, error)

func (a *app) userCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "user",
		Short: "Add, list and delete users, and change passwords",
		Long: `user manages the users of a cluster. As soon as one user exists, all clients must authenticate.

Add the first user on a server's machine, with --key-file. The first user becomes an administrator. Later users have no
permissions until you add some with "zue-client grant".

A new password is read from the terminal, or from the first line of standard input.`,
		Example: `  zue-client user add root --key-file /var/lib/zue/data/admin.key
  zue-client user add shop --user root`,
	})
	sub := func(name, short string, prepare prepareFunc) *cobra.Command {
		example := "  zue-client user " + name + " shop --user root"
		return a.withAction(&cobra.Command{Use: name, Short: short, Example: example}, prepare, "name")
	}
	add := sub("add", "Add a user", a.withNewPassword(a.addUser))
	add.Long, add.Example = cmd.Long, cmd.Example
	deleteUser := func(_ *cobra.Command, args []string) (userAction, error) {
		return func(ctx context.Context, c *client.Client) error { return a.deleteUser(ctx, c, args[0]) }, nil
	}
	remove := sub("delete", "Delete a user with their ACLs, tokens and quotas, and end their sessions", deleteUser)
	remove.Long = `delete deletes a user with their ACLs, tokens and quotas, and ends their sessions. It also revokes the tokens
that the user has created for others, because the user may still know them. "zue-client token list" shows who has created
each token.`
	remove.Aliases = []string{"rm"}
	list := a.withAction(&cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List the users and their permissions",
		Example: "  zue-client user list --user root",
	}, func(*cobra.Command, []string) (userAction, error) { return a.listUsers, nil })
	cmd.AddCommand(add, remove, a.passwordCommand(), list)
	return cmd
}

// deleteUser deletes a user, and names the tokens of other users that have gone with it.
func (a *app) deleteUser(ctx context.Context, c *client.Client, name string) error {
	users, err := c.Users(ctx)
	if err != nil {
		return err
	}
	if err := c.DeleteUser(ctx, name); err != nil {
		return err
	}
	for _, owner := range users {
		for _, token := range owner.Tokens {
			if token.CreatedBy == name && owner.Name != name {
				a.Warn("revoked token %s of %s, which %s had created", token.ID, cli.Printable(owner.Name), name)
			}
		}
	}
	return a.userChanged(nil, "deleted user", name)
}

func (a *app) passwordCommand() *cobra.Command {
	var keepTokens bool
	change := func(ctx context.Context, c *client.Client, name, password string) (err error) {
		revoked := api.RevokedTokens{Tokens: []api.UserToken{}}
		if keepTokens {
			err = c.SetPassword(ctx, name, password)
		} else {
			revoked, err = c.ResetPassword(ctx, name, password)
		}
		if err != nil {
			return err
		}
		return a.printNewPassword(name, revoked)
	}
	cmd := a.withAction(&cobra.Command{
		Use:   "password",
		Short: "Change a user's password, end their sessions, and revoke the tokens that they have created",
		Long: `password changes a user's password, and ends their sessions. Because a thief of the old password may have
created tokens, it also revokes and lists the tokens that the user has created, for themselves or for others. Tokens that
another administrator has created for the user stay valid, unless they are from below format level 4.`,
		Example: `  zue-client user password shop --user root
  zue-client user password root --keep-tokens --user root`,
	}, a.withNewPassword(change), "name")
	cmd.Flags().BoolVar(&keepTokens, "keep-tokens", false, "revoke no tokens, for a routine change of the password")
	return cmd
}

func (a *app) printNewPassword(name string, revoked api.RevokedTokens) error {
	if revoked.Doubtful > 0 {
		a.Warn(`%s may also have created %s of other users, whose creator is unknown: check "zue-client token list"`,
			name, units.Count(revoked.Doubtful, "valid token"))
	}
	text := "changed the password of " + name + "\n"
	for _, token := range revoked.Tokens {
		line := fmt.Sprintf("revoked token %s of %s", token.ID, token.User)
		if token.Label != "" {
			line += " (" + token.Label + ")"
		}
		text += cli.Printable(line) + "\n"
	}
	return a.Print(text, struct {
		api.RevokedTokens
		User string `json:"user"`
	}{revoked, name})
}

// withAction sets up cmd to call prepare, connect to the server, and run the action that prepare has returned. names
// are the command's required arguments. It returns cmd.
func (a *app) withAction(cmd *cobra.Command, prepare prepareFunc, names ...string) *cobra.Command {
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

// withNewPassword returns the implementation of a command that reads a new password, and calls setPassword with the
// user's name and that password.
func (a *app) withNewPassword(setPassword func(context.Context, *client.Client, string, string) error) prepareFunc {
	return func(cmd *cobra.Command, args []string) (userAction, error) {
		password, err := a.newPassword(cmd.Context(), args[0])
		if err == nil {
			err = cmp.Or(program.CheckPassword(password), usertext.CheckUTF8([]byte(password)))
		}
		return func(ctx context.Context, c *client.Client) error {
			return setPassword(ctx, c, args[0], password)
		}, err
	}
}

// addUser adds a user, and warns if the user has no permissions. A new user has permissions only if it is the cluster's
// first, or if an existing ACL names it.
func (a *app) addUser(ctx context.Context, c *client.Client, name, password string) error {
	if err := c.AddUser(ctx, name, password); err != nil {
		return err
	}
	// Ask only for the page with the new user, because there may be thousands. The user was added, even if this fails.
	page, _ := client.Call(ctx, c, api.ListUsers, api.NamePage{After: name[:len(name)-1]})
	for _, u := range page.Users {
		if u.Name == name && len(u.ACLs) == 0 && len(u.Roles) == 0 {
			a.Warn(`user %s has no permissions yet: add some with "zue-client grant"`, name)
		}
	}
	return a.userChanged(nil, "added user", name)
}

// newPassword reads a new password for a user. On a terminal it asks twice; otherwise it reads a line of standard
// input.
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

// userChanged returns err if it is not nil. Otherwise it prints successText and the user's name, as in
// "deleted user ann".
func (a *app) userChanged(err error, successText, name string) error {
	if err != nil {
		return err
	}
	return a.Print(successText+" "+name+"\n", map[string]string{"user": name})
}

func (a *app) listUsers(ctx context.Context, c *client.Client) error {
	all, err := c.Users(ctx)
	if err != nil {
		return err
	}
	var t cli.Table
	t.Add("user\troles\tpermissions")
	for _, u := range all {
		t.Add("%s\t%s\t%s", cli.Printable(u.Name), listOrDash(u.Roles), listOrDash(u.ACLs))
	}
	return a.PrintList(t.String(), cli.Items(all))
}

// listOrDash returns items separated by commas, or "-" if there are none.
func listOrDash[T any](items []T) string {
	texts := make([]string, len(items))
	for i, item := range items {
		texts[i] = fmt.Sprint(item)
	}
	return cli.Printable(cmp.Or(strings.Join(texts, ", "), "-"))
}
