package sim

import (
	"bytes"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// This file promotes standbys: for real when the first site is lost, and much more often as a rehearsal, on a copy of a
// standby's disk. It checks these guarantees of docs/internals/standby.md:
//
//   - Once a standby has had a complete log, it can always be promoted with at least these entries.
//   - A promoted log is complete: it has every entry that has affected its segments, and every record that was
//     committed before the time that the promotion names.
//   - A promotion survives power failures.
//   - A drill changes nothing in the bucket outside its own folder.

// identity returns the identity in the state file on a disk, or zero if that file is missing or damaged.
func (n *node) identity(disk *vfs.Mem) core.Identity {
	state, _ := inspect.ReadState(disk, dir)
	id, _ := core.ReadIdentity(state.Data)
	return id
}

// promoted is the result of a promotion.
type promoted struct {
	catalog.Promotion
	disk *vfs.Mem
}

// promoteDisk promotes the node with the log on disk, which no process may use. It tries again after each power
// failure, like an operator. The error is the reason for which the node refuses.
func (n *node) promoteDisk(disk *vfs.Mem, mode catalog.PromotionMode) (promoted, error) {
	rng := n.random("promotions")
	machine := &node{world: n.world, id: n.id, disk: disk}
	former := n.identity(disk).Cluster
	if former == 0 {
		return promoted{}, core.ErrNoStandby // it had not saved that it has joined
	}
	for {
		machine.fault = diskFault{opsUntilFailure: pick(rng, 0, 1+rng.IntN(80))}
		machine.disk.Inject(machine.injectDiskFault)
		p, err := machine.tryPromotion(former, mode)
		machine.disk.Inject(nil)
		n.tracef("%d: promotion %+v, power failure %t: %v", n.id, p, machine.fault.powerOff, err)
		refused := errors.Is(err, core.ErrNoStandby) || errors.Is(err, core.ErrIncompleteLog)
		switch {
		case machine.fault.powerOff:
			n.stats.ResumedPromotions++
			machine.disk = machine.disk.Crash(rng.Rand)
		case err == nil || refused:
			return promoted{p, machine.disk}, err
		default:
			n.failRun("node %d: promotion: %v", n.id, err)
		}
	}
}

// tryPromotion takes the steps of a server that starts, and is then promoted, unless it has left the former cluster
// already.
func (n *node) tryPromotion(former uint64, mode catalog.PromotionMode) (p catalog.Promotion, err error) {
	rng, now := rand.New(rand.NewPCG(n.random("promotions").Uint64(), 5)), wallTime(n.now)
	withLog := func(use func(*storage.Log) error) error {
		log, err := openLog(n.disk, dir)
		if err != nil {
			return err
		}
		return errors.Join(use(log), log.Close())
	}
	if _, err := rebuild.Resume(n.disk, dir); err != nil {
		return p, err
	}
	if err := withLog(func(log *storage.Log) error { return core.ResumePromotion(log, rng, now) }); err != nil {
		return p, err
	}
	var current core.CompleteLog
	inspectLog := func(log *storage.Log) (err error) {
		p, current, err = n.describeLog(log, former, mode)
		return err
	}
	if err := withLog(inspectLog); err != nil || p.Former == former {
		return p, err
	}
	if kept := rebuild.Kept(n.disk, dir, former); kept.CommitIndex > current.CommitIndex {
		n.stats.KeptPromotions++
		if err := rebuild.RestoreKept(n.disk, dir, kept); err != nil {
			return p, err
		}
	}
	promote := func(log *storage.Log) error { return core.Promote(log, mode, catalog.DefaultRetention{}, rng, now) }
	if err := withLog(promote); err != nil {
		return p, err
	}
	return p, withLog(inspectLog)
}

// describeLog returns the promotion in which the log has left the former cluster, or else the result of
// core.CheckPromotion after a long silence of the leader. It does not change the log.
func (n *node) describeLog(
	log *storage.Log, former uint64, mode catalog.PromotionMode,
) (catalog.Promotion, core.CompleteLog, error) {
	c, err := n.newBareCore(log)
	if err != nil {
		return catalog.Promotion{}, core.CompleteLog{}, err
	}
	if p, _ := c.Catalog().Promotion(); p.Former == former {
		return p, core.CompleteLog{}, nil
	}
	for range core.SlowStepTimeouts*electionTicks + 1 {
		c.Tick()
	}
	current, err := c.CheckPromotion(mode)
	return catalog.Promotion{}, current, err
}

// mayBePromoted reports whether the simulator can predict the result of promoting the node.
func (n *node) mayBePromoted() bool {
	return !n.everCorrupted && n.identity(n.disk).Member && n.lastAcked.Index > 0 && len(n.unreadableEntries) == 0
}

// rehearsePromotion promotes a copy of the node's disk, as it would be after a power failure, and checks the result.
func (n *node) rehearsePromotion() {
	if !n.standby && n.completeUpTo == 0 || !n.mayBePromoted() {
		return
	}
	mode := pick(n.random("rehearsals"), catalog.Takeover, catalog.Takeover, catalog.Drill, catalog.WritableDrill)
	p, err := n.promoteDisk(n.copySyncedData(), mode)
	if mode != catalog.Takeover && errors.Is(err, core.ErrNoStandby) {
		return // a switch is in progress
	}
	n.checkPromotion(p, err)
	if err != nil {
		return
	}
	n.stats.Rehearsals++
	if mode != catalog.Takeover && n.bucket != nil && n.oldSite == nil {
		n.runSingleServer(p.disk, n.bucket.checkDrill)
	}
}

// checkPromotion checks the result of promoting the node, or its refusal.
func (n *node) checkPromotion(p promoted, refusal error) {
	if p.CommitIndex < n.completeUpTo {
		n.failRun("node %d had a complete log up to entry %d, but its promotion has %+v: %v",
			n.id, n.completeUpTo, p.Promotion, refusal)
	}
	if refusal != nil {
		return
	}
	if p.CommitIndex < n.tenure.addedAfter {
		n.failRun("node %d is promoted with entries up to %d, although it was added after entry %d",
			n.id, p.CommitIndex, n.tenure.addedAfter)
	}
	if p.Cluster == p.Former {
		n.failRun("the promoted node %d has the id of its old cluster, whose nodes can therefore rejoin", n.id)
	}
	// A node can know of a commit before any reader does, and so before the model.
	committed := storage.Position{Index: p.CommitIndex, ChainHash: n.durableHashes[p.CommitIndex]}
	if p.CommitIndex > n.lastCommitted && n.durableCopies(committed) < n.majority() {
		n.failRun("node %d is promoted with the commit index %d, which no majority has", n.id, p.CommitIndex)
	}
	firstLost := p.CommitIndex + 1
	if n.committedPositions[p.End.Index] == p.End {
		firstLost = p.End.Index + 1
	}
	if at, known := n.committedAt[firstLost]; known && wallTime(at).UnixMilli() < p.CompleteUpToMillis {
		n.failRun("node %d is said to be complete up to %d, but is missing entry %d, which was committed at %d",
			n.id, p.CompleteUpToMillis, firstLost, wallTime(at).UnixMilli())
	}
}

// checkDrill runs the uploader of a drill against a copy of the bucket, which must only get the drill's own folder.
func (b *bucketService) checkDrill(drill singleServer) {
	objects := maps.Clone(b.objects)
	_ = b.uploadOnce(b.uploadConfig(objects), drill.log, drill) // the simulator may have damaged the bucket
	folder := folderOf(drill.Catalog().Cluster())
	for _, key := range append(b.objects.keys(), objects.keys()...) {
		if !strings.HasPrefix(key, folder) && !bytes.Equal(objects[key], b.objects[key]) {
			b.failRun("a drill changes %s", key)
		}
	}
	if len(objects) > len(b.objects) {
		b.stats.Drills++
	}
}

// loseSite tries to replace the cluster by promoting one of its nodes, while all others lose power. It reports whether
// it has. Otherwise it has changed nothing.
func (w *world) loseSite() bool {
	rng := w.random("lost sites")
	if w.plan.standbys == 0 || rng.IntN(8) == 0 {
		return false
	}
	for _, i := range rng.Perm(len(w.nodes)) {
		n := w.nodes[i]
		if !n.mayBePromoted() {
			continue
		}
		p, err := n.promoteDisk(n.disk.Crash(rng.Rand), catalog.Takeover)
		n.checkPromotion(p, err)
		if err == nil {
			w.replaceCluster(n, p)
			return true
		}
	}
	return false
}

// replaceCluster stops all nodes, and starts the new cluster that the promotion of n has formed.
func (w *world) replaceCluster(n *node, p promoted) {
	w.plan.disasterAt = 0
	w.stats.Promotions++
	for _, other := range w.running() {
		other.crash()
	}
	w.oldSite = w.newOldSite(n, p.Promotion)
	n.disk, n.fault = p.disk, diskFault{}
	n.keepTieredUpTo = p.CommitIndex
	// The new cluster begins after an empty entry, which the promotion has appended and cleaned away.
	const noop = 0x01
	tail := slices.DeleteFunc(n.readUncommitted(dir), func(e storage.Entry) bool { return e.Index > p.End.Index })
	boundary := storage.NewEntry(p.End.Index+1, p.End.Term, storage.KindControl, []byte{noop})
	boundary.Offset = p.End.Offset
	n.uncommittedTail = append(tail, boundary)
	w.startNewCluster(n)
}
