package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func (a *app) doctorCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "doctor",
		Short: "Diagnose problems in a cluster, and suggest fixes",
		Long: `doctor asks all nodes of a cluster, or a single server, for their status, and looks for these problems:

  - nodes that do not respond, refuse appends or lag behind
  - standbys that lag behind or cannot be promoted
  - damaged data and full disks
  - open transactions that block consumers
  - consumer groups that have lost unread records
  - jobs that work queues have dropped, or that keep failing
  - limits that clients have reached in the last hour
  - clocks, settings or versions that differ between nodes

It prints the most urgent problems first. The exit code is 1 if any problem is urgent.`,
		Example: `  zue-client doctor`,
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.doctor(cmd.Context(), s)
		}),
	}
}

// doctor asks all nodes for their status and prints the problems that it finds, most urgent first. If a problem is
// urgent, the command exits with code 1.
func (a *app) doctor(ctx context.Context, s cli.Server) error {
	poll, asked, err := a.pollNodes(ctx, s)
	if err != nil {
		return err
	}
	if asked.Restricted {
		return errMayNotMonitor
	}
	found := poll.Problems()
	if poll.Leader != nil && poll.Leader.MaxFormatLevel >= groupHealthLevel {
		found = append(found, a.groupProblems(ctx, s)...)
	}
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
		fmt.Fprintf(&text, "no problems found on %s\n", units.Count(len(poll.Nodes), "node"))
	}
	err = a.Print(text.String(), map[string]any{"problems": append([]health.Problem{}, found...)})
	if err == nil && len(found) > 0 && found[0].Urgent {
		return program.ErrReported
	}
	return err
}

const (
	// groupHealthLevel is the highest format level of the first release whose leader reports the problems of groups.
	groupHealthLevel = 4
	// reportedGroups limits the groups whose problems doctor prints.
	reportedGroups = 50
)

// groupProblems returns the problems of the groups that the user may describe, beginning with the worst.
func (a *app) groupProblems(ctx context.Context, s cli.Server) (found []health.Problem) {
	add := func(text string) { found = append(found, health.Problem{Text: text}) }
	err := a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		query := api.GroupQuery{Sort: "status", Listing: api.Listing{Descending: true, Limit: reportedGroups + 1}}
		list, err := client.Call(ctx, c, api.ListGroups, query)
		for i, g := range list.Groups {
			for _, problem := range g.Problems {
				if i == reportedGroups {
					add(`further groups have problems: "zue-client group list" shows them`)
					break
				}
				add(problem)
			}
		}
		return err
	})
	if err != nil {
		add(fmt.Sprintf("the groups could not be checked (%v): run doctor again", err))
	}
	return found
}
