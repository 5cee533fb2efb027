package coordinator

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// resetGroup resets a group's offsets, like kafka-consumer-groups --reset-offsets. The reset is atomic, except that a
// share group is reset in steps of [share.MaxMoves] partitions.
func (c *Coordinator) resetGroup(caller *broker.Caller, r api.Reset) (result api.ResetResult, err error) {
	if err := caller.CheckGroup(api.PermissionRead, r.Group); err != nil {
		return result, err
	}
	leave, err := caller.Meter.EnterChange()
	if err != nil {
		return result, err
	}
	defer leave()
	d, old, err := c.inspect(caller, r.Group)
	isShareGroup := d.Kind == groups.Share
	switch {
	case errors.Is(err, errcode.UnknownGroup) && r.Create:
		isShareGroup = r.Share
	case err != nil:
		return result, err
	case r.Share && !isShareGroup:
		return result, errcode.New(errcode.Contradiction,
			"group %.250q exists, and is not a share group: delete it, or use another name", r.Group)
	}
	offsets, err := c.planReset(caller, &r, old)
	if err != nil {
		return result, err
	}
	result.Offsets = changesOf(old, offsets)
	if result.Effect, err = c.effectOf(r.Group, isShareGroup, offsets); err != nil {
		return result, c.groupError(err)
	}
	switch {
	case r.DryRun:
		result.HasMembers = len(d.Members) > 0
	case isShareGroup:
		err = c.MoveQueues(caller, r.Group, offsets)
	default:
		// A commit by a non-member succeeds only if the group has no members.
		byNonMember := groups.CommitRequest{Sender: groups.Sender{Generation: -1}}
		const repeated = false // so the commit always appears in the audit log
		err = c.commitAs(audit.Ordinary, caller, r.Group, byNonMember, offsets, repeated)
	}
	if err == nil && !r.DryRun {
		c.recentLags.restartTrend(r.Group)
	}
	refused := firstRefusal(offsets)
	someSucceeded := slices.ContainsFunc(offsets, func(o Offset) bool { return o.Err == nil })
	if err == nil && refused != nil && someSucceeded {
		// A topic or a permission was removed after planReset. The code IO tells the client that a part was applied.
		return result, errcode.New(errcode.IO, "only some offsets were changed: %v", refused)
	}
	return result, explainRefusal(r.Group, cmp.Or(err, refused))
}

// partitionName identifies a partition by its topic's name and its index in the topic.
type partitionName struct {
	topic string
	index int32
}

// changesOf pairs each new offset of a reset with the group's previous offset in that partition, if it had one.
func changesOf(old progress, offsets []Offset) (changes []api.ResetOffset) {
	before := map[partitionName]*uint64{}
	for _, o := range old.offsets {
		before[partitionName{o.Topic, o.Partition}] = new(o.Offset)
	}
	for _, o := range offsets {
		topic, index := o.Partition.Topic(), o.Partition.Index()
		changes = append(changes, api.ResetOffset{
			Topic:     topic,
			Partition: index,
			From:      before[partitionName{topic, index}],
			To:        uint64(o.Next),
		})
	}
	return changes
}

// effectOf returns what a reset to new offsets, whose partitions must have been resolved, would mean for a group.
func (c *Coordinator) effectOf(group string, isShareGroup bool, offsets []Offset) (*api.ResetEffect, error) {
	return tryPeek(c, func(m *txn.Machine, _ time.Time) *api.ResetEffect {
		var e api.ResetEffect
		for _, o := range offsets {
			to := uint64(o.Next)
			u, _ := c.node.Catalog().Visible().Usage(o.Partition.Number()) // it is empty if the topic was just deleted
			e.Lag += u.End - min(to, u.End)
			if isShareGroup {
				repeated, failed, skipped := m.Shares.PreviewMove(group, o.Partition.Number(), to, u.Start)
				e.Repeated += repeated
				e.ClearedFailedJobs += failed
				e.Skipped += skipped
				continue
			}
			old, _ := m.Offset(group, o.partition()) // without an offset, all records are unread
			from := min(max(uint64(max(old.Next, 0)), u.Start), u.End)
			e.Repeated += from - min(to, from)
			e.Skipped += to - min(to, from)
		}
		return &e
	})
}

// planReset computes the offsets that a reset would commit, without changing anything. base holds the group's current
// offsets.
func (c *Coordinator) planReset(caller *broker.Caller, r *api.Reset, base progress) (offsets []Offset, err error) {
	if r.ToGroup != "" {
		// The reset copies another group, so start from that group's offsets.
		if _, base, err = c.inspect(caller, r.ToGroup); err != nil {
			return nil, err
		}
	}
	target, err := targetOf(r, base)
	if err != nil {
		return nil, err
	}
	topics, err := topicsToReset(r, base)
	if errors.Is(err, errcode.TopicForbidden) {
		return nil, caller.AuditRefusal(err, "read", "topics of group:"+cmp.Or(r.ToGroup, r.Group))
	}
	if err != nil {
		return nil, err
	}
	partitions := slices.Compact(slices.Sorted(slices.Values(r.Partitions)))
	for _, name := range topics {
		t, err := caller.Topic(name)
		if errors.Is(err, errcode.UnknownTopic) {
			err = errcode.New(errcode.UnknownTopic, "topic %.250q does not exist", name)
		}
		if err = cmp.Or(caller.CheckTopic(api.PermissionRead, name), err); err != nil {
			return nil, err
		}
		selected, err := target.offsetsIn(t, partitions)
		if err != nil {
			return nil, err
		}
		if named := r.Topic != "" || len(r.Topics) > 0; named && len(selected) == 0 {
			return nil, errcode.New(errcode.Contradiction,
				"there is no offset for these partitions of topic %q to start from", name)
		}
		if len(offsets)+len(selected) > api.MaxGroupOffsets {
			return nil, errcode.New(errcode.InvalidPartitions,
				"a reset can have at most %d partitions: name fewer topics", api.MaxGroupOffsets)
		}
		offsets = append(offsets, selected...)
	}
	if len(offsets) == 0 {
		return nil, errcode.New(errcode.Contradiction, "there is no offset for these partitions to start from")
	}
	if err := caller.Meter.Take(len(offsets) * jsonItemMemory); err != nil {
		return nil, err
	}
	return offsets, target.clampAll(caller, offsets)
}

// clampAll computes the final offsets of a reset: it looks up timestamps, and limits each offset to its partition's
// range. If several partitions fail, it returns the error of the one that comes first in offsets.
func (t *resetTarget) clampAll(caller *broker.Caller, offsets []Offset) error {
	failures := make([]error, len(offsets)) // needed because EachPartition visits them in any order
	err := caller.EachPartition(len(offsets), func(i int) error {
		failures[i] = t.clamp(caller, &offsets[i])
		return failures[i]
	})
	return cmp.Or(cmp.Or(failures...), err)
}

// topicsToReset returns the sorted topics to which an offset reset applies. If the request names none, they are the
// topics in base.offsets. These are the group's own offsets or, if the reset copies another group, that group's
// offsets.
func topicsToReset(r *api.Reset, base progress) ([]string, error) {
	topics := r.Topics
	switch {
	case r.Topic != "":
		topics = append(topics, r.Topic)
	case len(topics) > 0:
	case len(r.Offsets) > 0:
		for _, o := range r.Offsets {
			topics = append(topics, o.Topic)
		}
	case base.hidden > 0:
		return nil, errcode.New(errcode.TopicForbidden,
			"the group also has offsets in topics that the user may not read: name a topic")
	case len(base.offsets) == 0:
		return nil, errcode.New(errcode.Contradiction,
			"the group has no offsets that say which topics to reset: name a topic")
	default:
		topics = appendTopics(nil, base.offsets)
	}
	slices.Sort(topics)
	return slices.Compact(topics), nil
}

// resetTarget describes the new offsets that an offset reset asks for.
type resetTarget struct {
	// byTopic holds the new offset of each partition to reset. If it is nil, one of the next two fields applies to all
	// partitions: the time if it is set, and otherwise the offset.
	byTopic map[string]map[int32]groups.Offset
	time    *time.Time
	offset  int64
	// exact means that the client gave explicit offsets. An offset out of range is then an error, and is not clamped.
	exact bool
	// repairs means that the reset is a shift by 0, which must not move an offset that is in range.
	repairs bool
}

// targetOf returns the new offsets that a reset request asks for. base holds the offsets to shift or to copy.
func targetOf(r *api.Reset, base progress) (t resetTarget, err error) {
	ways := []bool{r.To != "", r.Shift != nil, r.ToGroup != "", len(r.Offsets) > 0}
	if len(slices.DeleteFunc(ways, func(given bool) bool { return !given })) != 1 {
		return t, errcode.New(errcode.Contradiction, "a reset needs exactly one of to, shift, to_group and offsets")
	}
	if r.To != "" {
		return parseTarget(r.To)
	}
	t = resetTarget{byTopic: map[string]map[int32]groups.Offset{}, exact: len(r.Offsets) > 0}
	wanted := r.Offsets
	if !t.exact {
		var shift int64 // copying another group's offsets is a shift by 0
		if r.Shift != nil {
			shift = *r.Shift
			t.repairs = shift == 0
		}
		wanted = shiftOffsets(base.offsets, shift)
	}
	for _, o := range wanted {
		if err := t.add(o); err != nil {
			return t, err
		}
	}
	return t, nil
}

// shiftOffsets adds shift to each of a group's offsets, and keeps the sums between 0 and math.MaxInt64.
func shiftOffsets(offsets []groupOffset, shift int64) (shifted []api.NewOffset) {
	for _, o := range offsets {
		next := int64(o.Offset) + min(shift, math.MaxInt64-int64(o.Offset))
		shifted = append(shifted, api.NewOffset{Topic: o.Topic, Partition: o.Partition, Offset: uint64(max(next, 0))})
	}
	return shifted
}

// parseTarget parses the destination of an offset reset: earliest, latest, an offset, or an RFC 3339 time.
// Earliest and latest become the offsets 0 and math.MaxInt64, which are later clamped to each partition's range.
func parseTarget(to string) (resetTarget, error) {
	switch to {
	case api.Earliest, "start":
		return resetTarget{}, nil
	case api.Latest, "end":
		return resetTarget{offset: math.MaxInt64}, nil
	}
	if offset, err := strconv.ParseUint(to, 10, 63); err == nil {
		return resetTarget{offset: int64(offset), exact: true}, nil
	}
	if at, err := time.Parse(time.RFC3339, to); err == nil {
		return resetTarget{time: &at}, nil
	}
	return resetTarget{}, errcode.New(errcode.Contradiction,
		"to %q: must be earliest, latest, an offset, or a time such as 2026-01-05T10:00:00Z", to)
}

// add records the new offset of one partition. It rejects a duplicate partition, and metadata that is too long.
func (t *resetTarget) add(o api.NewOffset) error {
	if _, twice := t.byTopic[o.Topic][o.Partition]; twice {
		return errcode.New(errcode.Contradiction, "%s/%d is given twice", o.Topic, o.Partition)
	}
	offset := groups.Offset{Next: int64(o.Offset), Metadata: o.Metadata}
	if offset.Check() != nil {
		return errcode.New(errcode.Contradiction,
			"the metadata of %s/%d: must have at most %d characters", o.Topic, o.Partition, groups.MaxMetadata)
	}
	if t.byTopic[o.Topic] == nil {
		t.byTopic[o.Topic] = map[int32]groups.Offset{}
	}
	t.byTopic[o.Topic][o.Partition] = offset
	return nil
}

// offsetsIn returns the offsets to which a reset asks to move the partitions of a topic. They may still be out of
// range. indexes is a sorted list of the partitions to reset, or empty for all of them.
func (t *resetTarget) offsetsIn(topic broker.Topic, indexes []int32) (offsets []Offset, err error) {
	mentioned := append(slices.Sorted(maps.Keys(t.byTopic[topic.Name])), indexes...)
	for _, index := range mentioned {
		if index < 0 || int(index) >= len(topic.Partitions) {
			return nil, errcode.New(errcode.UnknownTopic, "topic %q has no partition %d", topic.Name, index)
		}
	}
	for i := range topic.Partitions {
		if _, selected := slices.BinarySearch(indexes, int32(i)); len(indexes) > 0 && !selected {
			continue
		}
		// Without a list of offsets by partition, all partitions get the same offset.
		wanted, listed := t.byTopic[topic.Name][int32(i)]
		if t.byTopic == nil {
			wanted.Next = t.offset
		} else if !listed {
			continue
		}
		wanted.Epoch = broker.NoEpoch
		offsets = append(offsets, Offset{Partition: topic.Partition(i), Offset: wanted})
	}
	return offsets, nil
}

// clamp sets o.Next to the final offset of a reset. It looks up the offset for t.time, if that is set, and limits the
// result to the range from the log start offset to the last stable offset. An explicit offset outside that range is an
// error. [api.ResetGroup] documents this rule for users.
func (t *resetTarget) clamp(caller *broker.Caller, o *Offset) error {
	wanted := uint64(o.Next)
	bounds, err := caller.Bounds(o.Partition)
	if err == nil && t.time != nil {
		wanted, _, err = caller.OffsetForTime(o.Partition, broker.FirstTimestampFrom(*t.time))
	}
	if err != nil {
		return err
	}
	within := min(max(wanted, bounds.Start), bounds.LastStableOffset)
	if t.repairs {
		within = min(max(wanted, bounds.Start), bounds.End)
	}
	if t.exact && within != wanted {
		return errcode.New(errcode.OutOfRange, "offset %d of %s: must be between its first offset, %d, and its end, %d",
			wanted, o.name(), bounds.Start, bounds.LastStableOffset)
	}
	o.Next = int64(within)
	return nil
}
