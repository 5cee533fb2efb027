// Package groups has the commands of zue-client that manage groups and transactions.
package groups

import (
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// app adds the commands of this package to a run of the program.
type app struct{ *cli.App }

// Commands returns the top-level commands of this package.
func Commands(shared *cli.App) []*cobra.Command {
	a := &app{shared}
	return []*cobra.Command{a.groupCommand(), a.transactionCommand()}
}
