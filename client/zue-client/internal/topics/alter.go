package topics

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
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
		Long: `alter changes the given settings of the topic <name>, and leaves the others unchanged. An empty value, as
in "retention.ms=", restores the server's default. "zue-client topic --help" lists the settings. If shortening the
retention or turning off tiered storage could delete tiered records, alter asks for confirmation unless you add --yes.

With --partitions, alter adds partitions until the topic has <number>. Partitions cannot be removed. Afterwards, most
keys map to a different partition, so a key's new records are not ordered relative to its old ones.`,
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
func (a *app) alterTopic(
	ctx context.Context, s cli.Server, name string, settings client.Settings, partitions int,
) error {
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
