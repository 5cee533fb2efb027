package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
)

// commit is the offset that a group has committed in a partition that is copied.
type commit struct {
	group string
	kadm.Offset
}

// groupsOf returns the groups of commits, which are sorted by group.
func groupsOf(commits []*commit) (groups []string) {
	for _, c := range commits {
		groups = append(groups, c.group)
	}
	return slices.Compact(groups)
}

// fetchCommits returns the commits in a topic, sorted by group, of all groups that the user may see and does not skip.
func (a *app) fetchCommits(ctx context.Context, s server, topic string, skip []string) (commits []*commit, err error) {
	c, err := a.dialKafka(a.limit(ctx), s)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	admin := kadm.NewClient(c)
	listed, err := admin.ListGroups(a.limit(ctx))
	if err != nil {
		return nil, fmt.Errorf("list the groups of %s: %w", s.address(), err)
	}
	for _, group := range listed.Groups() {
		if slices.Contains(skip, group) || listed[group].GroupType == shareType { // a share group has no commits
			continue
		}
		offsets, err := admin.FetchOffsets(a.limit(ctx), group)
		if err != nil {
			return nil, fmt.Errorf("fetch offsets from %s: %w", s.address(), explainGroup(group, err))
		}
		for _, o := range offsets[topic] {
			if o.Err != nil {
				return nil, fmt.Errorf("fetch offsets from %s: %w", s.address(), explainGroup(group, o.Err))
			}
			if o.At >= 0 {
				commits = append(commits, &commit{group: group, Offset: o.Offset})
			}
		}
	}
	return commits, nil
}

// checkGroupsEmpty returns an error if a group has members, or the user may not see it. Members would begin to read the copy
// at once, and only they could commit offsets.
func (a *app) checkGroupsEmpty(ctx context.Context, s server, groups []string) error {
	c, err := a.dialKafka(a.limit(ctx), s)
	if err != nil {
		return err
	}
	defer c.Close()
	var errs []error
	for _, group := range groups {
		busy, err := hasMembers(a.limit(ctx), kadm.NewClient(c), group)
		if busy {
			err = kerr.NonEmptyGroup
		}
		if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
			errs = append(errs, fmt.Errorf("%w, or add --skip-group %q", explainGroup(group, err), group))
		}
	}
	return errors.Join(errs...)
}

// commitAll commits the offsets in a topic.
func (a *app) commitAll(ctx context.Context, s server, topic string, commits []*commit) error {
	c, err := a.dialKafka(a.limit(ctx), s)
	if err != nil {
		return err
	}
	defer c.Close()
	byGroup := map[string]kadm.Offsets{}
	for _, old := range commits {
		offsets := byGroup[old.group]
		// The leader epoch belongs to the other cluster.
		offsets.Add(kadm.Offset{Topic: topic, Partition: old.Partition, At: old.At, LeaderEpoch: -1, Metadata: old.Metadata})
		byGroup[old.group] = offsets
	}
	for _, group := range groupsOf(commits) {
		if err := kadm.NewClient(c).CommitAllOffsets(a.limit(ctx), group, byGroup[group]); err != nil {
			return explainGroup(group, err)
		}
	}
	return nil
}
