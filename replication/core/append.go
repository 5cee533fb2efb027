package core

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Errors of appends. After ErrNotLeader, ErrInsufficientISR and ErrOverloaded, the records are definitely not in the
// log, and never will be. After the other errors, the outcome is unknown.
var (
	// ErrNotLeader reports that this node is not the leader: see [Append.Leader].
	ErrNotLeader = errors.New("this node is not the leader")
	// ErrInsufficientISR reports that fewer than Quorum voters are in sync.
	ErrInsufficientISR = errors.New("too few replicas are in sync; nothing was appended")
	// ErrOverloaded reports that MaxInFlightBytes is reached, or that too many read index requests are pending.
	ErrOverloaded = errors.New("too many appends are in flight; nothing was appended")

	// ErrQuorumFailed reports that this node lost its leadership before the append was acknowledged.
	ErrQuorumFailed = errors.New(
		"leadership was lost before the append was acknowledged; the records may be in the log")
	// ErrReplicationTimeout reports that the append was not acknowledged in time.
	ErrReplicationTimeout = errors.New("the append did not reach a quorum in time; the records may be in the log")
	// ErrStopped reports that the core has failed or was closed.
	ErrStopped = errors.New("the node has stopped; the records may be in the log")
)

// newInternalEntry returns a request for a metadata entry that the core appends on its own initiative, such as a part
// of a checkpoint. No caller waits for the request, so it never appears in Output.Appends.
func (c *Core) newInternalEntry(body []byte) *Append {
	return &Append{kind: appendInternal, control: body, startTick: c.ticks}
}

// Append starts to append one entry to the replicated log. When the request has succeeded or failed, [Core.Ready]
// returns it in [Output.Appends].
func (c *Core) Append(a *Append) {
	defer c.recoverPanic()
	a.startTick = c.ticks
	// size is what the request counts against MaxInFlightBytes. For changes of topics it is an estimate.
	a.size = max(len(a.Data), EnvelopeBytes) + len(a.topicChanges)*catalog.MaxName
	switch {
	case c.err != nil || c.closing:
		a.Err = fmt.Errorf("%w: it is shutting down", ErrNotLeader)
	case c.willLead(): // the only voter is about to elect itself, so the append is queued below
	case !c.leads():
		a.Err, a.Leader = ErrNotLeader, c.leader.Node()
	}
	if a.Err == nil {
		a.Err = a.Check()
	}
	if a.Err == nil && c.leads() && c.inFlightBytes() >= c.cfg.MaxInFlightBytes {
		a.Err = ErrOverloaded
	}
	if a.Err != nil {
		c.appends.done = append(c.appends.done, a)
		return
	}
	c.appends.bytes += a.size
	if len(c.appends.queued) > 0 || !c.leads() { // queued appends come first
		c.appends.queued = append(c.appends.queued, a)
		return
	}
	c.propose(a)
}

// inFlightBytes returns the bytes that count against Config.MaxInFlightBytes: those of the unacknowledged appends, or
// those of the unfinished disk writes if that is more. An append that has timed out still takes memory until it is
// written.
func (c *Core) inFlightBytes() int { return max(c.appends.bytes, c.tail.bytes) }

// leads reports whether this node is the leader. A single server leads without running raft.
func (c *Core) leads() bool {
	return c.singleServer != nil || c.rawNode != nil && c.rawNode.BasicStatus().RaftState == raft.StateLeader
}

// quorum returns the number of voters on which an append must be durable before it is acknowledged. With only one voter
// it is 1 regardless of Config.Quorum, so that a single server that is growing into a cluster keeps accepting appends
// while the new nodes catch up.
func (c *Core) quorum() int {
	if len(c.conf().GetVoters()) == 1 {
		return 1
	}
	return max(c.cfg.Quorum, len(c.conf().GetVoters())/2+1)
}

// Refusal returns the error with which this leader would now refuse every append to a reserved (internal) topic, such
// as [ErrInsufficientISR]. It returns nil if such appends are accepted, or if the node does not lead.
func (c *Core) Refusal() error { return c.refusalFor(SpaceForReserved) }

// RefusalOfRecords returns the error with which this leader would now refuse every append to a user's topic, such as
// [ErrDiskFull]. It returns nil if such appends are accepted, or if the node does not lead.
func (c *Core) RefusalOfRecords() error { return c.refusalFor(SpaceForAll) }

// refusalFor returns the error with which this leader would now refuse every append that needs the given level of free
// disk space. It returns nil if such appends are accepted, or if the node does not lead.
func (c *Core) refusalFor(space FreeSpace) error {
	switch {
	case c.err != nil || !c.leads():
		return nil
	case c.singleServer == nil && !c.justElected() && len(c.inSync()) < c.quorum():
		return ErrInsufficientISR
	case !c.quorumHasSpace(space):
		return ErrDiskFull
	case c.readOnlyErr == nil && c.belowMinLevel() && c.catalogIsCurrent() && !c.mayReachMinLevelSoon():
		return c.oldLevelError()
	}
	// This is nil unless the node is a single server with a damaged log.
	return c.readOnlyErr
}

// justElected reports whether this leader was elected so recently that healthy followers may not have stored its first
// entry yet, and so do not count as in sync.
func (c *Core) justElected() bool {
	// c.role lags behind raft. If it does not say leader yet, the election was won a moment ago.
	return c.role != raft.StateLeader || c.ticks-c.electedTick < c.slowStepTicks()
}

// propose checks that this leader can accept an append, and proposes its entry to raft. If the obstacle is temporary,
// as just after an election, the append is queued. Otherwise it fails, for example if too few replicas are in sync.
func (c *Core) propose(a *Append) {
	if c.err == nil && c.willLead() {
		c.queue(a)
		return
	}
	if c.err != nil || !c.leads() { // the node has lost its leadership while the append was queued
		c.appends.reject(a, c.leader, ErrNotLeader)
		return
	}
	if c.singleServer != nil {
		// This is a single server, which runs without raft. After a failed write, it waits until the writes behind that
		// one have ended. If a second node is being added, it waits until it has started raft.
		if c.singleServer.writeError != nil || c.pendingAdd != nil {
			c.queue(a)
			return
		}
	} else if n := len(c.inSync()); n < c.minInSync(a) {
		if c.justElected() {
			c.queue(a)
			return
		}
		c.abortCheckpoint(a) // if a is one part of a metadata snapshot, that snapshot must start over
		c.appends.complete(a, fmt.Errorf("%w: %d in sync, %d required", ErrInsufficientISR, n, c.minInSync(a)))
		return
	}
	if !a.Independent && !c.hasFreeSpace(a) { // batches that can fail independently are checked later, one by one
		c.appends.complete(a, ErrDiskFull)
		return
	}
	if c.readOnlyErr != nil {
		c.abortCheckpoint(a)
		c.appends.complete(a, c.readOnlyErr)
		return
	}
	if !c.catalogIsCurrent() {
		c.queue(a)
		return
	}
	if c.belowMinLevel() && a.kind != appendInternal {
		if c.mayReachMinLevelSoon() {
			c.queue(a)
		} else {
			c.appends.complete(a, c.oldLevelError())
		}
		return
	}
	data := c.encode(a)
	switch {
	case data == nil: // encode has already completed, refused or queued the append
	case c.singleServer != nil:
		c.appendWithoutRaft(a, data)
	default:
		c.proposeToRaft(a, data)
	}
}

// minInSync returns the number of voters that must be in sync before the leader proposes an append.
func (c *Core) minInSync(a *Append) int {
	if a.ignoresQuorum {
		return len(c.conf().GetVoters())/2 + 1
	}
	return c.quorum()
}

// proposeToRaft passes the encoded entry of an append to raft, and reserves the offsets of its batches in the catalog
// (the cluster's metadata). If raft drops the proposal, the append fails with ErrNotLeader.
func (c *Core) proposeToRaft(a *Append, data []byte) {
	a.term = c.rawNode.BasicStatus().GetTerm()
	c.appends.proposed = append(c.appends.proposed, a) // before Propose, so that it is completed even if raft fails
	if err := c.rawNode.Propose(data); err != nil {    // raft copies data
		// Leadership is being transferred, or was lost. raft has appended nothing.
		c.appends.proposed = slices.Delete(c.appends.proposed, len(c.appends.proposed)-1, len(c.appends.proposed))
		c.abortCheckpoint(a)
		if a.kind == appendChanges {
			// Undo the change of topics. abandonProposals also drops all reserved offsets, so first let the catalog
			// see the entries for which they were reserved.
			c.processReady()
			c.abandonProposals()
		}
		c.appends.reject(a, c.leader, fmt.Errorf("%w: %w", ErrNotLeader, err))
		return
	}
	// The catalog sees the entry only with raft's next Ready. Reserve its offsets, so that no other append gets them.
	for i := range a.Batches {
		if b := &a.Batches[i]; !b.leftOut() {
			count := b.SkippedOffsets + uint64(b.OffsetCount())
			if planted.Bug("gap not reserved") { // a deliberate bug, only in test builds
				count -= b.SkippedOffsets
			}
			c.catalog.Reserve(b.Partition, count)
		}
	}
}

// queue makes an append wait until this node can propose it. The core's own metadata entries are dropped instead,
// because they describe the current end of the log, and would be stale later.
func (c *Core) queue(a *Append) {
	if a.kind == appendInternal {
		c.abortCheckpoint(a) // if a is one part of a metadata snapshot, that snapshot must start over
		c.appends.complete(a, nil)
		return
	}
	c.appends.queued = append(c.appends.queued, a)
}

// encode returns the data of the raft entry for an append. It returns nil if there is nothing to propose, because the
// append is refused, is unnecessary or must wait. The caller then has nothing more to do with the append.
func (c *Core) encode(a *Append) []byte {
	switch a.kind {
	case appendInternal: // metadata that the core itself writes
		return controlData(a.control)
	case appendProposal: // metadata from the caller, such as new log start offsets
		return c.encodeProposal(a)
	case appendChanges: // changes of topics
		return c.encodeChanges(a)
	case appendLevel: // a higher format level, like Kafka's metadata.version
		return c.encodeLevel(a)
	default:
		return c.encodeBatches(a)
	}
}

// encodeProposal returns the raft entry data for a change of metadata from NewControl, or nil if the change is refused.
func (c *Core) encodeProposal(a *Append) []byte {
	proposal := a.proposal
	// A conditional change is checked against the catalog, which must first see all entries proposed so far.
	if proposal.Conditional && !c.syncCatalogOrReject(a) {
		return nil
	}
	if proposal.Term != nil && *proposal.Term != c.term {
		c.appends.reject(a, c.leader, ErrNotLeader)
		return nil
	}
	body, err := c.catalog.Encode(proposal, catalog.Leader{Term: c.term, Incarnation: uint64(c.state.self)})
	if err != nil {
		c.refuse(refusal{append: a, err: err})
		return nil
	}
	return controlData(body)
}

// encodeBatches assigns offsets to an append's record batches, and returns the raft entry data for them. It returns nil
// if the append is refused, or if all its batches are duplicates.
func (c *Core) encodeBatches(a *Append) []byte {
	if !c.assignOffsets(a) {
		return nil
	}
	c.rows = c.rows[:0]
	for i := range a.Batches {
		if b := &a.Batches[i]; !b.leftOut() {
			c.rows = append(c.rows, batch.Row{
				Partition: b.Partition,
				Count:     b.OffsetCount(),
				Offset:    b.BaseOffset,
				Length:    uint32(b.Length),
				Checksum:  b.Checksum,
			})
		}
	}
	// a.Data begins with free space for the entry's header and its table of batches. Write both there, so that the
	// batches are not copied. The table is shorter than planned if batches were left out.
	unusedBytes := Headroom(len(a.Batches)) - Headroom(len(c.rows))
	data := a.Data[unusedBytes:]
	table := batch.AppendTable(data[EnvelopeBytes:EnvelopeBytes], c.rows)
	appendNewEnvelope(data[:0], storage.KindBatches, batch.Checksum(table))
	return data
}

// controlData returns the raft entry data for a control (metadata) entry: its kind and checksums, followed by body.
func controlData(body []byte) []byte {
	data := make([]byte, 0, EnvelopeBytes+len(body))
	data = appendNewEnvelope(data, storage.KindControl, batch.Checksum(body))
	return append(data, body...)
}

// syncCatalogOrReject brings the catalog (the metadata derived from the log) up to date with all entries proposed so
// far, so that an append can be validated against it. If this node turns out to have lost its leadership,
// syncCatalogOrReject rejects the append and returns false.
func (c *Core) syncCatalogOrReject(a *Append) bool {
	c.processReady()
	if c.err == nil && c.leads() {
		return true
	}
	c.appends.reject(a, c.leader, ErrNotLeader)
	return false
}

// assignOffsets sets the first offset of each batch. It returns false if the append needs no entry, because the log has
// the batches already, or because it is refused.
func (c *Core) assignOffsets(a *Append) bool {
	// Sequence numbers can be checked only when the catalog has seen the producer's earlier proposals.
	if c.appends.mayAffect(a) && !c.syncCatalogOrReject(a) {
		return false
	}
	everythingFits := c.quorumHasSpace(SpaceForAll)
	placed := a.place(c.catalog, func(b *Batch) error {
		switch {
		// Disks that are too full for users' topics may still have space for a batch of an internal topic.
		case !everythingFits && !c.quorumHasSpace(c.freeSpaceForBatch(b)):
			return ErrDiskFull
		case c.catalog.IsReadOnlyDrill() && !c.isInternalPartition(b.Partition):
			return catalog.ErrDrill
		}
		return nil
	})
	switch {
	case !a.Independent && placed.refused != nil:
		c.refuse(refusal{append: a, err: placed.refused})
	case placed.leftOut == 0:
		return true
	case placed.leftOut < len(a.Batches):
		a.leaveOut()
		return true
	case placed.refused != nil:
		// No batch is new. The refused ones have their own errors, and the others are duplicates.
		c.refuse(refusal{append: a, duplicateIndex: placed.duplicateIndex})
	default:
		// All batches are duplicates, so wait until their originals are acknowledged.
		c.awaitDuplicate(a, placed.duplicateIndex)
	}
	return false
}

// awaitDuplicate handles a producer's retry whose batches are already in the log, up to the entry with this index. The
// append gets no new entry, and completes when the existing one is acknowledged.
func (c *Core) awaitDuplicate(a *Append, index uint64) {
	p, err := c.tail.positionAfter(index)
	switch {
	case index <= c.log.CleanedEnd().Index:
		// The entry is in the part of the log that was cleaned or deleted, so err does not matter. That happens only to
		// committed entries, so report success.
		a.Index, a.Copies = index, c.quorum()
		c.appends.complete(a, nil)
	case err != nil: // the entry is unreadable: start a repair if it is damaged, and let the producer retry
		if damaged := storage.DamageIn(err); damaged != nil {
			c.Damaged(damaged)
		}
		c.appends.complete(a, fmt.Errorf("%w: find the earlier batch of the producer: %w", ErrOverloaded, err))
	default:
		c.awaitQuorum(a, &tailEntry{index: index, term: p.Term})
	}
}

// proposeQueued proposes the queued appends in order, until one must wait again.
func (c *Core) proposeQueued() {
	queued := c.appends.queued
	c.appends.queued = nil
	for _, a := range queued {
		if len(c.appends.queued) > 0 {
			// propose has queued an earlier append again, and this one must not overtake it.
			c.appends.queued = append(c.appends.queued, a)
		} else {
			c.propose(a)
		}
	}
}
