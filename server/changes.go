package server

import (
	"context"
	"fmt"
	"slices"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
)

// This file has the limits on changes of topics. They spare administrators, which can delete all topics anyway. A request that
// a follower passes on has an administrator's rights, so the follower applies the limits.

// partitionsPerSecond is the rate at which a user may create partitions, after the first Options.MaxPartitions. The log has 2^32
// numbers for partitions, and never uses one again. Without a rate, a user could use them up in an hour.
const partitionsPerSecond = 10

var errPartitionRate = &wire.Error{Code: wire.CodeInvalidTopic, Message: fmt.Sprintf(
	"this user has created too many partitions, and may create only %d per second: retry later", partitionsPerSecond)}

// limitChanges passes changes of topics to apply, within the limits of the session's user. The result has nil or an error for
// each change.
func (c *session) limitChanges(m wire.TopicChangeRequest, apply func(wire.TopicChangeRequest) ([]*wire.Error, error)) ([]*wire.Error, error) {
	limits := c.server.limits
	leave, err := c.enter(limits.changes)
	if err != nil {
		return nil, err
	}
	defer leave()
	if c.permit(administrators) == nil {
		return apply(m)
	}
	if err := c.permitOnFullDisk(); err != nil {
		return nil, err
	}
	creates := slices.ContainsFunc(m.Changes, func(ch wire.TopicChange) bool { return ch.Partitions > 0 })
	if creates && !limits.created.Allows(c.owner()) {
		limits.partitions.Add()
		return nil, errPartitionRate
	}
	refused, err := apply(m)
	if err != nil {
		return nil, err
	}
	for i := range refused {
		if refused[i] == nil {
			limits.created.Add(c.owner(), int(m.Changes[i].Partitions)) // includes existing ones: a follower cannot tell them apart
		}
	}
	return refused, nil
}

// permitOnFullDisk returns an error if the disks have room only for removing records, unless the user is an administrator. The
// node accepts trims and settings even then, and enough of them would fill the disks and stop all nodes.
func (c *session) permitOnFullDisk() error {
	if c.permit(administrators) == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(c.server.aborted, manageTimeout)
	defer cancel()
	st, err := c.server.node.Status(ctx)
	switch {
	case err != nil:
		return errUnavailable
	case st.Full:
		return fmt.Errorf("only an administrator may change topics now: %w", core.ErrDiskFull)
	}
	return nil
}
