package topics

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func (a *app) acceptLossCommand() *cobra.Command {
	var request api.LossAcceptance
	var yes bool
	cmd := &cobra.Command{
		Use:   "accept-loss <name>",
		Short: "Let consumers skip the lost records of a direct topic",
		Long: `accept-loss lists the records of the direct topic <name> that are missing from the bucket or damaged
there, and gives them up, so that consumers skip them. All other records stay. It asks for confirmation unless you add
--yes.

First try to put the bundles back, for example from the bucket's versioning. If you find a bundle later, you can still
put it back, but the consumers that have skipped its records do not return to them.`,
		Example: `  zue-client topic accept-loss clicks --dry-run
  zue-client topic accept-loss clicks --read-all --timeout 30m --yes`,
		Args:              cli.WantArgs("name"),
		ValidArgsFunction: cli.Positions(a.TopicNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			request.Topic = args[0]
			return a.acceptLoss(cmd.Context(), s, request, yes)
		}),
	}
	cmd.Flags().BoolVar(&request.DryRun, "dry-run", false, "only list the lost records")
	cmd.Flags().BoolVar(&request.ReadAll, "read-all", false,
		"make the leader download the whole topic, to find damage that no consumer has run into")
	cli.AddYes(cmd, &yes)
	return cmd
}

// acceptLoss lists the lost records, asks for confirmation, and then gives up exactly as many as it has listed.
func (a *app) acceptLoss(ctx context.Context, s cli.Server, request api.LossAcceptance, yes bool) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	preview := request
	preview.DryRun = true
	lost, err := client.Call(a.Limit(ctx), c, api.AcceptLoss, preview)
	if err != nil {
		return err
	}
	records := fmt.Sprintf("%s of %s", units.Count(lost.Records, "record"), request.Topic)
	if !request.ReadAll {
		fmt.Fprintln(a.Stderr, "this does not include damage that no consumer has run into: add --read-all to find that")
	}
	switch {
	case lost.Records == 0:
		return a.Print("found no records of "+request.Topic+" to give up\n", lost)
	case request.DryRun:
		return a.Print(describeLoss(request.Topic, lost)+"would give up "+records+"\n", lost)
	case !yes:
		fmt.Fprint(a.Stderr, describeLoss(request.Topic, lost))
	}
	if !yes && !progress.IsTerminal(a.Stdin) {
		return program.Usagef("missing: --yes, to give up %s", records)
	}
	if err := a.Confirm(ctx, s, yes, "give up "+records); err != nil {
		return err
	}
	request.Records = lost.Records
	if _, err := client.Call(a.Limit(ctx), c, api.AcceptLoss, request); err != nil {
		return err
	}
	// Print the first result, because the second one is empty if the client has had to repeat the request.
	result := "gave up " + records + ", which consumers now skip\n"
	if yes { // otherwise the question has listed them
		result = describeLoss(request.Topic, lost) + result
	}
	return a.Print(result, lost)
}

// describeLoss returns a line for each lost range.
func describeLoss(topic string, lost api.LostRecords) string {
	var text strings.Builder
	for _, r := range lost.Ranges {
		fmt.Fprintf(&text, "%s/%d has lost offsets %d to %d\n", topic, r.Partition, r.FirstOffset, r.LastOffset)
	}
	if lost.MoreRanges > 0 {
		fmt.Fprintf(&text, "and %s\n", units.Count(lost.MoreRanges, "more range"))
	}
	return text.String()
}
