package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
)

func (a *app) canStopCommand() *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "can-stop <id>",
		Short: "Check whether a node can be stopped without an outage",
		Long: `can-stop checks whether the cluster stays available if you stop node <id>. The exit code is 0 for yes and
1 for no.`,
		Example: `  zue-client cluster can-stop 2
  until zue-client cluster can-stop 2; do sleep 1; done`,
	}, minNode, a.canStop)
}

// canStop prints whether the cluster stays available if a node is stopped. If not, the command exits with code 1.
func (a *app) canStop(ctx context.Context, s cli.Server, node uint16) error {
	poll, asked, err := a.pollCluster(ctx, s)
	if asked.Restricted {
		return errMayNotMonitor
	}
	if err != nil {
		return err
	}
	verdict := poll.CanStop(node) // unlike the operation api.CanStop, this also works while there is no leader
	answer := "no"
	if verdict.CanStop {
		answer = "yes"
	}
	for i, reason := range verdict.Reasons {
		verdict.Reasons[i] = cli.Printable(reason)
	}
	err = a.Print(fmt.Sprintf("%s: %s\n", answer, strings.Join(verdict.Reasons, "; ")), verdict)
	if err == nil && !verdict.CanStop {
		return program.ErrReported
	}
	return err
}
