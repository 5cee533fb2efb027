package sim

import (
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// This file simulates an operator who upgrades and downgrades nodes, and raises the cluster's format level. A version
// of Zue is represented by the highest level that it supports. The file checks these guarantees of
// docs/internals/format-levels.md:
//
//   - A new cluster starts at the highest level that all its nodes support, and the level never falls.
//   - While a member has never run a version that supports a level, no node saves that level, so that all nodes can
//     still be downgraded.
//   - A node saves a level in its state file before it writes an entry of that level.
//   - A node never applies a level that its version does not support.
//   - A version that knows catalog.MinLevel appends nothing for clients below it, and raises the cluster to it.

// version describes which version of Zue is installed on a node.
type version struct {
	maxLevel catalog.Level // the highest format level that it supports
	// lowestEver and highestEver are the extremes of maxLevel since the run began.
	lowestEver, highestEver catalog.Level
}

// isOld reports whether the version is from before catalog.MinLevel. The operator asks it for no standbys and no direct
// topics.
func (v version) isOld() bool { return v.maxLevel < catalog.MinLevel }

// drawVersion chooses the version with which the next new node starts. Without upgrades, all nodes have the same one.
func (w *world) drawVersion() version {
	if !w.plan.upgrades && len(w.nodes) > 0 {
		return w.nodes[0].version
	}
	rng := w.random("first versions")
	level := w.drawLevel(rng)
	if w.lowestLevel() < catalog.MinLevel && rng.IntN(4) > 0 {
		level = pick(rng, catalog.FirstLevel, catalog.StandbyLevel) // so that most of these runs begin with an old log
	}
	return version{maxLevel: level, lowestEver: level, highestEver: level}
}

// lowestLevel returns the highest format level of the oldest version that the run may use.
func (w *world) lowestLevel() catalog.Level {
	if w.plan.schedules || w.plan.groups == orderedShareGroups {
		return catalog.SafeDefaultsLevel
	}
	if w.plan.upgrades && w.plan.oldVersions {
		return catalog.FirstLevel
	}
	return catalog.MinLevel
}

// drawLevel returns the highest format level of a random version.
func (w *world) drawLevel(rng *stream) catalog.Level {
	lowest := w.lowestLevel()
	return lowest + catalog.Level(rng.IntN(int(catalog.MaxLevel-lowest)+1))
}

// install replaces the node's version of Zue, which must not be running.
func (n *node) install(maxLevel catalog.Level) {
	n.tracef("%d: gets a version with level %d", n.id, maxLevel)
	v := &n.version
	v.maxLevel = maxLevel
	v.lowestEver = min(v.lowestEver, maxLevel)
	v.highestEver = max(v.highestEver, maxLevel)
}

// scheduleUpgrades starts the recurring upgrades and downgrades, and the attempts to raise the format level.
func (w *world) scheduleUpgrades() {
	if !w.plan.upgrades {
		return
	}
	mean := w.random("plan of the upgrades").between(500*time.Millisecond, 6*time.Second)
	w.everyRandomNode("upgrades", mean, func(n *node, rng *stream) {
		// Prefer newer versions, so that all nodes have the newest one often enough.
		level := max(w.drawLevel(rng), w.drawLevel(rng))
		if level == n.version.maxLevel {
			return
		}
		w.stats.VersionChanges++
		if rng.IntN(2) == 0 {
			n.shutDown()
		} else {
			n.kill()
		}
		n.install(level)
	})
	w.every("raises", mean, func(*stream) {
		if leader, _, ok := w.leader(); ok && w.now >= leader.pausedUntil {
			leader.raiseLevel(leader.version.maxLevel)
		}
	})
}

// finishUpgrade gives the node a version that supports catalog.MinLevel, unless it has one. A cluster below that level
// accepts no appends while it has voters of both kinds.
func (n *node) finishUpgrade() {
	if n.version.isOld() {
		n.kill()
		n.install(catalog.MinLevel)
	}
}

// raiseLevel asks the node to raise the cluster's format level, without checking first whether the others support it.
func (n *node) raiseLevel(level catalog.Level) {
	before := n.catalog.Reader().Level()
	n.append(core.NewLevel(level), func(a *core.Append) {
		n.tracef("%d: raises the level to %d: %v", n.id, level, a.Err)
		switch {
		case errors.Is(a.Err, core.ErrRaiseRefused):
			n.stats.RefusedRaises++
		case a.Err == nil && n.core.Catalog().Level() < level:
			n.failRun("node %d has acknowledged level %d, but has level %d", n.id, level, n.core.Catalog().Level())
		case a.Err == nil && level > before:
			n.stats.Raises++
		}
	})
}

// raiseForJobs makes the leader n raise the format level if scheduled records or order by key need that, as they do after
// a disaster that has struck before the first level was committed.
func raiseForJobs(n *node) {
	if needed := n.lowestLevel(); needed > catalog.MinLevel && n.core.Catalog().Level() < needed {
		n.inCore(func() { n.raiseLevel(needed) })
	}
}

// isTooOld reports whether err has stopped the node because its version is too old for the log.
func (n *node) isTooOld(err error) bool {
	return errors.Is(err, catalog.ErrNewerFormat) && n.version.maxLevel < catalog.MaxLevel
}

// upgrade ends the process of a node whose version is too old, and installs the newest one, as the error advises.
func (n *node) upgrade() {
	n.stats.TooOld++
	n.kill()
	n.install(catalog.MaxLevel)
}

// savedLevel returns the format level in the node's state file.
func (n *node) savedLevel() catalog.Level {
	former, err := core.ReadFormer(n.log.State().Data)
	if err != nil {
		n.failRun("node %d: %v", n.id, err)
	}
	return former.Level
}

// checkLevelIsSaved checks that the state file has the format level of the entries that the node is about to write.
// Otherwise an older version would open the log after a crash.
func (n *node) checkLevelIsSaved(entries []storage.Entry) {
	for i := range entries {
		e := &entries[i]
		if e.Kind != storage.KindControl {
			continue
		}
		if level := catalog.LevelIn(e.Body); level > catalog.FirstLevel && level > n.savedLevel() {
			n.failRun("node %d writes entry %d of level %d before it has saved that level", n.id, e.Index, level)
		}
	}
}

// checkLevels compares the node's format level with what the versions of the nodes allow.
func (n *node) checkLevels() {
	if applied := n.core.Catalog().Level(); applied > n.version.maxLevel {
		n.failRun("node %d has applied level %d, but supports only level %d", n.id, applied, n.version.maxLevel)
	}
	// The initial voters are members throughout the run, unless one is removed, or the cluster is destroyed.
	if n.stats.Removals > 0 || n.stats.Rebootstraps > 0 {
		return
	}
	for _, member := range n.nodes[:n.plan.initialVoters] {
		if known := member.version.highestEver; known < catalog.MaxLevel && n.savedLevel() > known {
			n.failRun("node %d has saved level %d, which node %d has never supported", n.id, n.savedLevel(), member.id)
		}
	}
}

// checkInitialLevel checks that the cluster has at least the level that all initial voters have always supported. It is
// called when a client's request has succeeded, because no client may see a lower level.
func (n *node) checkInitialLevel() {
	if got := n.core.Catalog().Level(); got < catalog.MinLevel && !n.version.isOld() {
		n.failRun("node %d serves clients at level %d, which is too old for its version", n.id, got)
	}
	if n.stats.Rebootstraps > 0 {
		return // the disaster may have struck before the level was committed
	}
	want := catalog.MaxLevel
	for _, member := range n.nodes[:n.plan.initialVoters] {
		want = min(want, member.version.lowestEver)
	}
	if got := n.core.Catalog().Level(); got < want {
		n.failRun("node %d serves clients at level %d, although all initial voters support level %d", n.id, got, want)
	}
}
