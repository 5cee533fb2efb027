package coordinator

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// This file serves HTTP workers, which consume from a share group without being members and without a share session.
// They acknowledge each record with a token, its receipt. Any node accepts the requests and forwards them to the
// leader.

const (
	// receivePoll is how often a follower asks the leader for records again during a worker's long poll. The follower
	// notices appends by itself, but not that a locked record was released.
	receivePoll = 250 * time.Millisecond
	// sharePartitionMemory is the memory, in bytes, for a partition of a request that waits for records.
	sharePartitionMemory = 256
)

// The internal operations with which a node forwards an HTTP worker's requests to the leader.
var (
	receiveJobs     = api.Op[Receive, Received]{Name: "queue.receive", OnLeader: true}
	acknowledgeJobs = api.Op[Acknowledgement, Acknowledged]{Name: "queue.acknowledge", OnLeader: true}
)

// handleQueues registers the operations with which HTTP workers receive and acknowledge records of a share group.
func (c *Coordinator) handleQueues() {
	broker.Handle(c.broker, receiveJobs, c.receive)
	broker.Handle(c.broker, acknowledgeJobs, c.acknowledge)
}

// Receive is an HTTP worker's request to acquire records through a share group, from any partition of a topic.
type Receive struct {
	Group, Topic string
	MaxRecords   int
	// Reset, if not nil, overrides the group's share.auto.offset.reset. If Existing is true, the request fails unless
	// the group has read the topic before.
	Reset    *share.Reset
	Existing bool
	// Wait is how long the request waits for a record. A follower does not send it to the leader, but waits itself.
	Wait time.Duration `json:"-"`
}

// Received is the response to a [Receive] request: the records that are now locked for the worker.
type Received struct {
	// Holder is a random name for the owner of the locks, which the worker needs to acknowledge the records. Lock is
	// how long the locks last.
	Holder     string
	Lock       time.Duration
	Partitions []ReceivedPartition
	// DeliveryLimit and Backoff are the group's settings. Backoff is the delay after a first failure.
	DeliveryLimit int
	Backoff       time.Duration
	// Unfinished counts the group's locked and delayed records. It is set only if Partitions is empty.
	Unfinished share.Unfinished
}

// ReceivedPartition holds the records that an HTTP worker has acquired in one partition.
type ReceivedPartition struct {
	Number  uint32        // identifies the partition in the whole cluster
	Index   int32         // within the topic
	Locked  []share.Range // the acquired offsets
	Batches []byte        // in Kafka's format; may contain other records too
}

// Records calls visit with each acquired record and its delivery count. The record is valid only during that call. The
// memory for decompression is charged to caller.
func (p *ReceivedPartition) Records(caller *broker.Caller, visit func(rec *batch.Record, deliveries int)) error {
	defer caller.Meter.FreeBatch()
	var rec batch.Record
	// The batches may also contain records that were not acquired. locked lists the acquired offset ranges in order, so
	// walk through both together, and skip the records outside these ranges.
	locked := p.Locked
	for rest := p.Batches; len(rest) > 0; {
		b, after, err := batch.ParseFrame(rest)
		if err != nil {
			return err
		}
		records, err := caller.OpenBatch(&b)
		if err != nil {
			return err
		}
		for len(locked) > 0 {
			var more bool
			if more, err = records.Next(&rec); !more {
				break
			}
			if rec.Offset < locked[0].First {
				continue
			}
			visit(&rec, locked[0].Deliveries)
			if rec.Offset+1 == locked[0].End {
				locked = locked[1:]
			}
		}
		if err != nil {
			return err
		}
		rest = after
	}
	return nil
}

// Receive locks and returns records for an HTTP worker, and creates the share group if necessary. It works on any node,
// and requires read permission on the group and on the topic.
func (c *Coordinator) Receive(caller *broker.Caller, r Receive) (Received, error) {
	// On the leader, the first call does all the waiting. A follower waits here, and asks the leader again when it sees
	// an append, or after receivePoll.
	deadline := c.now().Add(r.Wait)
	for {
		isLeader := caller.Leads()
		ends := c.endsOf(r.Topic)
		got, err := broker.Call(caller, receiveJobs, r)
		if err != nil || len(got.Partitions) > 0 || isLeader || deadline.Sub(c.now()) <= 0 {
			return got, err
		}
		// Do not recreate the group if it is deleted during the wait.
		r.Existing = true
		poll, cancel := context.WithTimeout(context.Background(), receivePoll)
		again := caller.Await(poll, deadline.Sub(c.now()), ends)
		cancel()
		if !again {
			return got, nil
		}
		r.Wait = deadline.Sub(c.now())
	}
}

// endsOf returns the end offsets of a topic's partitions, so that a follower can wait for new records. On the leader,
// it returns nil.
func (c *Coordinator) endsOf(topic string) (ends []catalog.Position) {
	if isLeader := c.node.Term() != 0; isLeader {
		return nil
	}
	t, _ := c.node.Catalog().Lookup(topic)
	for _, number := range t.Partitions {
		u, _ := c.node.Catalog().Visible().Usage(number) // it is empty if the topic was just deleted
		ends = append(ends, catalog.Position{Partition: number, Offset: u.End})
	}
	return ends
}

// receive runs on the leader, and serves an HTTP worker's request as a share fetch of all partitions of the topic.
func (c *Coordinator) receive(caller *broker.Caller, r Receive) (got Received, err error) {
	if err := cmp.Or(caller.CheckTopic(api.PermissionRead, r.Topic), c.beginShareRequest(caller, r.Group)); err != nil {
		return got, err
	}
	t, err := caller.FindTopic(r.Topic)
	if err = cmp.Or(err, caller.Meter.Take(len(t.Partitions)*sharePartitionMemory)); err != nil {
		return got, err
	}
	// With r.Existing, the group must have read the topic before.
	gone, err := tryPeek(c, func(m *txn.Machine, _ time.Time) bool {
		return r.Existing && !m.Shares.Reads(r.Group, t.Partitions)
	})
	if err != nil {
		return got, c.broker.Error(err)
	}
	if gone {
		return got, errcode.New(errcode.UnknownGroup,
			"the share group was deleted, or has no position in topic %q, which may have been created again", r.Topic)
	}
	f := ShareFetch{
		Group:        r.Group,
		Holder:       share.Holder{Name: rand.Text(), IsHTTPWorker: true},
		MaxRecords:   r.MaxRecords,
		MaxBytes:     maxShareBytes,
		Wait:         r.Wait,
		Reset:        r.Reset,
		MustExist:    r.Existing,
		Decompressed: true,
	}
	// A deliberate bug, enabled only to test the simulator.
	if planted.Bug("receipts not durable") {
		f.Holder.IsHTTPWorker = false
	}
	for i := range t.Partitions {
		f.Partitions = append(f.Partitions, SharePartition{Ref: t.Partition(i)})
	}
	err = c.ShareFetch(caller, &f)
	// The fetch would have created a missing group, so the name must belong to a group of another type.
	if errors.Is(err, errcode.UnknownGroup) && !f.MustExist {
		return got, errcode.New(errcode.InvalidGroup,
			"group %.250q is not a share group: delete it, or use another name", r.Group)
	}
	return f.workerResponse(err)
}

// workerResponse converts a share fetch that has finished with err to the response for an HTTP worker. It returns an
// error only if no records were locked.
func (f *ShareFetch) workerResponse(err error) (Received, error) {
	got := Received{
		Holder:        f.Holder.Name,
		Lock:          f.Settings.LockDuration,
		DeliveryLimit: f.Settings.LimitFor(f.Holder),
		Backoff:       f.Settings.Backoff.First,
	}
	for _, p := range f.Partitions {
		err = cmp.Or(err, p.Err)
		if len(p.Locked) > 0 {
			received := ReceivedPartition{p.Ref.Number(), p.Ref.Index(), p.Locked, p.Batches}
			got.Partitions = append(got.Partitions, received)
		}
	}
	if len(got.Partitions) > 0 {
		return got, nil // deliver the locked records; if a partition has failed, the next request reports that
	}
	got.Unfinished = f.Unfinished
	return got, err
}

// Receipt identifies one delivery of a record to an HTTP worker. The worker presents it to acknowledge the record.
type Receipt struct {
	Holder    string // the random name under which the record is locked
	Partition uint32 // the cluster-wide partition number
	Offset    uint64
}

// Acknowledgement is an HTTP worker's request to acknowledge up to [share.MaxQueues] records of a share group, and
// optionally to append new records in the same atomic step.
type Acknowledgement struct {
	Group    string
	Outcomes []ReceiptOutcome
	// Delay, if not nil, overrides the group's retry backoff for all released and postponed records.
	Delay *time.Duration
	// Appends must be for distinct partitions, and must not have a producer id.
	Appends []Batch
}

// Batch is a record batch together with the number of the partition to which it is to be appended.
type Batch = statelog.Batch

// ReceiptOutcome is an HTTP worker's decision about one delivered record, such as to accept or to release it.
type ReceiptOutcome struct {
	Receipt
	Outcome share.Outcome
}

// Acknowledged is the result of an [Acknowledgement], with which an HTTP worker acknowledges records of a share group
// and can append batches in the same step.
type Acknowledged struct {
	// Invalid has the positions, in the request, of the records whose locks have ended. If there are any, nothing was
	// applied.
	Invalid []int
	// Offsets has the first offset of each appended batch. Lock is the duration of the renewed locks.
	Offsets []uint64
	Lock    time.Duration
}

// Acknowledge applies an HTTP worker's acknowledgements, and atomically appends any new records that the worker sends
// with them. It requires read permission on the group and on the topics of the acknowledged records, and write
// permission on the topics of the new records.
func (c *Coordinator) Acknowledge(caller *broker.Caller, a Acknowledgement) (Acknowledged, error) {
	if err := a.check(); err != nil {
		return Acknowledged{}, err
	}
	return broker.Call(caller, acknowledgeJobs, a)
}

// check rejects a request that is empty, too large or contradictory, without looking at the state of the group.
func (a *Acknowledgement) check() error {
	seen := map[Receipt]bool{}
	for _, o := range a.Outcomes {
		if o.Outcome < share.Accept || o.Outcome > share.Postpone { // a newer follower has forwarded it
			return errcode.New(errcode.InvalidAcknowledgement,
				"the leader does not know outcome %d: upgrade all nodes", o.Outcome)
		}
		seen[o.Receipt] = true
	}
	endsLock := func(o ReceiptOutcome) bool { return o.Outcome != share.Renew }
	switch {
	case len(a.Outcomes) == 0:
		return errcode.New(errcode.InvalidAcknowledgement,
			"the request needs a receipt to accept, release, postpone, reject or renew")
	case len(a.Outcomes) > share.MaxQueues:
		return errcode.New(errcode.TooLarge, "a request can have at most %d receipts", share.MaxQueues)
	case len(seen) < len(a.Outcomes):
		return errcode.New(errcode.InvalidAcknowledgement, "the request has a receipt twice")
	case a.appendBytes() > share.MaxBatchBytes:
		return errcode.New(errcode.TooLarge,
			"the appends of an acknowledgement can have at most %d bytes in the log", share.MaxBatchBytes)
	case len(a.Appends) > 0 && !slices.ContainsFunc(a.Outcomes, endsLock):
		return errcode.New(errcode.InvalidAcknowledgement,
			"appends need a receipt to accept, release, postpone or reject, so that they happen only once")
	}
	return nil
}

func (a *Acknowledgement) appendBytes() (n int) {
	for _, b := range a.Appends {
		n += len(b.Body)
	}
	return n
}

// acknowledge runs on the leader, and commits an HTTP worker's acknowledgements, appends and dead letters in one entry.
func (c *Coordinator) acknowledge(caller *broker.Caller, a Acknowledgement) (result Acknowledged, err error) {
	if err := c.beginShareRequest(caller, a.Group); err != nil {
		return result, err
	}
	if err := caller.Rates().ChargeAppend(a.appendBytes()); err != nil {
		return result, err
	}
	defer caller.ReleaseStorage()
	r, err := c.checkAcknowledgement(caller, &a)
	if err != nil {
		return result, err
	}
	c.prepareDeadLetters(r, share.MaxBatchBytes-a.appendBytes())
	if len(r.Appends)+len(r.DeadLetters) > 0 {
		allowDeletions := c.broker.BlockTopicDeletions() // the topics must exist until the batches are appended
		defer allowDeletions()
	}
	var refused error
	defer caller.Meter.Timer.Begin(slow.Commit).End()
	err = c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (change statelog.Change, _ error) {
		if slices.ContainsFunc(r.Appends, func(b *statelog.Batch) bool { return c.deleted(b.Partition) }) {
			refused = errcode.New(errcode.UnknownTopic, "a topic of the appends was deleted")
			return change, nil
		}
		result.Lock = m.Shares.Settings(a.Group).LockDuration
		return c.applyAcks(m, now, r), nil
	})
	if err = cmp.Or(err, refused); err != nil {
		return result, c.broker.Error(fmt.Errorf("acknowledge: %w", err))
	}
	for i := range r.Acks {
		if r.Acks[i].Err != nil {
			result.Invalid = append(result.Invalid, i)
		}
	}
	for _, b := range r.Appends {
		result.Offsets = append(result.Offsets, b.BaseOffset)
	}
	return result, nil
}

// checkAcknowledgement checks the caller's topic permissions and the batches to append, and converts an HTTP worker's
// request for the state machine.
func (c *Coordinator) checkAcknowledgement(caller *broker.Caller, a *Acknowledgement) (*share.AckRequest, error) {
	r := &share.AckRequest{Group: a.Group, Atomic: true}
	for _, o := range a.Outcomes {
		acks := share.Acks{
			Partition: o.Partition,
			Holder:    o.Holder,
			List:      []share.Ack{{First: o.Offset, End: o.Offset + 1, Outcome: o.Outcome}},
			Delay:     a.Delay,
		}
		if c.deleted(o.Partition) {
			acks.Err = errcode.NotLocked
		} else if _, err := caller.Resolve(api.PermissionRead, new(broker.Numbered(o.Partition))); err != nil {
			return nil, err
		}
		r.Acks = append(r.Acks, acks)
	}
	for _, in := range a.Appends {
		// The body is copied because CheckBatch may modify it.
		b := broker.Batch{To: broker.Numbered(in.Partition), Body: slices.Clone(in.Body), Checksum: in.Checksum}
		if err := caller.CheckBatch(&b); err != nil {
			return nil, err
		}
		r.Appends = append(r.Appends, &statelog.Batch{Partition: in.Partition, Body: b.Body, Checksum: b.Checksum})
	}
	return r, nil
}
