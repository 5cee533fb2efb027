// Package cluster implements the zue-client commands that inspect, change and back up a cluster: status, doctor,
// cluster and backup. Most of them begin with a status poll, which asks every node for its status.
package cluster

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
		a.statusCommand(), a.doctorCommand(), a.clientsCommand(), slowCommand(shared), a.clusterCommand(),
		a.backupCommand(),
	}
}
