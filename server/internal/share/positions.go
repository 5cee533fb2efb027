package share

import (
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// Position is the offset at which a share group starts to read a partition.
type Position struct {
	Partition uint32
	Offset    uint64
	// PartitionCount is the topic's current partition count. It is saved so that the group can recognize partitions
	// that are added later.
	PartitionCount int32
}

// Start sets the offsets at which a share group begins to read up to MaxQueues partitions. It skips partitions that the
// group reads already. If the group does not exist, Start creates it, and charges its memory to the quota of owner.
func (m *Machine) Start(now time.Time, name, owner string, positions []Position) (statelog.Change, error) {
	return m.setPositions(now, name, owner, positions, keepExisting)
}

// MaxMoves returns in how many partitions the named share group's offsets can be reset atomically, that is, in one log
// entry. The result depends on the name because each record's key contains it. For a name of up to 190 bytes, it is at
// least 10,000.
func MaxMoves(name string) int {
	const recordsPerQueue, bytesBesidesName = 2, 64
	return max(MaxQueues, MaxBatchBytes/(recordsPerQueue*(len(name)+bytesBesidesName)))
}

// Move resets a group's start offsets, and discards its unfinished deliveries in these partitions. It creates the group
// if necessary. It fails with GroupNotEmpty if the group has members or locked records.
func (m *Machine) Move(now time.Time, name, owner string, positions []Position) (statelog.Change, error) {
	if err := m.groups[name].checkUnused(); err != nil {
		return statelog.Change{}, err
	}
	return m.setPositions(now, name, owner, positions, resetExisting)
}

// existingPolicy says what setting a share group's start offsets does to the partitions that it reads already.
type existingPolicy int

const (
	keepExisting  existingPolicy = iota // skip the partitions that the share group reads already
	resetExisting                       // discard their unfinished deliveries, and move them to the new offset
)

// setPositions sets a share group's start offsets, and creates the group if necessary.
func (m *Machine) setPositions(
	now time.Time, name, owner string, positions []Position, policy existingPolicy,
) (c statelog.Change, err error) {
	g, err := m.getOrCreateGroup(now, name, owner)
	if err != nil {
		return c, err
	}
	missing := int64(0)
	for _, p := range positions {
		if g.queues[p.Partition] == nil {
			missing++
		}
	}
	if !m.config.Queues.CanTake(g.quotaOwner, missing*queueMemory) {
		return c, errNoMemory
	}
	for _, p := range positions {
		q := g.queues[p.Partition]
		if q == nil {
			q = g.addQueue(p.Partition)
			// Remember the topic's partition count, to recognize partitions that are added later.
			q.initialPartitionCount = p.PartitionCount
		} else if policy == keepExisting {
			continue
		}
		q.clearForReset(p.Offset)
		q.deliveredUpTo = p.Offset
		q.unsaved = true
		q.save(&c)
	}
	return c, nil
}

// clearForReset discards the partition's delivery state before the share group is reset to the given offset. Failed
// records below that offset stay in the list of failures, because the reset will not deliver them again.
func (q *queue) clearForReset(offset uint64) {
	q.clearInFlight()
	// Earlier records that still wait for their dead letters will not get them, so list them as dropped.
	for _, s := range q.parked.find(0, offset, State.awaitsDeadLetter) {
		q.markFailed(s.first, s.end, dropReason(s.state == deadRejected))
	}
	// Forget all other unfinished records, and the failed records that will now be delivered again.
	q.removeParked(q.parked.find(0, math.MaxUint64, State.inBacklog)...)
	q.removeParked(q.parked.find(offset, math.MaxUint64, State.failed)...)
}

// PreviewMove returns what a reset of a share-partition to offset would do: how many finished offsets it would deliver
// again, how many of those have failed, and how many unfinished ones from logStart on it would skip.
func (m *Machine) PreviewMove(name string, partition uint32, offset, logStart uint64) (repeated, failed, skipped uint64) {
	q := m.queue(name, partition)
	if q == nil {
		return 0, 0, overlap(logStart, offset, 0, math.MaxUint64)
	}
	repeated = overlap(0, q.deliveredUpTo, offset, math.MaxUint64)
	countUnfinished := func(first, end uint64) {
		repeated -= overlap(first, end, offset, q.deliveredUpTo)
		skipped += overlap(first, end, logStart, offset)
	}
	countUnfinished(q.deliveredUpTo, math.MaxUint64)
	for _, r := range q.inFlight {
		countUnfinished(r.first, r.end)
	}
	for _, s := range q.parked.spans {
		if s.state.inBacklog() {
			countUnfinished(s.first, s.end)
		} else {
			failed += overlap(s.first, s.end, offset, math.MaxUint64)
		}
	}
	return repeated, failed, skipped
}

// overlap returns the number of offsets that are both in [first, end) and in [otherFirst, otherEnd).
func overlap(first, end, otherFirst, otherEnd uint64) uint64 {
	end = min(end, otherEnd)
	return end - min(max(first, otherFirst), end)
}

// checkUnused returns an error if a group, which may be nil, has members or locks.
func (g *group) checkUnused() error {
	if g == nil {
		return nil
	}
	if len(g.members) > 0 {
		return errcode.New(errcode.GroupNotEmpty, "group %.250q has members: stop them first", g.name)
	}
	for _, q := range g.queues {
		if q.progress(0).Locked > 0 {
			return errcode.New(errcode.GroupNotEmpty,
				"workers of group %.250q have locked records: stop them, and wait for the end of the locks", g.name)
		}
	}
	return nil
}

// InitialPartitionCount returns how many partitions a topic had when the group began to read it, or math.MaxInt32 if
// the group does not read it. partitions holds the numbers of the topic's partitions. Partitions that were added later
// are read from their beginning, so that the group misses no record.
func (m *Machine) InitialPartitionCount(name string, partitions []uint32) int32 {
	width := int32(math.MaxInt32)
	for _, p := range partitions {
		if q := m.queue(name, p); q != nil {
			width = min(width, q.initialPartitionCount)
		}
	}
	return width
}

// Reads reports whether a share group has delivery state for at least one of the partitions.
func (m *Machine) Reads(name string, partitions []uint32) bool {
	return slices.ContainsFunc(partitions, func(p uint32) bool { return m.queue(name, p) != nil })
}

// Added returns start positions, at offset 0, for up to MaxQueues partitions that were added to a topic after the group
// began to read it and have no delivery state yet. partitions holds the numbers of the topic's partitions, in order.
func (m *Machine) Added(name string, partitions []uint32) (added []Position) {
	initialCount := int(m.InitialPartitionCount(name, partitions))
	for i := initialCount; i < len(partitions) && len(added) < MaxQueues; i++ {
		if m.queue(name, partitions[i]) == nil {
			added = append(added, Position{Partition: partitions[i], PartitionCount: int32(len(partitions))})
		}
	}
	return added
}

// Remove deletes a group's delivery state in up to MaxQueues partitions for which matches returns true, and reports
// whether more are left. It fails with UnknownGroup, or with GroupNotEmpty if the group has members or locked records.
func (m *Machine) Remove(name string, matches func(partition uint32) bool) (c statelog.Change, more bool, err error) {
	g := m.groups[name]
	if g == nil {
		return c, false, errcode.UnknownGroup
	}
	if err := g.checkUnused(); err != nil {
		return c, false, err
	}
	c, more = m.Forget(name, matches)
	return c, more, nil
}

// Forget deletes a group's delivery state in up to MaxQueues matching partitions, and reports whether more are left.
// Unlike Remove, it works while the group is in use, because it is meant for partitions that no longer exist.
func (m *Machine) Forget(name string, matches func(partition uint32) bool) (c statelog.Change, more bool) {
	g := m.groups[name]
	if g == nil {
		return c, false
	}
	removed := 0
	for _, q := range g.sortedQueues() {
		if !matches(q.partition) {
			continue
		}
		if removed == MaxQueues {
			return c, true
		}
		q.remove()
		q.deleteRecords(&c)
		removed++
	}
	return c, false
}

// Delete deletes a share group that has no members and no locked records. Each call deletes the state of up to
// MaxQueues partitions, so the caller must repeat it while more is true.
func (m *Machine) Delete(name string) (c statelog.Change, more bool, err error) {
	c, more, err = m.Remove(name, func(uint32) bool { return true })
	if err == nil && !more {
		m.groups[name].delete()
	}
	return c, more, err
}

// Progress describes how far a share group has consumed one partition.
type Progress struct {
	Partition uint32
	// Start is the first offset that is not done, and Next the first one that was never delivered.
	Start, Next uint64
	// Pending counts the offsets below Next that wait for a delivery or an acknowledgement. It includes Locked, the
	// acquired offsets, and Delayed, which wait for a retry. Dead counts the offsets that wait for their dead letters.
	Pending, Locked, Delayed, Dead int
	// Failing counts the pending offsets that have failed at least FailingAfter times, in a group that keeps retrying.
	Failing int
	// Dropped counts the offsets that were given up on without a dead letter, and neither redriven nor forgotten since.
	// DeadLettered counts such offsets with a dead letter.
	Dropped, DeadLettered uint64
}

// Backlog returns a share group's lag in the partition: the unfinished offsets that it has delivered, plus the
// undelivered ones below endOffset. The count includes offsets without a record, such as compacted ones.
func (p *Progress) Backlog(endOffset uint64) uint64 {
	// Pending offsets wait for a redelivery or an acknowledgement, and Dead ones for their dead letters.
	return uint64(p.Pending+p.Dead) + endOffset - min(p.Next, endOffset)
}

// Progress returns how far a share group has consumed a partition, and whether the group has begun to read it. Unlocked
// offsets below logStart, the log start offset, do not count as deliverable, because their records are gone.
func (m *Machine) Progress(name string, partition uint32, logStart uint64) (p Progress, exists bool) {
	q := m.queue(name, partition)
	if q == nil {
		return p, false
	}
	return q.progress(logStart), true
}

// progress counts the share group's unfinished offsets in the partition. Unlocked offsets below logStart, the log start
// offset, do not count as deliverable, because their records are gone.
func (q *queue) progress(logStart uint64) Progress {
	p := Progress{
		Partition: q.partition,
		Start:     max(q.deliveredUpTo, logStart),
		Next:      max(q.deliveredUpTo, logStart),
		Dead:      q.parked.unwrittenDeadLetters(),
		Failing:   q.failingCount(),
		Dropped:   q.droppedCount(),

		DeadLettered: q.parked.countByState[DeadLettered] + q.evictedFailures.deadLettered,
	}
	for _, r := range q.inFlight {
		if r.lock != nil {
			p.Locked += r.length()
		} else {
			r.first = max(r.first, logStart)
		}
		if r.first < r.end {
			p.Start = min(p.Start, r.first)
			p.Pending += r.length()
		}
	}
	// Add the offsets that are set aside: retries that wait for their delay, and failed records that an operator has
	// asked to deliver again (redriven), and those that wait for their keys.
	p.Delayed = int(q.parked.countByState[delayed])
	p.Pending += p.Delayed + int(q.parked.countByState[redriven]+q.parked.countByState[queued])
	p.Start = min(p.Start, q.parked.firstInBacklog())
	return p
}

// Partitions returns the sorted numbers of the partitions in which a share group has delivery state.
func (m *Machine) Partitions(name string) (numbers []uint32) {
	if g := m.groups[name]; g != nil {
		for _, q := range g.sortedQueues() {
			numbers = append(numbers, q.partition)
		}
	}
	return numbers
}
