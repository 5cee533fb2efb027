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

// Old records are removed in three steps. The leader decides which expire, and appends the new log start offsets of
// their partitions. It also decides up to which index the members may clean their segments, and up to which they may
// remove tombstones. Each node then cleans its segments when it suits it: see package cleaner. Package watermark has
// the rules.

// ErrDiskFull reports that the disks of too many voters are almost full. Appends of records are refused while there is
// still space for the entries and files that are needed to remove old records.
var ErrDiskFull = errors.New("the disks of too many nodes are almost full; nothing was appended")

// retention holds what the core needs to coordinate the removal of old records. The leader does that with clock
// entries, which tell all nodes the time and how far they may clean their logs.
type retention struct {
	clock                clock
	CleanerNeeds                    // what this node's own cleaner needs from the leader
	clockEntryTick       uint64     // tick of this leader's last clock entry
	clockEntryOffset     uint64     // end offset of the log at that time
	lastCheckTick        uint64     // tick at which the leader last decided whether to append a clock entry
	requestedAtLastCheck uint64     // the index up to which members had asked to clean at that time
	recentCopies         []sentCopy // oldest first
}

// sentCopy says how far this node had compacted when it sent cleaned entries to another node.
type sentCopy struct {
	compactedUpTo watermark.PerTopic
	tick          uint64 // of the last copy with this progress
}

// noteSentCopy records that this node is sending entries that are compacted only this far.
func (c *Core) noteSentCopy(compactedUpTo watermark.PerTopic) {
	r := &c.retention
	r.recentCopies = slices.DeleteFunc(r.recentCopies, func(s sentCopy) bool { return s.compactedUpTo == compactedUpTo })
	r.recentCopies = append(r.recentCopies, sentCopy{compactedUpTo, c.ticks})
}

// reportedProgress returns the progress on which the leader may base the limit for removing tombstones. A copy sets its
// recipient's progress back to the sender's. So the sender claims no more than that until the recipient has had time to
// report it, because a higher limit would leave the recipient behind, and unable to help with other nodes' repairs.
func (c *Core) reportedProgress() watermark.Progress {
	r := &c.retention
	timeToReport := 2 * uint64(c.cfg.ElectionTicks+c.cfg.ReportTicks)
	r.recentCopies = slices.DeleteFunc(r.recentCopies, func(s sentCopy) bool { return c.ticks-s.tick > timeToReport })
	progress := c.watermarks.Report()
	for _, s := range r.recentCopies {
		progress.CompactedUpTo = progress.CompactedUpTo.Min(s.compactedUpTo)
	}
	return progress
}

// CleanerReport is the report of a node's log cleaner: how far it has come, and what it needs from the leader to
// continue.
type CleanerReport struct {
	watermark.Progress
	CleanerNeeds
}

// CleanerNeeds says how urgently a node must clean its log.
type CleanerNeeds struct {
	FreeSpace FreeSpace
	// WantsCleanUpTo is the index up to which the node asks the leader for permission to clean, so that it can erase
	// deleted records on time. 0 means no request. See docs/internals/deletion-deadlines.md.
	WantsCleanUpTo uint64
	// WakeAtMillis asks the leader to append an entry with the current time once this time (Unix milliseconds) has
	// passed, because the cleaner learns the time only from the log. 0 means no request.
	WakeAtMillis int64
}

// FreeSpace says which kinds of records still fit on a node's disk. Entries that remove records are accepted at any
// level.
type FreeSpace uint8

// The levels of free disk space say which records still fit, from the emptiest disk to the fullest.
const (
	SpaceForAll      FreeSpace = iota
	SpaceForReserved           // only records of the server's internal topics (Config.ReservedTopics)
	SpaceForNone
)

// cleaningLimits returns the cluster's watermarks, the indexes up to which each kind of cleaning is permitted, as of
// the last applied entry.
func (c *Core) cleaningLimits() watermark.View { return c.catalog.Reader().Watermarks() }

// Watermarks returns a copy of the node's watermarks, which say up to which indexes it has compacted and cleaned its
// log.
func (c *Core) Watermarks() *watermark.Node { return new(c.watermarks) }

// CompactionLags reports whether this node's compaction lags so far that its log may still have a record whose
// tombstone another node has already removed.
func (c *Core) CompactionLags() bool { return c.watermarks.BehindTombstoneLimit(c.cleaningLimits()) }

// Expiry is the result of [Core.ReportCleaning]. It tells the caller whether to enforce retention now, and with which
// restrictions.
type Expiry struct {
	// NowMillis is the time, in Unix milliseconds, against which the caller checks the age of records. It is 0 if
	// nothing may expire, because this node does not lead or does not know the cluster's time. To delete expired
	// records, filter the new log start offsets with [Expiry.Permitted], and pass them to catalog.AdvanceLogStarts.
	NowMillis int64
	// SettingsVersion is the version of the topics' settings. Pass it to catalog.AdvanceLogStarts, which fails if they
	// have changed.
	SettingsVersion uint64
	// DisputedDefaults lists the retention settings whose server-wide defaults the leader must not apply. For example,
	// if its default is 1 day, but most voters are configured with 7 days, it would delete records that they want to
	// keep. BackupsDisputed is true if the nodes disagree in the same way about how long to keep backups.
	DisputedDefaults []catalog.Setting
	BackupsDisputed  bool
}

// ReportCleaning takes a report from the node's log cleaner: how far it has got, and how far it wants to clean next.
// On the leader, the result tells the caller how to enforce retention. On other nodes, the result is zero.
//
// A repair can replace compacted entries with uncompacted copies. So the cleaner must know of all repairs
// ([Output.RecompactFrom]) before it makes the report.
func (c *Core) ReportCleaning(r CleanerReport) Expiry {
	// A running repair or state transfer can still add uncompacted records, which limits how much progress counts.
	c.watermarks.NoteProgress(c.cleaningLimits(), r.Progress, c.repairs.copyWatermarks(), c.state.inStateTransfer())
	wantsToCleanFurther := r.WantsCleanUpTo > c.retention.WantsCleanUpTo
	c.retention.CleanerNeeds = r.CleanerNeeds
	if wantsToCleanFurther && c.err == nil {
		c.reportNow() // asks the leader for permission
	}
	if c.err != nil || !c.leads() || !c.catalogIsCurrent() || c.belowMinLevel() {
		return Expiry{}
	}
	earliestNow, _, _ := c.Clocks() // the lower bound, so that no record expires early
	return Expiry{
		NowMillis:        earliestNow,
		SettingsVersion:  c.catalog.Reader().AppliedSettingsIndex() + 1, // never 0, which means a manual trim
		DisputedDefaults: c.disputedDefaults(),
		BackupsDisputed:  !c.MayPruneBucket(),
	}
}

// SetFreeSpace tells the core how full the node's disk is. A follower reports a change to the leader at once, because
// appends could use up the remaining space before its next regular report.
func (c *Core) SetFreeSpace(space FreeSpace) {
	if c.err == nil && c.retention.FreeSpace != space {
		c.retention.FreeSpace = space
		c.reportNow()
	}
}

// hasFreeSpace reports whether a quorum of the voters have enough disk space for an append.
func (c *Core) hasFreeSpace(a *Append) bool {
	// The first test is a shortcut for the usual case, in which every kind of append fits.
	return c.quorumHasSpace(SpaceForAll) || c.quorumHasSpace(c.freeSpaceFor(a))
}

// freeSpaceFor returns the level of free disk space that an append requires. Only entries that may help to remove
// records are accepted on a full disk.
func (c *Core) freeSpaceFor(a *Append) FreeSpace {
	if a.proposal != nil && a.proposal.NeedsSpace {
		return SpaceForAll
	}
	// The levels say which records still fit: SpaceForAll < SpaceForReserved (only those of internal topics) <
	// SpaceForNone. So min selects the strictest requirement.
	space := SpaceForNone
	for i := range a.Batches {
		space = min(space, c.freeSpaceForBatch(&a.Batches[i]))
	}
	// Creating partitions requires the same level as appending records to them.
	for _, ch := range a.topicChanges {
		_, exists := c.catalog.Reader().Lookup(ch.Name)
		if ch.Op == catalog.Grow || ch.Op == catalog.Create && !exists {
			if !slices.Contains(c.cfg.ReservedTopics, ch.Name) {
				return SpaceForAll
			}
			space = SpaceForReserved
		}
	}
	return space
}

// freeSpaceForBatch returns the level of free disk space that a batch requires. A control batch is accepted even on a
// full disk, because it may abort a transaction.
func (c *Core) freeSpaceForBatch(b *Batch) FreeSpace {
	switch {
	case b.control:
		if planted.Bug("abort needs free space") { // a deliberate bug, only in test builds
			return SpaceForReserved
		}
		return SpaceForNone // accepted even if the disk has space for no records
	case b.Essential:
		return SpaceForNone
	case c.isInternalPartition(b.Partition): // an internal topic, which may still grow when users' topics may not
		return SpaceForReserved
	}
	return SpaceForAll
}

// quorumHasSpace reports whether a quorum of the voters have at least this level of free disk space. A lower FreeSpace
// value means an emptier disk.
func (c *Core) quorumHasSpace(space FreeSpace) bool {
	if c.singleServer != nil {
		return c.retention.FreeSpace <= space
	}
	n := 0
	for _, id := range c.conf().GetVoters() {
		has := c.retention.FreeSpace
		if p := PeerID(id); p != c.state.self {
			has = c.membership.peer(p).report.FreeSpace
		}
		if has <= space {
			n++
		}
	}
	return n >= c.quorum()
}

// isInternalPartition reports whether a partition belongs to one of the server's internal topics,
// Config.ReservedTopics.
func (c *Core) isInternalPartition(partition uint32) bool {
	return slices.ContainsFunc(c.cfg.ReservedTopics, func(name string) bool {
		topic, _ := c.catalog.Reader().Lookup(name)
		return slices.Contains(topic.Partitions, partition)
	})
}

// tickRetention lets a leader append a clock entry, which tells all nodes what time it is and what they may remove. An
// idle log gets only the clock entries that a cleaner needs.
func (c *Core) tickRetention() {
	requestedIndex := c.grantableCleanIndex()
	if !c.retentionCheckIsDue(requestedIndex) || !c.catalogIsCurrent() {
		return
	}
	earliest, latest, timeKnown := c.Clocks() // bounds for the current time
	limits := c.cleaningLimits().Limits
	recordedEarliest, recordedLatest := c.catalog.Reader().Clock().Time()
	if !timeKnown {
		if !c.repairAwaitsPermission(limits) {
			return
		}
		// A repair must not wait until the clocks are set, so permit it in an entry that repeats the previous time.
		earliest, latest = recordedEarliest, catalog.UnknownTime
	}
	grant := c.nextGrant(limits)
	c.retention.lastCheckTick = c.ticks
	c.retention.requestedAtLastCheck = requestedIndex
	needsTime := recordedLatest == catalog.UnknownTime || c.needsClockEntry(recordedEarliest, earliest)
	if c.hasUndatedRecords() || limits.ExtendedBy(grant) || needsTime {
		c.retention.clockEntryTick = c.ticks
		c.retention.clockEntryOffset = c.tail.last.Offset
		c.propose(c.newInternalEntry(catalog.ClockEntry{Earliest: earliest, Latest: latest, Grant: grant}.Encode()))
	}
}

// hasUndatedRecords reports whether records were appended since this leader last recorded the time in the log.
func (c *Core) hasUndatedRecords() bool { return c.tail.last.Offset != c.retention.clockEntryOffset }

// retentionCheckIsDue reports whether the leader should consider a new clock entry, which tells the nodes the time and
// how far they may clean their logs. It does so every RetentionTicks, and at once if a member asks to clean further.
func (c *Core) retentionCheckIsDue(requestedCleanIndex uint64) bool {
	sinceTick := c.retention.lastCheckTick
	if c.hasUndatedRecords() {
		sinceTick = c.retention.clockEntryTick // so that the first records after a pause are dated at once
	}
	intervalTicks := c.cfg.RetentionTicks
	if c.state.nodeList.hasStandby() {
		// Clock entries show how far a standby lags, and from when on a promoted one is missing records.
		intervalTicks = min(intervalTicks, c.cfg.ReportTicks)
	}
	return c.ticks-sinceTick >= uint64(intervalTicks) || requestedCleanIndex > c.retention.requestedAtLastCheck
}

// repairAwaitsPermission reports whether a member needs only the leader's permission to replace a damaged segment: the
// backup has the segment already, but the current limits do not allow rewriting it.
func (c *Core) repairAwaitsPermission(limits watermark.Limits) bool {
	segmentEnd := c.repairCleanIndex()
	return segmentEnd > limits.CleanableUpTo && c.cfg.BackedUpIndex() >= segmentEnd
}

// repairCleanIndex returns the entry index up to which members need the leader's permission to replace their damaged
// segments, or 0. They need it only if there is a backup, which must get the original entries first.
func (c *Core) repairCleanIndex() uint64 {
	segmentEnd := c.damagedSegmentEnd()
	neededToRebuildMetadata := segmentEnd >= c.catalog.KeepFromIndex() // so it must not be replaced yet
	if !c.cfg.hasBackup() || neededToRebuildMetadata {
		return 0
	}
	return segmentEnd
}

// cleaningIsUrgent reports whether cleaning is too urgent to wait for the backup, because a disk is full or the list of
// aborted transactions is half full. Clients are then being refused, or soon will be.
func (c *Core) cleaningIsUrgent() bool {
	for id, p := range c.membership.peers {
		if p.report.FreeSpace != SpaceForAll && c.heardRecently(id) && !c.actsAsStandby(id) {
			return true
		}
	}
	return c.retention.FreeSpace != SpaceForAll ||
		c.catalog.Reader().Transactions().AbortedRanges() >= catalog.MaxAborted/2
}

// requestedCleanIndex returns the highest index up to which any member has asked for permission to clean its log. It
// ignores requests beyond the commit index, because the leader may not have these entries.
func (c *Core) requestedCleanIndex() (index uint64) {
	if c.retention.WantsCleanUpTo <= c.visibleIndex {
		index = c.retention.WantsCleanUpTo
	}
	for _, p := range c.membership.peers {
		if p.report.WantsCleanUpTo <= c.visibleIndex {
			index = max(index, p.report.WantsCleanUpTo)
		}
	}
	return index
}

// grantableCleanIndex returns the highest index up to which a member has asked to clean its log. The result stays below
// the newest checkpoint (a snapshot of the metadata), because a restart needs the entries from there on.
func (c *Core) grantableCleanIndex() uint64 {
	lastBeforeCheckpoint := max(c.catalog.KeepFromIndex(), 1) - 1
	return min(c.requestedCleanIndex(), lastBeforeCheckpoint)
}

// needsClockEntry reports whether the leader must append an entry with the current time. The nodes' log cleaners learn
// the time only from such entries, so each cleaner tells the leader which time it is waiting for (WakeAtMillis). An
// entry is needed if such a time has passed since lastRecorded, the time in the previous entry. All times are Unix
// milliseconds.
func (c *Core) needsClockEntry(lastRecorded, now int64) bool {
	needs := func(r *CleanerNeeds) bool { return lastRecorded < r.WakeAtMillis && r.WakeAtMillis <= now }
	for _, p := range c.membership.peers {
		if needs(&p.report.CleanerNeeds) {
			return true
		}
	}
	return needs(&c.retention.CleanerNeeds)
}

// nextGrant computes how far the leader can now permit all nodes to clean their logs and remove tombstones, from the
// progress of the members and of the backup. old has the limits that are currently in force.
func (c *Core) nextGrant(old watermark.Limits) watermark.Grant {
	// Start with what this leader alone could permit: cleaning up to a segment before the newest metadata snapshot, or
	// further if a member has asked for that. Then lower the limits for each member that is behind.
	upperBound := max(c.cleanableIndex(), c.grantableCleanIndex())
	plan := watermark.NewPlan(old, upperBound, c.reportedProgress().CompactedUpTo)
	if c.singleServer == nil {
		c.rawNode.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			p := PeerID(id)
			if p == c.state.self || c.isOverdueStandby(p, pr.Match) {
				return
			}
			stuckTooLong := plan.WaitsFor(pr.Match) && !c.actsAsStandby(p) && c.shouldStopWaitingFor(p, pr.Match)
			plan.Include(watermark.Member{
				MatchIndex:      pr.Match,
				CompactedUpTo:   c.membership.peer(p).report.CompactedUpTo,
				LeftBehind:      stuckTooLong,
				Reachable:       c.heardRecently(p),
				NeededForRepair: c.hasUnrepairedDamage(),
			})
		})
	}
	constraints := watermark.Constraints{
		RepairsNeedUpTo:    c.repairCleanIndex(),
		BackedUpIndex:      math.MaxUint64,
		HasCompactedTopics: c.catalog.Reader().AnyPolicy(func(p catalog.Policy) bool { return p.Compact }),
	}
	if c.cfg.hasBackup() && !c.cleaningIsUrgent() {
		// Keep the entries that the backup has not uploaded, unless cleaning is urgent, as on a full disk.
		constraints.BackedUpIndex = c.cfg.BackedUpIndex()
	}
	return plan.Grant(constraints)
}

// shouldStopWaitingFor reports whether the cluster should stop keeping entries for a lagging member, because the member
// has made no progress for AwayTicks, or the leader's disk is almost full. The member will then need a state transfer
// to catch up.
func (c *Core) shouldStopWaitingFor(id PeerID, match uint64) bool {
	c.noteProgress(id, match)
	return c.retention.FreeSpace != SpaceForAll || c.isStuck(id)
}

// noteProgress restarts a member's timer for isStuck if its log has changed. The last index can also fall, if the
// member empties its log to copy it anew.
func (c *Core) noteProgress(id PeerID, match uint64) {
	p := c.membership.peer(id)
	if at := (progress{match, p.report.LastIndex}); at != p.progress {
		p.progress, p.progressTick = at, c.ticks
	}
}

// isStuck reports whether a member has been missing entries for AwayTicks, without any progress.
func (c *Core) isStuck(id PeerID) bool {
	return c.ticks-max(c.membership.peer(id).progressTick, c.electedTick) >= c.cfg.awayTicks(c.catalog)
}

// cleanableIndex returns the index up to which every node could clean its log, or 0. The newest checkpoint (a snapshot
// of the metadata in the log) must stay, and with it the whole segment in which it begins. Segment boundaries differ
// between nodes, so on another node that segment may begin up to SegmentBytes earlier. cleanableIndex therefore walks
// back from the checkpoint, one segment at a time, until it has passed that many bytes.
func (c *Core) cleanableIndex() uint64 {
	var passedBytes int64
	segment, ok := c.log.SealedBefore(c.catalog.KeepFromIndex())
	for ok {
		passedBytes += segment.Bytes
		if passedBytes >= c.cfg.SegmentBytes {
			return segment.StartLogPos.Index
		}
		segment, ok = c.log.SealedBefore(segment.StartLogPos.Index + 1)
	}
	return 0
}

// reportIfDue sends this follower's status to the leader, once every ReportTicks. Below catalog.MinLevel it does so at
// each tick, because appends wait until the leader has heard from all voters.
func (c *Core) reportIfDue() {
	if c.ticks%uint64(c.cfg.ReportTicks) == 0 || c.state.level < c.cfg.minLevel() {
		c.reportNow()
	}
}

// reportNow sends this follower's status to the leader, if one is known.
func (c *Core) reportNow() {
	if c.leader == 0 || c.leader == c.state.self {
		return
	}
	last := c.log.LastPosition().Index
	if c.rawNode == nil && c.copier != nil {
		// The node is copying the log. Report the last entry received, even if its segment is not finished.
		last = c.copier.receivedUpTo // so that the leader sees progress within a segment
	}
	cleaner := CleanerReport{Progress: c.reportedProgress(), CleanerNeeds: c.retention.CleanerNeeds}
	if len(c.repairs.awaitingUpload) > 0 {
		// Replacing a damaged segment counts as cleaning, so ask for permission. Only a leader with a backup would
		// infer the request from DamagedSegmentEnd.
		cleaner.WantsCleanUpTo = max(cleaner.WantsCleanUpTo, c.repairs.blockedSegmentEnd)
	}
	c.post(&Message{Kind: KindReport, To: c.leader.Node(), Report: Report{
		FirstOffset:       c.log.FirstOffset(),
		CommitOffset:      c.log.EndOffset(),
		EndOffset:         c.tail.last.Offset,
		LastIndex:         last,
		ClockMillis:       c.retention.clock.read(),
		CleanerReport:     cleaner,
		DamagedSegmentEnd: c.repairs.blockedSegmentEnd,
		MaxLevel:          c.cfg.MaxLevel,
		SeenClaim:         c.claims.seen,
		Retention:         c.cfg.retentionLimits(),
	}})
}
