// Package users has the commands of zue-client that manage users, their permissions and their tokens.
package users

import (
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// app adds the commands of this package to a run of the program.
type app struct{ *cli.App }

// Commands returns the top-level commands of this package.
func Commands(shared *cli.App) []*cobra.Command {
	a := &app{shared}
	return []*cobra.Command{
		a.userCommand(), a.tokenCommand(),
		a.grantCommand("grant", "Give a user a right on topics", "granted %s on %s to", (*client.Client).Grant),
		a.grantCommand("revoke", "Take a right on topics from a user", "revoked %s on %s from", (*client.Client).Revoke),
	}
}
