package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// This file and its neighbours with "share" in their names serve share groups. docs/internals/share-groups.md has the steps of a delivery.

// ShareFetch is a request that acknowledges records of a share group, and locks and reads further ones.
type ShareFetch struct {
	Group  string
	Holder share.Holder
	// Acks and Partitions get their results. Each has distinct partitions. The first partitions have precedence.
	Acks       []ShareAcks
	Partitions []SharePartition
	// MaxRecords and MaxBytes limit the answer. If both are positive and there are records, it has at least one.
	MaxRecords, MaxBytes int
	// Wait is how long the request waits for a record.
	Wait time.Duration
	// Reset replaces the group's setting, unless it is nil.
	Reset *share.Reset
	// Decompressed makes batches count for MaxBytes with their length after decompression.
	Decompressed bool
	// Existing makes the request fail instead of creating the group, or its first queue in the topic. Like Holder.Receipts,
	// it is for requests that have all partitions of one topic.
	Existing bool

	// The request sets Settings and Unfinished, as in [share.Acquisition].
	Settings   share.Settings
	Unfinished share.Unfinished
}

// ShareAcks are acknowledgements in one partition. The offsets of the list ascend.
type ShareAcks struct {
	Partition broker.PartitionRef
	List      []share.Ack
	// Err is why they were refused, or why their outcome is unknown. If it is set, the request skips them.
	Err error
}

// SharePartition is a partition that a [ShareFetch] reads.
type SharePartition struct {
	Ref broker.PartitionRef
	Err error
	// Locked has the offsets of the records that the holder has got. Batches has them in Kafka's format, perhaps with other records.
	Locked  []share.Range
	Batches []byte
}

// shareFetch is a [ShareFetch] in progress.
type shareFetch struct {
	*ShareFetch
	coordinator *Coordinator
	caller      *broker.Caller
	acks        *share.AckRequest // nil without acknowledgements, and once they are committed
	continues   bool              // the request must not begin the first queue of its topic

	// The partitions without an error, and their bounds before the last step.
	readable []*SharePartition
	bounds   []share.Partition
}

// ShareFetch needs the right read on the group and on each topic, and this node must lead. After an error, the holder has got no records,
// and each acknowledgement has an error unless it is committed.
func (c *Coordinator) ShareFetch(caller *broker.Caller, request *ShareFetch) error {
	f := shareFetch{ShareFetch: request, coordinator: c, caller: caller, continues: request.Existing}
	if len(f.Acks) > 0 {
		f.acks = &share.AckRequest{Group: f.Group}
	}
	err := f.run()
	if f.acks != nil {
		for i := range f.Acks {
			f.Acks[i].Err = cmp.Or(f.Acks[i].Err, err)
		}
	}
	return err
}

func (f *shareFetch) run() error {
	c := f.coordinator
	deadline := c.now().Add(f.Wait)
	if err := c.enterShare(f.caller, f.Group); err != nil {
		return err
	}
	if f.acks != nil {
		f.prepareAcks()
	}
	for {
		if err := cmp.Or(f.caller.CheckGroup(api.PermissionRead, f.Group), f.resolve()); err != nil {
			return err
		}
		a, err := f.step()
		if err != nil {
			return err
		}
		if f.Existing && !a.Exists {
			return errGroupDeleted
		}
		f.Settings = a.Settings
		f.Unfinished = a.Unfinished
		// A request that waits must not create its group or its position again, because it might then deliver all jobs a second time.
		f.Existing = f.Holder.Receipts && a.Exists
		f.continues = f.continues || f.Existing && len(a.Missing) < len(f.bounds)
		delivered := f.deliver(&a)
		for missing := range slices.Chunk(a.Missing, share.MaxQueues) { // a later request would skip the records that arrive until then
			if err = f.startQueues(missing, &a.Settings); err != nil {
				break
			}
		}
		switch {
		case delivered:
			return nil // the next request finds the error again
		case err != nil:
			return err
		case len(a.Missing) > 0 || a.Incomplete:
			continue
		}
		// Locked offsets without a record were a gap, and records may follow it. A very long gap takes several requests.
		skipped := len(a.Deliveries) > 0 && c.now().Sub(deadline) < c.limits.Timeouts.Fetch
		if !skipped && !f.await(&a, deadline.Sub(c.now())) {
			return nil
		}
	}
}

// enterShare checks that the caller may read a group, and loads the machine. Before that, a name could still mean a deleted topic.
func (c *Coordinator) enterShare(caller *broker.Caller, group string) error {
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil {
		return err
	}
	return c.broker.Error(c.runner.Load(c.limits.Stopping))
}

var errGroupDeleted = errcode.New(errcode.UnknownGroup, "the share group was deleted, or has never existed, or has lost its position in the topic")

var errManyAcks = errcode.New(errcode.InvalidRequest, "a request can acknowledge records of at most %d partitions", share.MaxQueues)

func (f *shareFetch) prepareAcks() {
	for i := range f.Acks {
		a := &f.Acks[i]
		number, err := f.caller.Resolve(api.PermissionRead, &a.Partition)
		if i >= share.MaxQueues {
			err = errManyAcks
		}
		a.Err = cmp.Or(err, a.Err)
		f.acks.Acks = append(f.acks.Acks, share.Acks{Partition: number, Holder: f.Holder.Name, List: a.List, Err: a.Err})
	}
	f.coordinator.prepareDeadLetters(f.acks, share.MaxBatchBytes)
}

// resolve finds the partitions that the caller may read, and their bounds.
func (f *shareFetch) resolve() error {
	f.readable, f.bounds = f.readable[:0], f.bounds[:0]
	if f.MaxRecords <= 0 || f.MaxBytes <= 0 {
		return nil
	}
	for i := range f.Partitions {
		p := &f.Partitions[i]
		if p.Err != nil {
			continue
		}
		number, err := f.caller.Resolve(api.PermissionRead, &p.Ref)
		if concernsNode(err) {
			return err
		}
		if err == nil && wire.ReservedTopic(p.Ref.Topic()) { // the group would find its own records there, and never come to rest
			err = errcode.New(errcode.TopicForbidden, "the internal topic %s cannot be a queue", p.Ref.Topic())
		}
		b, deleted := f.caller.Bounds(p.Ref)
		if p.Err = cmp.Or(err, deleted); p.Err == nil {
			f.readable = append(f.readable, p)
			f.bounds = append(f.bounds, share.Partition{Number: number, Start: b.Start, Stable: b.Stable, End: b.End})
		}
	}
	return nil
}

// step applies the acknowledgements and locks offsets. If it has done either, it waits until its state is committed and the newest.
func (f *shareFetch) step() (a share.Acquisition, err error) {
	c := f.coordinator
	var committed chan error
	if f.acks != nil && len(f.acks.DeadLetters) > 0 {
		defer c.broker.KeepTopics()()
	}
	err = c.runner.Begin(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change) {
		if f.acks != nil {
			change = c.acknowledgeIn(m, now, f.acks)
		}
		if planted.Bug("acknowledgement not saved") {
			change = statelog.Change{}
		}
		a = m.Shares.Acquire(now, f.Group, f.Holder, f.bounds, f.MaxRecords, &change)
		c.options.Observer.Acquired(f.Holder, a.Deliveries)
		if planted.Bug("response before commit") {
			return change
		}
		if f.acks != nil || len(a.Deliveries) > 0 {
			committed = make(chan error, 1)
			change.Responses = append(change.Responses, func(err error) { committed <- err })
		}
		return change
	})
	if committed != nil {
		err = c.scheduler.Await(context.Background(), committed) // each append and barrier ends, at the latest with the node's timeout
	}
	if err != nil {
		f.settle(a.Deliveries)
		return a, c.broker.Error(err)
	}
	for i := 0; f.acks != nil && i < len(f.Acks); i++ {
		f.Acks[i].Err = f.acks.Acks[i].Err
	}
	f.acks = nil
	return a, nil
}

// deliver reads the locked offsets, and reports whether the answer has records.
func (f *shareFetch) deliver(a *share.Acquisition) bool {
	r := shareReader{
		caller: f.caller, now: f.coordinator.now,
		committed: a.Settings.Committed, decompressed: f.Decompressed, room: min(f.MaxBytes, maxShareBytes),
	}
	records := 0
	for i := range a.Deliveries {
		d := &a.Deliveries[i]
		p := f.readable[d.Position]
		p.Batches, p.Err = r.read(p.Ref, d, f.bounds[d.Position].Until(&a.Settings))
		if planted.Bug("unread offsets dropped") {
			d.Examined = max(d.Examined, d.Locked[len(d.Locked)-1].End)
		}
		d.Start = f.coordinator.logStart(d.Partition)
		if len(d.Found) > 0 {
			p.Locked, records, p.Err = d.Found, records+share.Count(d.Found), nil // the next request finds the error again
		}
	}
	f.settle(a.Deliveries)
	f.caller.CountSent(records)
	return records > 0
}

// settle tells the machine about the locked offsets that the holder does not get.
func (f *shareFetch) settle(deliveries []share.Delivery) {
	if !slices.ContainsFunc(deliveries, func(d share.Delivery) bool { return !d.Complete() }) {
		return
	}
	c := f.coordinator
	_ = c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, _ time.Time) statelog.Change { // otherwise the locks run out
		c.options.Observer.Settled(deliveries)
		return m.Shares.Settle(f.Group, f.Holder, deliveries)
	})
}

// await waits for records, and reports whether to look for them. It does not wait if a partition has an error.
func (f *shareFetch) await(a *share.Acquisition, wait time.Duration) bool {
	if a.Freed == nil || len(f.bounds) == 0 || slices.ContainsFunc(f.Partitions, func(p SharePartition) bool { return p.Err != nil }) {
		return false
	}
	positions := make([]catalog.Position, len(f.bounds))
	for i := range f.bounds {
		positions[i] = catalog.Position{Partition: f.bounds[i].Number, Offset: f.bounds[i].Until(&a.Settings), Stable: a.Settings.Committed}
	}
	return f.caller.Await(a.Freed, wait, positions)
}

// queueSearch is a new queue whose first offset needs a search by time.
type queueSearch struct {
	partition *SharePartition
	start     share.Position
}

// searchStarts returns the position of each queue's first record that is at most this old. A failed search sets its partition's error.
func (f *shareFetch) searchStarts(searches []queueSearch, age time.Duration) (found []share.Position) {
	since := max(f.coordinator.now().Add(-age).UnixMilli(), 0)
	_ = f.caller.EachPartition(len(searches), func(i int) error { // no call returns an error
		s := &searches[i]
		s.start.Offset, _, s.partition.Err = f.caller.OffsetForTime(s.partition.Ref, since)
		return nil
	})
	for _, s := range searches {
		if s.partition.Err == nil {
			found = append(found, s.start)
		}
	}
	return found
}

// startQueues begins the queues in these positions of f.readable.
func (f *shareFetch) startQueues(missing []int, settings *share.Settings) error {
	c, reset := f.coordinator, cmp.Or(f.Reset, &settings.Reset)
	var positions []share.Position
	var searches []queueSearch
	var topic broker.Topic
	var width int32 // of the topic when the group began to read it
	for _, i := range missing {
		p, bounds := f.readable[i], &f.bounds[i]
		if topic.Name != p.Ref.Topic() {
			topic, p.Err = f.caller.Topic(p.Ref.Topic())
			var err error
			width, err = consult(c, func(m *txn.Machine, _ time.Time) int32 { return m.Shares.Width(f.Group, topic.Partitions) })
			if err != nil {
				return c.broker.Error(err)
			}
		}
		offset := bounds.Until(settings)
		switch {
		case p.Ref.Index() >= width:
			offset = 0 // all records of an added partition are jobs, so those before its log start offset have expired
		case reset.Earliest:
			offset = bounds.Start
		case reset.Age != nil && p.Err == nil:
			searches = append(searches, queueSearch{p, share.Position{Partition: bounds.Number, Width: f.widthOf(topic)}})
			continue
		}
		if p.Err == nil {
			positions = append(positions, share.Position{Partition: bounds.Number, Offset: offset, Width: f.widthOf(topic)})
		}
	}
	if len(searches) > 0 {
		positions = append(positions, f.searchStarts(searches, *reset.Age)...)
	}
	var refused error
	err := c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
		// An operator may have deleted the group, or its position in the topic, since the request's last step.
		if f.Existing && !m.Shares.Has(f.Group) || f.continues && !m.Shares.Reads(f.Group, topic.Partitions) {
			refused = errGroupDeleted
			return change, nil
		}
		change, refused = m.Shares.Start(now, f.Group, f.caller.Meter.Owner(), positions)
		return change, nil
	})
	return cmp.Or(c.broker.Error(err), refused)
}

// widthOf returns the number of a topic's partitions at the time when the group begins to read it. A request for receipts has listed
// them earlier. If the topic has grown since, the new partitions get no queue now, so they must count as added.
func (f *shareFetch) widthOf(topic broker.Topic) int32 {
	if f.Holder.Receipts {
		return int32(len(f.Partitions))
	}
	return int32(len(topic.Partitions))
}

// acknowledgeIn is [share.Machine.Acknowledge]. It leaves out the dead letters for a topic that was deleted since they were prepared,
// because a refused entry would make the runner load the machine again. The caller keeps the topics if there are letters or appends.
func (c *Coordinator) acknowledgeIn(m *txn.Machine, now time.Time, r *share.AckRequest) statelog.Change {
	r.DeadLetters = c.deliverable(m, r.Group, r.DeadLetters)
	applied := c.options.Observer.Acknowledging(r)
	defer applied()
	return m.Shares.Acknowledge(now, r)
}

// EndShareSession is [share.Machine.EndSession]. A server that stops leaves the locks alone, so that their deliveries do not count.
func (c *Coordinator) EndShareSession(group string, h share.Holder) {
	if c.limits.Stopping.Err() != nil {
		return
	}
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error { // without a machine, the locks run out
		m.Shares.EndSession(group, h)
		c.options.Observer.SessionEnded(h)
		return nil
	})
}

// deleted reports whether a partition was deleted.
func (c *Coordinator) deleted(partition uint32) bool {
	_, err := c.node.Catalog().Usage(partition)
	return errors.Is(err, catalog.ErrUnknown)
}
