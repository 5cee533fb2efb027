package core

import (
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
)

// A cluster that an old version has left below catalog.MinLevel accepts no changes. Its leader raises the level as soon
// as every voter supports that. Until then it appends only changes of the membership, which all versions can read, so
// that an operator can remove a voter that is gone for good, or return to the old version.

// ErrOldLevel reports that the cluster's format level is below catalog.MinLevel. Nothing was appended. The request can
// succeed later, when the leader has raised the level.
var ErrOldLevel = fmt.Errorf("this version accepts changes only from format level %d on", catalog.MinLevel)

// belowMinLevel reports whether the committed format level is too low for appends. The result means nothing while the
// catalog is loading.
func (c *Core) belowMinLevel() bool {
	committed, _ := c.catalog.Levels()
	return committed < c.cfg.minLevel()
}

// raiseToMinLevel takes the next step with which a leader raises the cluster to catalog.MinLevel: it saves that level,
// and then appends the entry. It is called at each tick, and so repeats a step that has failed.
func (c *Core) raiseToMinLevel() {
	if !c.catalogIsCurrent() || c.readOnlyErr != nil || c.obstacleToMinLevel() != nil {
		return
	}
	if c.durableLevel < catalog.MinLevel {
		if len(c.tail.pendingWrites) == 0 {
			c.state.level = max(c.state.level, catalog.MinLevel)
			c.saveState(nil)
		}
		return
	}
	if _, latest := c.catalog.Levels(); latest >= catalog.MinLevel {
		return // the entry waits for its commit
	}
	planted.Rare("level: rises to the minimum by itself")
	entry := c.newInternalEntry(catalog.EncodeLevel(catalog.MinLevel))
	entry.ignoresQuorum = true // a follower may be out of sync because its repair waits for a checkpoint
	c.propose(entry)
	c.processReady() // so that the catalog has the entry
}

// obstacleToMinLevel returns an error that names a voter for which the raise to catalog.MinLevel must wait, or nil. A
// learner or standby that is too old stops when it receives the level, which costs the cluster no vote.
func (c *Core) obstacleToMinLevel() error {
	conf := c.conf()
	for _, voter := range peerIDs(slices.Concat(conf.GetVoters(), conf.GetVotersOutgoing())) {
		// A voter that has lost its log reports under a new raft id, as a learner, until it has copied the log.
		var level catalog.Level
		for _, p := range members(conf) {
			if p.Node() == voter.Node() {
				level = max(level, c.reportedLevel(p))
			}
		}
		if level == 0 {
			return fmt.Errorf("node %d has not reported its highest level: start it or, if it is gone for good, "+
				`run "zue-client cluster remove %[1]d"`, voter.Node())
		}
		if planted.Bug("old voter ignored") {
			continue
		}
		if level < catalog.MinLevel {
			return fmt.Errorf("node %d knows only levels up to %d: upgrade it, "+
				"or return to the old version on all nodes", voter.Node(), level)
		}
	}
	return nil
}

// oldLevelError returns the error with which a leader below catalog.MinLevel refuses a change.
func (c *Core) oldLevelError() error {
	obstacle := c.obstacleToMinLevel()
	if obstacle == nil {
		obstacle = errors.New("the leader is raising it: try again")
	}
	level, _ := c.catalog.Levels()
	return fmt.Errorf("%w, but the cluster has level %d: %w", ErrOldLevel, level, obstacle)
}

// mayReachMinLevelSoon reports whether this leader is so new that it may not have had the time to hear from all voters,
// and to raise the level. Appends then wait instead of failing, so that an ordinary start on old data refuses nothing.
func (c *Core) mayReachMinLevelSoon() bool { return c.ticks-c.electedTick < c.slowStepTicks() }

// oldLevelWarning returns the value of [Status.OldLevel] for a node with the given role.
func (c *Core) oldLevelWarning(role Role) error {
	if role == RoleFollower && c.leader != 0 && c.state.level < c.cfg.minLevel() {
		return fmt.Errorf("%w, but node %d leads the cluster at level %d: start and upgrade all voters, which raises "+
			"the level, or return to the old version on all nodes", ErrOldLevel, c.leader.Node(), c.state.level)
	}
	if c.state.inCluster() {
		return nil
	}
	for _, n := range c.otherInitialVoters() {
		if m := c.bootstrap.contacts[n]; m != nil && m.maxLevel < c.cfg.minLevel() {
			return fmt.Errorf("%w, but node %d knows only levels up to %d: upgrade it, so that the cluster can start",
				ErrOldLevel, n, m.maxLevel)
		}
	}
	return nil
}
