package core

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// The catalog knows all topics and the end of each partition. It follows from the entries of the log: the core adds
// each entry as it is written, and the catalog applies it when it is visible.

const (
	// maxPartBytes limits the size of each entry into which a checkpoint (a snapshot of the catalog) is split. The
	// leader appends one such part per tick, so that other appends wait for a millisecond at most.
	maxPartBytes = 64 << 10
	// checkpointFactor is the minimum number of bytes appended between two checkpoints, as a multiple of their size.
	checkpointFactor = 16
	// loadBytes is how much of the log is read at a time to load the catalog, and loadsPerTick is how often per tick.
	loadBytes    = 4 << 20
	loadsPerTick = 8
)

// changes tracks the entry in flight that creates, deletes or alters topics. There is at most one, because the catalog
// validates a change only against the changes that it has applied.
type changes struct {
	savingLevel bool // an entry that raises the cluster's format version waits for a write of the state file
	inFlight    bool
	index       uint64 // of the entry in flight; 0: not known yet
}

// checkpoint tracks the snapshots of the catalog (the cluster's metadata) that the leader writes into the log in parts.
type checkpoint struct {
	running bool   // some parts were appended, but not the last one
	stale   []byte // used only by a bug that tests inject on purpose
	// durableStart is the index at which the newest durable checkpoint begins. Retention must keep the log from there
	// on. A newer checkpoint begins at index pendingStart, and is complete by index pendingEnd. Once the log is synced
	// up to pendingEnd, durableStart becomes pendingStart.
	durableStart, pendingStart, pendingEnd uint64
}

// Catalog returns the reader of the node's catalog, which may be used concurrently with the core.
func (c *Core) Catalog() *catalog.Reader { return c.catalog.Reader() }

// AdvanceLoad updates the traffic rates that catalog.Reader.Busiest reports. Call it at least every few seconds.
func (c *Core) AdvanceLoad(now time.Time) { c.catalog.AdvanceRatePeriod(now) }

// startCatalog rebuilds the catalog (topics, producers and transactions) at startup by replaying the log. The replay
// begins at the newest snapshot of the catalog in the log, which is at index state.Keep. Without a usable snapshot, it
// begins after CleanedEnd, from where on compaction and retention have removed nothing.
func (c *Core) startCatalog() error {
	first, last, state := c.log.CleanedEnd(), c.log.LastPosition(), c.log.State()
	// Also remember whether the state file says that other nodes may have entries of this log.
	c.saved.replicated = state.Replicated
	if t := c.state.copyTarget; t.Index > 0 {
		// The node is copying the log from other members up to t, so there is nothing to replay yet.
		c.resetCatalog(t.Position)
		return nil
	}
	from := first
	if first.Index+1 < state.KeepFromIndex && state.KeepFromIndex <= last.Index+1 {
		if p, err := c.log.PositionAfter(state.KeepFromIndex - 1); err == nil {
			from = p
		}
	}
	c.resetCatalog(from)
	return c.loadCatalog(math.MaxInt)
}

// resetCatalog empties the catalog (topics, producers and transactions), so that it is rebuilt from the entries after
// position p. It also forgets where the log has snapshots of the catalog.
func (c *Core) resetCatalog(p storage.Position) {
	c.catalog.Reset(p)
	c.checkpoint = checkpoint{}
}

// loadCatalog replays the log entries that the catalog (the cluster's metadata) has not seen yet, after a start or a
// repair. It stops after maxReads reads of loadBytes each, and a later call continues from there.
func (c *Core) loadCatalog(maxReads int) error {
	if slices.ContainsFunc(c.tail.pendingWrites, (*Write).Truncates) {
		return nil // the log still has entries that these writes remove; the next tick tries again
	}
	if c.state.copyTarget.Index > 0 {
		return nil // the node is copying the log from other nodes, and its own later entries will be removed
	}
	written := c.log.LastPosition().Index
	if first := c.log.CleanedEnd(); c.catalog.NextIndex() <= first.Index {
		c.resetCatalog(first) // the next entry was damaged, and is gone now; start over where the log has no gaps
	}
	// c.visibleIndex is the last entry that readers see. During a start it is still 0, so use the saved indexes.
	committed := cmp.Or(c.visibleIndex, min(c.state.applied, c.state.commit))
	if c.isSingleServer() {
		committed = written // on a single server, every entry in the log is committed
	}
	for ; maxReads > 0 && c.readOnlyErr == nil && c.catalog.NextIndex() <= written; maxReads-- {
		entries, lease, err := c.log.ReadEntries(nil, c.catalog.NextIndex(), written, loadBytes)
		for i := range entries {
			if e := &entries[i]; err == nil {
				err = c.catalog.Add(e, e.Offset)
			}
		}
		lease.Release()
		// A damaged entry is repaired from another node if there is one, and is otherwise skipped.
		if damage := storage.DamageIn(err); damage != nil && !c.isSingleServer() && !c.onlyMember() {
			if c.catalog.NextIndex() <= c.committedIndex() { // otherwise it cannot be repaired yet
				c.Damaged(damage)
			}
			return nil // the next tick tries again
		} else if damage != nil {
			c.skipDamage()
		} else if err != nil {
			return fmt.Errorf("load the catalog: %w", err)
		}
		c.catalog.Commit(committed) // commit as we go, because uncommitted entries take memory
	}
	for _, w := range c.tail.pendingWrites { // also add the entries that are still being written
		for i := range w.entries {
			if e := &w.entries[i]; e.Index == c.catalog.NextIndex() {
				at, _ := c.tail.find(e.Index)
				if err := c.catalog.Add(e, c.tail.entries[at].firstOffset); err != nil {
					return err
				}
			}
		}
	}
	c.catalog.Commit(c.visibleIndex)
	return nil
}

// onlyMember reports whether the membership has only this node.
func (c *Core) onlyMember() bool {
	return slices.Equal(members(c.state.latestConf()), []PeerID{c.state.self})
}

// skipDamage lets the catalog's replay continue past a damaged entry when there is no other node to repair it from. If
// it is impossible to tell which offsets the entry used, the node becomes read-only, because an append could reuse
// them.
func (c *Core) skipDamage() {
	next := c.catalog.NextIndex()
	// An entry with batches begins with a table of their partitions and offsets, and the catalog needs only that.
	// ReadHeaders returns it as Body. For a damaged metadata entry, which may have changed topics, ReadHeaders fails.
	headers, err := c.log.ReadHeaders(nil, next, next, 0)
	if err == nil && (headers[0].Kind != storage.KindBatches || headers[0].Body == nil) {
		err = fmt.Errorf("%w: the table of entry %d is damaged", storage.ErrCorrupt, next)
	}
	if err == nil {
		err = c.catalog.Skip(&headers[0].Entry)
	}
	if err != nil {
		c.readOnlyErr = fmt.Errorf(
			"%w: this server only serves reads; stop it, and run \"zue-server salvage <data_dir>\": %w",
			ErrOverloaded, err)
	}
}

// catalogIsCurrent reports whether this leader's metadata is current enough to validate new appends: the catalog has
// seen every entry in the log, and has applied those of earlier leaders.
func (c *Core) catalogIsCurrent() bool {
	if c.catalog.NextIndex() <= c.tail.last.Index {
		return false // loadCatalog has not caught up yet
	}
	if c.solo == nil && (c.role != raft.StateLeader || c.term != c.rawNode.BasicStatus().GetTerm()) {
		return false // processReady has not recorded this node as the leader of the current term
	}
	if !c.leadership.appliedOwnTerm {
		// Earlier leaders' entries are applied once an entry of this term is committed. The result is cached.
		p, err := c.tail.positionAfter(c.visibleIndex)
		c.leadership.appliedOwnTerm = c.catalog.Reader().FullyLoaded() && (c.solo != nil || err == nil && p.Term == c.term)
	}
	return c.leadership.appliedOwnTerm
}

// encodeChanges validates a request to create, delete or alter topics, and returns the data of its raft entry. It
// returns nil if all changes are refused. It also returns nil, and queues the request, while another such entry is in
// flight.
func (c *Core) encodeChanges(a *Append) []byte {
	if c.topicChanges.inFlight {
		c.appends.queuedChanges = append(c.appends.queuedChanges, a)
		return nil
	}
	if !c.flushProposed(a) { // proposed batches may be for a partition that is about to be deleted
		return nil
	}
	for i := range a.topicChanges {
		a.topicChanges[i].LogEnd = c.tail.last.Offset
	}
	body, errs := c.catalog.Change(a.topicChanges)
	a.ChangeErrors = errs
	if body == nil {
		c.refuse(refusal{append: a})
		return nil
	}
	c.topicChanges.inFlight = true
	return controlData(body)
}

// proposeNextTopicChange proposes the next queued change of topics once the previous one is committed and applied. Only
// one may be in flight, because each is validated against the applied metadata. Changes also wait while the node saves
// a new format level.
func (c *Core) proposeNextTopicChange() {
	if c.topicChanges.index > 0 && c.topicChanges.index <= c.visibleIndex {
		c.topicChanges.inFlight, c.topicChanges.index = false, 0
	}
	for !c.topicChanges.inFlight && !c.topicChanges.savingLevel && len(c.appends.queuedChanges) > 0 {
		a := c.appends.queuedChanges[0]
		c.appends.queuedChanges = slices.Delete(c.appends.queuedChanges, 0, 1)
		c.propose(a)
	}
}

// abandonProposals releases the offsets reserved for proposed entries, and abandons any topic change or checkpoint in
// progress. It is called when the entries in flight may never be committed, for example after a loss of leadership.
func (c *Core) abandonProposals() {
	c.catalog.ForgetReserved()
	c.topicChanges.inFlight, c.topicChanges.index = false, 0
	// Clearing appliedOwnTerm makes the next append check again that the metadata is up to date.
	c.checkpoint.running, c.leadership.appliedOwnTerm = false, false
}

// tickCheckpoint lets the leader append a checkpoint, which is a snapshot of the catalog (the cluster's metadata). It
// appends one part per tick. A restart replays the log from the newest checkpoint on, so the entries from there on must
// stay as they are. A new checkpoint therefore starts in three cases:
//   - The log has grown enough since the newest one.
//   - A node must replace a damaged segment that has some of these entries.
//   - A node wants to compact or remove some of these entries.
func (c *Core) tickCheckpoint() {
	s := &c.checkpoint
	size, grown := int64(c.catalog.CheckpointBytes()), c.catalog.BytesSinceCheckpoint()
	// Some node wants to clean up to index wanted. LatestKeepFromIndex is the index at which the newest checkpoint
	// begins.
	wanted := c.requestedCleanIndex()
	grownEnough := grown >= max(int64(c.cfg.CheckpointBytes), checkpointFactor*size)
	due := s.running || grownEnough || c.repairNeedsCheckpoint() || wanted > 0 && wanted >= c.catalog.LatestKeepFromIndex()
	if !due || !c.catalogIsCurrent() {
		return
	}
	c.processReady() // so that the catalog has all proposed entries
	if !c.leads() {
		return
	}
	body, last := c.catalog.CheckpointPart(!s.running, maxPartBytes)
	if body == nil {
		return
	}
	s.running = !last
	if planted.Bug("stale checkpoint") { // a deliberate bug, only in test builds: append each part one tick late
		body, s.stale = s.stale, body
		if body == nil {
			return
		}
	}
	c.propose(c.newInternalEntry(body))
}

// repairNeedsCheckpoint reports whether a member's repair is waiting for the leader to append a new checkpoint (a
// snapshot of the metadata). The entries from the newest checkpoint on (catalog.Keep) are needed to rebuild the
// metadata, so a damaged segment can be replaced only if it ends before them.
func (c *Core) repairNeedsCheckpoint() bool {
	segmentEnd := c.damagedSegmentEnd()
	allVisible := c.visibleIndex == c.tail.last.Index // otherwise a newer checkpoint may be in flight
	return segmentEnd > 0 && segmentEnd >= c.catalog.KeepFromIndex() && allVisible
}

// abortCheckpoint is called for an append that could not be proposed. If the core itself has made the append, it may be
// one part of a checkpoint (a snapshot of the metadata). A checkpoint with a missing part is useless, so the next tick
// must start it over.
func (c *Core) abortCheckpoint(a *Append) {
	if a.kind == appendInternal {
		c.checkpoint.running = false
	}
}

// durableCheckpointIndex returns the first index that the log must keep so that the metadata can be rebuilt after a
// crash. That is where the newest durable checkpoint (a snapshot of the metadata) begins. It also updates its record of
// that index.
func (c *Core) durableCheckpointIndex() uint64 {
	s := &c.checkpoint
	// A checkpoint reaches s.durableStart in two steps. First it is committed, and waits in s.pendingStart. It is
	// durable once the log is synced up to s.pendingEnd, the commit index of that moment. s.pendingStart ==
	// s.durableStart means that no checkpoint is waiting.
	if s.pendingStart == s.durableStart || c.closing {
		s.pendingStart, s.pendingEnd = c.catalog.KeepFromIndex(), c.visibleIndex
	}
	// When closing, the checkpoint counts as durable, because a clean stop syncs the log before it saves the state.
	if s.durableStart == 0 || c.closing || s.pendingEnd <= c.log.DurableIndex() {
		s.durableStart = s.pendingStart
	}
	return s.durableStart
}
