package topics

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) topicCommand() *cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "topic",
		Short: "Create, list, change and delete topics",
		Long: `topic creates, lists, changes and deletes topics. The topic "default" always exists. A name can have up
to 249 characters, which must be a-z, A-Z, 0-9, ".", "_" or "-".

Topic settings have the same names as Kafka's topic configs:

` + settingsHelp + `
If a topic does not override a setting, the server's default applies.`,
		Example: `  zue-client topic create orders --partitions 4
  zue-client topic list`,
	})
	cmd.AddCommand(a.createTopicCommand(), a.listTopicsCommand(), a.describeTopicCommand(), a.alterTopicCommand(),
		a.trimTopicCommand(), a.acceptLossCommand(), a.copyTopicCommand(), deletions{a}.deleteCommand(),
		deletions{a}.undeleteCommand())
	return cmd
}

const settingsHelp = `  retention.ms           remove records that are older than this; forever or -1 means no limit
  retention.bytes        remove a partition's oldest records down to this size; forever or -1 means no limit
  cleanup.policy         delete (apply the limits above), compact (keep each key's newest record), or compact,delete
  delete.retention.ms    with compact: how long a tombstone remains readable
  min.compaction.lag.ms  with compact: do not compact records that are younger than this
  max.compaction.lag.ms  with compact: erase overwritten records from the disks within this time
  segment.ms             erase removed records from the disks within this time
  deletion.protection    true refuses to delete or trim the topic
  max.message.bytes      maximum size of a record batch
  storage                direct lets Kafka's producers write to the servers' --bucket, through any node
  remote.storage.enable  true turns on tiered storage, which moves older records to the servers' --bucket
  local.retention.ms     with tiered storage: move records that are older than this
  local.retention.bytes  with tiered storage: move a partition's oldest records until this much remains on disk
  segment.bytes          with tiered storage: maximum object size; records wait up to segment.ms to fill an object

Durations are in milliseconds or have a unit, as in 7d or 1h30m. Sizes are in bytes or have a unit, as in 10GiB.
If max.compaction.lag.ms or segment.ms is below the server's --min-deadline, the server uses that minimum instead.
For Kafka's other settings, such as message.timestamp.type, see docs/reference/settings-topics.md.
`

// namesCommand sets up cmd to take either a topic name or --stdin, plus any <setting>=<value> arguments, and to pass
// them to action. It returns cmd.
func (a *app) namesCommand(
	cmd *cobra.Command, action func(ctx context.Context, s cli.Server, t topicNames) error,
) *cobra.Command {
	var fromStdin bool
	var t topicNames
	cmd.Flags().BoolVar(&fromStdin, "stdin", false, "read the names from standard input, one on each line")
	cmd.Args = func(cmd *cobra.Command, args []string) (err error) {
		args, t.settings, err = cli.SplitSettings(args)
		switch {
		case err != nil:
			return err
		case fromStdin && len(args) == 1:
			return program.Usagef("--stdin replaces <name>: omit it")
		case fromStdin:
			return cli.WantArgs()(cmd, args)
		case len(args) == 1:
			t.name = &args[0]
		}
		return cli.WantArgs("name")(cmd, args)
	}
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
		return action(cmd.Context(), s, t)
	})
	return cmd
}

func (a *app) createTopicCommand() *cobra.Command {
	var partitions int
	var ifNotExists bool
	cmd := a.namesCommand(&cobra.Command{
		Use:               "create {<name> | --stdin} [<setting>=<value>...]",
		ValidArgsFunction: cobra.NoFileCompletions,
		Short:             "Create topics",
		Long: `create creates the topic <name> or, with --stdin, one topic for each line of standard input. A topic can
have up to 10000 partitions, each of which is an ordered sequence of records with its own offsets.
"zue-client topic --help" lists the settings.`,
		Example: `  zue-client topic create orders --partitions 4 retention.ms=7d
  seq -f device-%g 100000 | zue-client topic create --stdin`,
	}, func(ctx context.Context, s cli.Server, t topicNames) error {
		if err := checkPartitions(partitions); err != nil {
			return err
		}
		t.ifNotExists = ifNotExists
		create := func(ctx context.Context, c *client.Client, names []string) error {
			return c.CreateTopicsWith(ctx, partitions, t.settings, names...)
		}
		return a.changeTopics(ctx, s, t, "creating", "created", create)
	})
	cmd.Flags().IntVarP(&partitions, "partitions", "p", 1, "`number` of partitions of each topic")
	cmd.Flags().BoolVar(&ifNotExists, "if-not-exists", false,
		"leave an existing topic as it is, whatever its partitions and settings, instead of failing")
	return cmd
}

// checkPartitions checks the value of --partitions. The server checks its maximum.
func checkPartitions(n int) error {
	if n < 1 {
		return program.Usagef("--partitions %d: must be at least 1", n)
	}
	return nil
}

func (a *app) listTopicsCommand() *cobra.Command {
	var all, names, deleted bool
	cmd := &cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List the topics",
		Long: `list shows each topic's number of partitions and offsets, its size and its retention. A topic has fewer
records than offsets if compaction has removed some, or if transactions were aborted.`,
		Example: `  zue-client topic list
  zue-client topic list --names`,
		Args:    cli.WantArgs(),
		PreRunE: func(cmd *cobra.Command, _ []string) error { return cli.Exclusive(cmd, "names", "json") },
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			return a.WithClient(cmd.Context(), s, s.Reading(), func(ctx context.Context, c *client.Client) error {
				if deleted {
					return deletions{a}.list(ctx, c, names)
				}
				return a.listTopics(ctx, c, all, names)
			})
		}),
	}
	cmd.Flags().BoolVarP(&all, "all", "a", false, "also list reserved (internal) topics, such as "+wire.OffsetsTopic)
	cmd.Flags().BoolVar(&deleted, "deleted", false, "list the deleted topics that can still be undeleted instead")
	cmd.Flags().BoolVarP(&names, "names", "q", false, "print only the names")
	return cmd
}

// topicSummary is one row of "topic list". The settings are omitted if the user is not allowed to see them.
type topicSummary struct {
	Topic          string      `json:"topic"`
	Partitions     int         `json:"partitions"`
	Records        uint64      `json:"records"`
	Bytes          uint64      `json:"bytes"`
	Policy         string      `json:"cleanup_policy,omitempty"`
	RetentionMs    json.Number `json:"retention_ms,omitempty"`
	RetentionBytes json.Number `json:"retention_bytes,omitempty"`
	Importing      bool        `json:"importing,omitempty"`
	IsSchedule     bool        `json:"is_schedule,omitempty"`
}

func summarize(topic api.Topic) topicSummary {
	s := topicSummary{Topic: topic.Name, Partitions: len(topic.Partitions), Importing: topic.Importing}
	for _, p := range topic.Partitions {
		s.Records, s.Bytes = s.Records+p.LastStableOffset-p.LogStartOffset, s.Bytes+p.Bytes
	}
	for _, setting := range topic.Settings {
		switch setting.Name {
		case "cleanup.policy":
			s.Policy = setting.Value
		case api.ScheduleSetting:
			s.IsSchedule = setting.Value == "true"
		case "retention.ms":
			s.RetentionMs = json.Number(setting.Value)
		case "retention.bytes":
			s.RetentionBytes = json.Number(setting.Value)
		}
	}
	return s
}

// retention returns text such as "forever", "7d" or "compact, 7d, 10GiB".
func (s *topicSummary) retention() string {
	if s.Importing {
		return "being imported" // retention does not apply until the import is finished
	}
	if s.IsSchedule {
		return "until due"
	}
	if s.RetentionMs == "" {
		return "-" // the user is not allowed to see the settings
	}
	var limits []string
	if strings.Contains(s.Policy, "compact") {
		limits = append(limits, "compact")
	}
	if strings.Contains(s.Policy, "delete") && s.RetentionMs != "-1" {
		limits = append(limits, cli.WithUnit("retention.ms", string(s.RetentionMs)))
	}
	if strings.Contains(s.Policy, "delete") && s.RetentionBytes != "-1" {
		limits = append(limits, cli.WithUnit("retention.bytes", string(s.RetentionBytes)))
	}
	return cmp.Or(strings.Join(limits, ", "), "forever")
}

func (a *app) listTopics(ctx context.Context, c *client.Client, all, names bool) error {
	var t cli.Table
	var items []any
	if !names {
		t.Add("topic\tpartitions\toffsets\tbytes\tretention")
	}
	for topic, err := range c.DescribeTopics(ctx) {
		if err != nil {
			return err
		}
		if wire.ReservedTopic(topic.Name) && !all {
			continue
		}
		s := summarize(topic)
		items = append(items, s)
		if names {
			t.Add("%s", cli.Printable(s.Topic))
		} else {
			t.Add("%s\t%d\t%d\t%s\t%s",
				cli.Printable(s.Topic), s.Partitions, s.Records, units.Size(s.Bytes), s.retention())
		}
	}
	return a.PrintList(t.String(), items)
}

func (a *app) describeTopicCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "describe <name>",
		Short: "Show the partitions and the settings of a topic",
		Long: `describe shows the log start offset, the end offset and the size of each partition of the topic <name>.
It then shows the topic's settings, and marks those that come from the server's defaults.`,
		Example: `  zue-client topic describe orders`,
		Args:    cli.WantArgs("name"), ValidArgsFunction: cli.Positions(a.TopicNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.describeTopic(cmd.Context(), s, args[0])
		}),
	}
}

// partitionUsage is one partition in the output of "topic describe".
type partitionUsage struct {
	Partition        int    `json:"partition"`
	LogStartOffset   uint64 `json:"log_start_offset"`
	LastStableOffset uint64 `json:"last_stable_offset"`
	EndOffset        uint64 `json:"end_offset"`
	Bytes            uint64 `json:"bytes"`
	Tiered           uint64 `json:"tiered_bytes,omitempty"`
}

// withheldOffsets returns a message for each partition in which an open transaction hides the newest records.
func withheldOffsets(usage []client.Usage) (lines []string) {
	for i, u := range usage {
		if u.Withheld > 0 {
			lines = append(lines, fmt.Sprintf("an open transaction holds back %s of partition %d",
				cli.Span("offset", u.End, u.End+u.Withheld-1), i))
		}
	}
	return lines
}

func (a *app) describeTopic(ctx context.Context, s cli.Server, name string) error {
	return a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) error {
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
		source, importing, err := topic.ImportSource(ctx)
		if err != nil {
			return err
		}
		var t cli.Table
		tiered := func(string) string { return "" } // the column is there only if a partition needs it
		if slices.ContainsFunc(usage, func(u client.Usage) bool { return u.TieredBytes > 0 }) {
			tiered = func(cell string) string { return "\t" + cell }
		}
		t.Add("partition\tstart\tend\tbytes%s", tiered("tiered"))
		partitions := make([]partitionUsage, len(usage))
		for i, u := range usage {
			p := partitionUsage{i, u.First, u.End, u.End + u.Withheld, u.Bytes, u.TieredBytes}
			partitions[i] = p
			t.Add("%d\t%d\t%d\t%s%s", p.Partition, p.LogStartOffset, p.EndOffset,
				units.Size(p.Bytes), tiered(units.Size(p.Tiered)))
		}
		for _, line := range withheldOffsets(usage) {
			t.Add("%s", line)
		}
		if importing {
			t.Add(`being imported: it accepts records after "zue-client import finish" (ids of the source: %s)`,
				cli.Printable(source))
		}
		var schedule *api.Schedule
		if found := schedulesOf(ctx, c, name); len(found) > 0 {
			schedule = &found[0]
			t.Add(`scheduled records: %d pending, %d overdue ("zue-client schedule list %s" shows them)`,
				schedule.Pending, schedule.Overdue, name)
		}
		t.Add("\nsetting\tvalue")
		for _, set := range settings {
			value := cli.WithUnit(set.Name, set.Value)
			if !set.Overridden {
				value += " (default)"
			}
			t.Add("%s\t%s", cli.Printable(set.Name), value)
		}
		return a.Print(t.String(), struct {
			Topic      string           `json:"topic"`
			Partitions []partitionUsage `json:"partitions"`
			Settings   []api.Setting    `json:"settings"`
			Source     string           `json:"import_source,omitempty"`
			Importing  bool             `json:"importing,omitempty"`
			Schedule   *api.Schedule    `json:"schedule,omitempty"`
		}{name, partitions, settings, source, importing, schedule})
	})
}
