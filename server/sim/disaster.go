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

	"github.com/zue-log/zue/replication/history"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// Directories that hold a node's former log after a new cluster has been bootstrapped from it.
const (
	oldDir      = "old"                                  // the source of a restore
	replacedDir = dir + "/" + rebuild.OldDir + "/before" // after a recovery
)

// disaster crashes all nodes, and bootstraps a new cluster from the backup or from one node's log. All other disks are
// lost.
func (w *world) disaster() {
	if w.plan.disaster == 0 {
		return // it has happened earlier
	}
	w.plan.disaster = 0
	for _, n := range w.nodes {
		n.oldCommit = math.MaxUint64
		n.off = true
		if n.core != nil {
			n.crash()
		}
	}
	if n := w.restoreCluster(); n != nil {
		w.restart(n)
		return
	}
	rng := w.stream("disaster")
	for _, i := range rng.Perm(len(w.nodes)) {
		if n := w.nodes[i]; !n.damaged && n.rebuild() {
			w.restart(n)
			return
		}
	}
	for _, n := range w.nodes { // no node has a complete log, so the operator starts them again
		n.off = false
		w.after(rng.between(0, time.Second), n.boot)
	}
}

// rebuild turns the node's log into the log of a new cluster, either in place like "zue-server recover", or like
// "zue-server restore", possibly to an earlier point. The power may fail meanwhile. If the log is incomplete, rebuild
// changes nothing and returns false.
func (n *node) rebuild() bool {
	n.fault = diskFault{}
	n.disk.Inject(nil)
	rng := n.stream("disaster")
	o := rebuild.Options{
		FS:           n.disk,
		SegmentBytes: storage.MinSegmentBytes,
		Rand:         rand.New(rand.NewPCG(rng.Uint64(), 3)),
	}
	o.Now = func() time.Time { return time.Unix(0, 0).Add(epoch + n.now + n.clockError) }
	o.Executor = executor.NewManual(time.Unix(1, 0).Add(n.now))
	from := dir
	o.Copy = rng.IntN(2) == 0 || n.beforeLateCommit() > 0 && rng.IntN(2) == 0
	if o.Copy {
		from = oldDir
		n.rename(dir, oldDir)
		// A backup has all records that were acknowledged before it. Otherwise, it might not know how far it is
		// compacted.
		if n.lastDurable >= n.lastCommitted && rng.IntN(4) > 0 {
			o.Until.Before = cmp.Or(n.beforeLateCommit(), 1+rng.Uint64N(uint64(len(n.records)+1)))
		}
	}
	for {
		off, err := n.tryRebuild(from, o)
		n.note("%d: new cluster from %s, until %d, power failure %t: %v", n.id, from, o.Until.Before, off, err)
		switch {
		case off:
			n.disk = n.disk.Crash(rng.Rand)
			o.FS = n.disk
			if _, err := rebuild.Resume(n.disk, dir); err != nil && !errors.Is(err, rebuild.ErrInterrupted) {
				n.violated("node %d: resume: %v", n.id, err)
			}
			if n.hasDir(replacedDir) || o.Copy && rebuild.CheckVacant(n.disk, dir) != nil {
				return true
			}
		case err == nil:
			return true
		case !errors.Is(err, rebuild.ErrIncomplete) && !errors.Is(err, fs.ErrNotExist):
			n.violated("node %d: new cluster: %v", n.id, err)
		case o.Until.Before > 0:
			o.Until.Before = 0 // the log cannot end there
		default:
			if o.Copy && n.hasDir(oldDir) {
				n.rename(oldDir, dir)
			}
			return false
		}
	}
}

// tryRebuild makes one attempt to build a new cluster's log from the log in directory from. off reports whether an
// injected power failure has interrupted the attempt.
func (n *node) tryRebuild(from string, o rebuild.Options) (off bool, err error) {
	src, err := rebuild.Open(context.Background(), from, o)
	if err != nil {
		return false, err
	}
	if len(src.Doubtful) > 0 { // nothing is promised about their records
		return false, rebuild.ErrIncomplete
	}
	n.oldTail = n.readUncommitted(from) // a power failure can remove them from the old log after they were copied
	if !src.Alone {
		n.oldCommit = max(src.Committed, src.Tiered)
	}
	rng := n.stream("disaster")
	if rng.IntN(2) == 0 {
		n.fault.countdown = 1 + rng.IntN(100)
	}
	n.disk.Inject(n.inject)
	if o.Copy {
		_, err = src.Install(context.Background(), dir)
	} else {
		_, err = src.Replace(context.Background(), dir, replacedDir)
	}
	off, n.fault = n.fault.powerOff, diskFault{}
	n.disk.Inject(nil)
	return off, err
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
		n.violated("node %d: %v", n.id, err)
	}
}

// restart starts a new cluster from the recovered or restored log of n. The other nodes join with empty disks, the
// model forgets all records that are not in that log, and all clients are replaced.
func (w *world) restart(n *node) {
	log, err := storage.Open(dir, storage.Options{FS: n.disk, ReadOnly: true, ManualCommit: true})
	if err != nil {
		w.violated("node %d: open the new log: %v", n.id, err)
	}
	end, rebuilt := log.CleanedEnd(), w.catalogOfNewLog(log)
	if err := log.Close(); err != nil {
		w.violated("node %d: %v", n.id, err)
	}
	old := w.checker
	entries := n.oldEntries(end.Index)
	w.stats.Recovered++
	w.correctClocks()
	w.newPrefix()
	w.stats.LostEntries += max(0, int(old.lastCommitted)-int(end.Index))
	w.checker = newChecker()
	w.sent, w.created, w.topics.dropping, w.decisions = old.sent, old.created, old.topics.dropping, old.decisions
	for _, p := range old.partitions {
		w.modelOf(p.number).trimmed = math.MaxUint64 // the expired records were checked before
	}
	for i := range entries {
		if err := w.addEntry(&entries[i]); err != nil {
			w.violated("node %d: entry %d of the old log: %v", n.id, entries[i].Index, err)
		}
	}
	if uint64(len(w.records)) != end.Offset {
		w.violated("node %d: the new log begins at offset %d, after %d records", n.id, end.Offset, len(w.records))
	}
	w.unrecord(rebuilt, n.oldCommit)
	w.lastCommitted, w.positions[end.Index] = end.Index, end
	w.fenceAll(end.Index)
	for i, p := range old.partitions {
		now := w.partitions[i]
		_, now.expired, _ = old.topics.catalog.Reader().Policy(p.number)
		now.trimmed = p.trimmed
		now.dropping = p.dropping || !slices.Contains(w.live, now) // the new log may end before the topic's creation
		// The node may have copied segments that others had compacted because of later entries, which are lost.
		now.compacted, now.deleteRetention = now.compacted || p.compacted, min(now.deleteRetention, p.deleteRetention)
		now.finishedAt = cmp.Or(p.finishedAt, now.finishedAt)
		if p.deleted > n.lastDurable { // the same, for a deletion that the node has never received
			now.expired = now.end()
		}
	}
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
	if n.lastDurable < old.lastCommitted { // compaction may have removed the last record of a queue, as above
		w.firstShareGroup = activeShareGroups
	}
	for _, c := range w.clients {
		c.gone, c.waiting = true, false
		c.requestID++
	}
	w.plan.initialVoters, w.plan.quorum, w.plan.static = 1, 0, false
	for _, x := range w.nodes {
		x.durableState, x.off, x.joins = newDurableState(), false, true
		x.truncatedFrom = 1
		if x != n {
			x.disk = vfs.NewMem()
		}
		w.after(w.stream("boots").between(0, 2*time.Second), x.boot)
	}
	w.startClients()
	w.restartTransactors()
}

// readUncommitted returns the entries of the log in directory from that the simulator has not seen committed.
func (n *node) readUncommitted(from string) (own []storage.Entry) {
	err := inspect.Walk(n.disk, from, inspect.Options{}, func(item inspect.Item) error {
		if e, ok := item.(*inspect.EntryItem); ok && n.positions[e.Entry.Index].ChainHash != e.Entry.ChainHash {
			entry := e.Entry
			entry.Body = bytes.Clone(entry.Body)
			own = append(own, entry)
		}
		return nil
	})
	if err != nil {
		n.violated("node %d: %v", n.id, err)
	}
	return own
}

// oldEntries returns the entries up to index last that the node had before the cluster was lost. The committed ones
// come from the simulator's own copy, because the node may have cleaned them.
func (n *node) oldEntries(last uint64) []storage.Entry {
	own := slices.DeleteFunc(slices.Clone(n.oldTail), func(e storage.Entry) bool { return e.Index > last })
	if len(own) > 0 {
		last = own[0].Index - 1
	}
	committed := slices.DeleteFunc(slices.Clone(n.entries), func(e storage.Entry) bool { return e.Index > last })
	return append(committed, own...)
}
