package groups

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// describeGroup implements "group describe" for the group args[0]. Settings can exist without their group, so the error
// for an unknown group mentions them.
func (a *app) describeGroup(ctx context.Context, c *client.Client, args []string) error {
	g, err := c.Group(ctx, args[0])
	if err != nil && !cli.IsCode(err, wire.CodeUnknownGroup) {
		return err
	}
	settings, failed := c.GroupSettings(ctx, args[0])
	switch {
	case err != nil && len(settings) > 0:
		return fmt.Errorf("%w, but its name has settings: %s", serverMessageOnly(err), cli.FormatSettings(settings))
	case err != nil:
		return err
	case failed != nil: // an ACL may allow only the offsets
		a.Warn("the settings are not shown: %v", failed)
	}
	readsHidden := func(m api.GroupMember) bool { return m.Subscription != nil && m.Subscription.Hidden }
	if g.Hidden > 0 || slices.ContainsFunc(g.Members, readsHidden) {
		a.Warn("group %q uses a topic that the user may not describe: %s", g.Name, cli.HintPermissions)
	}
	var text cli.Table
	if g.Type == api.ShareGroup {
		addQueues(&text, &g)
		// The settings are unknown if the user may not see them, but the status still says whether keys are blocked.
		if strings.EqualFold(settings["share.order.by.key"], "true") || g.Status == api.GroupBlockedKeys {
			blocked, err := client.Call(ctx, c, api.ListBlockedKeys, api.GroupName{Group: g.Name})
			if err != nil {
				a.Warn("the blocked keys are not shown: %v", err)
			}
			addBlockedKeys(&text, &g, &blocked)
		}
	} else {
		addPartitions(&text, &g)
	}
	if g.Type == api.ConsumerGroup && len(g.Members) > 0 {
		addConsumers(&text, &g)
	}
	addHealth(&text, &g)
	if len(settings) > 0 {
		text.Add("\nsettings: %s", cli.FormatSettings(settings))
	}
	err = a.Print(text.String(), struct {
		api.Group
		Settings client.Settings `json:"settings"`
	}{g, settings})
	if err == nil && g.Truncated {
		return fmt.Errorf("the description is incomplete: the server shows at most %d members, and %d each of offsets, "+
			"assigned partitions and subscribed topics", api.MaxGroupMembers, api.MaxGroupOffsets)
	}
	return err
}

// addHealth adds the status of a group, and its problems.
func addHealth(text *cli.Table, g *api.Group) {
	text.Add("\nstatus: %s", cli.Printable(string(statusOf(&g.GroupHealth))))
	for _, problem := range g.Problems {
		text.Add("%s", cli.Printable(problem))
	}
}

// groupPartition is a partition in the output of describe. If the group has committed no offset, Committed is -1, and
// Lag is 0. End is -1 if it is unknown.
type groupPartition struct {
	Topic     string
	Partition int32
	Committed int64
	End       int64
	Lag       int64
	Client    string
	Host      string
}

// partitionsOf returns the partitions in which a group has an offset or a member, sorted.
func partitionsOf(g *api.Group) []groupPartition {
	type key struct {
		topic string
		index int32
	}
	const unknownOffset = -1
	all := map[key]groupPartition{}
	for _, m := range g.Members {
		for _, assigned := range m.Assignment {
			for _, index := range assigned.Partitions {
				all[key{assigned.Topic, index}] = groupPartition{
					Topic:     assigned.Topic,
					Partition: index,
					Committed: unknownOffset,
					End:       unknownOffset,
					Client:    m.ClientID,
					Host:      hostOf(&m),
				}
			}
		}
	}
	for _, u := range g.Uncommitted {
		k := key{u.Topic, u.Partition}
		all[k] = groupPartition{
			Topic:     u.Topic,
			Partition: u.Partition,
			Committed: unknownOffset,
			End:       int64(u.EndOffset),
			Client:    all[k].Client,
			Host:      all[k].Host,
		}
	}
	for _, o := range g.Offsets {
		k := key{o.Topic, o.Partition}
		all[k] = groupPartition{
			Topic:     o.Topic,
			Partition: o.Partition,
			Committed: int64(o.Offset),
			End:       int64(o.EndOffset),
			Lag:       int64(o.Lag),
			Client:    all[k].Client,
			Host:      all[k].Host,
		}
	}
	return slices.SortedFunc(maps.Values(all), func(x, y groupPartition) int {
		return cmp.Or(cmp.Compare(x.Topic, y.Topic), cmp.Compare(x.Partition, y.Partition))
	})
}

// hostOf returns the host of a member as Kafka's tools print it.
func hostOf(m *api.GroupMember) string { return "/" + m.Host }

func addPartitions(text *cli.Table, g *api.Group) {
	text.Add("%s has %s, and is in the state %s\n",
		cli.Printable(g.Name), units.Count(len(g.Members), "member"), g.State)
	text.Add("topic\tpartition\tcommitted\tend\tlag\tmember")
	for _, p := range partitionsOf(g) {
		offsets := "-\t-\t-"
		if p.Committed >= 0 {
			offsets = fmt.Sprintf("%d\t%d\t%d", p.Committed, p.End, p.Lag)
		} else if p.End >= 0 {
			offsets = fmt.Sprintf("-\t%d\t-", p.End)
		}
		text.Add("%s\t%d\t%s\t%s",
			cli.Printable(p.Topic), p.Partition, offsets, cmp.Or(cli.Printable(p.Client+p.Host), "-"))
	}
}

// addConsumers adds a table of the members of a KIP-848 group, with the number of partitions that each still has to
// give up or receive. The table shows for which members a rebalance is waiting.
func addConsumers(text *cli.Table, g *api.Group) {
	text.Add("\nconsumer protocol, assignor %s\nmember\tpartitions\tto give up\tto get\tsubscription",
		cli.Printable(g.Protocol))
	for _, m := range g.Members {
		partitions := 0
		for _, assigned := range m.Assignment {
			partitions += len(assigned.Partitions)
		}
		s := m.Subscription
		name := cli.Printable(m.ClientID + hostOf(&m))
		if m.Type == api.ClassicGroup { // as during a migration
			name += " (classic)"
		}
		if s.Restarting {
			name += " (restarting)"
		}
		text.Add("%s\t%d\t%d\t%d\t%s", name, partitions, s.Revoking, s.Missing, formatSubscription(s))
	}
}

func formatSubscription(s *api.Subscription) string {
	parts := slices.Clip(s.Topics)
	if s.Pattern != "" {
		parts = append(parts, "pattern "+s.Pattern)
	}
	return cmp.Or(cli.Printable(strings.Join(parts, ", ")), "-")
}

// addQueues adds the tables for a share group: the state of its work queue in each partition, and its members.
func addQueues(text *cli.Table, g *api.Group) {
	text.Add("%s is a share group, has %s, and is in the state %s\n",
		cli.Printable(g.Name), units.Count(len(g.Members), "member"), g.State)
	text.Add("topic\tpartition\toffset\tlag\tlocked\tdelayed\tdropped\tunwritten dead letters\toldest record")
	for _, o := range g.Offsets {
		q, age := o.Queue, "-"
		if q.Age != nil {
			age = units.Duration(time.Duration(*q.Age) * time.Second)
		}
		text.Add("%s\t%d\t%d\t%d\t%d\t%d\t%d\t%d\t%s",
			cli.Printable(o.Topic), o.Partition, o.Offset, o.Lag, q.Locked, q.Delayed, q.Dropped, q.Dead, age)
	}
	for _, u := range g.Uncommitted {
		text.Add("%s\t%d\t-\t-\t-\t-\t-\t-\t-", cli.Printable(u.Topic), u.Partition)
	}
	if len(g.Members) == 0 {
		return
	}
	text.Add("\nmember\tsubscription")
	for _, m := range g.Members {
		text.Add("%s\t%s", cli.Printable(m.ClientID+hostOf(&m)), formatSubscription(m.Subscription))
	}
}
