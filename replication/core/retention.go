package core

import (
	"errors"
	"math"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/watermark"
)

// Old records go in three steps. The leader decides which records expire, and appends the new first offsets of their
// partitions. It also decides up to which index the members may clean their segments, and up to which they may remove
// tombstones. Each node then cleans its segments when it suits it: see package cleaner. Package watermark has the rules.

// ErrDiskFull reports that the disks of too many voters are almost full. Appends of records are refused while there is
// still room for the entries and files with which old records are removed.
var ErrDiskFull = errors.New("the disks of too many nodes are almost full; nothing was appended")

// retention is the state of a node's part in removing old records.
type retention struct {
	clock clock
	Needs
	marked  uint64 // tick of this leader's last clock entry
	end     uint64 // end of the log at that time
	checked uint64 // tick at which it last decided whether to append a clock entry
	granted uint64 // the value of wantedClean at that time
}

// Cleaned is what a node's cleaner reports.
type Cleaned struct {
	watermark.Progress
	Needs
}

// Needs says how urgently a node must clean its log.
type Needs struct {
	FreeSpace FreeSpace
	// Wanted is the index up to which the node must clean soon, and may not yet; or 0. Wake is a time, in Unix milliseconds,
	// after which it needs a clock entry; or 0. See docs/internals/deletion-deadlines.md.
	Wanted uint64
	Wake   int64
}

// FreeSpace says for which records a node's disk has room. There is always room for the entries that remove records.
type FreeSpace uint8

// The values of Room, from the emptiest disk to the fullest.
const (
	SpaceForAll      FreeSpace = iota
	SpaceForReserved           // only for records in Config.ReservedTopics
	SpaceForNone
)

// view returns the cluster's watermarks as far as the catalog has applied the log.
func (c *Core) view() watermark.View { return c.catalog.Reader().Watermarks() }

// Watermarks returns a copy of the node's watermarks.
func (c *Core) Watermarks() *watermark.Node { return new(c.watermarks) }

// Behind reports whether the log may have a record whose tombstone is gone on another node, as far as this node knows.
func (c *Core) Behind() bool { return c.watermarks.Behind(c.view()) }

// Expiry is what the node's cleaner must do next.
type Expiry struct {
	// Now is not 0 if this node leads. Then the cleaner must find the records that have expired at this time, in Unix
	// milliseconds, and append the [Expiry.Permitted] part of the result with Settings: see catalog.MoveStarts.
	Now      int64
	Settings uint64
	// Disputed has the settings whose defaults this leader must not apply, and KeepDisputed says the same of Config.BucketKeep.
	Disputed     []catalog.Setting
	KeepDisputed bool
}

// Clean records the report of the node's cleaner. The cleaner must know each earlier [Output.Replaced].
func (c *Core) Clean(r Cleaned) (e Expiry) {
	c.watermarks.NoteProgress(c.view(), r.Progress, c.repairs.unfinished(), c.st.target.Index > 0)
	wants := r.Wanted > c.retention.Wanted
	c.retention.Needs = r.Needs
	if wants && c.err == nil {
		c.reportNow()
	}
	if c.err == nil && c.leads() && c.settled() {
		e.Now, _, _ = c.Clocks()
		e.Settings = c.catalog.Reader().AppliedSettings() + 1
		e.Disputed = c.disputedDefaults()
		e.KeepDisputed = !c.MayPruneBucket()
	}
	return e
}

// SetFreeSpace sets [Needs.FreeSpace] between two calls of Clean. A follower reports a change to the leader at once, because appends
// can use up the remaining room before its next regular report.
func (c *Core) SetFreeSpace(room FreeSpace) {
	if c.err == nil && c.retention.FreeSpace != room {
		c.retention.FreeSpace = room
		c.reportNow()
	}
}

// hasFreeSpace reports whether a quorum of the voters have room for an append on their disks.
func (c *Core) hasFreeSpace(a *Append) bool {
	return c.quorumHas(SpaceForAll) || c.quorumHas(c.roomFor(a))
}

// roomFor returns the least room that an append needs. Only entries that may help to remove records need none.
func (c *Core) roomFor(a *Append) FreeSpace {
	if a.proposal != nil && a.proposal.NeedsSpace {
		return SpaceForAll
	}
	room := SpaceForNone
	for i := range a.Batches {
		room = min(room, c.freeSpaceForBatch(&a.Batches[i]))
	}
	for _, ch := range a.changes {
		_, exists := c.catalog.Reader().Lookup(ch.Name)
		if ch.Op == catalog.Grow || ch.Op == catalog.Create && !exists {
			if !slices.Contains(c.cfg.ReservedTopics, ch.Name) {
				return SpaceForAll
			}
			room = SpaceForReserved
		}
	}
	return room
}

// freeSpaceForBatch returns the least room that a batch needs. A control batch needs none, because it may abort a transaction.
func (c *Core) freeSpaceForBatch(b *Batch) FreeSpace {
	switch {
	case b.control:
		if planted.Bug("abort needs room") {
			return SpaceForReserved
		}
		return SpaceForNone
	case c.reserved(b.Partition):
		return SpaceForReserved
	}
	return SpaceForAll
}

// quorumHas reports whether a quorum of the voters have this room, or more.
func (c *Core) quorumHas(room FreeSpace) bool {
	if c.solo != nil {
		return c.retention.FreeSpace <= room
	}
	n := 0
	for _, id := range c.conf().GetVoters() {
		has := c.retention.FreeSpace
		if p := PeerID(id); p != c.st.self {
			has = c.membership.peer(p).report.FreeSpace
		}
		if has <= room {
			n++
		}
	}
	return n >= c.quorum()
}

// reserved reports whether a partition belongs to one of Config.ReservedTopics.
func (c *Core) reserved(partition uint32) bool {
	return slices.ContainsFunc(c.cfg.ReservedTopics, func(name string) bool {
		topic, _ := c.catalog.Reader().Lookup(name)
		return slices.Contains(topic.Partitions, partition)
	})
}

// tickRetention lets a leader append a clock entry, which tells all nodes what time it is and what they may remove. An idle log
// gets only the clock entries that a cleaner needs.
func (c *Core) tickRetention() {
	r := &c.retention
	wanted := c.wantedClean()
	last := r.checked
	if c.tail.last.Offset != r.end { // the first records after a pause get their clock entry at once
		last = r.marked
	}
	if c.ticks-last < uint64(c.cfg.RetentionTicks) && wanted <= r.granted || !c.settled() {
		return
	}
	now, high, ok := c.Clocks()
	old := c.view().Limits
	oldNow, oldHigh := c.catalog.Reader().Clock().Time()
	if !ok && c.cleanForRepairs() > old.Clean && c.cfg.Hold() >= c.cleanForRepairs() {
		now, high, ok = oldNow, catalog.UnknownTime, true // a repair must not wait until the clocks are set
	}
	if !ok {
		return
	}
	grant := c.nextGrant(old)
	r.checked, r.granted = c.ticks, wanted
	needsTime := oldHigh == catalog.UnknownTime || c.wakes(oldNow, now)
	if c.tail.last.Offset == r.end && !old.RaisedBy(grant) && !needsTime {
		return
	}
	r.marked, r.end = c.ticks, c.tail.last.Offset
	c.propose(c.newOwnEntry(catalog.ClockEntry{Earliest: now, Latest: high, Grant: grant}.Encode()))
}

// cleanForRepairs returns the limit for cleaning that repairs wait for, or 0. They wait only in a cluster with a bucket, and should wait
// only for the upload, so the leader grants this limit even if a member that is down does not have the entries.
func (c *Core) cleanForRepairs() uint64 {
	last := c.awaitedByRepairs()
	if c.cfg.Hold == nil || last >= c.catalog.Keep() {
		return 0
	}
	return last
}

// mustClean reports whether clients are refused, or soon will be, unless the members clean.
func (c *Core) mustClean() bool {
	for id, p := range c.membership.peers {
		if p.report.FreeSpace != SpaceForAll && c.heardRecently(id) {
			return true
		}
	}
	return c.retention.FreeSpace != SpaceForAll || c.catalog.Reader().Transactions().AbortedRanges() >= catalog.MaxAborted/2
}

// wanted returns the highest index up to which a member must clean. It ignores entries that are not committed, because the leader may
// not have them.
func (c *Core) wanted() (index uint64) {
	if c.retention.Wanted <= c.visible {
		index = c.retention.Wanted
	}
	for _, p := range c.membership.peers {
		if p.report.Wanted <= c.visible {
			index = max(index, p.report.Wanted)
		}
	}
	return index
}

// wantedClean returns how much of wanted the newest checkpoint permits.
func (c *Core) wantedClean() uint64 { return min(c.wanted(), max(c.catalog.Keep(), 1)-1) }

// wakes reports whether a member needs a clock entry for a time after the last clock entry, up to now.
func (c *Core) wakes(last, now int64) bool {
	needs := func(r *Needs) bool { return last < r.Wake && r.Wake <= now }
	for _, p := range c.membership.peers {
		if needs(&p.report.Needs) {
			return true
		}
	}
	return needs(&c.retention.Needs)
}

// nextGrant returns the limits for this leader's next clock entry.
func (c *Core) nextGrant(old watermark.Limits) watermark.Grant {
	plan := watermark.NewPlan(old, max(c.cleanable(), c.wantedClean()), c.watermarks.Report().Compacted)
	if c.solo == nil {
		c.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			p := PeerID(id)
			if p == c.st.self {
				return
			}
			away := plan.WaitsFor(pr.Match) && c.away(p, pr.Match)
			plan.Include(watermark.Member{Match: pr.Match, Compacted: c.membership.peer(p).report.Compacted, Away: away, Reachable: c.heardRecently(p)})
		})
	}
	constraints := watermark.Constraints{
		AwaitedByRepairs:   c.cleanForRepairs(),
		Uploaded:           math.MaxUint64,
		HasCompactedTopics: c.catalog.Reader().AnyPolicy(func(p catalog.Policy) bool { return p.Compact }),
	}
	if c.cfg.Hold != nil && !c.mustClean() {
		constraints.Uploaded = c.cfg.Hold()
	}
	return plan.Grant(constraints)
}

// away reports whether nodes may clean entries that this member lacks: it has not received entries for AwayTicks, or this
// node's disk is almost full. The member must then copy the log: see copy.go.
func (c *Core) away(id PeerID, match uint64) bool {
	p := c.membership.peer(id)
	// A node that copies the log may have to begin with an empty one, so its last index can also fall.
	if at := (progress{match, p.report.Last}); at != p.progress {
		p.progress, p.moved = at, c.ticks
	}
	return c.retention.FreeSpace != SpaceForAll || c.ticks-max(p.moved, c.electedAt) >= uint64(c.cfg.AwayTicks)
}

// cleanable returns the last index that every node could clean. It leaves one segment before the entries that the
// catalog needs. So on each node, an entry up to this index is in a segment that ends before these entries.
func (c *Core) cleanable() uint64 {
	s, ok := c.log.SealedBefore(c.catalog.Keep())
	for size := s.Bytes; ok; size += s.Bytes {
		if size >= c.cfg.SegmentBytes {
			return s.Before.Index
		}
		s, ok = c.log.SealedBefore(s.Before.Index + 1)
	}
	return 0
}

// report reports to the leader every ReportTicks.
func (c *Core) report() {
	if c.ticks%uint64(c.cfg.ReportTicks) == 0 {
		c.reportNow()
	}
}

func (c *Core) reportNow() {
	if c.leader == 0 || c.leader == c.st.self {
		return
	}
	last := c.log.LastPosition().Index
	if c.rn == nil && c.copier != nil {
		last = c.copier.after // so that the leader sees progress within a segment
	}
	cleaned := Cleaned{c.watermarks.Report(), c.retention.Needs}
	if len(c.repairs.held) > 0 { // a leader that was started without a bucket does not raise the limit for Report.Checkpoint
		cleaned.Wanted = max(cleaned.Wanted, c.repairs.checkpoint)
	}
	c.post(&Message{Kind: KindReport, To: c.leader.Node(), Report: Report{
		First: c.log.FirstOffset(), Commit: c.log.EndOffset(), End: c.tail.last.Offset, Last: last,
		Clock: c.retention.clock.read(), Cleaned: cleaned, Checkpoint: c.repairs.checkpoint, MaxLevel: catalog.MaxLevel,
		SeenClaim: c.claims.seen, Retention: c.cfg.retentionLimits(),
	}})
}
