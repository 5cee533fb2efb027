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
	inFlight bool
	index    uint64 // of the entry in flight; 0: not known yet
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
// begins at the newest checkpoint, which is a snapshot of the catalog in the log. Without a usable one, it begins after
// the last cleaned segment, from where on no entry is missing.
func (c *Core) startCatalog() error {
	// Also remember whether the state file says that other nodes may have entries of this log.
	c.saved.replicated = c.log.State().Replicated
	if c.state.inStateTransfer() {
		// The node is still copying the log from other members, so there is nothing to replay yet.
		c.resetCatalog(c.state.copyTarget.Position)
		return nil
	}
	c.resetCatalog(replayStart(c.log))
	return c.loadCatalog(math.MaxInt)
}

// replayStart returns the position after which the entries of a log must be replayed to rebuild its catalog.
func replayStart(log *storage.Log) storage.Position {
	from := log.CleanedEnd()
	checkpointIndex := log.State().KeepFromIndex
	if from.Index+1 < checkpointIndex && checkpointIndex <= log.LastPosition().Index+1 {
		if beforeCheckpoint, err := log.PositionAfter(checkpointIndex - 1); err == nil {
			return beforeCheckpoint
		}
	}
	return from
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
	if c.state.inStateTransfer() {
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
		err := replayChunk(c.log, c.catalog, written)
		switch damage := storage.DamageIn(err); {
		case damage != nil && (c.isSingleServer() || c.onlyMember()): // there is no other node to repair it from
			c.skipDamage()
		case damage != nil:
			if c.catalog.NextIndex() <= c.committedIndex() { // otherwise it cannot be repaired yet
				c.Damaged(damage)
				c.repairs.prefer(damage)
			}
			return nil // the next tick tries again
		case err != nil:
			return fmt.Errorf("load the catalog: %w", err)
		}
		c.catalog.Commit(committed) // commit as we go, because uncommitted entries take memory
	}
	if err := c.replayPendingWrites(); err != nil {
		return err
	}
	c.catalog.Commit(c.visibleIndex)
	return nil
}

// replayChunk reads about loadBytes of entries that the catalog has not seen yet, up to lastIndex, and adds them to it.
func replayChunk(log *storage.Log, topics *catalog.Catalog, lastIndex uint64) error {
	entries, lease, err := log.ReadEntries(nil, topics.NextIndex(), lastIndex, loadBytes)
	for i := 0; i < len(entries) && err == nil; i++ {
		err = topics.Add(&entries[i], entries[i].Offset)
	}
	lease.Release()
	return err
}

// replayPendingWrites adds the entries that are still being written to the catalog, if it has seen all earlier ones.
func (c *Core) replayPendingWrites() error {
	for _, w := range c.tail.pendingWrites {
		for i := range w.entries {
			if e := &w.entries[i]; e.Index == c.catalog.NextIndex() {
				at, _ := c.tail.find(e.Index)
				if err := c.catalog.Add(e, c.tail.entries[at].firstOffset); err != nil {
					return err
				}
			}
		}
	}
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
	if c.singleServer == nil && (c.role != raft.StateLeader || c.term != c.rawNode.BasicStatus().GetTerm()) {
		return false // processReady has not recorded this node as the leader of the current term
	}
	if !c.leadership.appliedOwnTerm {
		// Earlier leaders' entries are applied once an entry of this term is committed. The result is cached.
		p, err := c.tail.positionAfter(c.visibleIndex)
		committedOwnEntry := err == nil && p.Term == c.term
		c.leadership.appliedOwnTerm = c.catalog.Reader().FullyLoaded() && (c.singleServer != nil || committedOwnEntry)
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
	if !c.syncCatalogOrReject(a) { // proposed batches may be for a partition that is about to be deleted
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
	for !c.topicChanges.inFlight && !c.savingLevel() && len(c.appends.queuedChanges) > 0 {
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
	c.checkpoint.running = false
	c.leadership.appliedOwnTerm = false // so that the next append checks again that the metadata is up to date
}

// checkpointIsDue reports whether the leader should begin a new checkpoint, which is a snapshot of the metadata in the
// log. A restart replays the log from the newest checkpoint on, so the entries from there on must stay as they are. A
// new checkpoint is due if there are many such entries, or if a node wants to repair or clean them.
func (c *Core) checkpointIsDue() bool {
	intervalBytes := max(int64(c.cfg.CheckpointBytes), checkpointFactor*int64(c.catalog.CheckpointBytes()))
	if c.catalog.BytesSinceCheckpoint() >= intervalBytes || c.repairNeedsCheckpoint() {
		return true
	}
	cleanUpTo := c.requestedCleanIndex()
	return cleanUpTo > 0 && cleanUpTo >= c.catalog.LatestKeepFromIndex()
}

// tickCheckpoint lets the leader append a checkpoint, which is a snapshot of the catalog (the cluster's metadata). It
// appends one part per tick, so that other appends do not wait long.
func (c *Core) tickCheckpoint() {
	checkpoint := &c.checkpoint
	due := checkpoint.running || c.checkpointIsDue()
	if !due || !c.catalogIsCurrent() {
		return
	}
	c.processReady() // so that the catalog has all proposed entries
	if !c.leads() {
		return
	}
	isFirstPart := !checkpoint.running
	body, isLastPart := c.catalog.CheckpointPart(isFirstPart, maxPartBytes)
	if body == nil {
		return
	}
	checkpoint.running = !isLastPart
	if planted.Bug("stale checkpoint") { // a deliberate bug, only in test builds: append each part one tick late
		body, checkpoint.stale = checkpoint.stale, body
		if body == nil {
			return
		}
	}
	part := c.newInternalEntry(body)
	// A follower may be out of sync because it is stuck at damage whose repair is waiting for this checkpoint.
	part.ignoresQuorum = true
	c.propose(part)
}

// repairNeedsCheckpoint reports whether a member's repair is waiting for the leader to append a new checkpoint (a
// snapshot of the metadata). The entries from the newest checkpoint on are needed to rebuild the metadata, so a damaged
// segment can be replaced only if it ends before them.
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
	checkpoint := &c.checkpoint
	// A committed checkpoint stays pending until the log is synced up to its end. Only one is pending at a time.
	nonePending := checkpoint.pendingStart == checkpoint.durableStart
	if nonePending || c.closing {
		checkpoint.pendingStart = c.catalog.KeepFromIndex()
		checkpoint.pendingEnd = c.visibleIndex
	}
	// When closing, the checkpoint counts as durable, because a clean stop syncs the log before it saves the state.
	if checkpoint.durableStart == 0 || c.closing || checkpoint.pendingEnd <= c.log.DurableIndex() {
		checkpoint.durableStart = checkpoint.pendingStart
	}
	return checkpoint.durableStart
}
