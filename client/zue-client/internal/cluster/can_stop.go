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
		Short: "Say whether a node can be stopped without stopping the cluster",
		Long: `can-stop says whether the other nodes can go on if you stop node <id>. The exit code is 0 for yes and
1 for no.`,
		Example: `  zue-client cluster can-stop 2
  until zue-client cluster can-stop 2; do sleep 1; done`,
	}, 1, a.canStop)
}

func (a *app) canStop(ctx context.Context, s cli.Server, node uint16) error {
	sv, _, err := a.survey(ctx, s)
	if err != nil {
		return err
	}
	verdict, answer := sv.CanStop(node), "no" // unlike api.CanStop, this also has an answer while no node leads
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
