package sim

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file serves the workers of share groups (KIP-932), as server/internal/coordinator does with goroutines. server/QUEUES.md has the steps.

// Queues is the part of [Groups] that has the share groups. Its methods and types follow package server/internal/share.
type Queues interface {
	// StartQueues begins the queues that a group lacks, at the starts of their partitions.
	StartQueues(now time.Time, group int, sources []Source) statelog.Change
	// Acknowledge applies acknowledgements, and sets their results.
	Acknowledge(now time.Time, r *AckRequest) statelog.Change
	// Acquire locks at most n offsets, and adds its records to c. It also returns the sources in which the group has no queue.
	Acquire(now time.Time, group int, h Holder, sources []Source, n int, c *statelog.Change) (deliveries []Delivery, missing []Source)
	// Settle ends the offsets without a record, and frees the offsets that the holder has not examined.
	Settle(group int, h Holder, deliveries []Delivery) statelog.Change
	// EndSession ends the locks of a holder.
	EndSession(group int, h Holder)
	// Doomed returns the offsets that a request would make dead.
	Doomed(r *AckRequest) []DeadLetter
	// DeadLetters returns the dead offsets of a group.
	DeadLetters(group int) []DeadLetter
	// Bury appends dead letters, and ends their offsets.
	Bury(group int, all []Letters) statelog.Change
	// Failed returns the offsets that a group has given up in a source.
	Failed(group int, s Source) []Range
	// Redrive makes the failed offsets pending again, and returns them.
	Redrive(group int, s Source) (statelog.Change, []Range)
	// Drained reports whether a group has a queue without a backlog in a source.
	Drained(group int, s Source) bool
}

// QueueSettings are the settings of a share group.
type QueueSettings struct {
	Lock                    time.Duration
	Backoff                 time.Duration // after the first failure
	DeliveryLimit, MaxLocks int
	Committed               bool // it gets no records of open or aborted transactions
	DeadLetters             bool // it writes them to OutputTopic
}

// ShareGroups has the settings of each share group. The second half replaces the first one if a disaster may have damaged the queues.
var ShareGroups = slices.Repeat([]QueueSettings{
	{Lock: 2 * time.Second, Backoff: 200 * time.Millisecond, DeliveryLimit: 3, MaxLocks: 50, Committed: true, DeadLetters: true},
	{Lock: 5 * time.Second, DeliveryLimit: 5, MaxLocks: 200},
}, 2)

// OutputTopic gets the results and the dead letters. The share groups read all other topics of the clients.
const OutputTopic = "outputs"

// Source is a partition with its bounds, which may be out of date.
type Source struct {
	Number             uint32
	Start, Stable, End uint64
}

// until returns the offset up to which a group reads the partition.
func (s Source) until(group int) uint64 {
	if ShareGroups[group].Committed {
		return s.Stable
	}
	return s.End
}

// Holder is a worker in one of its sessions.
type Holder struct {
	Name     string
	Session  uint64
	Receipts bool // its locks are durable, and do not end with its session
}

// Range has the offsets from First to End, without End. Deliveries counts the present delivery.
type Range struct {
	First, End uint64
	Deliveries int
}

// Delivery has the offsets of a source that a holder has locked. Found has the ones before Examined that have a record.
type Delivery struct {
	Source        Source
	Locked, Found []Range
	Examined      uint64
}

// complete reports whether the holder has found exactly the locked offsets.
func (d *Delivery) complete() bool {
	return slices.Equal(d.Found, d.Locked) && d.Examined <= d.Locked[len(d.Locked)-1].End
}

// Outcome is what a worker says about a record.
type Outcome int8

// The outcomes have the numbers of Kafka's protocol, which does not have Postpone.
const (
	Accept Outcome = 1 + iota
	Release
	Reject
	Renew
	Postpone
)

// Ack is the outcome for the offsets from First to End, without End.
type Ack struct {
	First, End uint64
	Outcome    Outcome
}

// Acks are the acknowledgements in one partition.
type Acks struct {
	Partition uint32
	List      []Ack

	// The machine sets these fields. Unless the request is atomic, it ignores the offsets before Start.
	Refused bool
	Start   uint64
}

// AckRequest has the acknowledgements of a holder. Appends need Atomic.
type AckRequest struct {
	Group   int
	Holder  string
	Acks    []Acks
	Atomic  bool
	Delay   *time.Duration // replaces the group's backoff
	Appends []*statelog.Batch
	Letters []Letters
}

// DeadLetter is an offset that waits for its dead letter.
type DeadLetter struct {
	Partition  uint32
	Offset     uint64
	Deliveries int
	Rejected   bool
}

// Letters are dead letters for one partition of OutputTopic.
type Letters struct {
	Of    []DeadLetter
	Batch *statelog.Batch
}

// fetch is a request that acknowledges records, and locks and reads further ones.
type fetch struct {
	AckRequest
	holder     Holder
	maxRecords int
	results    bool // each accepted record has a result
	done       func(got []job, err error)

	node       *node
	began      uint64 // number of the event
	sources    []Source
	deliveries []Delivery
	locks      map[job]*lock

	// The time and the number of the last reservation when the request took its locks.
	lockedAt        time.Duration
	lastReservation int
}

func (f *fetch) serve(n *node) {
	f.node, f.began = n, n.count
	n.groups.Load(func(error) { n.resume(f.prepare) })
}

// prepare makes the results and the dead letters, and finds the sources.
func (f *fetch) prepare() {
	n := f.node
	outputs, exists := n.core.Catalog().Lookup(OutputTopic)
	err := n.groups.Peek(func(g Groups, _ time.Time) error {
		if !exists {
			return core.ErrNotLeader
		}
		f.Letters = n.composeLetters(f.Group, g.Doomed(&f.AckRequest), outputs.Partitions)
		return nil
	})
	if err != nil {
		f.done(nil, err)
		return
	}
	if accepted := f.jobs(Accept); f.results && len(accepted) > 0 {
		to := pick(n.stream("results"), outputs.Partitions...)
		if n.stream("refused results").chance(15) { // as if the topic were deleted: the core refuses the entry, and the node loads its machine again
			to = math.MaxUint32
		}
		f.Appends = []*statelog.Batch{n.composeOutputs(to, result, accepted)}
	}
	f.sources = n.sources()
	n.stream("order of fetches").Shuffle(len(f.sources), func(i, k int) { f.sources[i], f.sources[k] = f.sources[k], f.sources[i] })
	n.resume(f.step)
}

// jobs returns the jobs that have an outcome in the request.
func (r *AckRequest) jobs(o Outcome) (jobs []job) {
	for _, acks := range r.Acks {
		for _, a := range acks.List {
			for offset := a.First; offset < a.End && a.Outcome == o; offset++ {
				jobs = append(jobs, job{r.Group, acks.Partition, offset})
			}
		}
	}
	return jobs
}

// sources returns the partitions that the share groups read.
func (n *node) sources() (sources []Source) {
	for _, t := range listTopics(n.core.Catalog()) {
		for _, number := range t.Partitions {
			v, err := n.core.Catalog().View(number)
			if err == nil && t.Name != offsetsTopic && t.Name != OutputTopic {
				sources = append(sources, Source{number, v.Start, v.Stable, v.End})
			}
		}
	}
	return sources
}

// step applies the acknowledgements and locks offsets, in one change.
func (f *fetch) step() {
	n := f.node
	var missing []Source
	err := n.groups.Write(func(g Groups, now time.Time) statelog.Change {
		change := g.Acknowledge(now, &f.AckRequest)
		verdict := n.applyAcks(f)
		f.deliveries, missing = g.Acquire(now, f.Group, f.holder, f.sources, f.maxRecords, &change)
		n.addLocks(f, verdict)
		n.acknowledging = verdict
		change.Answers = append(change.Answers, func(err error) {
			if err != nil {
				f.settle(err)
				return
			}
			n.checkAcknowledged(f, verdict)
			n.resume(f.read)
		})
		return change
	})
	n.acknowledging = nil
	if err != nil {
		f.done(nil, err)
	}
	if len(missing) > 0 { // after an error, the next request tries again
		_ = n.groups.Write(func(g Groups, now time.Time) statelog.Change { return g.StartQueues(now, f.Group, missing) })
	}
}

// read reads the locked offsets from the node's log. Sometimes the answer has no room for all records.
func (f *fetch) read() {
	room := f.maxRecords
	if rng := f.node.stream("short fetches"); rng.chance(8) {
		room = 1 + rng.IntN(room)
	}
	for i := range f.deliveries {
		room -= f.readDelivery(&f.deliveries[i], room)
	}
	f.settle(nil)
}

// readDelivery sets Found and Examined, and returns the number of records. If it finds no record, it looks for the next one.
func (f *fetch) readDelivery(d *Delivery, room int) (count int) {
	for _, locked := range d.Locked {
		offsets, next := f.readOffsets(d.Source.Number, locked.First, locked.End, room-count)
		for _, offset := range offsets {
			if last := len(d.Found) - 1; last >= 0 && d.Found[last].End == offset && d.Found[last].Deliveries == locked.Deliveries {
				d.Found[last].End++
			} else {
				d.Found = append(d.Found, Range{offset, offset + 1, locked.Deliveries})
			}
		}
		count, d.Examined = count+len(offsets), next
		if next < locked.End {
			return count
		}
	}
	if count == 0 {
		_, d.Examined = f.readOffsets(d.Source.Number, d.Examined, d.Source.until(f.Group), 0)
	}
	return count
}

// readOffsets returns the offsets of up to room records from from to end, and the first offset that it has not examined. It stops at an error.
func (f *fetch) readOffsets(number uint32, from, end uint64, room int) (offsets []uint64, next uint64) {
	n, isolation := f.node, readpath.ReadUncommitted
	if ShareGroups[f.Group].Committed {
		isolation = readpath.ReadCommitted
	}
	u, err := n.core.Catalog().Usage(number)
	if err != nil {
		return nil, from
	}
	for from = max(from, min(u.Start, end)); from < end; from = min(next, end) {
		batches, after, lease, err := n.reader().With(isolation).Visible(nil, number, from, end, storage.Limit{Bytes: 8000})
		var records []*record
		for i := 0; i < len(batches) && err == nil; i++ {
			var more []*record
			more, err = n.world.known(number).decode(batches[i].Body, batches[i].Offset)
			records = append(records, more...)
		}
		lease.Release()
		if err != nil || after == from {
			break
		}
		for _, r := range records {
			switch {
			case r.offset < from || r.offset >= end:
			case len(offsets) == room:
				return offsets, r.offset
			default:
				offsets = append(offsets, r.offset)
			}
		}
		next = after
	}
	return offsets, from
}

// settle tells the machine about the locked offsets that the holder does not get, and then answers.
func (f *fetch) settle(failed error) {
	n := f.node
	answer := func() { f.done(n.deliver(f), failed) }
	if !slices.ContainsFunc(f.deliveries, func(d Delivery) bool { return !d.complete() }) {
		answer()
		return
	}
	write := func() {
		_ = n.groups.Write(func(g Groups, _ time.Time) statelog.Change { // otherwise the locks run out
			n.acknowledging = n.settleLocks(f)
			return g.Settle(f.Group, f.holder, f.deliveries)
		})
		n.acknowledging = nil
		answer()
	}
	n.later(0, func() { // the caller may be an answer, which must not call the machine
		n.groups.Load(func(error) { n.resume(write) })
		n.handleReady()
	})
}

// endSession ends the locks that a holder has got in its session.
func (n *node) endSession(group int, h Holder) {
	_ = n.groups.Peek(func(g Groups, _ time.Time) error { // without a machine, the locks run out
		g.EndSession(group, h)
		for j := range n.locks {
			n.endLocks(j, func(l *lock) bool { return l.holder == h })
		}
		return nil
	})
}

// writeDeadLetters writes the dead letters that no request has written, again and again.
func (n *node) writeDeadLetters() {
	n.later(500*time.Millisecond, n.writeDeadLetters)
	_ = n.groups.Peek(func(g Groups, _ time.Time) error { // without a machine, the node has no dead offsets
		outputs, exists := n.core.Catalog().Lookup(OutputTopic)
		for group := n.firstShareGroup; group < n.firstShareGroup+activeShareGroups && exists; group++ {
			letters := n.composeLetters(group, g.DeadLetters(group), outputs.Partitions)
			if len(letters) == 0 {
				continue
			}
			n.resume(func() {
				_ = n.groups.Write(func(g Groups, _ time.Time) statelog.Change { return g.Bury(group, letters) }) // the next call tries again
			})
		}
		return nil
	})
}

// composeLetters distributes the letters for dead offsets over partitions.
func (n *node) composeLetters(group int, dead []DeadLetter, partitions []uint32) (all []Letters) {
	for i, to := range partitions {
		var letters Letters
		var jobs []job
		for _, l := range dead {
			if int(l.Partition)%len(partitions) == i {
				letters.Of, jobs = append(letters.Of, l), append(jobs, job{group, l.Partition, l.Offset})
			}
		}
		if len(jobs) > 0 {
			letters.Batch = n.composeOutputs(to, deadLetter, jobs)
			all = append(all, letters)
		}
	}
	return all
}

// composeOutputs returns a batch with a new record for each job.
func (n *node) composeOutputs(to uint32, kind outputKind, jobs []job) *statelog.Batch {
	records := make([]batch.Record, len(jobs))
	for i, j := range jobs {
		name := fmt.Sprint("output ", len(n.sent))
		n.sent[name], n.outputs[name] = n.now, output{j, kind}
		records[i].Value = []byte(name)
	}
	body := batch.Append(nil, records, 1+n.now.Milliseconds())
	return &statelog.Batch{Partition: to, Body: body, Checksum: batch.Checksum(body)}
}
