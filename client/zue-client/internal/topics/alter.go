package topics

import (
	"cmp"
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
)

func (a *app) alterTopicCommand() *cobra.Command {
	var partitions int
	var name string
	var yes bool
	var settings client.Settings
	cmd := &cobra.Command{
		Use:   "alter <name> [<setting>=<value>...] [--partitions <number>]",
		Short: "Change the settings of a topic, or add partitions",
		Long: `alter changes settings of the topic <name>. Other settings stay as they are. An empty value, as in "retention.ms=",
means the server's default. "zue-client topic --help" lists the settings. If a shorter retention or the end of
tiering can delete tiered records, alter asks first, unless you add --yes.

With --partitions, alter adds partitions until the topic has <number>. A topic cannot lose partitions. Most keys
move to other partitions. So new records of a key are no longer in order with its old records.`,
		Example: `  zue-client topic alter orders retention.ms=1d cleanup.policy=compact,delete
  zue-client topic alter orders retention.ms=
  zue-client topic alter orders --partitions 8`,
		ValidArgsFunction: cli.Positions(a.TopicNames()),
		Args: func(cmd *cobra.Command, args []string) (err error) {
			args, settings, err = cli.SplitSettings(args)
			if err := cmp.Or(err, cli.WantArgs("name")(cmd, args)); err != nil {
				return err
			}
			name = args[0]
			if cmd.Flags().Changed("partitions") {
				return checkPartitions(partitions)
			}
			if len(settings) == 0 {
				return program.Usagef("missing: <setting>=<value> or --partitions")
			}
			return nil
		},
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			if !yes {
				if err := a.confirmLossOfTiered(cmd.Context(), s, name, settings); err != nil {
					return err
				}
			}
			return a.alterTopic(cmd.Context(), s, name, settings, partitions)
		}),
	}
	cmd.Flags().IntVarP(&partitions, "partitions", "p", 0, "`number` of partitions that the topic will have")
	cli.AddYes(cmd, &yes)
	return cmd
}

// alterTopic changes settings, and adds partitions unless partitions is 0.
func (a *app) alterTopic(ctx context.Context, s cli.Server, name string, settings client.Settings, partitions int) error {
	return a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		if len(settings) > 0 { // first, because they can be changed back
			if err := c.AlterTopics(ctx, settings, name); err != nil {
				return err
			}
		}
		result := struct {
			Topic      string          `json:"topic"`
			Partitions int             `json:"partitions,omitempty"`
			Settings   client.Settings `json:"settings,omitempty"`
		}{name, partitions, settings}
		text := ""
		if len(settings) > 0 {
			text = "changed topic " + name + ": " + cli.FormatSettings(settings) + "\n"
		}
		if partitions == 0 {
			return a.Print(text, result)
		}
		if err := a.addPartitions(ctx, c, name, partitions); err != nil {
			if len(settings) > 0 {
				return fmt.Errorf("the settings were changed, but not the number of partitions: %w", err)
			}
			return err
		}
		return a.Print(text+fmt.Sprintf("topic %s has %s\n", name, units.Count(partitions, "partition")), result)
	})
}

func (a *app) addPartitions(ctx context.Context, c *client.Client, name string, partitions int) error {
	topic, err := c.Topic(ctx, name)
	if err != nil {
		return err
	}
	before := len(topic.Partitions())
	if err := c.SetPartitions(ctx, name, partitions); err != nil {
		return err
	}
	if partitions > before {
		a.Warn("most keys have moved to other partitions: their new records are not in order with the old ones")
	}
	return nil
}

func (a *app) trimTopicCommand() *cobra.Command {
	var before string
	var partition int
	var yes bool
	cmd := &cobra.Command{
		Use:   "trim <name> --before <offset>",
		Short: "Remove the first records of a partition",
		Long: `trim removes the records before an offset from the topic <name>, and prints the new first offset. "--before end"
removes all records that the partition has now. If the topic has several partitions, choose one with --partition.
trim asks before it does so, unless you add --yes.

Offsets do not change: the next record gets the same offset as without trim.`,
		Example: `  zue-client topic trim orders --before 1000
  zue-client topic trim orders --partition 2 --before end --yes`,
		Args: cli.WantArgs("name"), ValidArgsFunction: cli.Positions(a.TopicNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			_, invalid := strconv.ParseUint(before, 10, 64)
			switch {
			case before == "":
				return program.Usagef("missing: --before")
			case invalid != nil && before != "end":
				return program.Usagef("--before %s: must be an offset, or end for all records", before)
			case !yes && !progress.IsTerminal(a.Stdin):
				return program.Usagef("missing: --yes, because trim can ask only if standard input is a terminal")
			}
			of := &cli.Selection{Command: cmd, Topic: args[0], Partition: partition, Argument: true}
			return a.trimTopic(cmd.Context(), s, of, before, yes)
		}),
	}
	cmd.Flags().StringVar(&before, "before", "", "remove the records before this `offset`; end: all records")
	cmd.Flags().IntVarP(&partition, "partition", "p", 0, "`number` of the partition in the topic (default the only one)")
	cli.AddYes(cmd, &yes)
	return cmd
}

// trimTopic removes the records of a partition before an offset. before is the offset, or "end".
func (a *app) trimTopic(ctx context.Context, s cli.Server, of *cli.Selection, before string, yes bool) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	limited := a.Limit(ctx)
	p, err := of.One(limited, c)
	if err != nil {
		return err
	}
	offset, err := strconv.ParseUint(before, 10, 64)
	if err != nil { // it is "end"
		if offset, err = nextOffset(limited, c, p); err != nil {
			return err
		}
	}
	if err := a.Confirm(ctx, s, yes, fmt.Sprintf("remove all records of %s before offset %d", p, offset)); err != nil {
		return err
	}
	first, err := p.Trim(a.Limit(ctx), offset)
	if err != nil {
		return err
	}
	return a.Print(fmt.Sprintf("%s starts at offset %d\n", p, first), struct {
		Topic     string `json:"topic"`
		Partition int    `json:"partition"`
		First     uint64 `json:"first_offset"`
	}{p.Topic(), p.Index(), first})
}

// nextOffset returns the offset of the next record of a partition. Unlike a barrier, it does not stop at an open transaction.
func nextOffset(ctx context.Context, c *client.Client, p *client.Partition) (uint64, error) {
	topic, err := c.Topic(ctx, p.Topic())
	if err != nil {
		return 0, err
	}
	usage, err := cli.CurrentUsage(ctx, c, topic)
	if err != nil {
		return 0, err
	}
	return usage[p.Index()].End + usage[p.Index()].Withheld, nil
}
