// Package users implements the zue-client commands that manage users, their permissions and their HTTP tokens.
package users

import (
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// app wraps the shared state of zue-client, so that this package can define its commands as methods.
type app struct{ *cli.App }

// Commands returns the top-level commands of this package.
func Commands(shared *cli.App) []*cobra.Command {
	a := &app{shared}
	return []*cobra.Command{
		a.userCommand(), a.roleCommand(), a.tokenCommand(), a.grantCommand(), a.revokeCommand(), a.canICommand(),
		a.quotaCommand(),
	}
}
