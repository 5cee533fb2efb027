package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func slowCommand(a *cli.App) *cobra.Command {
	limit := 20
	cmd := &cobra.Command{
		Use:   "slow",
		Short: "List the latest slow requests of all nodes, and what they have waited for",
		Long: "List the latest slow requests of all nodes, and what they have waited for: queue, quota, disk, " +
			"followers, leader, bucket, client or unknown. The newest comes last. The exit code is 1 if " +
			"a node is missing.",
		Example: "  zue-client slow\n  zue-client slow --limit 0 --json",
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			if limit < 0 {
				return program.Usagef("--limit %d: must be 0 or more", limit)
			}
			return a.WithClient(cmd.Context(), s, s.Reading(), func(ctx context.Context, c *client.Client) error {
				list, err := client.Call(ctx, c, api.ListSlowRequests, api.None{})
				if err != nil {
					return err
				}
				return printSlowRequests(a, list, limit)
			})
		}),
	}
	cmd.Flags().IntVar(&limit, "limit", limit, "how many requests to show; 0 shows all that the nodes have kept")
	return cmd
}

// printSlowRequests prints the newest requests of a list, and says on standard error what is missing. It then fails if
// a whole node is missing.
func printSlowRequests(a *cli.App, list api.SlowRequests, limit int) error {
	kept := len(list.Requests)
	if limit > 0 && kept > limit {
		list.Requests = list.Requests[:limit]
	}
	if err := a.Print(slowRequestTable(list), list); err != nil {
		return err
	}
	if kept > len(list.Requests) {
		a.Warn("these are the newest %d of %d: --limit 0 shows all", limit, kept)
	}
	var missing []error
	for _, n := range list.Nodes {
		switch {
		case n.Error != "":
			missing = append(missing, fmt.Errorf("the slow requests of node %d are missing: %s", n.Node, n.Error))
		case n.LeftOut > 0:
			a.Warn("node %d has left out %d of its %s, because they came too fast", n.Node, n.LeftOut,
				units.Count(n.Total, "slow request"))
		}
	}
	return errors.Join(missing...)
}

// slowRequestTable returns the requests as a table, the newest last.
func slowRequestTable(list api.SlowRequests) string {
	if len(list.Requests) == 0 {
		return "no slow requests\n"
	}
	cell := func(text string) string { return cli.Printable(cmp.Or(text, "-")) }
	var t cli.Table
	header := "time\tnode\ttook\tcause\trequest\ttopic\tgroup\tuser\taddress\tclient id\twaits"
	hasTraces := slices.ContainsFunc(list.Requests, func(r api.SlowRequest) bool { return r.Traceparent != "" })
	if hasTraces {
		header += "\ttraceparent"
	}
	t.Add("%s", header)
	for _, r := range slices.Backward(list.Requests) {
		row := []string{
			r.Time.UTC().Format(time.RFC3339), fmt.Sprint(r.Node), formatMillis(r.TotalMillis), r.Cause,
			r.Protocol + " " + r.Request, r.Topic, r.Group, r.User, r.Address, r.ClientID, formatWaits(r.Causes),
		}
		if hasTraces {
			row = append(row, r.Traceparent)
		}
		for i := range row {
			row[i] = cell(row[i])
		}
		t.Add("%s", strings.Join(row, "\t"))
	}
	return t.String()
}

// formatWaits lists the causes with at least a millisecond, the longest first.
func formatWaits(times api.SlowTimes) string {
	causes := times.List()
	slices.SortStableFunc(causes, func(a, b api.SlowCause) int { return cmp.Compare(b.Millis, a.Millis) })
	var waits []string
	for _, c := range causes {
		if c.Millis >= 1 {
			waits = append(waits, c.Name+" "+formatMillis(c.Millis))
		}
	}
	return strings.Join(waits, ", ")
}

func formatMillis(ms float64) string { return fmt.Sprintf("%.0fms", ms) }
