package client

import (
	"context"
	"iter"

	"github.com/zue-log/zue/net/api"
)

// The methods in this file administer groups and transactions. Package api documents the permissions that they need,
// and [Call] documents their errors. To join a group or write a transaction, use a Kafka client.

// Groups returns the groups that the user may describe, sorted by name. Unless topic is "", it returns only those with
// offsets in that topic. An error ends the sequence.
func (c *Client) Groups(ctx context.Context, topic string) iter.Seq2[api.GroupSummary, error] {
	return func(yield func(api.GroupSummary, error) bool) {
		query := api.GroupQuery{Topic: topic, Listing: api.Listing{Limit: groupsPerPage}}
		for {
			page, err := Call(ctx, c, api.ListGroups, query)
			if err != nil {
				yield(api.GroupSummary{}, err)
				return
			}
			for _, g := range page.Groups {
				if !yield(g, nil) {
					return
				}
				query.After = g.Name
			}
			if len(page.Groups) < groupsPerPage {
				return
			}
		}
	}
}

const groupsPerPage = 1000

// Group describes a group, with its members and offsets.
func (c *Client) Group(ctx context.Context, group string) (api.Group, error) {
	return Call(ctx, c, api.DescribeGroup, api.GroupSelection{Group: group})
}

// ResetGroup resets the offsets at which a group will continue to read. The group must have no members.
func (c *Client) ResetGroup(ctx context.Context, r api.Reset) (api.ResetResult, error) {
	return Call(ctx, c, api.ResetGroup, r)
}

// DeleteGroup deletes a group and its committed offsets. The group must have no members.
func (c *Client) DeleteGroup(ctx context.Context, group string) error {
	_, err := Call(ctx, c, api.DeleteGroup, api.GroupName{Group: group})
	return err
}

// DeleteGroupOffsets deletes the offsets of a group in a topic.
func (c *Client) DeleteGroupOffsets(ctx context.Context, group, topic string) error {
	_, err := Call(ctx, c, api.DeleteGroupOffsets, api.GroupTopic{Group: group, Topic: topic})
	return err
}

// GroupSettings returns the settings that are overridden for a group, without the defaults. The group need not exist.
func (c *Client) GroupSettings(ctx context.Context, group string) (Settings, error) {
	all, err := Call(ctx, c, api.DescribeGroupSettings, api.GroupName{Group: group})
	own := Settings{}
	for _, s := range all.Settings {
		if s.Overridden {
			own[s.Name] = s.Value
		}
	}
	return own, err
}

// AlterGroup changes settings of a group, which need not exist. An empty value restores the default.
func (c *Client) AlterGroup(ctx context.Context, group string, s Settings) error {
	change := api.GroupChange{Group: group, Settings: map[string]*string{}}
	for name, value := range s {
		change.Settings[name] = nil
		if value != "" {
			change.Settings[name] = &value
		}
	}
	_, err := Call(ctx, c, api.AlterGroup, change)
	return err
}

// FailedJobs lists the records ("jobs") on which a share group has given up, whether it dropped them or reported them
// to a dead-letter topic.
func (c *Client) FailedJobs(ctx context.Context, q api.JobQuery) (api.FailedJobs, error) {
	return Call(ctx, c, api.ListFailedJobs, q)
}

// RedriveJobs makes a share group deliver its failed jobs again. The caller can repeat it after [ErrMaybeApplied].
func (c *Client) RedriveJobs(ctx context.Context, q api.JobQuery) (api.FailedJobs, error) {
	return Call(ctx, c, api.RedriveJobs, q)
}

// ForgetJobs removes records from a share group's list of failed jobs (see [Client.FailedJobs]) without delivering them
// again.
func (c *Client) ForgetJobs(ctx context.Context, jobs api.JobsToForget) (api.FailedJobs, error) {
	return Call(ctx, c, api.ForgetJobs, jobs)
}

// Transactions lists the open transactions that the user may describe.
func (c *Client) Transactions(ctx context.Context) (api.TransactionList, error) {
	return Call(ctx, c, api.ListTransactions, api.None{})
}

// AbortTransaction aborts the open transaction of a transactional id, and fences its producer.
func (c *Client) AbortTransaction(ctx context.Context, id string) error {
	_, err := Call(ctx, c, api.AbortTransaction, api.TransactionalID{ID: id})
	return err
}
