package core

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Errors of appends. After the first three, the records are surely not in the log, and never will be. After the others,
// they may be.
var (
	// ErrNotLeader reports that this node is not the leader: see [Append.Leader].
	ErrNotLeader = errors.New("this node is not the leader")
	// ErrInsufficientISR reports that fewer than Quorum voters are in sync.
	ErrInsufficientISR = errors.New("too few replicas are in sync; nothing was appended")
	// ErrOverloaded reports that MaxInFlightBytes is reached, or that too many barriers are pending.
	ErrOverloaded = errors.New("too many appends are in flight; nothing was appended")

	// ErrQuorumFailed reports that this node lost its leadership before the append was acknowledged.
	ErrQuorumFailed = errors.New("leadership was lost before the append was acknowledged; the records may be in the log")
	// ErrReplicationTimeout reports that the append was not acknowledged in time.
	ErrReplicationTimeout = errors.New("the append did not reach a quorum in time; the records may be in the log")
	// ErrStopped reports that the core has failed or was closed.
	ErrStopped = errors.New("the node has stopped; the records may be in the log")
)

// ErrInvalidAppend reports an append that is empty, or that has batches although it is of another kind. Nothing was appended.
var ErrInvalidAppend = errors.New("invalid append")

// appendKind says what an [Append] is for.
type appendKind uint8

const (
	appendBatches  appendKind = iota // NewAppend, or a caller that fills in Data and Batches to avoid a copy
	appendProposal                   // NewControl
	appendChanges                    // NewChanges: only one may be in flight
	appendLevel                      // NewLevel: it depends on the members, and on the node's saved state
	appendOwn                        // newOwnEntry
)

// Append is a request for one entry, and its result. [NewAppend], [NewChanges] and the other constructors
// each return one kind of request. The zero value is a request for batches. The core uses it until it is in [Output.Appends].
type Append struct {
	// Data begins with Headroom(len(Batches)) bytes, which the core fills in. The batches follow in their order. The
	// caller may reuse Data when the append has succeeded. After an error, it may still be written.
	Data []byte
	// Batches are appended all or none, unless Independent is set: then each batch is appended, refused or found to be a
	// duplicate by itself. A refused one has Err, which counts only if the append succeeds. Each batch must be of another
	// partition, but independent ones may share a partition, except as [Batch.SharesSequence] says.
	Batches     []Batch
	Independent bool
	// Imported batches are for topics that are being imported, and only for these: see docs/internals/import.md. They must be conditional, and
	// have no producer. They may have gaps, and a partition may have several. Imported excludes Independent.
	Imported bool
	// Tag and Started are for the caller. The core does not use them.
	Tag     any
	Started time.Time

	// Err is nil if the append succeeded. It wraps storage.ErrTooLarge if the entry would exceed storage.MaxEntryBytes.
	// After that error, and after one of package catalog, nothing was appended, and nothing will be.
	Err error
	// Index is the index of the entry. catalog.ProducerReader.ID returns the id of a new producer.
	Index uint64
	// Term is the term of the entry. Copies is the number of voters on which it is known to be durable.
	Term   uint64
	Copies int
	// Leader is the current leader if Err is ErrNotLeader; 0 if unknown.
	Leader NodeID
	// ChangeErrors has an error for each change of [NewChanges] that was refused, otherwise nil.
	ChangeErrors []error

	kind     appendKind
	changes  []catalog.Change  // of appendChanges
	proposal *catalog.Proposal // of appendProposal
	level    catalog.Level     // of appendLevel
	control  []byte            // of appendOwn: the body of the entry

	size      int    // bytes of MaxInFlightBytes that it uses
	term      uint64 // in which it was proposed to raft
	since     uint64 // tick
	decideBy  uint64 // tick at which an append in doubt fails
	minCopies int    // see Core.minCopies
}

// Batch is a record batch of an [Append], and its result.
type Batch struct {
	Partition uint32
	Length    int    // in bytes, from the attributes on
	Checksum  uint32 // CRC-32C of the batch
	// Sender is the client's user. The batch's producer id must belong to it.
	Sender catalog.Owner
	// Conditional makes the append fail with storage.ErrNotAtEnd unless the partition ends at EndOffset.
	Conditional bool
	EndOffset   uint64
	// Gap is the number of offsets between EndOffset and an imported batch. It must be 0 in other batches.
	Gap uint64

	// First is the offset of the first record in the partition.
	First uint64
	// Duplicate reports that the log already had the batch.
	Duplicate bool
	// Err is why the batch was refused.
	Err error

	header   batch.Header
	control  bool
	markers  []catalog.Marker // of a control batch
	previous *Batch           // the batch before it in its append that has the same partition, or nil
}

// SharesSequence reports whether two batches are from the same producer, for the same partition. They cannot be in one append, because the
// catalog checks a producer's sequence against earlier entries only. Both must have passed [Append.Check].
func (b *Batch) SharesSequence(other *Batch) bool {
	return b.Partition == other.Partition && b.header.ProducerID >= 0 && b.header.ProducerID == other.header.ProducerID
}

// Count returns the number of offsets that the batch takes up. It is valid when the append is complete.
func (b *Batch) Count() uint32 { return uint32(b.header.LastOffsetDelta) + 1 }

// Headroom returns the number of bytes that [Append.Data] needs before its batches.
func Headroom(batches int) int { return EnvelopeBytes + batch.TableBytes(batches) }

// NewAppend returns a request to append copies of bodies, one for each batch. It sets the batches' lengths.
func NewAppend(batches []Batch, bodies ...[]byte) Append {
	size := Headroom(len(batches))
	for i := range batches {
		batches[i].Length = len(bodies[i])
		size += len(bodies[i])
	}
	data := make([]byte, Headroom(len(batches)), size)
	for _, body := range bodies {
		data = append(data, body...)
	}
	return Append{Data: data, Batches: batches}
}

// NewChanges returns a request to change the catalog. The changes are independent of each other: see [Append.ChangeErrors].
func NewChanges(changes ...catalog.Change) *Append {
	return &Append{kind: appendChanges, changes: changes}
}

// NewControl returns a request for a control entry of the catalog. It fails with the errors of the proposal, and with [ErrNotLeader]
// if the proposal is for another term.
func NewControl(p *catalog.Proposal) *Append { return &Append{kind: appendProposal, proposal: p} }

// newOwnEntry returns a request of the core itself for a control entry. No Output contains it.
func (c *Core) newOwnEntry(body []byte) *Append {
	return &Append{kind: appendOwn, control: body, since: c.ticks}
}

// Check returns the error with which [Core.Append] would reject the request as invalid, or nil.
func (a *Append) Check() error {
	switch {
	case a.kind != appendBatches && len(a.Batches) > 0:
		return fmt.Errorf("%w: a control entry cannot have batches", ErrInvalidAppend)
	case a.empty():
		return fmt.Errorf("%w: it is empty", ErrInvalidAppend)
	case a.kind == appendProposal:
		return a.proposal.Err
	}
	return a.parse()
}

func (a *Append) empty() bool {
	switch a.kind {
	case appendBatches:
		return len(a.Batches) == 0
	case appendProposal:
		return a.proposal == nil || a.proposal.Empty()
	case appendChanges:
		return len(a.changes) == 0
	}
	return false
}

// parse reads the headers of the batches.
func (a *Append) parse() (err error) {
	rest, records := a.Data[min(Headroom(len(a.Batches)), len(a.Data)):], int64(0)
	if limit := storage.MaxEntryBytes - batch.TableBytes(len(a.Batches)); len(rest) > limit {
		return fmt.Errorf("append of %d bytes: %w (at most %d bytes)", len(rest), storage.ErrTooLarge, limit)
	}
	for i := range a.Batches {
		b := &a.Batches[i]
		if b.Length < 0 || b.Length > len(rest) {
			return fmt.Errorf("batch of %d bytes in %d bytes: %w", b.Length, len(rest), batch.ErrMalformed)
		}
		b.previous = nil
		if b.header, err = batch.ParseHeader(rest[:b.Length]); err != nil {
			return err
		}
		b.control, b.markers = batch.Control(rest), nil
		if err := a.checkOffsets(b); err != nil {
			return err
		}
		if b.control {
			if b.markers, err = catalog.Markers(rest[:b.Length]); err != nil {
				return err
			}
		}
		records += int64(b.Count())
		rest = rest[b.Length:]
	}
	if records > batch.MaxRecords {
		return fmt.Errorf("append of %d records: %w (at most %d records)", records, storage.ErrTooLarge, batch.MaxRecords)
	}
	return a.link()
}

// checkOffsets checks the gaps in and before a batch, which only an imported one may have.
func (a *Append) checkOffsets(b *Batch) error {
	switch {
	case !a.Imported && (int64(b.header.Count) != int64(b.Count()) || b.Gap > 0):
		return fmt.Errorf("batch of %d records that takes up %d offsets: %w", b.header.Count, b.Gap+uint64(b.Count()), batch.ErrMalformed)
	case !a.Imported:
		return nil
	case a.Independent || !b.Conditional || b.control || b.header.ProducerID >= 0 || b.header.Transactional():
		return fmt.Errorf("%w: an imported batch must be conditional, and cannot be independent, a control batch, or a producer's", ErrInvalidAppend)
	case b.Gap > catalog.MaxImportOffset || b.EndOffset > catalog.MaxImportOffset-b.Gap:
		return fmt.Errorf("%w: an imported batch cannot begin after offset %d", ErrInvalidAppend, uint64(catalog.MaxImportOffset))
	}
	return nil
}

// link sets previous in each batch, and returns an error if two batches cannot be in the append together.
func (a *Append) link() error {
	if len(a.Batches) < 2 {
		return nil
	}
	last := make(map[uint32]*Batch, len(a.Batches))
	for i := range a.Batches {
		b := &a.Batches[i]
		b.previous, last[b.Partition] = last[b.Partition], b
		for other := b.previous; other != nil && !a.Imported; other = other.previous {
			if !a.Independent || b.SharesSequence(other) {
				return fmt.Errorf("two batches for partition %d: %w: each partition can have one", b.Partition, batch.ErrMalformed)
			}
		}
	}
	return nil
}

// Append starts an append. The next [Output] or a later one contains it when it is complete.
func (c *Core) Append(a *Append) {
	defer c.guard()
	a.since, a.size = c.ticks, max(len(a.Data), EnvelopeBytes)+len(a.changes)*catalog.MaxName
	switch {
	case c.err != nil || c.closing:
		a.Err = fmt.Errorf("%w: it is shutting down", ErrNotLeader)
	case c.willLead(): // the append is queued
	case !c.leads() || c.interim():
		a.Err, a.Leader = ErrNotLeader, c.leader.Node()
		if c.interim() {
			a.Leader = c.cfg.Preferred
		}
	}
	if a.Err == nil {
		a.Err = a.Check()
	}
	if a.Err == nil && c.leads() && c.inFlight() >= c.cfg.MaxInFlightBytes {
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

// inFlight returns the bytes of appends in flight. Appends that have failed count until the disk has written them.
func (c *Core) inFlight() int { return max(c.appends.bytes, c.tail.bytes) }

// leads reports whether this node is the leader.
func (c *Core) leads() bool {
	return c.solo != nil || c.rn != nil && c.rn.BasicStatus().RaftState == raft.StateLeader
}

// quorum returns the number of voters on which an append must be durable before it is acknowledged. A server that grows has
// one voter until another node has caught up. Its clients need not wait for that.
func (c *Core) quorum() int {
	if len(c.conf().GetVoters()) == 1 {
		return 1
	}
	return max(c.cfg.Quorum, len(c.conf().GetVoters())/2+1)
}

// Refusal returns the error with which this node, as the leader, would now refuse each append to a reserved topic, or nil.
func (c *Core) Refusal() error { return c.refusalFor(SpaceForReserved) }

// RefusalOfRecords is like Refusal, for appends to all other topics.
func (c *Core) RefusalOfRecords() error { return c.refusalFor(SpaceForAll) }

// refusalFor returns the error with which this node, as the leader, would now refuse each append that needs this room, or nil.
func (c *Core) refusalFor(room FreeSpace) error {
	switch {
	case c.err != nil || !c.leads():
		return nil
	case c.solo == nil && !c.justElected() && len(c.inSync()) < c.quorum():
		return ErrInsufficientISR
	case !c.quorumHas(room):
		return ErrDiskFull
	}
	return c.lostEnds
}

// justElected reports whether the followers may not have stored the first entry of this leader yet.
func (c *Core) justElected() bool {
	return c.role != raft.StateLeader || c.ticks-c.electedAt < c.slowStepTicks()
}

// propose proposes an append to raft, queues it for later, or completes it.
func (c *Core) propose(a *Append) {
	if c.err == nil && c.willLead() {
		c.queue(a)
		return
	}
	if c.err != nil || !c.leads() { // the node has lost its leadership while the append was queued
		c.appends.reject(a, c.leader, ErrNotLeader)
		return
	}
	if c.solo != nil {
		if c.solo.writeError != nil || c.grow != nil {
			c.queue(a)
			return
		}
	} else if n := len(c.inSync()); n < c.quorum() {
		if c.justElected() {
			c.queue(a)
			return
		}
		c.abortCheckpoint(a)
		c.appends.complete(a, fmt.Errorf("%w: %d in sync, %d required", ErrInsufficientISR, n, c.quorum()))
		return
	}
	if !a.Independent && !c.hasFreeSpace(a) { // for independent batches, see assignOffsets
		c.appends.complete(a, ErrDiskFull)
		return
	}
	if c.lostEnds != nil {
		c.abortCheckpoint(a)
		c.appends.complete(a, c.lostEnds)
		return
	}
	if !c.settled() {
		c.queue(a)
		return
	}
	data := c.encode(a)
	if data == nil {
		return
	}
	if c.solo != nil {
		c.appendSolo(a, data)
		return
	}
	a.term = c.rn.BasicStatus().GetTerm()
	c.appends.proposed = append(c.appends.proposed, a) // before Propose, so that it is completed even if raft fails
	if err := c.rn.Propose(data); err != nil {         // raft copies data
		// Leadership is being transferred, or was lost. raft has appended nothing.
		c.appends.proposed = slices.Delete(c.appends.proposed, len(c.appends.proposed)-1, len(c.appends.proposed))
		c.abortCheckpoint(a)
		if a.kind == appendChanges {
			c.processReady() // ends all reservations
			c.forgetReserved()
		}
		c.appends.reject(a, c.leader, fmt.Errorf("%w: %w", ErrNotLeader, err))
		return
	}
	// The catalog knows the entry only when raft has returned it.
	for i := range a.Batches {
		if b := &a.Batches[i]; !b.leftOut() {
			count := b.Gap + uint64(b.Count())
			if planted.Bug("gap not reserved") {
				count -= b.Gap
			}
			c.catalog.Reserve(b.Partition, count)
		}
	}
}

// queue makes an append wait until this node can propose it. Control entries of the core cannot wait, because they describe
// the end of the log.
func (c *Core) queue(a *Append) {
	if a.kind == appendOwn {
		c.abortCheckpoint(a)
		c.appends.complete(a, nil)
		return
	}
	c.appends.queued = append(c.appends.queued, a)
}

// encode returns the data of the entry for an append. It returns nil if the append needs no entry, or must wait.
func (c *Core) encode(a *Append) []byte {
	switch a.kind {
	case appendOwn:
		return control(a.control)
	case appendProposal:
		return c.encodeProposal(a)
	case appendChanges:
		return c.encodeChanges(a)
	case appendLevel:
		return c.encodeLevel(a)
	default:
		return c.encodeBatches(a)
	}
}

// encodeProposal returns the data of a control entry of the catalog. It returns nil if the append is refused.
func (c *Core) encodeProposal(a *Append) []byte {
	p := a.proposal
	if p.Conditional && !c.addProposed(a) {
		return nil
	}
	if p.Term != nil && *p.Term != c.term {
		c.appends.reject(a, c.leader, ErrNotLeader)
		return nil
	}
	body, err := c.catalog.Encode(p, catalog.Leader{Term: c.term, Incarnation: uint64(c.st.self)})
	if err != nil {
		c.refuse(refusal{append: a, err: err})
		return nil
	}
	return control(body)
}

// encodeBatches returns the data of an entry with batches. It returns nil if the append is refused, or the log has them all.
func (c *Core) encodeBatches(a *Append) []byte {
	if !c.assignOffsets(a) {
		return nil
	}
	c.rows = c.rows[:0]
	for i := range a.Batches {
		if b := &a.Batches[i]; !b.leftOut() {
			c.rows = append(c.rows, batch.Row{Partition: b.Partition, Count: b.Count(), Offset: b.First, Length: uint32(b.Length), Checksum: b.Checksum})
		}
	}
	data := a.Data[Headroom(len(a.Batches))-Headroom(len(c.rows)):]
	sum := batch.Checksum(batch.AppendTable(data[EnvelopeBytes:EnvelopeBytes], c.rows))
	appendEnveloped(data[:0], storage.KindBatches, sum, sum, nil)
	return data
}

// control returns the data of a control entry.
func control(body []byte) []byte {
	sum := batch.Checksum(body)
	return appendEnveloped(make([]byte, 0, EnvelopeBytes+len(body)), storage.KindControl, sum, sum, body)
}

// addProposed makes raft return all proposed entries, so that the catalog has them before a is checked. It returns false
// if this node has lost its leadership; then a is complete.
func (c *Core) addProposed(a *Append) bool {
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
	if c.appends.mayAffect(a) && !c.addProposed(a) {
		return false
	}
	leftOut, index := 0, uint64(0) // index is that of the last entry with a duplicate
	var refused error
	var markers []catalog.Marker // in the entry so far
	room := c.quorumHas(SpaceForAll)
	for i := range a.Batches {
		b := &a.Batches[i]
		b.Duplicate, b.Err = false, ErrDiskFull
		if room || c.quorumHas(c.freeSpaceForBatch(b)) {
			b.Err = c.assignOffset(b, markers, &index)
		}
		if a.Imported && !errors.Is(b.Err, catalog.ErrUnknown) {
			b.Err = cmp.Or(c.catalog.CheckImported(b.Partition), b.Err)
		}
		if b.leftOut() {
			leftOut++
		} else {
			markers = append(markers, b.markers...)
		}
		if b.Err == nil && !a.Independent && leftOut > 0 && leftOut <= i {
			b.Err = fmt.Errorf("%w: only some of the batches were appended before", catalog.ErrGap)
		}
		if refused = cmp.Or(refused, b.Err); refused != nil && !a.Independent {
			c.refuse(refusal{append: a, err: refused})
			return false
		}
	}
	switch {
	case leftOut == 0:
		return true
	case leftOut < len(a.Batches):
		a.leaveOut()
		return true
	case refused != nil:
		c.refuse(refusal{append: a, duplicate: index})
	default:
		c.awaitDuplicate(a, index)
	}
	return false
}

// awaitDuplicate completes an append that needs no new entry, when the earlier entry with this index is acknowledged.
func (c *Core) awaitDuplicate(a *Append, index uint64) {
	p, err := c.tail.positionAfter(index)
	switch {
	case index <= c.log.FirstPosition().Index: // it was committed, and retention has removed it
		a.Index, a.Copies = index, c.quorum()
		c.appends.complete(a, nil)
	case err != nil: // the producer can try again after the repair
		if damaged := storage.DamageIn(err); damaged != nil {
			c.Damaged(damaged)
		}
		c.appends.complete(a, fmt.Errorf("%w: find the earlier batch of the producer: %w", ErrOverloaded, err))
	default:
		c.await(a, &placed{index: index, term: p.Term})
	}
}

// leftOut reports whether the entry does not get the batch.
func (b *Batch) leftOut() bool { return b.Err != nil || b.Duplicate }

// leaveOut removes the batches from Data that the entry does not get.
func (a *Append) leaveOut() {
	from := Headroom(len(a.Batches))
	to := from
	for i := range a.Batches {
		b := &a.Batches[i]
		if !b.leftOut() {
			to += copy(a.Data[to:], a.Data[from:from+b.Length])
		}
		from += b.Length
	}
	a.Data = a.Data[:to]
}

func (a *Append) hasMarker() bool {
	for i := range a.Batches {
		if len(a.Batches[i].markers) > 0 {
			return true
		}
	}
	return false
}

func (a *Append) hasProducer() bool {
	for i := range a.Batches {
		if a.Batches[i].header.ProducerID >= 0 {
			return true
		}
	}
	return false
}

// assignOffset sets First, and Duplicate if the log already has the batch. index is then raised to that of its entry.
// markers precede the batch in its entry.
func (c *Core) assignOffset(b *Batch, markers []catalog.Marker, index *uint64) (err error) {
	if b.First, err = c.catalog.End(b.Partition); err != nil {
		return err
	}
	if b.control && b.previous != nil && b.previous.leftOut() { // its own condition could hold by chance
		return fmt.Errorf("%w: the records before the control batch were refused", storage.ErrNotAtEnd)
	}
	for before := b.previous; before != nil; before = before.previous {
		if !before.leftOut() {
			b.First = before.First + uint64(before.Count())
			break
		}
	}
	if b.header.ProducerID >= 0 {
		if err := c.catalog.CheckTransaction(&b.header, markers); err != nil {
			return err
		}
		first, at, duplicate, err := c.catalog.CheckProducer(b.Sender, b.Partition, &b.header)
		if err != nil {
			return err
		}
		if duplicate {
			b.First, b.Duplicate, *index = first, true, max(*index, at)
			return nil
		}
	}
	if b.Conditional && b.EndOffset != b.First {
		return fmt.Errorf("%w: it ends at offset %d, not at %d", storage.ErrNotAtEnd, b.First, b.EndOffset)
	}
	b.First += b.Gap
	return nil
}

// minCopies is for an entry that is appended at this index now. It returns the minimum number of voters on which the
// entry is durable when it is committed, whichever node is the leader then. That leader uses the current membership, or
// the previous one if it has not applied the last change yet. It applies later changes only after it has committed the
// entry.
func (c *Core) minCopies(index uint64) int {
	if newest := c.raft.confs[len(c.raft.confs)-1].index; c.membership.pending > c.raft.applied || index <= newest {
		return 1
	}
	return min(len(c.conf().GetVoters()), c.membership.formerVoters)/2 + 1
}

// matches returns, for each voter, the index up to which its durable log equals the leader's. The largest comes first.
func (c *Core) matches() (matches []uint64) {
	voters := c.conf().GetVoters()
	c.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if slices.Contains(voters, id) {
			matches = append(matches, pr.Match)
		}
	})
	slices.SortFunc(matches, func(a, b uint64) int { return cmp.Compare(b, a) })
	return matches
}

// proposeQueued proposes the queued appends in order, until one must wait again.
func (c *Core) proposeQueued() {
	queued := c.appends.queued
	c.appends.queued = nil
	for _, a := range queued {
		if len(c.appends.queued) > 0 {
			c.appends.queued = append(c.appends.queued, a)
		} else {
			c.propose(a)
		}
	}
}

// await makes an append pending. Its entry is in the leader's log.
func (c *Core) await(a *Append, p *placed) {
	a.Term, a.Index = p.term, p.index
	if a.kind == appendChanges {
		c.changes.index = p.index
	}
	switch {
	case c.solo == nil:
		a.minCopies = c.minCopies(p.index)
	case a.Index <= c.visible: // a duplicate
		a.Copies = 1
		c.appends.complete(a, nil)
		return
	}
	at, _ := slices.BinarySearchFunc(c.appends.pending, a.Index+1, func(a *Append, i uint64) int { return cmp.Compare(a.Index, i) })
	c.appends.pending = slices.Insert(c.appends.pending, at, a)
}

// acknowledge completes the pending appends that are visible to readers on this node, and durable on Quorum voters.
// Visible entries are committed, and durable on this node. On the other voters, entries up to raft's Progress.Match are
// durable, because a voter responds only when its Write is finished. A new incarnation of a voter has a new id, so it
// does not inherit the Match of the old one.
func (c *Core) acknowledge() {
	if len(c.appends.pending) == 0 || c.role != raft.StateLeader {
		return
	}
	matches := c.matches()
	if quorum := c.quorum(); len(matches) >= quorum {
		c.appends.acknowledge(min(c.visible, matches[quorum-1]), matches)
	}
}
