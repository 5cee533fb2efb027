package users

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func (a *app) tokenCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "token",
		Short: "Create, list and revoke tokens for the HTTP API",
		Long: `A token authenticates HTTP requests with the permissions of its user, except that it cannot be used to
change users or tokens. Users manage their own tokens, and administrators manage all tokens. "zue-client user password"
revokes the tokens that a user has created.`,
		Example: `  TOKEN=$(zue-client token create --expires 720h --user shop)
  zue-client token list --user shop`,
	})
	cmd.AddCommand(a.tokenCreateCommand(), a.tokenListCommand(), a.tokenRevokeCommand())
	return cmd
}

// withOptionalUser sets up cmd to take one optional <user> argument, and to run the action that prepare returns.
func (a *app) withOptionalUser(cmd *cobra.Command, prepare prepareFunc) *cobra.Command {
	a.withAction(cmd, prepare)
	cmd.Use += " [<user>]"
	cmd.ValidArgsFunction = cli.Positions(a.fromUsers(func(u api.User) []string { return []string{u.Name} }))
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		return cli.WantArgs("user")(cmd, args)
	}
	return cmd
}

// fromUsers returns a shell completer that offers values(u) for each user u that the caller is allowed to see.
func (a *app) fromUsers(values func(api.User) []string) cli.Completer {
	return a.FromServer(func(ctx context.Context, s cli.Server) (all []string) {
		_ = a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) error {
			users, err := c.Users(ctx)
			for _, u := range users {
				all = append(all, values(u)...)
			}
			return err
		})
		return all
	})
}

func (a *app) tokenCreateCommand() *cobra.Command {
	var expires string
	var o client.TokenOptions
	cmd := a.withOptionalUser(&cobra.Command{
		Use:   "create",
		Short: "Create a token, and print it",
		Long: `create creates a token for <user>, who defaults to --user. Only the token is printed to standard output,
so that a script can capture it. The server stores only a hash, so it cannot show the token again.`,
		Example: `  TOKEN=$(zue-client token create --expires 720h --user shop)
  zue-client token create shop --label 'till 3' --user root`,
	}, func(cmd *cobra.Command, args []string) (userAction, error) {
		lifetime, err := units.ParseDuration(expires)
		switch {
		case expires == "never":
		case err != nil:
			return nil, program.Usagef("--expires %s: %w", expires, err)
		case lifetime == 0:
			return nil, program.Usagef("--expires %s: must be more than 0, such as 720h; "+
				"leave it out for a token that never expires", lifetime)
		}
		user, err := a.tokenOwner(args)
		return func(ctx context.Context, c *client.Client) error {
			if lifetime > 0 {
				o.Expires = time.Now().Add(lifetime)
			}
			return a.createToken(ctx, c, user, o)
		}, err
	})
	cmd.Flags().StringVar(&expires, "expires", "never", "let the token expire after this `duration`, such as 30d")
	cmd.Flags().StringArrayVar(&o.Roles, "role", nil, "limit the token to what this `role` allows; can be repeated")
	cmd.Flags().StringVar(&o.Label, "label", "", "`text` that reminds you of the token's purpose")
	return cmd
}

// tokenOwner returns the user that gets a new token: the command's argument, or else the authenticated user. A client
// that authenticates with the admin key has no user account, so it needs the argument.
func (a *app) tokenOwner(args []string) (string, error) {
	switch {
	case len(args) > 0:
		return args[0], nil
	case a.Auth.User == "" || a.Auth.User == api.KeyUser(a.Auth.Password):
		return "", program.Usagef("missing: <user> or --user")
	}
	return a.Auth.User, nil
}

func (a *app) createToken(ctx context.Context, c *client.Client, user string, o client.TokenOptions) error {
	token, id, err := c.CreateToken(ctx, user, o)
	if err != nil {
		return err
	}
	result := map[string]string{"token": token, "id": id, "user": user}
	until := ""
	if !o.Expires.IsZero() {
		result["expires"] = tokenTime(&o.Expires)
		until = ", valid until " + result["expires"]
	}
	if !a.JSON {
		fmt.Fprintf(a.Stderr, "created token %s for %s%s\nhint: store the token now: it cannot be shown again\n",
			id, cli.Printable(user), until)
	}
	return a.Print(token+"\n", result)
}

// tokenTime formats a time. It returns "" for nil.
func tokenTime(t *time.Time) string {
	if t == nil {
		return ""
	}
	return t.UTC().Format(time.RFC3339)
}

func (a *app) tokenListCommand() *cobra.Command {
	return a.withOptionalUser(&cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List the tokens of one user, or all tokens that you are allowed to see",
		Example: "  zue-client token list --user shop\n  zue-client token list shop --user root",
	}, func(_ *cobra.Command, args []string) (userAction, error) {
		return func(ctx context.Context, c *client.Client) error {
			users, err := c.Users(ctx)
			if err != nil {
				return err
			}
			if len(args) == 0 {
				return a.printTokens(users)
			}
			i := slices.IndexFunc(users, func(u api.User) bool { return u.Name == args[0] })
			if i < 0 {
				return fmt.Errorf("there is no user %s, or only an administrator may see it", args[0])
			}
			if users[i].TokensHidden {
				return fmt.Errorf("the tokens of %s are hidden: only an administrator may see them", args[0])
			}
			return a.printTokens(users[i : i+1])
		}, nil
	})
}

func (a *app) printTokens(users []api.User) error {
	type row struct {
		api.Token
		User    string `json:"user"`
		Expired bool   `json:"expired"`
	}
	var t cli.Table
	rows, now := []row{}, time.Now()
	t.Add("id\tuser\tcreated\texpires\tlabel\troles\tcreated by")
	for _, u := range users {
		for _, token := range u.Tokens {
			r := row{Token: token, User: u.Name, Expired: token.Expired(now)}
			expires := cmp.Or(tokenTime(token.Expires), "never")
			if r.Expired {
				expires += " (expired)"
			}
			rows = append(rows, r)
			t.Add("%s\t%s\t%s\t%s\t%s\t%s\t%s",
				cli.Printable(r.ID), cli.Printable(r.User), tokenTime(&token.Created), expires,
				cli.Printable(cmp.Or(r.Label, "-")), listOrDash(r.Roles), cli.Printable(cmp.Or(r.CreatedBy, "-")))
		}
	}
	return a.PrintList(t.String(), cli.Items(rows))
}

func tokenIDs(u api.User) (ids []string) {
	for _, token := range u.Tokens {
		ids = append(ids, token.ID)
	}
	return ids
}

func (a *app) tokenRevokeCommand() *cobra.Command {
	return a.withAction(&cobra.Command{
		Use:   "revoke",
		Short: "Revoke a token",
		Long: `revoke invalidates a token, also for clients that have already authenticated with it. <id> is an id from
"token list", or the token itself.`,
		ValidArgsFunction: cli.Positions(a.fromUsers(tokenIDs)),
		Example:           "  zue-client token revoke 3f9a1c0b7e5d2a48 --user shop",
	}, func(_ *cobra.Command, args []string) (userAction, error) {
		id := args[0]
		if strings.HasPrefix(id, api.TokenPrefix) { // the holder of a leaked token may not know its id
			id = api.HashToken(id).ID()
		}
		return func(ctx context.Context, c *client.Client) error { return a.revokeToken(ctx, c, id) }, nil
	}, "id")
}

func (a *app) revokeToken(ctx context.Context, c *client.Client, id string) error {
	users, err := c.Users(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(users, func(u api.User) bool { return slices.Contains(tokenIDs(u), id) })
	if i < 0 {
		return fmt.Errorf(`there is no token with the id %q that you may revoke: "zue-client token list" shows the ids`,
			id)
	}
	user := users[i].Name
	if err := c.RevokeToken(ctx, user, id); err != nil {
		return err
	}
	text := fmt.Sprintf("revoked token %s of %s\n", id, cli.Printable(user))
	return a.Print(text, map[string]string{"id": id, "user": user})
}
