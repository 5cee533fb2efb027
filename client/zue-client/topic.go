package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) topicCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "topic",
		Short: "Create, list, change and delete topics",
		Long: `topic creates, lists, changes and deletes topics. The topic "default" always exists. A name has 1 to 249
of the characters a-z, A-Z, 0-9, ".", "_" and "-".

Topics have settings with Kafka's names and values:

` + settingsHelp + `
A topic without a setting uses the server's default.`,
		Example: `  zue-client topic create 127.0.0.1 9000 orders --partitions 4
  zue-client topic list 127.0.0.1 9000`,
		Args: cobra.ArbitraryArgs, // RunE reports unknown commands
		RunE: unknownCommand("create, list, describe, alter, trim, copy or delete"),
	}
	cmd.AddCommand(a.createTopicCommand(), a.listTopicsCommand(), a.describeTopicCommand(), a.alterTopicCommand(), a.trimTopicCommand(),
		a.copyTopicCommand(), a.deleteTopicCommand())
	return cmd
}

const settingsHelp = `  retention.ms           remove records that are older than this, in milliseconds; -1: never
  retention.bytes        remove the oldest records of a partition as long as this much remains; -1: never
  cleanup.policy         delete: remove records as above; compact: keep the last record of each key; or compact,delete
  delete.retention.ms    with compact: how long a record without a value, which deletes its key, can be read
  min.compaction.lag.ms  with compact: keep all records that are younger than this
  max.compaction.lag.ms  with compact: overwritten records leave the servers' files within this time
  segment.ms             removed records leave the servers' files within this time
  max.message.bytes      longest batch of records

A max.compaction.lag.ms or segment.ms below the server's --min-deadline counts as that.
Topics also have the other settings of Kafka, such as message.timestamp.type: see docs/topics.md.
`

// namesCommand completes a command that changes the topic in its last argument, or with --stdin the topics in the lines
// of standard input. The arguments can also have settings.
func (a *app) namesCommand(cmd *cobra.Command, do func(ctx context.Context, s server, t topicNames) error) *cobra.Command {
	var fromStdin bool
	var t topicNames
	cmd.Flags().BoolVar(&fromStdin, "stdin", false, "read the names from standard input, one on each line")
	cmd.Args = func(cmd *cobra.Command, args []string) (err error) {
		args, t.settings, err = splitSettings(args)
		switch {
		case err != nil:
			return err
		case fromStdin && len(args) == 3:
			return program.Usagef("--stdin replaces <name>: omit it")
		case fromStdin:
			return checkArgs(cmd, args, []string{"host", "port"})
		case len(args) == 3:
			t.name = &args[2]
		}
		return checkArgs(cmd, args, []string{"host", "port", "name"})
	}
	cmd.RunE = a.onServer(func(cmd *cobra.Command, s server, _ []string) error { return do(cmd.Context(), s, t) })
	return cmd
}

func (a *app) createTopicCommand() *cobra.Command {
	var partitions int
	cmd := a.namesCommand(&cobra.Command{
		Use:   "create <host> <port> {<name> | --stdin} [<setting>=<value>...]",
		Short: "Create topics",
		Long: `create creates the topic <name>, or one topic for each line of standard input. A topic can have up to 10000
partitions. Each partition has its own order of records and its own offsets. "zue-client topic --help" lists the
settings.`,
		Example: `  zue-client topic create 127.0.0.1 9000 orders --partitions 4 retention.ms=604800000
  seq -f device-%g 100000 | zue-client topic create 127.0.0.1 9000 --stdin`,
	}, func(ctx context.Context, s server, t topicNames) error {
		if err := checkPartitions(partitions); err != nil {
			return err
		}
		return a.changeTopics(ctx, s, t, "creating", "created", func(ctx context.Context, c *client.Client, names []string) error {
			return c.CreateTopicsWith(ctx, partitions, t.settings, names...)
		})
	})
	cmd.Flags().IntVar(&partitions, "partitions", 1, "`number` of partitions of each topic")
	return cmd
}

// checkPartitions checks the value of --partitions. The server checks its maximum.
func checkPartitions(n int) error {
	if n < 1 {
		return program.Usagef("--partitions %d: must be at least 1", n)
	}
	return nil
}

func (a *app) deleteTopicCommand() *cobra.Command {
	var yes bool
	cmd := a.namesCommand(&cobra.Command{
		Use:   "delete <host> <port> {<name> | --stdin}",
		Short: "Delete topics with all their records",
		Long: `delete deletes the topic <name>, or the topics in the lines of standard input, with all their records. It
asks before it does so, unless you add --yes.`,
		Example: `  zue-client topic delete 127.0.0.1 9000 orders
  zue-client topic list 127.0.0.1 9000 | grep '^device-' | zue-client topic delete 127.0.0.1 9000 --stdin --yes`,
	}, func(ctx context.Context, s server, t topicNames) error {
		for name := range t.settings {
			return program.Usagef("%s: delete takes no settings", name)
		}
		if !yes && (t.name == nil || !progress.IsTerminal(a.stdin)) {
			return program.Usagef("missing: --yes, because delete can ask only if standard input is a terminal")
		}
		if !yes {
			if err := a.confirm(ctx, fmt.Sprintf("delete topic %q with all its records?", *t.name)); err != nil {
				return err
			}
		}
		return a.changeTopics(ctx, s, t, "deleting", "deleted", func(ctx context.Context, c *client.Client, names []string) error {
			return c.DeleteTopics(ctx, names...)
		})
	})
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return cmd
}

// confirm asks a question on the terminal, and returns an error unless the answer is yes.
func (a *app) confirm(ctx context.Context, question string) error {
	fmt.Fprintf(a.stderr, "%s [y/N] ", question)
	answer, size, err := newLineReader(program.Interruptible(ctx, a.stdin), maxMessage).next()
	if size == len(answer) {
		fmt.Fprintln(a.stderr) // the user has not ended the line
	}
	switch {
	case ctx.Err() != nil:
		return errors.New("interrupted: nothing was deleted")
	case err != nil && err != io.EOF:
		return fmt.Errorf("read the answer: %w", err)
	}
	if word := strings.ToLower(strings.TrimSpace(string(answer))); word != "y" && word != "yes" {
		return errors.New("nothing was deleted")
	}
	return nil
}

func (a *app) listTopicsCommand() *cobra.Command {
	var all bool
	cmd := &cobra.Command{
		Use:   "list <host> <port>",
		Short: "List the topics",
		Long:  "list prints the names of the topics, one on each line. With --json, it also prints their numbers of partitions.",
		Example: `  zue-client topic list 127.0.0.1 9000
  zue-client topic list 127.0.0.1 9000 --json`,
		Args: wantArgs("host", "port"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.listTopics(cmd.Context(), s, all)
		}),
	}
	cmd.Flags().BoolVar(&all, "all", false, "also list the server's own topics, such as "+wire.OffsetsTopic)
	return cmd
}

func (a *app) listTopics(ctx context.Context, s server, all bool) error {
	return a.withClient(ctx, s, s.reading(), func(ctx context.Context, c *client.Client) error {
		type item struct {
			Topic      string `json:"topic"`
			Partitions int    `json:"partitions"`
		}
		var text strings.Builder
		var items []any
		for topic, err := range c.Topics(ctx) {
			if err != nil {
				return err
			}
			if all || !wire.ReservedTopic(topic.Name()) {
				fmt.Fprintln(&text, printable(topic.Name()))
				items = append(items, item{topic.Name(), len(topic.Partitions())})
			}
		}
		return a.printList(text.String(), items)
	})
}

func (a *app) describeTopicCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "describe <host> <port> <name>",
		Short: "Show the partitions and the settings of a topic",
		Long: `describe shows the partitions of the topic <name>, with their first offsets, the offsets of their next records,
and the size of all records that were ever appended. The last column is the number that zuedump shows. Then it
shows the settings of the topic, and the server's defaults for those that the topic does not have.`,
		Example: `  zue-client topic describe 127.0.0.1 9000 orders`,
		Args:    wantArgs("host", "port", "name"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.describeTopic(cmd.Context(), s, args[2])
		}),
	}
}

// partitionUsage is a partition in the output of describe.
type partitionUsage struct {
	Partition int    `json:"partition"`
	First     uint64 `json:"first_offset"`
	End       uint64 `json:"end_offset"`
	Withheld  uint64 `json:"withheld,omitempty"`
	Bytes     uint64 `json:"bytes"`
	Number    uint32 `json:"number"`
}

// withheldOffsets returns a line for each partition in which readers cannot get the last records yet.
func withheldOffsets(usage []client.Usage) (lines []string) {
	for i, u := range usage {
		if u.Withheld > 0 {
			lines = append(lines, fmt.Sprintf("an open transaction holds back offsets %d to %d of partition %d", u.End, u.End+u.Withheld-1, i))
		}
	}
	return lines
}

// currentUsage returns the usage of a topic. It first waits until the server has all acknowledged records.
func currentUsage(ctx context.Context, c *client.Client, topic *client.Topic) ([]client.Usage, error) {
	if _, err := c.Log().Barrier(ctx); err != nil {
		return nil, err
	}
	return topic.Usage(ctx)
}

// topicSetting is a setting in the output of describe.
type topicSetting struct {
	Name    string `json:"name"`
	Value   string `json:"value"`
	Default bool   `json:"default"`
}

func (a *app) describeTopic(ctx context.Context, s server, name string) error {
	return a.withClient(ctx, s, s.reading(), func(ctx context.Context, c *client.Client) error {
		topic, err := c.Topic(ctx, name)
		if err != nil {
			return err
		}
		usage, err := topic.Usage(ctx)
		if err != nil {
			return err
		}
		settings, err := topic.Settings(ctx)
		if err != nil {
			return err
		}
		var t table
		t.add("partition\tfirst\tnext\tbytes\tnumber")
		partitions := make([]partitionUsage, len(usage))
		for i, u := range usage {
			p := partitionUsage{i, u.First, u.End, u.Withheld, u.Bytes, topic.Partitions()[i].Number()}
			partitions[i] = p
			t.add("%d\t%d\t%d\t%d\t%d", p.Partition, p.First, p.End, p.Bytes, p.Number)
		}
		for _, line := range withheldOffsets(usage) {
			t.add("%s", line)
		}
		t.add("\nsetting\tvalue")
		shown := make([]topicSetting, len(settings))
		for i, set := range settings {
			shown[i] = topicSetting{set.Name, set.Value, !set.Own}
			value := printable(set.Value)
			if !set.Own {
				value += " (default)"
			}
			t.add("%s\t%s", printable(set.Name), value)
		}
		return a.print(t.String(), struct {
			Topic      string           `json:"topic"`
			Partitions []partitionUsage `json:"partitions"`
			Settings   []topicSetting   `json:"settings"`
		}{name, partitions, shown})
	})
}
