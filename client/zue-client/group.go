package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/units"
)

func (a *app) groupCommand() *cobra.Command {
	cmd := parent(&cobra.Command{
		Use:   "group",
		Short: "Show and change consumer groups and share groups",
		Long: `group shows how far groups have come, and changes that. The members of a group of the type classic or consumer are Kafka
clients or "consume --group". They share the partitions of their topics. The lag is the number of records that a group
has not committed yet.

A group of the type share is a work queue for Kafka clients, "work", or the HTTP API. Its lag is the number of records
that are not done. Only the Kafka clients count as members.`,
		Example: `  zue-client group list
  zue-client group describe billing`,
	})
	list := a.admin(&cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List all groups with their lag", Example: "  zue-client group list", Args: wantArgs(),
	}, a.listGroups)
	describe := &cobra.Command{
		Use: "describe <group>", Short: "Show the offsets, the lag, the members and the settings of a group", Example: "  zue-client group describe billing",
		Args: wantArgs("group"), ValidArgsFunction: positions(a.groupNames()),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.withKafka(cmd.Context(), s, func(ctx context.Context, c *kgo.Client) error { return a.describeGroup(ctx, s, c, args[0]) })
		}),
	}
	cmd.AddCommand(list, describe, a.alterGroupCommand(), a.resetGroupCommand(), a.deleteGroupCommand())
	cmd.AddCommand(a.failedJobsCommand(), a.redriveCommand(), a.forgetJobsCommand())
	return cmd
}

// admin completes a command that uses Kafka's admin client.
func (a *app) admin(cmd *cobra.Command, do func(ctx context.Context, c *kadm.Client, args []string) error) *cobra.Command {
	cmd.RunE = a.onServer(func(cmd *cobra.Command, s server, args []string) error {
		return a.withKafka(cmd.Context(), s, func(ctx context.Context, c *kgo.Client) error { return do(ctx, kadm.NewClient(c), args) })
	})
	return cmd
}

// withKafka connects with Kafka's protocol and calls do, whose context ends when no node has responded for --timeout.
func (a *app) withKafka(parent context.Context, s server, do func(ctx context.Context, c *kgo.Client) error) error {
	ctx, stop := withStallTimeout(parent, a.timeout)
	defer stop()
	c, err := a.dialKafka(a.limit(parent), s, kgo.WithHooks(ctx))
	if err != nil {
		return err
	}
	defer c.Close()
	return do(ctx, c)
}

// dialKafka connects with Kafka's protocol.
func (a *app) dialKafka(ctx context.Context, s server, more ...kgo.Opt) (*kgo.Client, error) {
	o := []kgo.Opt{kgo.SeedBrokers(s.nodes...), kgo.ClientID("zue-client"), kgo.RequestRetries(3), kgo.RetryTimeout(a.timeout)}
	attempt := a.attemptTimeout()
	o = append(o, kgo.Dialer(a.login.kafkaDialer(attempt)), kgo.RequestTimeoutOverhead(attempt))
	c, err := a.login.dialKafka(ctx, append(o, more...)...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", s.address(), err)
	}
	return c, nil
}

// stableLag returns the lag of classic and consumer groups. Like the server's metrics, it counts only up to the stable ends.
func stableLag(ctx context.Context, c *kadm.Client, groups ...string) (kadm.DescribedGroupLags, error) {
	all, err := c.Lag(ctx, groups...)
	var topics kadm.TopicsSet
	for _, g := range all {
		for topic := range g.Lag {
			topics.Add(topic)
		}
	}
	if err != nil || len(topics) == 0 {
		return all, err
	}
	ends, err := c.ListCommittedOffsets(ctx, topics.Topics()...)
	for _, g := range all {
		for _, l := range g.Lag.Sorted() {
			end, found := ends.Lookup(l.Topic, l.Partition)
			if held := l.End.Offset - end.Offset; found && cmp.Or(l.Err, end.Err) == nil && held > 0 {
				l.End, l.Lag = end, max(l.Lag-held, 0)
				g.Lag[l.Topic][l.Partition] = l
			}
		}
	}
	return all, err
}

// hasMembers reports whether a group of any type has members. The error is kerr.GroupIDNotFound if it does not exist.
func hasMembers(ctx context.Context, c *kadm.Client, group string) (bool, error) {
	found, err := probeGroup(ctx, c, group)
	return found.hasMembers, err
}

// groupProbe has what the descriptions of all types of groups have in common.
type groupProbe struct {
	hasMembers bool
	permitted  []kadm.ACLOperation // what the user may do with the group; empty if unknown
}

// probeGroup describes a group of any type. The error is kerr.GroupIDNotFound if it does not exist.
func probeGroup(ctx context.Context, c *kadm.Client, group string) (groupProbe, error) {
	classic, err := c.DescribeGroups(ctx, group)
	err = cmp.Or(err, classic[group].Err)
	if !errors.Is(err, kerr.GroupIDNotFound) || group == "" { // the next request refuses the empty name
		return groupProbe{len(classic[group].Members) > 0, classic[group].AuthorizedOperations}, err
	}
	consumer, err := c.DescribeConsumerGroups(ctx, group)
	if errors.Is(err, kerr.TopicAuthorizationFailed) { // a member reads a topic that the user may not describe
		return groupProbe{hasMembers: true}, nil
	}
	if err = cmp.Or(err, consumer[group].Err); !errors.Is(err, kerr.GroupIDNotFound) {
		return groupProbe{len(consumer[group].Members) > 0, consumer[group].AuthorizedOperations}, err
	}
	share, err := findShareGroup(ctx, c, group)
	if errors.Is(err, kerr.TopicAuthorizationFailed) {
		return groupProbe{hasMembers: true}, nil
	}
	return groupProbe{len(share.Members) > 0, share.AuthorizedOperations}, err
}

// visibleLags is like stableLag, but leaves out the groups whose members read topics that the user may not describe.
func visibleLags(ctx context.Context, c *kadm.Client, groups []string) (kadm.DescribedGroupLags, error) {
	all, err := stableLag(ctx, c, groups...)
	if !errors.Is(err, kerr.TopicAuthorizationFailed) {
		return all, err
	}
	all = kadm.DescribedGroupLags{}
	for _, group := range groups {
		switch one, err := stableLag(ctx, c, group); {
		case err == nil:
			all[group] = one[group]
		case !errors.Is(err, kerr.TopicAuthorizationFailed):
			return nil, err
		}
	}
	return all, nil
}

// groupSummary is a group in the output of list. Members and Lag are nil if the group reads topics that the user may not describe.
type groupSummary struct {
	Group   string `json:"group"`
	Type    string `json:"type"`
	State   string `json:"state"`
	Members *int   `json:"members"`
	Lag     *int64 `json:"lag"`
}

func (a *app) listGroups(ctx context.Context, c *kadm.Client, _ []string) error {
	listed, err := c.ListGroups(ctx)
	if failed, ok := errors.AsType[*kadm.ShardErrors](err); ok && !failed.AllFailed { // a node may be down
		err = nil
	}
	var all kadm.DescribedGroupLags
	committing := slices.DeleteFunc(listed.Groups(), func(group string) bool { return listed[group].GroupType == shareType })
	if err == nil && len(committing) > 0 {
		all, err = visibleLags(ctx, c, committing)
	}
	if err != nil {
		return fmt.Errorf("list groups: %w", err)
	}
	var t table
	var items []any
	t.add("group\ttype\tstate\tmembers\tlag")
	for _, l := range listed.Sorted() {
		s, err := summarizeGroup(ctx, c, l, all)
		switch {
		case errors.Is(err, kerr.GroupIDNotFound): // it has ended since it was listed
			continue
		case err != nil:
			return explainGroup(l.Group, err)
		}
		items = append(items, s)
		t.add("%s\t%s\t%s\t%s\t%s", printable(s.Group), s.Type, s.State, numberOrUnknown(s.Members), numberOrUnknown(s.Lag))
	}
	return a.printList(t.String(), items)
}

// summarizeGroup returns the summary of a listed group. lags is the result of visibleLags.
func summarizeGroup(ctx context.Context, c *kadm.Client, l kadm.ListedGroup, lags kadm.DescribedGroupLags) (groupSummary, error) {
	if l.GroupType == shareType {
		return summarizeShareGroup(ctx, c, l)
	}
	g, visible := lags[l.Group]
	if !visible {
		return groupSummary{Group: l.Group, Type: l.GroupType, State: l.State}, nil
	}
	return groupSummary{g.Group, l.GroupType, g.State, new(len(g.Members)), new(g.Lag.Total())}, g.Error()
}

func numberOrUnknown[T int | int64](n *T) string {
	if n == nil {
		return "?"
	}
	return fmt.Sprint(*n)
}

// groupPartition is a partition in the output of describe. Committed is -1 if the group has committed no offset.
type groupPartition struct {
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	Committed int64  `json:"committed"`
	End       int64  `json:"end"`
	Lag       int64  `json:"lag"`
	Client    string `json:"client,omitempty"`
	Host      string `json:"host,omitempty"`
}

func (a *app) describeGroup(ctx context.Context, s server, c *kgo.Client, group string) error {
	all, err := stableLag(ctx, kadm.NewClient(c), group)
	g := all[group]
	err = cmp.Or(err, g.Error())
	var share kadm.DescribedShareGroup
	if errors.Is(err, kerr.GroupIDNotFound) && group != "" {
		share, err = findShareGroup(ctx, kadm.NewClient(c), group)
	}
	if errors.Is(err, kerr.TopicAuthorizationFailed) {
		return fmt.Errorf("the members of group %q read a topic that the user may not describe: %s", group, hintRights)
	}
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return explainGroup(group, err)
	}
	settings, failed := groupSettings(ctx, c, group)
	switch {
	case err != nil && len(settings) > 0:
		return fmt.Errorf("%w, but its name has settings: %s", explainGroup(group, err), formatSettings(settings))
	case err != nil:
		return explainGroup(group, err)
	case failed != nil: // an ACL may allow only the offsets
		a.warn("the settings are not shown: %v", failed)
	}
	if share.GroupID != "" {
		return a.describeShareGroup(ctx, s, kadm.NewClient(c), &share, settings)
	}
	members, err := consumerMembers(ctx, kadm.NewClient(c), group)
	if err != nil {
		return explainGroup(group, err)
	}
	return a.printGroup(&g, members, settings)
}

func (a *app) printGroup(g *kadm.DescribedGroupLag, members []describedMember, settings client.Settings) error {
	var t table
	var items []any
	t.add("%s has %s, and is in the state %s\n\ntopic\tpartition\tcommitted\tend\tlag\tmember", printable(g.Group), units.Count(len(g.Members), "member"), g.State)
	for _, l := range g.Lag.Sorted() {
		p := groupPartition{Topic: l.Topic, Partition: l.Partition, Committed: l.Commit.At, End: l.End.Offset, Lag: l.Lag}
		if l.Member != nil {
			p.Client, p.Host = l.Member.ClientID, l.Member.ClientHost
		}
		items = append(items, p)
		t.add("%s\t%d\t%s\t%d\t%d\t%s", printable(p.Topic), p.Partition, offsetOrNone(p.Committed), p.End, p.Lag, cmp.Or(printable(p.Client+p.Host), "-"))
	}
	text := t.String()
	if len(members) > 0 {
		items = append(items, map[string]any{"assignor": g.Protocol, "members": members})
		text += "\nconsumer protocol, assignor " + g.Protocol + "\n" + formatMembers(members)
	}
	return a.printWithSettings(text, items, settings)
}

// printWithSettings prints the description of a group, and then the settings that it has set.
func (a *app) printWithSettings(text string, items []any, settings client.Settings) error {
	if len(settings) > 0 {
		items = append(items, map[string]any{"settings": settings})
		text += "\nsettings: " + formatSettings(settings) + "\n"
	}
	return a.printList(text, items)
}

// offsetOrNone returns a committed offset as text.
func offsetOrNone(offset int64) string {
	if offset < 0 {
		return "-"
	}
	return strconv.FormatInt(offset, 10)
}

func (a *app) deleteGroupCommand() *cobra.Command {
	var topic string
	var yes bool
	cmd := &cobra.Command{
		Use: "delete <group>", Aliases: []string{"rm"}, Short: "Delete a group without members, or its offsets in a topic",
		Example: `  zue-client group delete billing
  zue-client group delete billing --topic orders`,
		Args: wantArgs("group"), ValidArgsFunction: positions(a.groupNames()),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			group, what := args[0], "group "+args[0]
			if cmd.Flags().Changed("topic") {
				what = fmt.Sprintf("the offsets of %s in topic %s", what, topic)
			}
			if err := a.confirm(cmd.Context(), s, yes, "delete "+what); err != nil {
				return err
			}
			return a.withKafka(cmd.Context(), s, func(ctx context.Context, c *kgo.Client) (err error) {
				if cmd.Flags().Changed("topic") {
					err = deleteOffsets(ctx, kadm.NewClient(c), group, topic)
				} else if _, err = kadm.NewClient(c).DeleteGroup(ctx, group); err != nil {
					err = uncertain(err)
				}
				if errors.Is(err, kerr.NonEmptyGroup) && isShareGroup(ctx, kadm.NewClient(c), group) {
					return explainShareGroup(group, err)
				}
				if err != nil {
					return explainGroup(group, err)
				}
				return a.print("deleted "+printable(what)+"\n", map[string]any{"group": group})
			})
		}),
	}
	cmd.Flags().StringVarP(&topic, "topic", "t", "", "delete only the offsets in the topic with this `name`")
	addYes(cmd, &yes)
	completeFlag(cmd, "topic", a.topicNames())
	return cmd
}

// deleteOffsets deletes the offsets of a group in a topic.
func deleteOffsets(ctx context.Context, c *kadm.Client, group, topic string) error {
	offsets, err := committedOffsets(ctx, c, group)
	if err != nil {
		return err
	}
	offsets.KeepFunc(func(o kadm.Offset) bool { return o.Topic == topic })
	if len(offsets) == 0 {
		return fmt.Errorf("it has no offsets in topic %q", topic)
	}
	if isShareGroup(ctx, c, group) {
		return deleteQueues(ctx, c, group, topic)
	}
	deleted, err := c.DeleteOffsets(ctx, group, offsets.TopicsSet())
	if err := cmp.Or(err, deleted.Error()); err != nil {
		return uncertain(err)
	}
	return nil
}

// explainGroup names the group, and says what to do.
func explainGroup(name string, err error) error {
	switch {
	case errors.Is(err, kerr.NonEmptyGroup), errors.Is(err, kerr.UnknownMemberID), errors.Is(err, kerr.GroupSubscribedToTopic):
		return fmt.Errorf("group %q has members: stop them first (static and crashed ones stay until their sessions end)", name)
	case errors.Is(err, kerr.GroupIDNotFound):
		return fmt.Errorf("group %q does not exist", name)
	case errors.Is(err, kerr.GroupAuthorizationFailed):
		return fmt.Errorf("the user may not use group %q: %s", name, hintRights)
	case errors.Is(err, kerr.InconsistentGroupProtocol):
		return fmt.Errorf("cannot join group %q: it is a share group, or its members use none of the assignors range, roundrobin and sticky: "+
			"stop them first, or use another group", name)
	}
	return fmt.Errorf("group %q: %w", name, err)
}
