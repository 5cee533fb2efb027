package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

func (a *app) doctorCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "doctor",
		Short: "Look for problems of a cluster, and say what to do",
		Long: `doctor asks all nodes of a cluster, or a single server, for their state, and looks for problems: nodes that
do not answer, refuse appends or lag behind, damage, full disks, transactions that hold readers back, jobs that
queues have dropped, limits that clients have reached in the last hour, and clocks, settings or versions that
differ. It prints the most urgent ones first. The exit code is 1 if one is urgent.`,
		Example: `  zue-client doctor`,
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.doctor(cmd.Context(), s)
		}),
	}
}

func (a *app) doctor(ctx context.Context, s cli.Server) error {
	sv, _, err := a.surveyAny(ctx, s)
	if err != nil {
		return err
	}
	found := sv.Problems()
	var text strings.Builder
	for i := range found {
		f := &found[i]
		f.Text = cli.Printable(f.Text)
		if f.Urgent {
			text.WriteString("URGENT: ")
		}
		fmt.Fprintf(&text, "%s\n", f.Text)
	}
	if len(found) == 0 {
		fmt.Fprintf(&text, "no problems found on %s\n", units.Count(len(sv.Nodes), "node"))
	}
	err = a.Print(text.String(), map[string]any{"problems": append([]health.Problem{}, found...)})
	if err == nil && len(found) > 0 && found[0].Urgent {
		return program.ErrReported
	}
	return err
}
