// Package records implements the zue-client commands that write and read records: produce, consume, get, append, read,
// schedule and bench.
package records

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
		a.produceCommand(),
		a.consumeCommand(),
		a.getCommand(),
		a.appendCommand(),
		a.readCommand(),
		schedules{shared}.command(),
		a.benchCommand(),
	}
}
