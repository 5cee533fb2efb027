package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

func (a *app) groupCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "group",
		Short: "Show and change consumer groups of Kafka clients",
		Long: `group shows how far consumer groups have come, and changes that. The members of a group are Kafka clients, which
share the partitions of their topics. The lag is the number of records that a group has not committed yet.`,
		Example: `  zue-client group list 127.0.0.1 9000
  zue-client group describe 127.0.0.1 9000 billing`,
		Args: cobra.ArbitraryArgs, // RunE reports unknown commands
		RunE: unknownCommand("list, describe, reset or delete"),
	}
	list := a.admin(&cobra.Command{
		Use: "list <host> <port>", Short: "List all groups with their lag", Example: "  zue-client group list 127.0.0.1 9000",
	}, []string{"host", "port"}, a.listGroups)
	describe := a.admin(&cobra.Command{
		Use: "describe <host> <port> <group>", Short: "Show the offsets, the lag and the members of a group", Example: "  zue-client group describe 127.0.0.1 9000 billing",
	}, []string{"host", "port", "group"}, a.describeGroup)
	remove := a.admin(&cobra.Command{
		Use: "delete <host> <port> <group>", Short: "Delete a group without members, and its offsets", Example: "  zue-client group delete 127.0.0.1 9000 billing",
	}, []string{"host", "port", "group"}, a.deleteGroup)
	cmd.AddCommand(list, describe, a.resetGroupCommand(), remove)
	return cmd
}

// admin completes a command that uses Kafka's admin client. args are the arguments after host and port.
func (a *app) admin(cmd *cobra.Command, names []string, do func(ctx context.Context, c *kadm.Client, args []string) error) *cobra.Command {
	return a.withKafka(cmd, names, func(ctx context.Context, c *kgo.Client, args []string) error { return do(ctx, kadm.NewClient(c), args) })
}

// withKafka completes a command that uses Kafka's protocol. args are the arguments after host and port.
func (a *app) withKafka(cmd *cobra.Command, names []string, do func(ctx context.Context, c *kgo.Client, args []string) error) *cobra.Command {
	cmd.Args = wantArgs(names...)
	cmd.RunE = a.onServer(func(cmd *cobra.Command, s server, args []string) error {
		ctx := a.limit(cmd.Context())
		c, err := a.dialKafka(ctx, s)
		if err != nil {
			return err
		}
		defer c.Close()
		return do(ctx, c, args[2:])
	})
	return cmd
}

// dialKafka connects with Kafka's protocol.
func (a *app) dialKafka(ctx context.Context, s server) (*kgo.Client, error) {
	c, err := a.login.dialKafka(ctx, kgo.SeedBrokers(s.addresses()...), kgo.RequestRetries(3), kgo.RetryTimeout(a.timeout))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", s.address(), err)
	}
	return c, nil
}

// stableLag returns the lag of these groups, or of all. Like the server's metrics, it counts only up to the stable ends.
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

// groupSummary is a group in the output of list.
type groupSummary struct {
	Group   string `json:"group"`
	State   string `json:"state"`
	Members int    `json:"members"`
	Lag     int64  `json:"lag"`
}

func (a *app) listGroups(ctx context.Context, c *kadm.Client, _ []string) error {
	all, err := stableLag(ctx, c)
	if err != nil {
		return fmt.Errorf("list groups: %w", err)
	}
	var t table
	var items []any
	t.add("GROUP\tSTATE\tMEMBERS\tLAG")
	for _, g := range all.Sorted() {
		switch err := g.Error(); {
		case errors.Is(err, kerr.GroupIDNotFound): // it has ended since it was listed
			continue
		case err != nil:
			return explainGroup(g.Group, err)
		}
		s := groupSummary{g.Group, g.State, len(g.Members), g.Lag.Total()}
		items = append(items, s)
		t.add("%s\t%s\t%d\t%d", printable(s.Group), s.State, s.Members, s.Lag)
	}
	return a.printList(t.String(), items)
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

func (a *app) describeGroup(ctx context.Context, c *kadm.Client, args []string) error {
	all, err := stableLag(ctx, c, args[0])
	g := all[args[0]]
	if err := cmp.Or(err, g.Error()); err != nil {
		return explainGroup(args[0], err)
	}
	var t table
	var items []any
	t.add("%s has %d members, and is in the state %s.\n\nTOPIC\tPARTITION\tCOMMITTED\tEND\tLAG\tMEMBER", printable(g.Group), len(g.Members), g.State)
	for _, l := range g.Lag.Sorted() {
		p := groupPartition{Topic: l.Topic, Partition: l.Partition, Committed: l.Commit.At, End: l.End.Offset, Lag: l.Lag}
		if l.Member != nil {
			p.Client, p.Host = l.Member.ClientID, l.Member.ClientHost
		}
		items = append(items, p)
		t.add("%s\t%d\t%d\t%d\t%d\t%s", printable(p.Topic), p.Partition, p.Committed, p.End, p.Lag, printable(p.Client+p.Host))
	}
	return a.printList(t.String(), items)
}

func (a *app) deleteGroup(ctx context.Context, c *kadm.Client, args []string) error {
	if _, err := c.DeleteGroup(ctx, args[0]); err != nil {
		return explainGroup(args[0], err)
	}
	return a.print(fmt.Sprintf("deleted group %s\n", printable(args[0])), map[string]any{"group": args[0]})
}

// explainGroup names the group, and says what to do.
func explainGroup(name string, err error) error {
	switch {
	case errors.Is(err, kerr.NonEmptyGroup), errors.Is(err, kerr.UnknownMemberID):
		return fmt.Errorf("group %q has members: stop them first", name)
	case errors.Is(err, kerr.GroupIDNotFound):
		return fmt.Errorf("group %q does not exist", name)
	}
	return fmt.Errorf("group %q: %w", name, err)
}

func (a *app) resetGroupCommand() *cobra.Command {
	var to string
	cmd := a.admin(&cobra.Command{
		Use:   "reset <host> <port> <group> <topic>",
		Short: "Let a group without members continue at another place",
		Long: `reset changes the offsets that <group> has committed for all partitions of <topic>. The group must have no members.
With --to, choose earliest, latest, an offset, or a time such as 2027-01-15T07:30:00Z.`,
		Example: `  zue-client group reset 127.0.0.1 9000 billing orders --to earliest
  zue-client group reset 127.0.0.1 9000 billing orders --to 2027-01-15T07:30:00Z`,
	}, []string{"host", "port", "group", "topic"}, func(ctx context.Context, c *kadm.Client, args []string) error {
		return a.resetGroup(ctx, c, args[0], args[1], to)
	})
	cmd.Flags().StringVar(&to, "to", "", "earliest, latest, an offset, or a time")
	_ = cmd.MarkFlagRequired("to") // the flag exists
	return cmd
}

func (a *app) resetGroup(ctx context.Context, c *kadm.Client, group, topic, to string) error {
	listed, err := findPlace(ctx, c, topic, to)
	if err := cmp.Or(err, listed.Error()); err != nil {
		return fmt.Errorf("find the offsets of topic %q: %w", topic, err)
	}
	offsets := listed.Offsets()
	if at, err := strconv.ParseInt(to, 10, 64); err == nil {
		offsets = kadm.Offsets{}
		listed.Each(func(p kadm.ListedOffset) { offsets.AddOffset(topic, p.Partition, at, -1) })
	}
	if err := c.CommitAllOffsets(ctx, group, offsets); err != nil {
		return explainGroup(group, err)
	}
	n := len(offsets[topic])
	return a.print(fmt.Sprintf("reset %d partitions of %s\n", n, printable(topic)), map[string]any{"partitions": n})
}

// findPlace returns an offset for each partition of a topic.
func findPlace(ctx context.Context, c *kadm.Client, topic, to string) (kadm.ListedOffsets, error) {
	switch to {
	case "earliest":
		return c.ListStartOffsets(ctx, topic)
	case "latest":
		return c.ListCommittedOffsets(ctx, topic) // the end may be within a transaction
	}
	if _, err := strconv.ParseUint(to, 10, 63); err == nil {
		return c.ListEndOffsets(ctx, topic) // resetGroup replaces them
	}
	at, err := time.Parse(time.RFC3339, to)
	if err != nil {
		return nil, fmt.Errorf("--to %q: must be earliest, latest, an offset, or a time such as 2027-01-15T07:30:00Z", to)
	}
	return c.ListOffsetsAfterMilli(ctx, at.UnixMilli(), topic)
}
