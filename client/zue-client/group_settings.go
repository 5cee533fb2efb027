package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
)

func (a *app) alterGroupCommand() *cobra.Command {
	var settings client.Settings
	return &cobra.Command{
		Use:   "alter <group> <setting>=<value>...",
		Short: "Change the settings of a group",
		Long: `alter changes settings of <group>. Other settings stay as they are. An empty value means the default. The group need
not exist, and its settings stay when it is deleted. These settings apply to members with the consumer protocol:

  consumer.heartbeat.interval.ms  the time between two heartbeats of a member (default 5s)
  consumer.session.timeout.ms     a member is removed after this time without a heartbeat (default 45s)

These settings apply to share groups:

  share.auto.offset.reset                    where the group begins: latest (default), earliest, or by_duration:PT2H
  share.record.lock.duration.ms              a record is delivered again after this time (default 30s)
  share.renew.acknowledge.enable             whether workers can renew their locks (default true)
  share.delivery.count.limit                 the most deliveries of a record (default 5)
  share.retry.backoff.ms                     the delay after a first failure, doubled by each further one (default 1s;
                                             Kafka's clients have no delay unless the group sets one)
  share.retry.backoff.max.ms                 the delay stops growing at this value (default 5m)
  share.partition.max.record.locks           the most records of a partition that wait for an outcome (default 2000)
  share.isolation.level                      read_uncommitted (default) or read_committed
  share.heartbeat.interval.ms                the time between two heartbeats of a member (default 5s)
  share.session.timeout.ms                   a member is removed after this time without a heartbeat (default 45s)
  errors.deadletterqueue.topic.name          the topic for records that are rejected or reach the limit (default none)
  errors.deadletterqueue.copy.record.enable  whether a dead letter has its record's key and value (default false)`,
		Example: `  zue-client group alter billing consumer.session.timeout.ms=10s consumer.heartbeat.interval.ms=1s
  zue-client group alter billing consumer.session.timeout.ms=
  zue-client group alter resize share.delivery.count.limit=3 errors.deadletterqueue.topic.name=failed`,
		ValidArgsFunction: positions(a.groupNames()),
		Args: func(cmd *cobra.Command, args []string) error {
			if err := atLeast("group", "setting")(cmd, args); err != nil {
				return err
			}
			others, all, err := splitSettings(args[1:]) // the name of a group may contain "="
			if len(others) > 0 {
				return program.Usagef("%q: must be <setting>=<value>", others[0])
			}
			settings = all
			return err
		},
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.withKafka(cmd.Context(), s, func(ctx context.Context, c *kgo.Client) error { return a.alterGroup(ctx, c, args[0], settings) })
		}),
	}
}

func (a *app) alterGroup(ctx context.Context, c *kgo.Client, group string, settings client.Settings) error {
	switch err := setGroupSettings(ctx, c, group, settings); {
	case errors.Is(err, kerr.GroupAuthorizationFailed):
		return fmt.Errorf("changing the settings of group %q needs the right admin on it: %s", group, hintRights)
	case err != nil:
		return explainGroup(group, uncertain(err))
	}
	if _, err := hasMembers(ctx, kadm.NewClient(c), group); errors.Is(err, kerr.GroupIDNotFound) {
		a.warn("group %q does not exist: the settings apply when it does", group)
	}
	if topic := settings["errors.deadletterqueue.topic.name"]; topic != "" {
		topics, _ := kadm.NewClient(c).ListTopics(ctx, topic) // the group has changed, so a failure only omits the warning
		if errors.Is(topics[topic].Err, kerr.UnknownTopicOrPartition) {
			a.warn("topic %q does not exist: dead letters wait until you create it", topic)
		}
	}
	return a.print("changed group "+printable(group)+": "+formatSettings(settings)+"\n", map[string]any{"group": group, "settings": settings})
}

// setGroupSettings changes all settings or none. An empty value resets a setting.
func setGroupSettings(ctx context.Context, c *kgo.Client, group string, settings client.Settings) error {
	resource := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: group}
	for name, value := range settings {
		change := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Op: kmsg.IncrementalAlterConfigOpDelete}
		if value != "" {
			change.Op, change.Value = kmsg.IncrementalAlterConfigOpSet, &value
		}
		resource.Configs = append(resource.Configs, change)
	}
	request := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{resource}}
	answer, err := request.RequestWith(ctx, c)
	if err != nil {
		return err
	}
	for _, r := range answer.Resources {
		err = cmp.Or(err, errorWithText(r.ErrorCode, r.ErrorMessage))
	}
	return err
}

// groupSettings returns the settings that a group has set. The group need not exist.
func groupSettings(ctx context.Context, c *kgo.Client, group string) (client.Settings, error) {
	resource := kmsg.DescribeConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: group}
	request := kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{resource}}
	answer, err := request.RequestWith(ctx, c)
	if err != nil {
		return nil, err
	}
	own := client.Settings{}
	for _, r := range answer.Resources {
		err = cmp.Or(err, errorWithText(r.ErrorCode, r.ErrorMessage))
		for _, setting := range r.Configs {
			if setting.Source == kmsg.ConfigSourceGroupConfig && setting.Value != nil {
				own[setting.Name] = *setting.Value
			}
		}
	}
	return own, err
}

// errorWithText returns the error for one of Kafka's codes, or nil. The server's text replaces the general description.
func errorWithText(code int16, text *string) error {
	err := kerr.ErrorForCode(code)
	if err == nil || text == nil {
		return err
	}
	return describedError{err, *text}
}

type describedError struct {
	error
	text string
}

func (e describedError) Error() string { return e.text }
func (e describedError) Unwrap() error { return e.error }
