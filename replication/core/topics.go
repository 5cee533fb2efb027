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
	savingLevel bool // the state is being saved before an entry raises the format level
	inFlight    bool
	index       uint64 // of the entry in flight; 0: not known yet
}

// checkpoint tracks the snapshots of the catalog (the cluster's metadata) that the leader writes into the log in parts.
type checkpoint struct {
	running bool   // some parts were appended, but not the last one
	stale   []byte // used only by a planted bug
	// keep is the first entry that retention must keep: the start of the newest complete checkpoint that is surely
	// durable. next is the start of a newer one, which is durable when the log is durable up to index end.
	keep, next, end uint64
}

// Catalog returns the reader of the node's catalog, which may be used concurrently with the core.
func (c *Core) Catalog() *catalog.Reader { return c.catalog.Reader() }

// AdvanceLoad updates the traffic rates that catalog.Reader.Busiest reports. Call it at least every few seconds.
func (c *Core) AdvanceLoad(now time.Time) { c.catalog.AdvanceLoad(now) }

// startCatalog loads the catalog from the log when the core is created. It starts at State.Keep, with a checkpoint or
// the beginning of the log.
func (c *Core) startCatalog() error {
	first, last, state := c.log.CleanedEnd(), c.log.LastPosition(), c.log.State()
	c.saved.shared = state.Shared
	if t := c.st.target; t.Index > 0 {
		c.resetCatalog(t.Position)
		return nil
	}
	from := first
	if first.Index+1 < state.Keep && state.Keep <= last.Index+1 {
		if p, err := c.log.PositionAfter(state.Keep - 1); err == nil {
			from = p
		}
	}
	c.resetCatalog(from)
	return c.loadCatalog(math.MaxInt)
}

// resetCatalog empties the catalog. The log begins after p, or the catalog is to be loaded from there.
func (c *Core) resetCatalog(p storage.Position) {
	c.catalog.Reset(p)
	c.checkpoint = checkpoint{}
}

// loadCatalog replays the log entries that the catalog has not seen yet, after a start or a repair. It makes at most
// times reads of loadBytes each, and a later call continues from there.
func (c *Core) loadCatalog(times int) error {
	if slices.ContainsFunc(c.tail.writes, (*Write).Truncates) {
		return nil // the log still has entries that these writes remove; the next tick tries again
	}
	if c.st.target.Index > 0 {
		return nil // entries after the target are from before the state transfer, which removes them
	}
	written := c.log.LastPosition().Index
	if first := c.log.CleanedEnd(); c.catalog.Next() <= first.Index {
		c.resetCatalog(first) // the next entry was damaged, and was removed
	}
	committed := cmp.Or(c.visible, min(c.st.applied, c.st.commit)) // start makes the log visible up to there
	if c.single() {
		committed = written // see leadSolo
	}
	for ; times > 0 && c.readOnlyErr == nil && c.catalog.Next() <= written; times-- {
		entries, lease, err := c.log.ReadEntries(nil, c.catalog.Next(), written, loadBytes)
		for i := range entries {
			if e := &entries[i]; err == nil {
				err = c.catalog.Add(e, e.Offset)
			}
		}
		lease.Release()
		if damage := storage.DamageIn(err); damage != nil && !c.single() && !c.onlyMember() {
			if c.catalog.Next() <= c.committed() { // otherwise it cannot be repaired yet
				c.Damaged(damage)
			}
			return nil // the next tick tries again
		} else if damage != nil {
			c.skipDamage()
		} else if err != nil {
			return fmt.Errorf("load the catalog: %w", err)
		}
		c.catalog.Commit(committed) // the catalog needs memory for entries that are not committed
	}
	for _, w := range c.tail.writes { // these are not in the log yet
		for i := range w.entries {
			if e := &w.entries[i]; e.Index == c.catalog.Next() {
				at, _ := c.tail.find(e.Index)
				if err := c.catalog.Add(e, c.tail.entries[at].offset); err != nil {
					return err
				}
			}
		}
	}
	c.catalog.Commit(c.visible)
	return nil
}

// onlyMember reports whether the membership has only this node.
func (c *Core) onlyMember() bool { return slices.Equal(members(c.st.latest()), []PeerID{c.st.self}) }

// skipDamage lets the catalog's replay continue past a damaged entry when there is no other node to repair it from. If
// it is impossible to tell which offsets the entry used, the node becomes read-only, because an append could reuse
// them.
func (c *Core) skipDamage() {
	next := c.catalog.Next()
	// ReadHeaders also fails for a damaged control entry, which may have changed topics.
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

// settled reports whether this leader's metadata is current enough to validate new appends: the catalog has seen every
// entry in the log, and has applied those of earlier leaders.
func (c *Core) settled() bool {
	if c.catalog.Next() <= c.tail.last.Index {
		return false // loadCatalog has not caught up yet
	}
	if c.solo == nil && (c.role != raft.StateLeader || c.term != c.rn.BasicStatus().GetTerm()) {
		return false // processReady has not recorded this node as the leader of the current term
	}
	if !c.leadership.settled {
		p, err := c.tail.positionAfter(c.visible)
		c.leadership.settled = c.catalog.Reader().Complete() && (c.solo != nil || err == nil && p.Term == c.term)
	}
	return c.leadership.settled
}

// encodeChanges returns the data of an entry that changes topics. It returns nil if no change is possible, or if the
// append must wait.
func (c *Core) encodeChanges(a *Append) []byte {
	if c.changes.inFlight {
		c.appends.changes = append(c.appends.changes, a)
		return nil
	}
	if !c.flushProposed(a) { // proposed batches may be for a partition that is about to be deleted
		return nil
	}
	for i := range a.changes {
		a.changes[i].LogEnd = c.tail.last.Offset
	}
	body, errs := c.catalog.Change(a.changes)
	a.ChangeErrors = errs
	if body == nil {
		c.refuse(refusal{append: a})
		return nil
	}
	c.changes.inFlight = true
	return controlData(body)
}

// continueChanges proposes the next change of topics when the one before it is visible.
func (c *Core) continueChanges() {
	if c.changes.index > 0 && c.changes.index <= c.visible {
		c.changes.inFlight, c.changes.index = false, 0
	}
	for !c.changes.inFlight && !c.changes.savingLevel && len(c.appends.changes) > 0 {
		a := c.appends.changes[0]
		c.appends.changes = slices.Delete(c.appends.changes, 0, 1)
		c.propose(a)
	}
}

// forgetReserved releases the offsets reserved for proposed entries, and abandons any topic change or checkpoint in
// progress. It is called when the entries in flight may never be committed, for example after a loss of leadership.
func (c *Core) forgetReserved() {
	c.catalog.ForgetReserved()
	c.changes.inFlight, c.changes.index = false, 0
	c.checkpoint.running, c.leadership.settled = false, false
}

// tickCheckpoint lets a leader append a checkpoint of its catalog, one part per tick. A checkpoint starts when the log
// has grown enough, so that a restart reads little, and nodes can clean the earlier entries. It also starts when a node
// must clean entries after the last checkpoint.
func (c *Core) tickCheckpoint() {
	s := &c.checkpoint
	size, grown := int64(c.catalog.Size()), c.catalog.BytesSinceCheckpoint()
	wanted := c.wantedIndex()
	grownEnough := grown >= max(int64(c.cfg.CheckpointBytes), checkpointFactor*size)
	due := s.running || grownEnough || c.repairNeedsCheckpoint() || wanted > 0 && wanted >= c.catalog.NewestKeep()
	if !due || !c.settled() {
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
	if planted.Bug("stale checkpoint") {
		body, s.stale = s.stale, body
		if body == nil {
			return
		}
	}
	c.propose(c.newOwnEntry(body))
}

// repairNeedsCheckpoint reports whether the leader must append a new checkpoint of the catalog for a member's repair. A
// damaged segment can be replaced only if the newest checkpoint begins after it.
func (c *Core) repairNeedsCheckpoint() bool {
	after := c.awaitedByRepairs()
	allVisible := c.visible == c.tail.last.Index // otherwise a newer checkpoint may be in flight
	return after > 0 && after >= c.catalog.Keep() && allVisible
}

// abortCheckpoint abandons the checkpoint in progress if the failed append a is one of the core's own entries, and so
// may be a part of it. The next tick then starts the checkpoint again.
func (c *Core) abortCheckpoint(a *Append) {
	if a.kind == appendOwn {
		c.checkpoint.running = false
	}
}

// keep returns the first index that the log must keep so that the catalog can be rebuilt after a crash: the beginning
// of the newest checkpoint that is known to be durable.
func (c *Core) keep() uint64 {
	s := &c.checkpoint
	if s.next == s.keep || c.closing {
		s.next, s.end = c.catalog.Keep(), c.visible
	}
	// When closing, the checkpoint counts as durable, because a clean stop syncs the log before it saves the state.
	if s.keep == 0 || c.closing || s.end <= c.log.DurableIndex() {
		s.keep = s.next
	}
	return s.keep
}
