package coordinator

import (
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// groupOffset is a group's committed offset and lag in one partition. For a share group, it is the start offset.
type groupOffset struct {
	api.GroupOffset
	queue *QueueState // contains GroupOffset.Queue; nil unless the group is a share group

	readable broker.Span // from the first unfinished record up to the open transaction, if any, or to the end
	blocker  blocker     // the open transaction that holds back GroupOffset.Blocked
}

// blocker is an open transaction that holds back records.
type blocker struct {
	producer int64
	age      time.Duration // 0 if there is no such transaction
	id       string        // "" if the caller may not describe it
}

func older(a, b blocker) blocker {
	if b.age > a.age {
		return b
	}
	return a
}

// position returns a number that grows whenever the group finishes a record. For a consumer group, it is the committed
// offset. A share group's start offset would stick at one slow record, so there it is the end offset minus the lag.
func (o *groupOffset) position() uint64 {
	if o.Queue != nil {
		return o.EndOffset - min(o.Lag, o.EndOffset)
	}
	return o.Offset
}

// progress holds a group's member count, and its offsets and lags in the topics that a caller may describe.
type progress struct {
	members int
	offsets []groupOffset // in no order
	topics  []string      // those with offsets or subscribers, sorted
	hidden  int           // number of offsets in topics that the caller may not describe
	partial bool          // the group has offsets in such a topic, or subscribes to one

	// deadLetterTopic is from the group's settings, even if the group is not a share group. The caller may not be
	// allowed to see it.
	deadLetterTopic string
}

// inTopic returns the part of the progress that concerns one topic, or all of it for "". It overwrites g.offsets.
func (g progress) inTopic(topic string) progress {
	if topic != "" {
		g.offsets = slices.DeleteFunc(g.offsets, func(o groupOffset) bool { return o.Topic != topic })
		g.topics = slices.DeleteFunc(g.topics, func(name string) bool { return name != topic })
		g.partial = false
	}
	return g
}

var errProgressUnknown = errcode.New(errcode.NotCoordinator, "the leader has changed while it measured the lag: retry")

// confirmedProgress returns a group's offsets and lags. It fails if the coordinator's state was not loaded, or was
// reloaded during the call, for example at a change of leader. The group would then wrongly appear to have no lag.
func (c *Coordinator) confirmedProgress(caller *broker.Caller, d *groups.Description) (progress, error) {
	// peek returns nil if no state is loaded. A reload creates a new machine, so compare the pointers before and after.
	identify := func(m *txn.Machine, _ time.Time) *txn.Machine { return m }
	machine := peek(c, identify)
	g := c.progressOf(caller, d)
	if machine == nil || peek(c, identify) != machine {
		return progress{}, errProgressUnknown
	}
	return g, nil
}

// progressOf returns a group's offsets and lags in the topics that the caller may describe. The result is empty if no
// state machine is loaded.
func (c *Coordinator) progressOf(caller *broker.Caller, d *groups.Description) (g progress) {
	caller.BeginFiltering()
	defer caller.EndFiltering()
	if d.Kind == groups.Share {
		g = c.shareGroupProgress(caller, d.Name)
	} else {
		g = c.consumerGroupProgress(caller, d.Name)
	}
	subscribed := peek(c, func(m *txn.Machine, _ time.Time) map[string]bool {
		g.members = m.Size(d.Name).Members
		g.deadLetterTopic = m.Shares.Settings(d.Name).DeadLetters.Topic
		return m.SubscribedTopics(d.Name)
	})
	g.topics = topicsOf(g.offsets)
	g.partial = g.hidden > 0
	for name := range subscribed {
		_, err := caller.Topic(name)
		if err == nil {
			g.topics = append(g.topics, name)
		}
		g.partial = g.partial || errors.Is(err, errcode.TopicForbidden)
	}
	slices.Sort(g.topics)
	g.topics = slices.Compact(g.topics)
	c.findBlockingTransactions(caller, g.offsets)
	return g
}

// consumerGroupProgress returns a group's committed offsets and lags in the partitions that the caller may describe.
func (c *Coordinator) consumerGroupProgress(caller *broker.Caller, group string) (g progress) {
	offsets := peek(c, func(m *txn.Machine, _ time.Time) map[groups.Partition]groups.Offset { return m.Offsets(group) })
	g.offsets = make([]groupOffset, 0, len(offsets))
	for p, o := range offsets {
		b, err := caller.Bounds(broker.Numbered(p.Number))
		if errors.Is(err, errcode.TopicForbidden) {
			g.hidden++
		}
		if err != nil || o.Next < 0 {
			continue
		}
		next := uint64(o.Next)
		firstUnread := min(max(next, b.Start), b.End) // deleted records do not count as lag
		readable := broker.Span{Partition: broker.Numbered(p.Number), From: firstUnread, End: b.End}
		// A group does not say which isolation level it uses, but only read_uncommitted gets past the last stable offset.
		if firstUnread <= b.LastStableOffset {
			readable.End = b.LastStableOffset
			readable.Committed = true
		}
		g.offsets = append(g.offsets, groupOffset{
			GroupOffset: api.GroupOffset{
				Topic: p.Topic, Partition: p.Index, Offset: next, Metadata: o.Metadata, EndOffset: b.End,
				Lag: b.End - firstUnread, Blocked: b.End - readable.End, Lost: b.Start - min(next, b.Start),
			},
			readable: readable,
			blocker:  blocker{producer: b.OpenProducer},
		})
	}
	return g
}

// findBlockingTransactions fills in the age and the id of the open transaction for each offset that has blocked records.
func (c *Coordinator) findBlockingTransactions(caller *broker.Caller, offsets []groupOffset) {
	var open map[int64]txn.Description
	for i := range offsets {
		o := &offsets[i]
		if o.Blocked == 0 {
			continue
		}
		if open == nil {
			open = peek(c, (*txn.Machine).OpenByProducer)
		}
		t, isOpen := open[o.blocker.producer]
		if !isOpen { // it has just ended
			continue
		}
		if caller.MayUseTransactionalID(api.PermissionDescribe, t.ID) {
			o.BlockedBy = t.ID
		}
		o.blocker = blocker{o.blocker.producer, max(t.Age, time.Millisecond), o.BlockedBy}
	}
}

func totalLag(offsets []groupOffset) (lag uint64) {
	for _, o := range offsets {
		lag += o.Lag
	}
	return lag
}

func totalPosition(offsets []groupOffset) (position uint64) {
	for i := range offsets {
		position += offsets[i].position()
	}
	return position
}
