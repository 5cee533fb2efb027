package topics

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
)

// trimOptions holds the arguments and flags of "topic trim".
type trimOptions struct {
	selection     cli.Selection
	allPartitions bool
	beforeOffset  uint64 // remove the records with lower offsets
	toEnd         bool   // "--before end": remove all records, and ignore beforeOffset
	yes           bool
}

func (a *app) trimTopicCommand() *cobra.Command {
	var o trimOptions
	var before string
	cmd := &cobra.Command{
		Use:   "trim <name> --before <offset>",
		Short: "Delete the oldest records of a topic",
		Long: `trim deletes the records before an offset from the topic <name>, and prints the new log start offset.
"--before end" deletes all existing records. trim asks for confirmation unless you add --yes.

If the topic has several partitions, choose one with --partition, or all with --all-partitions. With --all-partitions,
a partition that ends before the offset becomes empty, but at least one partition must have reached the offset.

Offsets do not change: the next record gets the same offset as it would have without trim.`,
		Example: `  zue-client topic trim orders --all-partitions --before 1000
  zue-client topic trim orders --partition 2 --before end --yes`,
		Args:              cli.WantArgs("name"),
		ValidArgsFunction: cli.Positions(a.TopicNames()),
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Exclusive(cmd, "partition", "all-partitions")
		},
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) (err error) {
			o.selection.Topic = args[0]
			o.toEnd = before == "end"
			o.beforeOffset, err = units.ParseInteger[uint64](before)
			switch {
			case before == "":
				return program.Usagef("missing: --before")
			case err != nil && !o.toEnd:
				return program.Usagef("--before %s: must be an offset, or end for all records", before)
			case !o.yes && !progress.IsTerminal(a.Stdin):
				return program.Usagef("missing: --yes, because trim can ask only if standard input is a terminal")
			}
			return a.trimTopic(cmd.Context(), s, &o)
		}),
	}
	o.selection = cli.Selection{Command: cmd, Argument: true}
	flags := cmd.Flags()
	flags.StringVar(&before, "before", "", "delete the records before this `offset`, or all records with \"end\"")
	flags.IntVarP(&o.selection.Partition, "partition", "p", 0, "`number` of the partition (default the only one)")
	flags.BoolVar(&o.allPartitions, "all-partitions", false, "trim every partition of the topic")
	cli.AddYes(cmd, &o.yes)
	return cmd
}

// trimTopic asks for confirmation, and then trims the selected partitions one after another. It prints a line for each,
// so that the output shows how far it got if a request fails.
func (a *app) trimTopic(ctx context.Context, s cli.Server, o *trimOptions) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	topic, partitions, err := o.selection.Partitions(a.Limit(ctx), c)
	if err != nil {
		return err
	}
	target := partitions[0].String()
	if len(partitions) > 1 {
		count := units.Count(len(partitions), "partition")
		if !o.allPartitions {
			return program.Usagef("missing: --partition or --all-partitions, because topic %q has %s",
				topic.Name(), count)
		}
		target = fmt.Sprintf("all %s of %s", count, topic.Name())
	}
	offsets, err := o.startOffsets(a.Limit(ctx), c, topic, partitions)
	if err != nil {
		return err
	}
	action := fmt.Sprintf("remove all records of %s before offset %d", target, slices.Max(offsets))
	if err := a.Confirm(ctx, s, o.yes, action); err != nil {
		return err
	}
	for i, p := range partitions {
		start, err := p.Trim(a.Limit(ctx), offsets[i])
		if err != nil {
			return err
		}
		err = a.Print(fmt.Sprintf("%s starts at offset %d\n", p, start), struct {
			Topic          string `json:"topic"`
			Partition      int    `json:"partition"`
			LogStartOffset uint64 `json:"log_start_offset"`
		}{p.Topic(), p.Index(), start})
		if err != nil {
			return err
		}
	}
	return nil
}

// startOffsets returns, for each of the partitions, the offset before which its records are to be deleted.
func (o *trimOptions) startOffsets(
	ctx context.Context, c *client.Client, topic *client.Topic, partitions []*client.Partition,
) ([]uint64, error) {
	if len(partitions) == 1 && !o.toEnd {
		return []uint64{o.beforeOffset}, nil // the server refuses an offset beyond the end
	}
	usage, err := cli.CurrentUsage(ctx, c, topic)
	if err != nil {
		return nil, err
	}
	offsets := make([]uint64, len(partitions))
	for i, p := range partitions {
		offsets[i] = usage[p.Index()].End + usage[p.Index()].Withheld // includes the records of open transactions
		if !o.toEnd {
			offsets[i] = min(offsets[i], o.beforeOffset)
		}
	}
	// An offset with one digit too many must not empty the whole topic.
	if highest := slices.Max(offsets); highest < o.beforeOffset {
		return nil, fmt.Errorf("--before %d: no partition of topic %q goes beyond offset %d; "+
			"to delete all records, use --before end", o.beforeOffset, topic.Name(), highest)
	}
	return offsets, nil
}
