package topics

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// findGroups stores the committed offsets that the source cluster's groups have for a topic in c.commits. It fails if
// such a group has members in the target cluster, because they would start reading the copy at once, and only they
// could commit offsets.
func (c *topicCopy) findGroups(ctx context.Context, topic string) error {
	// Any question reveals the roles of the client.
	question := api.AccessQuery{Permission: api.PermissionDescribe, Resource: topic}
	self, err := c.source.CanI(c.Limit(ctx), question)
	if err != nil {
		return err
	}
	if !slices.Contains(self.Roles, api.AdminRole) {
		c.Warn("only the groups that user %q may describe are copied", self.User)
	}
	var names []string
	for g, err := range c.source.Groups(c.Limit(ctx), topic) {
		if err != nil {
			return err
		}
		switch {
		case slices.Contains(c.skipGroups, g.Name):
		case g.Type == api.ShareGroup:
			c.Warn("share group %q is not copied, because it has no committed offsets", g.Name)
		default:
			names = append(names, g.Name)
		}
	}
	var refusals []error
	for _, name := range names {
		g, err := client.Call(c.Limit(ctx), c.source, api.DescribeGroup, api.GroupSelection{Group: name, Topic: topic})
		if err != nil {
			return err
		}
		c.commits[name] = g.Offsets
		there, err := c.target.Group(c.Limit(ctx), name)
		switch {
		case err != nil && !cli.IsCode(err, wire.CodeUnknownGroup):
			return err
		case there.Type == api.ShareGroup:
			refusals = append(refusals, fmt.Errorf("group %q is a share group in the cluster of the copy: "+
				"add --skip-group %[1]q", name))
		case len(there.Members) > 0:
			refusals = append(refusals, fmt.Errorf("group %q has members: "+
				"stop them first (static and crashed ones stay until their sessions end), "+
				"or add --skip-group %[1]q", name))
		}
	}
	return errors.Join(refusals...)
}

// commitGroups commits the groups' offsets from the original topic for the new copy of that topic. It clamps each
// offset to the range of offsets that was copied.
func (c *topicCopy) commitGroups(ctx context.Context) error {
	for group, offsets := range c.commits {
		r := api.Reset{Group: group, Create: true}
		for _, o := range offsets {
			if int(o.Partition) >= len(c.bounds) {
				return fmt.Errorf("topic %s was deleted and created again in the meantime", o.Topic)
			}
			bounds := c.bounds[o.Partition]
			within := min(max(o.Offset, bounds.First), bounds.End)
			r.Offsets = append(r.Offsets, api.NewOffset{
				Topic:     c.as,
				Partition: o.Partition,
				Offset:    within,
				Metadata:  o.Metadata,
			})
		}
		if _, err := c.target.ResetGroup(c.Limit(ctx), r); err != nil {
			return fmt.Errorf("copy the offsets of group %q: %w", group, err)
		}
	}
	return nil
}
