package groups

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) alterGroupCommand() *cobra.Command {
	var settings client.Settings
	return a.admin(&cobra.Command{
		Use:   "alter <group> <setting>=<value>...",
		Short: "Change the settings of a group",
		Long: `alter changes the given settings of <group>, and leaves the others unchanged. An empty value restores the
default. The group does not have to exist yet, and its settings are kept when it is deleted.

These settings apply to members that use the consumer protocol (KIP-848):

  consumer.heartbeat.interval.ms  the time between two heartbeats of a member (default 5s)
  consumer.session.timeout.ms     a member is removed after this time without a heartbeat (default 45s)

These settings apply to share groups:

  share.auto.offset.reset                    where the group begins: latest, earliest, or by_duration:PT2H (default
                                             earliest for work and HTTP workers, latest for Kafka's clients)
  share.record.lock.duration.ms              a record is delivered again after this time (default 30s)
  share.renew.acknowledge.enable             whether workers can renew their locks (default true)
  share.delivery.count.limit                 the maximum number of delivery attempts for a record (default 5;
                                             without a dead-letter topic, work and HTTP workers have no limit)
  share.retry.backoff.ms                     the delay after a first failure, doubled by each further one (default 1s;
                                             Kafka's clients have no delay unless the group sets one)
  share.retry.backoff.max.ms                 the delay stops growing at this value (default 5m)
  share.partition.max.record.locks           the maximum number of in-flight records per partition (default 2000)
  share.order.by.key                         whether the jobs of each key run one after the other (default false)
  share.order.on.failure                     whether a failed job then holds up its key: block (default) or continue
  share.isolation.level                      read_committed (default) or read_uncommitted
  share.heartbeat.interval.ms                the time between two heartbeats of a member (default 5s)
  share.session.timeout.ms                   a member is removed after this time without a heartbeat (default 45s)
  errors.deadletterqueue.topic.name          the topic for records that are rejected or reach the limit (default none)
  errors.deadletterqueue.copy.record.enable  whether a dead letter has its record's key and value (default false)`,
		Example: `  zue-client group alter billing consumer.session.timeout.ms=10s consumer.heartbeat.interval.ms=1s
  zue-client group alter billing consumer.session.timeout.ms=
  zue-client group alter resize share.delivery.count.limit=3 errors.deadletterqueue.topic.name=failed`,
		ValidArgsFunction: cli.Positions(a.GroupNames()),
		Args: func(cmd *cobra.Command, args []string) error {
			if err := cli.AtLeast("group", "setting")(cmd, args); err != nil {
				return err
			}
			others, all, err := cli.SplitSettings(args[1:]) // the name of a group may contain "="
			if len(others) > 0 {
				return program.Usagef("%q: must be <setting>=<value>", others[0])
			}
			settings = all
			return err
		},
	}, func(ctx context.Context, c *client.Client, args []string) error {
		return a.alterGroup(ctx, c, args[0], settings)
	})
}

func (a *app) alterGroup(ctx context.Context, c *client.Client, group string, settings client.Settings) error {
	if err := c.AlterGroup(ctx, group, settings); err != nil {
		return fmt.Errorf("group %q: %w", group, cli.NeedsPermission(api.PermissionAdmin, serverMessageOnly(err)))
	}
	// The group has changed, so a further failure only omits a warning.
	isForQueues := func(name string) bool { return settings[name] != "" && !strings.HasPrefix(name, "consumer.") }
	switch g, err := c.Group(ctx, group); {
	case cli.IsCode(err, wire.CodeUnknownGroup):
		a.Warn("group %q does not exist: the settings apply when it does", group)
	case err == nil && g.Type != api.ShareGroup && slices.ContainsFunc(slices.Collect(maps.Keys(settings)), isForQueues):
		a.Warn("group %q is a consumer group, on which the settings of share groups have no effect", group)
	}
	if topic := settings["errors.deadletterqueue.topic.name"]; topic != "" {
		if _, err := c.Topic(ctx, topic); errors.Is(err, client.ErrUnknownTopic) {
			a.Warn("topic %q does not exist: dead letters wait until you create it", topic)
		}
	}
	return a.Print("changed group "+cli.Printable(group)+": "+cli.FormatSettings(settings)+"\n", map[string]any{
		"group":    group,
		"settings": settings,
	})
}
