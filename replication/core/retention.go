package core

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/planted"
	"github.com/zue-log/zue/storage"
)

// Old records go in three steps. The leader decides which records expire, and appends the new first offsets of their
// partitions. It also decides up to which index the members may clean their segments, and up to which they may remove
// tombstones. Each node then cleans its segments when it suits it: see package cleaner.

// ErrDiskFull reports that the disks of too many voters are almost full. Appends of records are refused while there is
// still room for the entries and files with which old records are removed.
var ErrDiskFull = errors.New("the disks of too many nodes are almost full; nothing was appended")

// retention is the state of a node's part in removing old records.
type retention struct {
	clock clock
	Cleaned
	// durable is the value of Cleaned in the saved state. The limit for tombstones must not exceed it.
	durable Cleaned
	marked  uint64 // tick of this leader's last mark
	end     uint64 // end of the log at that time
	checked uint64 // tick at which it last decided whether to append a mark
	granted uint64 // the value of wantedClean at that time
}

// Cleaned is what a node's cleaner reports.
type Cleaned struct {
	// Compacted is the index up to which the node's log has at most one record of each key of a compacted topic. It is
	// valid for the topics that were compacted at index Since: see catalog.Limits.
	Compacted, Since uint64
	// Purged is an index up to which the log has no batch of an aborted or an open transaction.
	Purged uint64
	Room   Room
	// Wanted is the index up to which the node must clean soon, and may not yet; or 0. Wake is a time, in Unix milliseconds,
	// after which it needs a mark; or 0. See DEADLINES.md.
	Wanted uint64
	Wake   int64
}

// Room says for which records a node's disk has room. There is always room for the entries that remove records.
type Room uint8

// The values of Room, from the emptiest disk to the fullest.
const (
	RoomForAll      Room = iota
	RoomForReserved      // only for records in Config.ReservedTopics
	RoomForNone
)

// lowerCompacted is called when the log gets entries of another member, which is compacted only up to this index.
func (c *Core) lowerCompacted(index uint64) {
	c.retention.Compacted = min(c.retention.Compacted, index)
	if c.out.Replaced == 0 || index < c.out.Replaced {
		c.out.Replaced = index + 1
	}
}

// limitsCoverLog reports whether the catalog has the limits with which the log was cleaned, or later ones. After a start or
// a copy, it has earlier ones until it has applied the mark with them.
func (c *Core) limitsCoverLog() bool {
	return c.catalog.Complete() && c.catalog.Applied() >= c.st.moved
}

// Behind reports whether the log may have a record whose tombstone is gone on another node, as far as this node knows.
func (c *Core) Behind() bool { return c.st.met < c.catalog.Limits().Moved && !c.meetsNewLimit() }

// meetsNewLimit reports whether the log is compacted up to the newest limit for tombstones, and state.met does not say so yet.
// The node must record it there, because Compacted falls to 0 when another topic becomes compacted.
func (c *Core) meetsNewLimit() bool {
	limits := c.catalog.Limits()
	return c.st.met < limits.Moved && c.retention.Since >= limits.MovedSince && c.retention.Compacted >= limits.Highest
}

// noteMet records in the state that the node has met the limit for tombstones, if it has.
func (c *Core) noteMet() {
	if c.meetsNewLimit() {
		c.st.met = c.catalog.Limits().Moved
	}
}

// reported returns what the leader may rely on: it holds now, and after a crash.
func (r *retention) reported() Cleaned {
	report := r.Cleaned
	report.Compacted, report.Purged = min(r.Compacted, r.durable.compacted(r.Since)), r.durable.Purged
	return report
}

// Expiry is what the node's cleaner must do next.
type Expiry struct {
	// Now is not 0 if this node leads. Then the cleaner must find the records that have expired at this time, in Unix
	// milliseconds, and append the [Expiry.Permitted] part of the result with Settings: see [Append.Starts].
	Now      int64
	Settings uint64
	// Disputed has the settings whose defaults this leader must not apply, and KeepDisputed says the same of Config.BucketKeep.
	Disputed     []catalog.Setting
	KeepDisputed bool
}

// Compacted returns the part of the last report that is still valid after a restart.
func (c *Core) Compacted() Cleaned {
	return Cleaned{Compacted: c.retention.Compacted, Since: c.retention.Since, Purged: c.retention.durable.Purged}
}

// Clean records the report of the node's cleaner. The cleaner must know each earlier [Output.Replaced].
func (c *Core) Clean(r Cleaned) (e Expiry) {
	if c.out.Replaced > 0 { // the cleaner does not know yet
		r.Compacted = min(r.Compacted, c.out.Replaced-1)
	}
	if job := c.repairs.current; job != nil { // entries are still being replaced
		r.Compacted = min(r.Compacted, job.compacted)
	}
	if r.Since != c.retention.Since { // Compacted begins again at 0
		c.noteMet()
	}
	c.notePurged(r.Purged)
	wants := r.Wanted > c.retention.Wanted
	c.retention.Cleaned = r
	if wants && c.err == nil {
		c.reportNow()
	}
	if c.err == nil && c.leads() && c.settled() {
		e.Now, _, _ = c.Clocks()
		e.Settings = c.catalog.AppliedSettings() + 1
		e.Disputed = c.disputedDefaults()
		e.KeepDisputed = !c.MayPruneBucket()
	}
	return e
}

// SetRoom sets [Cleaned.Room] between two calls of Clean. A follower reports a change to the leader at once, because appends
// can use up the remaining room before its next regular report.
func (c *Core) SetRoom(room Room) {
	if c.err == nil && c.retention.Room != room {
		c.retention.Room = room
		c.reportNow()
	}
}

// hasRoom reports whether a quorum of the voters have room for an append on their disks.
func (c *Core) hasRoom(a *Append) bool { return c.quorumHas(RoomForAll) || c.quorumHas(c.roomFor(a)) }

// roomFor returns the least room that an append needs. Only entries that may help to remove records need none.
func (c *Core) roomFor(a *Append) Room {
	if a.kind == appendProducerID {
		return RoomForAll
	}
	room := RoomForNone
	for i := range a.Batches {
		room = min(room, c.roomForBatch(&a.Batches[i]))
	}
	for _, ch := range a.changes {
		_, exists := c.catalog.Lookup(ch.Name)
		if ch.Op == catalog.Grow || ch.Op == catalog.Create && !exists {
			if !slices.Contains(c.cfg.ReservedTopics, ch.Name) {
				return RoomForAll
			}
			room = RoomForReserved
		}
	}
	return room
}

// roomForBatch returns the least room that a batch needs. A control batch needs none, because it may abort a transaction.
func (c *Core) roomForBatch(b *Batch) Room {
	switch {
	case b.control:
		if planted.Bug("abort needs room") {
			return RoomForReserved
		}
		return RoomForNone
	case c.reserved(b.Partition):
		return RoomForReserved
	}
	return RoomForAll
}

// quorumHas reports whether a quorum of the voters have this room, or more.
func (c *Core) quorumHas(room Room) bool {
	if c.solo != nil {
		return c.retention.Room <= room
	}
	n := 0
	for _, id := range c.conf().GetVoters() {
		has := c.retention.Room
		if p := PeerID(id); p != c.st.self {
			has = c.membership.peer(p).report.Room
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
		topic, _ := c.catalog.Lookup(name)
		return slices.Contains(topic.Partitions, partition)
	})
}

// encodeStarts returns the data of an entry that moves the starts of partitions. It returns nil if it is refused.
func (c *Core) encodeStarts(a *Append) []byte {
	if !c.addProposed(a) {
		return nil
	}
	if a.settings > 0 && a.settings != c.catalog.SettingsIndex()+1 {
		c.refuse(refusal{append: a, err: errSettings})
		return nil
	}
	if len(a.starts) > catalog.MaxStarts {
		c.appends.complete(a, fmt.Errorf("starts of %d partitions: %w (at most %d)", len(a.starts), storage.ErrTooLarge, catalog.MaxStarts))
		return nil
	}
	for _, s := range a.starts {
		end, err := c.catalog.End(s.Partition)
		if err == nil && s.Offset > end {
			err = &storage.OffsetError{Offset: s.Offset, End: end}
		}
		if err != nil && a.settings == 0 {
			c.refuse(refusal{append: a, err: err})
			return nil
		}
	}
	return control(catalog.EncodeStarts(a.starts))
}

// errSettings refuses expiry that was computed with earlier settings.
var errSettings = fmt.Errorf("%w: the settings of a topic have changed", ErrOverloaded)

// tickRetention lets a leader append a mark, which tells all nodes what time it is and what they may remove. An idle log
// gets only the marks that a cleaner needs.
func (c *Core) tickRetention() {
	r := &c.retention
	wanted := c.wantedClean()
	last := r.checked
	if c.tail.last.Offset != r.end { // the first records after a pause get their mark at once
		last = r.marked
	}
	if c.ticks-last < uint64(c.cfg.RetentionTicks) && wanted <= r.granted || !c.settled() {
		return
	}
	now, high, ok := c.Clocks()
	old := c.catalog.Limits()
	if !ok && c.cleanForRepairs() > old.Clean && c.cfg.Hold() >= c.cleanForRepairs() {
		now, high, ok = old.Now, catalog.UnknownTime, true // a repair must not wait until the clocks are set
	}
	if !ok {
		return
	}
	clean, tombstones := c.limits()
	clean = max(clean, c.cleanForRepairs())
	if c.cfg.Hold != nil && !c.mustClean() {
		clean = min(clean, c.cfg.Hold())
	}
	// A node that meets a limit must meet all earlier ones.
	if tombstones < old.Highest || !c.catalog.AnyPolicy(func(p catalog.Policy) bool { return p.Compact }) {
		tombstones = 0
	}
	r.checked, r.granted = c.ticks, wanted
	needsTime := old.Time == catalog.UnknownTime || c.wakes(old.Now, now)
	if c.tail.last.Offset == r.end && clean <= old.Clean && tombstones <= old.Tombstones && !needsTime {
		return
	}
	r.marked, r.end = c.ticks, c.tail.last.Offset
	c.propose(c.newControl(catalog.EncodeMark(catalog.Limits{Now: now, Time: high, Clean: clean, Tombstones: tombstones, CompactSince: old.CompactSince})))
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
		if p.report.Room != RoomForAll && c.heardRecently(id) {
			return true
		}
	}
	return c.retention.Room != RoomForAll || c.catalog.AbortedRanges() >= catalog.MaxAborted/2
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

// wakes reports whether a member needs a mark for a time after the last mark, up to now.
func (c *Core) wakes(last, now int64) bool {
	needs := func(r *Cleaned) bool { return last < r.Wake && r.Wake <= now }
	for _, p := range c.membership.peers {
		if needs(&p.report.Cleaned) {
			return true
		}
	}
	return needs(&c.retention.Cleaned)
}

// limits returns the index up to which the members may clean their segments, and the index up to which they may remove
// tombstones.
func (c *Core) limits() (clean, tombstones uint64) {
	old := c.catalog.Limits()
	since := old.CompactSince
	clean, tombstones = max(c.cleanable(), c.wantedClean()), c.retention.reported().compacted(since)
	if c.solo != nil {
		return clean, tombstones
	}
	c.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		p := PeerID(id)
		if p == c.st.self {
			return
		}
		// On a quiet log, clean falls below the last limit when no cleaner waits any more.
		away := pr.Match < max(clean, old.Clean) && c.away(p, pr.Match)
		if !away {
			clean = min(clean, pr.Match)
		}
		if !away || c.heardRecently(p) { // a higher limit would make it begin its copy again
			tombstones = min(tombstones, c.membership.peer(p).report.compacted(since))
		}
	})
	return clean, tombstones
}

// compacted returns Compacted, or 0 if a topic was compacted for the first time after the report.
func (r Cleaned) compacted(since uint64) uint64 {
	if r.Since != since {
		return 0
	}
	return r.Compacted
}

// away reports whether nodes may clean entries that this member lacks: it has not received entries for AwayTicks, or this
// node's disk is almost full. The member must then copy the log: see copy.go.
func (c *Core) away(id PeerID, match uint64) bool {
	p := c.membership.peer(id)
	// A node that copies the log may have to begin with an empty one, so its last index can also fall.
	if at := (progress{match, p.report.Last}); at != p.progress {
		p.progress, p.moved = at, c.ticks
	}
	return c.retention.Room != RoomForAll || c.ticks-max(p.moved, c.electedAt) >= uint64(c.cfg.AwayTicks)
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
	last := c.log.LastPlace().Index
	if c.rn == nil && c.copier != nil {
		last = c.copier.after // so that the leader sees progress within a segment
	}
	cleaned := c.retention.reported()
	if len(c.repairs.held) > 0 { // a leader that was started without a bucket does not raise the limit for Report.Checkpoint
		cleaned.Wanted = max(cleaned.Wanted, c.repairs.checkpoint)
	}
	c.post(&Message{Kind: KindReport, To: c.leader.Node(), Report: Report{
		First: c.log.FirstOffset(), Commit: c.log.EndOffset(), End: c.tail.last.Offset, Last: last,
		Clock: c.retention.clock.read(), Cleaned: cleaned, Checkpoint: c.repairs.checkpoint, MaxLevel: catalog.MaxLevel,
		SeenClaim: c.claims.seen, Retention: c.cfg.retentionLimits(),
	}})
}
