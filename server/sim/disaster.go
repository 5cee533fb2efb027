package sim

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io/fs"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/history"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// Directories to which the simulator moves a node's old log when it builds a new cluster from that log.
const (
	oldDir      = "old"                                  // the source of a restore
	replacedDir = dir + "/" + rebuild.OldDir + "/before" // after a recovery
)

// disaster crashes all nodes, and forms a new cluster by promoting a standby, from the backup, or from one node's log.
// All other disks are lost.
func (w *world) disaster() {
	if w.plan.disasterAt == 0 {
		// The disaster was triggered ahead of schedule, and happens only once.
		return
	}
	if w.loseSite() {
		return
	}
	w.plan.disasterAt = 0
	for _, n := range w.nodes {
		n.keepTieredUpTo = math.MaxUint64 // by default, the new cluster must keep all tiered objects
		n.keepDown = true
		if n.core != nil {
			n.crash()
		}
	}
	if n := w.restoreCluster(); n != nil {
		w.startNewCluster(n)
		return
	}
	rng := w.random("disaster")
	for _, i := range rng.Perm(len(w.nodes)) {
		if n := w.nodes[i]; !n.corrupted && n.rebuild() {
			w.startNewCluster(n)
			return
		}
	}
	for _, n := range w.nodes { // no node has a complete log, so the operator starts them again
		n.keepDown = false
		w.after(rng.between(0, time.Second), n.boot)
	}
}

// rebuild turns the node's log into the log of a new cluster, either in place like "zue-server recover", or like
// "zue-server restore", possibly to an earlier point. If the log is incomplete, it changes nothing and returns false.
func (n *node) rebuild() bool {
	n.fault = diskFault{}
	n.disk.Inject(nil)
	rng := n.random("disaster")
	o := rebuild.Options{
		FS:           n.disk,
		SegmentBytes: storage.MinSegmentBytes,
		Rand:         rand.New(rand.NewPCG(rng.Uint64(), 3)),
	}
	o.Now = func() time.Time { return time.Unix(0, 0).Add(epoch + n.now + n.clockError) }
	o.Executor = executor.NewManual(time.Unix(1, 0).Add(n.now))
	sourceDir := dir
	// Copy selects a restore. Favour it if there is a risky point to restore to, just before a transaction's commit.
	o.Copy = rng.IntN(2) == 0 || n.riskyRestoreOffset() > 0 && rng.IntN(2) == 0
	if o.Copy {
		sourceDir = oldDir
		n.rename(dir, oldDir)
		// Restore to an earlier offset only if the node has all committed entries, as a real backup does. A lagging
		// node might not know how far its segments have been compacted.
		if n.lastDurable >= n.lastCommitted && rng.IntN(4) > 0 {
			o.Until.BeforeGlobalOffset = cmp.Or(n.riskyRestoreOffset(), 1+rng.Uint64N(uint64(len(n.records)+1)))
		}
	}
	return n.rebuildWithRetries(sourceDir, o)
}

// rebuildWithRetries builds a new cluster's log from the log in sourceDir, and tries again after each injected power
// failure. If the source log is incomplete, it puts that log back and returns false.
func (n *node) rebuildWithRetries(sourceDir string, o rebuild.Options) bool {
	rng := n.random("disaster")
	for {
		powerFailed, err := n.tryRebuild(sourceDir, o)
		n.tracef("%d: new cluster from %s, until %d, power failure %t: %v",
			n.id, sourceDir, o.Until.BeforeGlobalOffset, powerFailed, err)
		switch {
		case powerFailed:
			n.disk = n.disk.Crash(rng.Rand)
			o.FS = n.disk
			if _, err := rebuild.Resume(n.disk, dir); err != nil && !errors.Is(err, rebuild.ErrInterrupted) {
				n.failRun("node %d: resume: %v", n.id, err)
			}
			// The new log may have been installed despite the power failure. Otherwise, try again.
			if n.hasDir(replacedDir) || o.Copy && rebuild.CheckVacant(n.disk, dir) != nil {
				return true
			}
		case err == nil:
			return true
		case !errors.Is(err, rebuild.ErrIncomplete) && !errors.Is(err, fs.ErrNotExist):
			n.failRun("node %d: new cluster: %v", n.id, err)
		case o.Until.BeforeGlobalOffset > 0:
			// The log cannot be restored to that offset, so try again with the whole log.
			o.Until.BeforeGlobalOffset = 0
		default:
			if o.Copy && n.hasDir(oldDir) {
				n.rename(oldDir, dir)
			}
			return false
		}
	}
}

// tryRebuild makes one attempt to build a new cluster's log from the log in sourceDir. In half of the attempts, it
// schedules a power failure, and powerFailed reports whether that has struck. It also notes what the old log contained,
// so that the new log can be checked later.
func (n *node) tryRebuild(sourceDir string, o rebuild.Options) (powerFailed bool, err error) {
	src, err := rebuild.Open(context.Background(), sourceDir, o)
	if err != nil {
		return false, err
	}
	// These topics were deleted after the restore point and may be missing records, so they cannot be checked.
	if len(src.MaybeIncompleteTopics) > 0 {
		return false, rebuild.ErrIncomplete
	}
	// Save the uncommitted entries now. A power failure can remove them from the old log after they were copied.
	n.uncommittedTail = n.readUncommitted(sourceDir)
	// The new cluster must keep the tiered objects that committed entries have registered. If the node was the only
	// voter, all its entries count as committed, so keep the default, which covers them all.
	if !src.Alone {
		n.keepTieredUpTo = max(src.CommitIndex, src.TieredUpTo)
	}
	rng := n.random("disaster")
	if rng.IntN(2) == 0 {
		n.fault.opsUntilFailure = 1 + rng.IntN(100)
	}
	n.disk.Inject(n.injectDiskFault)
	if o.Copy {
		_, err = src.Install(context.Background(), dir)
	} else {
		_, err = src.Replace(context.Background(), dir, replacedDir)
	}
	powerFailed = n.fault.powerOff
	n.fault = diskFault{}
	n.disk.Inject(nil)
	return powerFailed, err
}

// hasDir reports whether the named directory exists on the node's disk.
func (n *node) hasDir(name string) bool {
	_, err := n.disk.List(name)
	return err == nil
}

// rename durably renames a directory on the node's disk, if it exists.
func (n *node) rename(from, to string) {
	if !n.hasDir(from) {
		return // the node has never booted
	}
	if err := errors.Join(n.disk.SyncDir(from), n.disk.Rename(from, to), n.disk.SyncDir(".")); err != nil {
		n.failRun("node %d: %v", n.id, err)
	}
}

// startNewCluster starts a new cluster from the recovered or restored log of n. The other nodes join with empty disks,
// the model forgets all records that are not in that log, and all clients are replaced.
func (w *world) startNewCluster(n *node) {
	log, err := storage.Open(dir, storage.Options{FS: n.disk, ReadOnly: true, ManualCommit: true})
	if err != nil {
		w.failRun("node %d: open the new log: %v", n.id, err)
	}
	end := log.CleanedEnd()
	rebuilt := w.catalogOfNewLog(log)
	if err := log.Close(); err != nil {
		w.failRun("node %d: %v", n.id, err)
	}
	old := w.model
	entries := n.oldEntries(end.Index)
	w.stats.Rebootstraps++
	w.correctClocks()
	w.newPrefix()
	w.stats.LostEntries += max(0, int(old.lastCommitted)-int(end.Index))
	w.replayModel(&old, entries, n.id)
	if uint64(len(w.records)) != end.Offset {
		w.failRun("node %d: the new log begins at offset %d, after %d records", n.id, end.Offset, len(w.records))
	}
	w.dropLostObjects(rebuilt, n.keepTieredUpTo)
	w.lastCommitted = end.Index
	w.committedPositions[end.Index] = end
	w.fenceAll(end.Index)
	w.inheritRequests(&old)
	// A promoted standby is held to a higher standard: no entry that it is missing has affected its log.
	if w.oldSite == nil {
		w.inheritRemovals(&old, n)
	}
	w.recordSurvivorsAsAppends()
	w.replaceNodesAndClients(n)
}

// replayModel builds a new model of the cluster from the entries that have survived a disaster on the given node. It
// keeps the old model's record of what the clients have requested.
func (w *world) replayModel(old *model, entries []storage.Entry, survivor core.NodeID) {
	w.model = newModel()
	w.sentAt = old.sentAt
	w.bundled = old.bundled
	w.topicsCreated = old.topicsCreated
	w.deleteRequested = old.deleteRequested
	w.txnDecisions = old.txnDecisions
	for _, p := range old.partitions {
		// Accept any log start offset during the replay, because retention was checked the first time.
		w.modelOf(p.number).trimOffset = math.MaxUint64
	}
	for i := range entries {
		if err := w.addEntry(&entries[i]); err != nil {
			w.failRun("node %d: entry %d of the old log: %v", survivor, entries[i].Index, err)
		}
	}
}

// inheritRequests tells the model of a new cluster what the clients of the old one had requested for each partition.
func (w *world) inheritRequests(old *model) {
	for i, before := range old.partitions {
		p := w.partitions[i]
		p.trimOffset = before.trimOffset
		// The new log may end before the topic's creation, which is like a deletion.
		p.deleteRequested = before.deleteRequested || !slices.Contains(w.livePartitions, p)
		p.importFinishedAt = cmp.Or(before.importFinishedAt, p.importFinishedAt)
	}
}

// inheritRemovals tells the model of a cluster that was rebuilt from the survivor's log which records may be missing.
// An entry that is now lost, such as a trim or a topic's deletion, may already have made the survivor remove records.
// Only the old model has seen that entry.
func (w *world) inheritRemovals(old *model, survivor *node) {
	for i, before := range old.partitions {
		p := w.partitions[i]
		_, p.formerLogStart, _ = old.topics.catalog.Reader().Policy(before.number)
		// The survivor may have received segments that other nodes had compacted under settings that are now lost.
		p.compacted = p.compacted || before.compacted
		p.deleteRetention = min(p.deleteRetention, before.deleteRetention)
		// Such segments may also reflect a deletion of the topic that the survivor has never received.
		if before.deletionIndex > survivor.lastDurable {
			p.formerLogStart = p.end()
		}
	}
	// Suppose that compaction has removed a share group's old state record, and the newer one is now lost. The group's
	// state is then gone, so the workers switch to groups that were not used before.
	if survivor.lastDurable < old.lastCommitted {
		w.firstShareGroup += activeShareGroups
	}
}

// recordSurvivorsAsAppends gives the linearizability check its initial state after a disaster: for each partition, one
// append of all surviving records by a fictitious client.
func (w *world) recordSurvivorsAsAppends() {
	for _, p := range w.partitions {
		if len(p.records) > 0 {
			names := make([]string, len(p.records))
			for i, r := range p.records {
				names[i] = r.name
			}
			p.operations = []*history.Operation{{
				Client:   -1,
				Kind:     history.Append,
				Values:   names,
				Called:   w.now - 1,
				Returned: w.now,
			}}
		}
	}
}

// replaceNodesAndClients boots a new cluster in which the survivor is the only voter, and the other nodes wait to join
// with empty disks. It stops the clients of the lost cluster, and starts new ones.
func (w *world) replaceNodesAndClients(survivor *node) {
	for _, c := range w.clients {
		c.clusterLost = true
		c.waiting = false
		c.requestID++
	}
	w.plan.initialVoters = 1
	w.plan.quorum = 0 // a majority
	survivorWasStandby := survivor.standby
	for _, n := range w.nodes {
		// The survivor's site gets the voters, and the other site the standbys.
		standby := n.standby != survivorWasStandby
		n.siteRole = siteRole{standby: standby, mayVote: !standby}
		n.durableState = newDurableState()
		n.allowAnyEntriesAtBoot()
		n.keepDown = false
		n.waitsToJoin = true
		if n != survivor {
			n.disk = vfs.NewMem()
		}
		w.after(w.random("boots").between(0, 2*time.Second), n.boot)
	}
	w.startClients()
	w.restartTransactors()
}

// readUncommitted returns those entries of the log in logDir that the simulator has not seen committed.
func (n *node) readUncommitted(logDir string) (uncommitted []storage.Entry) {
	err := inspect.Walk(n.disk, logDir, inspect.Options{}, func(item inspect.Item) error {
		e, ok := item.(*inspect.EntryItem)
		if ok && n.committedPositions[e.Entry.Index].ChainHash != e.Entry.ChainHash {
			entry := e.Entry
			entry.Body = bytes.Clone(entry.Body)
			uncommitted = append(uncommitted, entry)
		}
		return nil
	})
	if err != nil {
		n.failRun("node %d: %v", n.id, err)
	}
	return uncommitted
}

// oldEntries returns the entries up to lastIndex that the node had before the cluster was lost. The committed ones come
// from the simulator's own copy, because the node may have compacted them. The node's uncommitted entries follow.
func (n *node) oldEntries(lastIndex uint64) []storage.Entry {
	afterLast := func(e storage.Entry) bool { return e.Index > lastIndex }
	uncommitted := slices.DeleteFunc(slices.Clone(n.uncommittedTail), afterLast)
	if len(uncommitted) > 0 {
		lastIndex = uncommitted[0].Index - 1
	}
	committed := slices.DeleteFunc(slices.Clone(n.entryCopies), afterLast)
	return append(committed, uncommitted...)
}
