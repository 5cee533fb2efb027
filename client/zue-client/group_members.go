package main

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
)

// describedMember is a member of a consumer group in the output of describe.
type describedMember struct {
	Client  string   `json:"client"`
	Host    string   `json:"host"`
	Topics  []string `json:"topics"`
	Pattern string   `json:"pattern,omitempty"`
	// Partitions is the number that it holds. It must give up Surplus of these, and waits for Missing others.
	Partitions int `json:"partitions"`
	Surplus    int `json:"surplus"`
	Missing    int `json:"missing"`
	// Restarting reports a static member that has left, and whose session has not ended.
	Restarting bool `json:"restarting,omitempty"`
	// Classic reports a member that uses the classic protocol, as during a migration.
	Classic bool `json:"classic,omitempty"`
}

// staticLeaveEpoch is the epoch of a static member that restarts.
const staticLeaveEpoch = -2

// classicMemberType is Kafka's type of a member that uses the classic protocol.
const classicMemberType = 0

// consumerMembers returns the members of a group with the consumer protocol. It returns none for a classic group.
func consumerMembers(ctx context.Context, c *kadm.Client, group string) (members []describedMember, err error) {
	all, err := c.DescribeConsumerGroups(ctx, group)
	if err = cmp.Or(err, all[group].Err); errors.Is(err, kerr.GroupIDNotFound) || errors.Is(err, kerr.InvalidGroupID) {
		return nil, nil
	}
	for _, m := range all[group].Members {
		members = append(members, describedMember{
			Client: m.ClientID, Host: m.ClientHost, Topics: append([]string{}, m.SubscribedTopics...), Pattern: *cmp.Or(m.SubscribedTopicRegex, new("")),
			Partitions: countWithout(m.Assignment, nil), Surplus: countWithout(m.Assignment, m.TargetAssignment),
			Missing: countWithout(m.TargetAssignment, m.Assignment), Restarting: m.MemberEpoch == staticLeaveEpoch,
			Classic: m.MemberType == classicMemberType,
		})
	}
	return members, err
}

// countWithout returns the number of partitions of a set that others lacks.
func countWithout(set, others kadm.TopicsSet) (n int) {
	set.Each(func(topic string, partition int32) {
		if !others.Lookup(topic, partition) {
			n++
		}
	})
	return n
}

// formatMembers returns a table that shows for which members a rebalance waits.
func formatMembers(members []describedMember) string {
	var t table
	t.add("member\tpartitions\tto give up\tto get\tsubscription")
	for _, m := range members {
		name, subscription := printable(m.Client+m.Host), m.Topics
		if m.Classic {
			name += " (classic)"
		}
		if m.Restarting {
			name += " (restarting)"
		}
		if m.Pattern != "" {
			subscription = append(slices.Clip(subscription), "pattern "+m.Pattern)
		}
		t.add("%s\t%d\t%d\t%d\t%s", name, m.Partitions, m.Surplus, m.Missing, cmp.Or(printable(strings.Join(subscription, ", ")), "-"))
	}
	return t.String()
}
