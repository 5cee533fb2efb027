package main

import (
	"cmp"
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
)

func (a *app) alterTopicCommand() *cobra.Command {
	var partitions int
	cmd := &cobra.Command{
		Use:   "alter <host> <port> <name> [<setting>=<value>...] [--partitions <number>]",
		Short: "Change the settings of a topic, or add partitions",
		Long: `alter changes settings of the topic <name>. Other settings stay as they are. An empty value, as in "retention.ms=",
means the server's default. "zue-client topic --help" lists the settings.

With --partitions, alter adds partitions until the topic has <number>. A topic cannot lose partitions. Most keys
move to other partitions. So new records of a key are no longer in order with its old records.`,
		Example: `  zue-client topic alter 127.0.0.1 9000 orders retention.ms=86400000 cleanup.policy=compact,delete
  zue-client topic alter 127.0.0.1 9000 orders retention.ms=
  zue-client topic alter 127.0.0.1 9000 orders --partitions 8`,
		Args: cobra.ArbitraryArgs, // RunE checks them, without the settings
		RunE: func(cmd *cobra.Command, args []string) error {
			args, settings, err := splitSettings(args)
			if err := cmp.Or(err, checkArgs(cmd, args, []string{"host", "port", "name"})); err != nil {
				return err
			}
			s, err := a.parseServer(cmd.Context(), args[0], args[1])
			if err != nil {
				return err
			}
			if !cmd.Flags().Changed("partitions") {
				if len(settings) == 0 {
					return program.Usagef("missing: <setting>=<value> or --partitions")
				}
			} else if err := checkPartitions(partitions); err != nil {
				return err
			}
			return a.alterTopic(cmd.Context(), s, args[2], settings, partitions)
		},
	}
	cmd.Flags().IntVar(&partitions, "partitions", 0, "`number` of partitions that the topic will have")
	return cmd
}

// alterTopic changes settings, and adds partitions unless partitions is 0.
func (a *app) alterTopic(ctx context.Context, s server, name string, settings client.Settings, partitions int) error {
	return a.withClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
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
		if partitions == 0 {
			return a.print(fmt.Sprintf("changed topic %s\n", name), result)
		}
		if err := a.addPartitions(ctx, c, name, partitions); err != nil {
			if len(settings) > 0 {
				return fmt.Errorf("the settings were changed, but not the number of partitions: %w", err)
			}
			return err
		}
		return a.print(fmt.Sprintf("topic %s has %d partitions\n", name, partitions), result)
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
		fmt.Fprintln(a.stderr, "zue-client: most keys have moved to other partitions: their new records are not in order with the old ones")
	}
	return nil
}

func (a *app) trimTopicCommand() *cobra.Command {
	var before string
	var partition int
	var yes bool
	cmd := &cobra.Command{
		Use:   "trim <host> <port> <name> --before <offset>",
		Short: "Remove the first records of a partition",
		Long: `trim removes the records before an offset from the topic <name>, and prints the new first offset. "--before end"
removes all records that the partition has now. If the topic has several partitions, choose one with --partition.
trim asks before it does so, unless you add --yes.

Offsets do not change: the next record gets the same offset as without trim.`,
		Example: `  zue-client topic trim 127.0.0.1 9000 orders --before 1000
  zue-client topic trim 127.0.0.1 9000 orders --partition 2 --before end --yes`,
		Args: wantArgs("host", "port", "name"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			_, invalid := strconv.ParseUint(before, 10, 64)
			switch {
			case before == "":
				return program.Usagef("missing: --before")
			case invalid != nil && before != "end":
				return program.Usagef("--before %s: must be an offset, or end for all records", before)
			case !yes && !progress.IsTerminal(a.stdin):
				return program.Usagef("missing: --yes, because trim can ask only if standard input is a terminal")
			}
			of := &selection{cmd: cmd, topic: args[2], partition: partition, argument: true}
			return a.trimTopic(cmd.Context(), s, of, before, yes)
		}),
	}
	cmd.Flags().StringVar(&before, "before", "", "remove the records before this `offset`; end: all records")
	cmd.Flags().IntVar(&partition, "partition", 0, "`number` of the partition in the topic (default the only one)")
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return cmd
}

// trimTopic removes the records of a partition before an offset. before is the offset, or "end".
func (a *app) trimTopic(ctx context.Context, s server, of *selection, before string, yes bool) error {
	c, err := a.dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	limited := a.limit(ctx)
	p, err := of.one(limited, c)
	if err != nil {
		return err
	}
	offset, err := strconv.ParseUint(before, 10, 64)
	if err != nil { // it is "end"
		if offset, err = nextOffset(limited, c, p); err != nil {
			return err
		}
	}
	if !yes {
		if err := a.confirm(ctx, fmt.Sprintf("remove all records of %s before offset %d?", p, offset)); err != nil {
			return err
		}
	}
	first, err := p.Trim(a.limit(ctx), offset)
	if err != nil {
		return err
	}
	return a.print(fmt.Sprintf("%s starts at offset %d\n", p, first), struct {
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
	usage, err := currentUsage(ctx, c, topic)
	if err != nil {
		return 0, err
	}
	return usage[p.Index()].End + usage[p.Index()].Withheld, nil
}
