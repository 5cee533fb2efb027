package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/txn"
)

// The files share_*.go serve share groups (KIP-932). A queue is a group's delivery state in one partition, which Kafka
// calls a share-partition. docs/internals/share-groups.md describes the steps of a delivery.

// ShareFetch is a request that acknowledges records of a share group, and locks and reads further ones.
type ShareFetch struct {
	Group  string
	Holder share.Holder
	// Acks and Partitions also receive the results. Neither may list a partition twice.
	Acks       []ShareAcks
	Partitions []SharePartition
	// MaxRecords and MaxBytes limit the response. If both are positive and records are available, it has at least one.
	MaxRecords, MaxBytes int
	// Wait is how long the request waits for a record.
	Wait time.Duration
	// Reset, if not nil, overrides the group's share.auto.offset.reset.
	Reset *share.Reset
	// Decompressed makes batches count for MaxBytes with their length after decompression.
	Decompressed bool
	// If MustExist is true, the request fails unless the group has read the topic before. Both MustExist and
	// Holder.IsHTTPWorker require that Partitions lists all partitions of a single topic.
	MustExist bool

	// Settings and Unfinished are results: the group's settings, and the counts of its locked and delayed records.
	Settings   share.Settings
	Unfinished share.Unfinished
}

// ShareAcks holds a share consumer's acknowledgements for one partition, in ascending order of offset.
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
	// Locked holds the offsets that the consumer has acquired. Batches holds their records in Kafka's format, and may
	// contain other records too.
	Locked  []share.Range
	Batches []byte
}

// shareFetch is a [ShareFetch] in progress.
type shareFetch struct {
	*ShareFetch
	coordinator       *Coordinator
	caller            *broker.Caller
	pendingAcks       *share.AckRequest // nil without acknowledgements, and once they are committed
	requireTopicState bool              // the group must already have delivery state for the topic

	// The partitions without an error, and their start and end offsets as of the last call of resolve.
	readable []*SharePartition
	bounds   []share.Partition
}

// ShareFetch applies the request's acknowledgements, and then acquires and reads records. It works only on the leader,
// and requires read permission on the group and on each topic. If it returns an error, no records were delivered, and
// Err is set for each acknowledgement that is not known to be committed.
func (c *Coordinator) ShareFetch(caller *broker.Caller, request *ShareFetch) error {
	f := shareFetch{ShareFetch: request, coordinator: c, caller: caller, requireTopicState: request.MustExist}
	if len(f.Acks) > 0 {
		f.pendingAcks = &share.AckRequest{Group: f.Group}
	}
	err := f.run()
	// run clears f.pendingAcks once the acknowledgements are committed.
	if f.pendingAcks != nil {
		for i := range f.Acks {
			f.Acks[i].Err = cmp.Or(f.Acks[i].Err, err)
		}
	}
	return err
}

// run executes the request. It repeats acquiring, reading and waiting until it has records or the wait time is over.
func (f *shareFetch) run() error {
	c := f.coordinator
	deadline := c.now().Add(f.Wait)
	if err := c.beginShareRequest(f.caller, f.Group); err != nil {
		return err
	}
	if f.pendingAcks != nil {
		f.prepareAcks()
	}
	for {
		if err := cmp.Or(c.checkWorker(f.caller, f.Group), f.resolve()); err != nil {
			return err
		}
		acquired, err := f.ackAndAcquire()
		if err != nil {
			return err
		}
		if f.MustExist && !acquired.Exists {
			return errGroupDeleted
		}
		f.Settings = acquired.Settings
		f.Unfinished = acquired.Unfinished
		f.forbidRecreation(&acquired)
		delivered := f.deliver(&acquired)
		learnedKeys := f.readKeys(acquired.KeyReads)
		err = f.initMissingPartitions(&acquired)
		switch {
		case delivered:
			return nil // send the records despite err, which the next request will get again
		case err != nil:
			return err
		case len(acquired.Missing) > 0 || acquired.Incomplete:
			continue
		}
		// If offsets were locked but none had a record, as after compaction, records may follow. So try again without
		// waiting, unless the request is long overdue. The same goes for keys that were read.
		inGap := len(acquired.Deliveries) > 0
		if (inGap || learnedKeys) && c.now().Sub(deadline) < c.limits.Timeouts.Fetch {
			continue
		}
		if len(acquired.KeyReads) > 0 {
			f.Unfinished.Blocked = 0 // that is not known yet
		}
		for _, d := range acquired.Deliveries { // an HTTP worker must not take the queue for finished
			f.Unfinished.Delayed += share.Count(d.Locked)
		}
		if !f.await(&acquired, deadline.Sub(c.now())) {
			return nil
		}
	}
}

// forbidRecreation makes an HTTP worker's long poll fail if an operator deletes the share group, or its delivery state
// for the topic, during the wait. If the fetch recreated them instead, all jobs might be delivered again.
func (f *shareFetch) forbidRecreation(current *share.Acquisition) {
	f.MustExist = f.Holder.IsHTTPWorker && current.Exists
	somePartitionHasState := len(current.Missing) < len(f.bounds)
	if f.MustExist && somePartitionHasState {
		f.requireTopicState = true
	}
}

// initMissingPartitions sets the start offsets of all requested partitions that the share group has never read. If a
// later request did that, the group would skip the records that arrive in between.
func (f *shareFetch) initMissingPartitions(a *share.Acquisition) error {
	for missing := range slices.Chunk(a.Missing, share.MaxQueues) {
		if err := f.initPartitions(missing, &a.Settings); err != nil {
			return err
		}
	}
	return nil
}

// beginShareRequest checks that the caller may work in a share group, and loads the state machine.
// Topics must be looked up after the load, because until then a name could still refer to a deleted topic.
func (c *Coordinator) beginShareRequest(caller *broker.Caller, group string) error {
	if err := c.checkWorker(caller, group); err != nil {
		return err
	}
	return c.broker.Error(c.runner.Load(c.limits.Stopping))
}

// checkWorker checks for read permission on a share group, and for write permission on its dead-letter topic. A worker
// can put any record that it receives into that topic, by rejecting the record or just by letting its lock expire.
// A reset or a redrive needs the same permissions, because jobs that fail again get another dead letter.
func (c *Coordinator) checkWorker(caller *broker.Caller, group string) error {
	caller.Meter.Timer.NoteGroup(group)
	if err := caller.CheckGroup(api.PermissionRead, group); err != nil || caller.Administrator() {
		return err
	}
	if err := c.runner.Load(c.limits.Stopping); err != nil {
		return c.broker.Error(err)
	}
	topic, err := tryPeek(c, func(m *txn.Machine, _ time.Time) string {
		return m.Shares.Settings(group).DeadLetters.Topic
	})
	if err != nil || topic == "" {
		return c.broker.Error(err)
	}
	if err := caller.CheckTopic(api.PermissionWrite, topic); err != nil {
		return errcode.New(errcode.GroupForbidden,
			"%v; group %.100q writes its dead letters to that topic", err, group)
	}
	return nil
}

var errGroupDeleted = errcode.New(errcode.UnknownGroup,
	"the share group was deleted, or has never existed, or has lost its position in the topic")

var errManyAcks = errcode.New(errcode.InvalidRequest,
	"a request can acknowledge records of at most %d partitions", share.MaxQueues)

// prepareAcks checks the partitions of the request's acknowledgements, converts the acknowledgements for the state
// machine, and builds the dead letters that they will cause.
func (f *shareFetch) prepareAcks() {
	for i := range f.Acks {
		a := &f.Acks[i]
		number, err := f.caller.Resolve(api.PermissionRead, &a.Partition)
		if i >= share.MaxQueues {
			err = errManyAcks
		}
		a.Err = cmp.Or(err, a.Err)
		acks := share.Acks{Partition: number, Holder: f.Holder.Name, List: a.List, Err: a.Err}
		f.pendingAcks.Acks = append(f.pendingAcks.Acks, acks)
	}
	f.coordinator.prepareDeadLetters(f.pendingAcks, share.MaxBatchBytes)
}

// resolve sets f.readable to the requested partitions that the caller may read, and f.bounds to their current start and
// end offsets. It sets Err for the other partitions.
func (f *shareFetch) resolve() error {
	f.readable, f.bounds = f.readable[:0], f.bounds[:0]
	// A request that only acknowledges reads no partitions.
	if f.MaxRecords <= 0 || f.MaxBytes <= 0 {
		return nil
	}
	if err := f.caller.Rates().CheckRead(); err != nil {
		if f.Holder.IsHTTPWorker {
			return err
		}
		return nil // a Kafka client gets no records, but its acknowledgements are applied
	}
	for i := range f.Partitions {
		p := &f.Partitions[i]
		if p.Err != nil {
			continue
		}
		number, err := f.caller.Resolve(api.PermissionRead, &p.Ref)
		if isNodeError(err) {
			return err
		}
		// In a reserved topic, the group would read its own state records, and each acknowledgement would add another.
		if err == nil && wire.ReservedTopic(p.Ref.Topic()) {
			err = errcode.New(errcode.TopicForbidden, "the internal topic %s cannot be a queue", p.Ref.Topic())
		}
		if target, isSchedule := strings.CutSuffix(p.Ref.Topic(), api.ScheduleSuffix); err == nil && isSchedule {
			err = errcode.New(errcode.InvalidTopic, "a schedule topic has records that are not due yet: work on %s", target)
		}
		b, boundsErr := f.caller.Bounds(p.Ref)
		if p.Err = cmp.Or(err, boundsErr); p.Err != nil {
			continue
		}
		bounds := share.Partition{Number: number, Start: b.Start, Stable: b.LastStableOffset, End: b.End}
		f.readable = append(f.readable, p)
		f.bounds = append(f.bounds, bounds)
	}
	return nil
}

// ackAndAcquire applies a share fetch's acknowledgements, and locks further offsets for it, in one log entry. If it has
// done either, it waits until the entry is committed and this node has confirmed that it is still the leader.
func (f *shareFetch) ackAndAcquire() (a share.Acquisition, err error) {
	c := f.coordinator
	var committed chan error
	if f.pendingAcks != nil && len(f.pendingAcks.DeadLetters) > 0 {
		allowDeletions := c.broker.BlockTopicDeletions() // the dead-letter topic must exist until the append is done
		defer allowDeletions()
	}
	// Begin runs the callback with the state machine locked, and starts to append the change that it returns.
	// planted.Bug is true only in test builds that inject a deliberate bug.
	err = c.runner.Begin(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change) {
		if f.pendingAcks != nil {
			change = c.applyAcks(m, now, f.pendingAcks)
		}
		if planted.Bug("acknowledgement not saved") {
			change = statelog.Change{}
		}
		a = m.Shares.Acquire(now, f.Group, f.Holder, f.bounds, f.MaxRecords, &change)
		c.options.Observer.Acquired(f.Holder, a.Deliveries)
		if planted.Bug("response before commit") {
			return change
		}
		if f.pendingAcks != nil || len(a.Deliveries) > 0 {
			committed = make(chan error, 1)
			change.Responses = append(change.Responses, func(err error) { committed <- err })
		}
		return change
	})
	if committed != nil {
		// No deadline is needed: each append and each read index completes within the node's own timeout.
		wait := f.caller.Meter.Timer.Begin(slow.Commit)
		err = c.scheduler.Await(context.Background(), committed)
		wait.End()
	}
	if err != nil {
		f.unlockUndelivered(a.Deliveries)
		return a, c.broker.Error(err)
	}
	if f.pendingAcks != nil {
		for i := range f.Acks {
			f.Acks[i].Err = f.pendingAcks.Acks[i].Err
		}
		f.pendingAcks = nil // the next round must not repeat them
	}
	return a, nil
}

// deliver reads the records at the acquired offsets into the response, and reports whether it has found any.
func (f *shareFetch) deliver(a *share.Acquisition) bool {
	r := shareReader{
		caller:       f.caller,
		now:          f.coordinator.now,
		committed:    a.Settings.ReadCommitted,
		decompressed: f.Decompressed,
		bytesLeft:    min(f.MaxBytes, maxShareBytes),
	}
	records := 0
	for i := range a.Deliveries {
		d := &a.Deliveries[i] // the offsets that this fetch has locked in one partition
		p := f.readable[d.Position]
		endOffset := f.bounds[d.Position].ReadableEnd(&a.Settings)
		p.Batches, p.Err = r.read(p.Ref, d, endOffset) // sets d.Found to the locked offsets that have a record
		// This deliberate bug exists only in test builds.
		if planted.Bug("unread offsets dropped") {
			d.ReadUpTo = max(d.ReadUpTo, d.Locked[len(d.Locked)-1].End)
		}
		d.LogStart = f.coordinator.logStart(d.Partition)
		if len(d.Found) > 0 {
			p.Locked = d.Found
			records += share.Count(d.Found)
			p.Err = nil // deliver what was read; the next request runs into the error again
		}
	}
	f.unlockUndelivered(a.Deliveries)
	f.caller.CountSent(records)
	return records > 0
}

// unlockUndelivered runs after a share fetch has locked offsets and read their records. It gives back the locked
// offsets that the fetch will not deliver, because they have no record or were not read.
func (f *shareFetch) unlockUndelivered(deliveries []share.Delivery) {
	if !slices.ContainsFunc(deliveries, func(d share.Delivery) bool { return !d.Complete() }) {
		return
	}
	c := f.coordinator
	// If this fails, the locks time out instead.
	_ = c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, _ time.Time) statelog.Change {
		c.options.Observer.Settled(deliveries)
		return m.Shares.Settle(f.Group, f.Holder, deliveries)
	})
}

// await waits for at most maxWait until records are appended or released, and reports whether the share fetch should
// try again. It returns false at once if a partition has an error.
func (f *shareFetch) await(a *share.Acquisition, maxWait time.Duration) bool {
	hasError := func(p SharePartition) bool { return p.Err != nil }
	// a.Freed is a context that is canceled when records are released. It is nil if there is nothing to wait for.
	if a.Freed == nil || len(f.bounds) == 0 || slices.ContainsFunc(f.Partitions, hasError) {
		return false
	}
	positions := make([]catalog.Position, len(f.bounds))
	for i := range f.bounds {
		positions[i] = catalog.Position{
			Partition:     f.bounds[i].Number,
			Offset:        f.bounds[i].ReadableEnd(&a.Settings),
			ReadCommitted: a.Settings.ReadCommitted,
		}
	}
	return f.caller.Await(a.Freed, maxWait, positions)
}

// startOffsetSearch is a partition in which a share group's start offset must be looked up by timestamp, because
// share.auto.offset.reset is by_duration.
type startOffsetSearch struct {
	partition *SharePartition
	start     share.Position
}

// searchStarts returns, for each partition, the offset of the first record that is no older than age. If a lookup
// fails, it omits the partition and sets its Err.
func (f *shareFetch) searchStarts(searches []startOffsetSearch, age time.Duration) (found []share.Position) {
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

// initPartitions initializes the group's delivery state for partitions that the group has never read, at the offsets
// that share.auto.offset.reset selects. missing holds indexes into f.readable.
func (f *shareFetch) initPartitions(missing []int, settings *share.Settings) error {
	c := f.coordinator
	reset := cmp.Or(f.Reset, settings.ResetFor(f.Holder))
	var positions []share.Position
	var searches []startOffsetSearch
	var topic broker.Topic
	var initialCount int32 // the topic's partition count when the group began to read it
	for _, i := range missing {
		p, bounds := f.readable[i], &f.bounds[i]
		if topic.Name != p.Ref.Topic() {
			topic, p.Err = f.caller.Topic(p.Ref.Topic())
			var err error
			initialCount, err = tryPeek(c, func(m *txn.Machine, _ time.Time) int32 {
				return m.Shares.InitialPartitionCount(f.Group, topic.Partitions)
			})
			if err != nil {
				return c.broker.Error(err)
			}
		}
		if p.Err != nil {
			continue
		}
		start := share.Position{Partition: bounds.Number, PartitionCount: f.partitionCount(topic)}
		switch {
		case p.Ref.Index() >= initialCount:
			// The partition was added after the group began to read the topic, so the group must not skip any record.
			start.Offset = 0 // records below the log start offset are then reported as expired
		case reset.Earliest:
			start.Offset = bounds.Start
		case reset.Age != nil: // "by_duration": the searches by timestamp run together after the loop
			searches = append(searches, startOffsetSearch{p, start})
			continue
		default: // "latest"
			start.Offset = bounds.ReadableEnd(settings)
		}
		positions = append(positions, start)
	}
	if len(searches) > 0 {
		positions = append(positions, f.searchStarts(searches, *reset.Age)...)
	}
	return f.commitStartOffsets(topic, positions)
}

// commitStartOffsets stores the offsets at which a share group begins to read partitions. It fails if the request
// relies on the group, or on its delivery state for topic, and an operator has deleted that in the meantime.
func (f *shareFetch) commitStartOffsets(topic broker.Topic, positions []share.Position) error {
	c := f.coordinator
	var refused error
	defer f.caller.Meter.Timer.Begin(slow.Commit).End()
	err := c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
		groupDeleted := f.MustExist && !m.Shares.Has(f.Group)
		if groupDeleted || (f.requireTopicState && !m.Shares.Reads(f.Group, topic.Partitions)) {
			refused = errGroupDeleted
			return change, nil
		}
		change, refused = m.Shares.Start(now, f.Group, f.caller.Meter.Owner(), positions)
		return change, nil
	})
	return cmp.Or(c.broker.Error(err), refused)
}

// partitionCount returns the partition count that a share group saves when it first reads a topic. If it saves 4 and
// later finds a fifth partition, it knows that this one is new, and reads it from offset 0.
func (f *shareFetch) partitionCount(topic broker.Topic) int32 {
	if f.Holder.IsHTTPWorker {
		// The request comes from an HTTP worker. It sets start offsets only in the partitions that existed when it
		// began, so a partition that was added since must count as new.
		return int32(len(f.Partitions))
	}
	return int32(len(topic.Partitions))
}

// applyAcks applies a share consumer's acknowledgements to the locked state machine m. If r has dead
// letters or appends, the caller must block topic deletions with [broker.Broker.BlockTopicDeletions].
func (c *Coordinator) applyAcks(m *txn.Machine, now time.Time, r *share.AckRequest) statelog.Change {
	// Discard dead letters whose topic was deleted after they were built. Their append would fail, and the coordinator
	// would then have to reload m from the log.
	r.DeadLetters = c.deliverable(m, r.Group, r.DeadLetters)
	// The observer is the simulator's hook. It is called before and after the change.
	applied := c.options.Observer.Acknowledging(r)
	defer applied()
	return m.Shares.Acknowledge(now, r)
}

// EndShareSession releases the record locks of a share session that has ended, which counts as a failed delivery. It
// does nothing while the server is stopping, so that a shutdown does not use up delivery attempts.
func (c *Coordinator) EndShareSession(group string, h share.Holder) {
	if c.limits.Stopping.Err() != nil {
		return
	}
	_ = c.runner.Peek(func(m *txn.Machine, _ time.Time) error { // if this fails, the locks time out instead
		m.Shares.EndSession(group, h)
		c.options.Observer.SessionEnded(h)
		return nil
	})
}

// deleted reports whether a partition was deleted, even if that can still be undone.
func (c *Coordinator) deleted(partition uint32) bool {
	_, err := c.node.Catalog().Visible().Usage(partition)
	return errors.Is(err, catalog.ErrUnknown)
}
