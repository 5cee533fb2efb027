// Package work implements "zue-client work", which runs a program or calls a webhook for each record of a work
// queue.
//
// A work queue is a share group (KIP-932), and a job is one delivery of a record. The worker receives jobs through the
// HTTP API, renews their locks while the program runs, and acknowledges each one according to the program's exit code
// or the status of the webhook's response.
package work

import (
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// app wraps the shared state of zue-client, so that this package can define its commands as methods.
type app struct{ *cli.App }

// Commands returns the top-level commands of this package.
func Commands(shared *cli.App) []*cobra.Command {
	a := &app{shared}
	return []*cobra.Command{a.workCommand()}
}
