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

// progress holds a group's state and member count, and its offsets and lags in the topics that a caller may describe.
type progress struct {
	kind    groups.Kind
	state   groups.State
	members int
	offsets []groupOffset // in no order
	topics  []string      // those with offsets or subscribers, sorted
	hidden  int           // number of offsets in topics that the caller may not describe
	partial bool          // the group has offsets in such a topic, or subscribes to one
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

// progressReader reads the progress of groups for one request. It looks up each topic and partition only once, and
// reuses its memory, so that a request about all groups is cheap. A progress is therefore valid only until the next one
// is read.
type progressReader struct {
	c      *Coordinator
	caller *broker.Caller

	byTopic     map[string]partitionBounds
	byPartition map[uint32]*knownBounds
	open        map[int64]txn.Description // the open transactions by producer; nil until one blocks a partition

	committed []committedOffset
	last      progress
}

// knownBounds is the result of looking up a partition.
type knownBounds struct {
	broker.Bounds
	err error
}

type committedOffset struct {
	groups.Partition
	groups.Offset
}

func (c *Coordinator) newProgressReader(caller *broker.Caller) *progressReader {
	return &progressReader{
		c: c, caller: caller, byTopic: map[string]partitionBounds{}, byPartition: map[uint32]*knownBounds{},
	}
}

var errProgressUnknown = errcode.New(errcode.NotCoordinator, "the leader has changed while it measured the lag: retry")

// confirmed calls read, which reads the progress of groups. It fails if the coordinator's state was not loaded, or was
// reloaded during the call, for example at a change of leader. A group would then wrongly appear to have no lag.
func (r *progressReader) confirmed(read func()) error {
	// peek returns nil if no state is loaded. A reload creates a new machine, so compare the pointers before and after.
	identify := func(m *txn.Machine, _ time.Time) *txn.Machine { return m }
	machine := peek(r.c, identify)
	read()
	if machine == nil || peek(r.c, identify) != machine {
		return errProgressUnknown
	}
	return nil
}

// read returns a group's offsets and lags in the topics that the caller may describe. The result is empty if no state
// machine is loaded.
func (r *progressReader) read(group string) (g progress) {
	r.caller.BeginFiltering()
	defer r.caller.EndFiltering()
	var d groups.Description
	var members int
	r.committed = r.committed[:0]
	subscribed := peek(r.c, func(m *txn.Machine, _ time.Time) map[string]bool {
		d = m.Overview(group)
		members = m.Size(group).Members
		for p, o := range m.Offsets(group) {
			r.committed = append(r.committed, committedOffset{p, o})
		}
		return m.SubscribedTopics(group)
	})
	if d.Kind == groups.Share {
		g = r.c.shareGroupProgress(r.caller, group)
	} else {
		g = r.consumerGroupProgress()
	}
	g.kind, g.state, g.members = d.Kind, d.State, members
	g.topics = appendTopics(r.last.topics[:0], g.offsets)
	g.partial = g.hidden > 0
	for name := range subscribed {
		_, err := r.caller.Topic(name)
		if err == nil {
			g.topics = append(g.topics, name)
		}
		g.partial = g.partial || errors.Is(err, errcode.TopicForbidden)
	}
	slices.Sort(g.topics)
	g.topics = slices.Compact(g.topics)
	r.findBlockingTransactions(g.offsets)
	r.last = g
	return g
}

// deadLetterTopic returns that setting of a group, even if it is not a share group. The caller may not be allowed to
// see it.
func (c *Coordinator) deadLetterTopic(group string) string {
	return peek(c, func(m *txn.Machine, _ time.Time) string { return m.Shares.Settings(group).DeadLetters.Topic })
}

// bounds returns the offsets of a partition in which a group has committed next. It looks the partition up again if the
// group may have read records that arrived after the last time, so that the group does not seem to be beyond the end.
func (r *progressReader) bounds(partition uint32, next int64) *knownBounds {
	b := r.byPartition[partition]
	if b == nil {
		b = new(knownBounds)
		r.byPartition[partition] = b
	} else if b.err != nil || next <= int64(b.LastStableOffset) {
		return b
	}
	b.Bounds, b.err = r.caller.Bounds(broker.Numbered(partition))
	return b
}

// consumerGroupProgress returns r.committed with the lags, in the partitions that the caller may describe.
func (r *progressReader) consumerGroupProgress() (g progress) {
	g.offsets = slices.Grow(r.last.offsets[:0], len(r.committed))
	for i := range r.committed {
		p, o := &r.committed[i].Partition, &r.committed[i].Offset
		b := r.bounds(p.Number, o.Next)
		if errors.Is(b.err, errcode.TopicForbidden) {
			g.hidden++
		}
		if b.err != nil || o.Next < 0 {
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
func (r *progressReader) findBlockingTransactions(offsets []groupOffset) {
	for i := range offsets {
		o := &offsets[i]
		if o.Blocked == 0 {
			continue
		}
		if r.open == nil {
			r.open = peek(r.c, (*txn.Machine).OpenByProducer)
		}
		t, isOpen := r.open[o.blocker.producer]
		if !isOpen { // it has just begun or ended
			continue
		}
		if r.caller.MayUseTransactionalID(api.PermissionDescribe, t.ID) {
			o.BlockedBy = t.ID
		}
		o.blocker = blocker{o.blocker.producer, max(t.Age, time.Millisecond), o.BlockedBy}
	}
}

func totalLag(offsets []groupOffset) (lag uint64) {
	for i := range offsets {
		lag += offsets[i].Lag
	}
	return lag
}

func totalPosition(offsets []groupOffset) (position uint64) {
	for i := range offsets {
		position += offsets[i].position()
	}
	return position
}
