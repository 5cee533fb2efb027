package core

import (
	"errors"
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// The format level is the version of the formats that the cluster writes, like Kafka's metadata.version. The catalog
// has the cluster's level. The state file has the highest level that this node's files may contain, so it is saved
// before an entry with a higher level is written. docs/internals/format-levels.md has the design.

// ErrRaiseRefused reports that the leader has refused to raise the format level, for example because a node is too old
// for it. Nothing was appended.
var ErrRaiseRefused = errors.New("the format level was not changed")

// NewLevel returns a request to raise the cluster's format level, which is like Kafka's metadata.version. If the
// cluster already has this level, the request succeeds without an entry.
func NewLevel(l catalog.Level) *Append { return &Append{kind: appendLevel, level: l} }

// levelEntry returns an entry that raises the format level to l.
func levelEntry(index, term uint64, l catalog.Level) storage.Entry {
	return storage.NewEntry(index, term, storage.KindControl, catalog.EncodeLevel(l))
}

// owesInitialLevel reports whether this node has promised to start a cluster above the first format level, and has not
// written the entry that says so. last is the end of the log. The term shows that no election has taken place.
func (c *Core) owesInitialLevel(last storage.Position) bool {
	if planted.Bug("initial level not written") {
		return false
	}
	initial := initialPosition(c.state.cluster)
	return c.state.level > catalog.FirstLevel && last == initial && c.state.term == initial.Term
}

// writeInitialLevel appends the first entry of a new cluster, which sets its format level, and then starts raft.
//
// All initial voters write the same entry before they vote, as if a leader of term 1 had replicated it. Whoever wins
// the first election therefore has the entry, and commits it before any request of a client.
func (c *Core) writeInitialLevel(last storage.Position) {
	entry := levelEntry(last.Index+1, last.Term, c.state.level)
	c.issueWrite(&Write{entries: []storage.Entry{entry}, onDurable: c.startOrFail})
}

// encodeLevel returns the data of the entry that raises the cluster's format level. It returns nil if the request is
// refused or unnecessary, or must wait until the new level is in the state file.
func (c *Core) encodeLevel(a *Append) []byte {
	if a.level == c.catalog.Reader().Level() {
		c.appends.complete(a, nil)
		return nil
	}
	if err := c.checkNewLevel(a.level); err != nil {
		c.appends.complete(a, fmt.Errorf("%w to %d: %w", ErrRaiseRefused, a.level, err))
		return nil
	}
	if a.level > c.state.level {
		c.state.level = a.level
		c.saveState(nil)
	}
	if c.savingLevel() {
		c.appends.queuedChanges = append(c.appends.queuedChanges, a)
		return nil
	}
	return controlData(catalog.EncodeLevel(a.level))
}

// savingLevel reports whether a write of the state file with a higher format level is still in flight.
func (c *Core) savingLevel() bool { return c.state.level > c.durableLevel }

// checkNewLevel returns an error if the cluster cannot move to format level l, because l is lower than the current
// level, or because a member has not recently reported that it supports l.
func (c *Core) checkNewLevel(l catalog.Level) error {
	if now := c.catalog.Reader().Level(); l < now {
		return fmt.Errorf("the cluster has level %d, and the level never falls", now)
	}
	for _, p := range members(c.conf()) {
		maxSupported := c.reportedLevel(p)
		if maxSupported == 0 {
			return fmt.Errorf("node %d has not reported its highest level recently: start or remove it, and try again",
				p.Node())
		}
		if planted.Bug("old member ignored") {
			continue
		}
		if maxSupported < l {
			return fmt.Errorf("node %d knows only levels up to %d: upgrade it first", p.Node(), maxSupported)
		}
	}
	return nil
}

// reportedLevel returns the highest format level that member p supports, or 0 if p has not reported it recently.
func (c *Core) reportedLevel(p PeerID) catalog.Level {
	switch {
	case p == c.state.self:
		return c.cfg.MaxLevel
	case !c.heardRecently(p):
		return 0
	}
	return c.membership.peer(p).report.MaxLevel
}

// knowsLevel reports whether member p supports the cluster's format level, and so can read all its entries. A member
// that has not reported yet is assumed to support only the first level. Below catalog.MinLevel, p must support that
// level, because as a voter it would otherwise keep the cluster from reaching it.
func (c *Core) knowsLevel(p PeerID) bool {
	// The saved level is only an upper bound: it stays high for ever if the entry of a raise was lost. A requested raise
	// that is not committed yet needs no check here, because checkNewLevel has asked the learners too.
	level := c.state.level
	if c.catalogIsCurrent() {
		level = c.catalog.Reader().Level()
	}
	return max(c.membership.peer(p).report.MaxLevel, catalog.FirstLevel) >= max(level, c.cfg.minLevel())
}

// saveBeforeLevelChange prepares for writing an entry that may raise the format level (like Kafka's metadata.version).
// The state file must have the new level before the entry is on the disk, so that an older version of Zue refuses the
// log.
//
// It returns the write to which the caller must add the entry. That is w if the level is already durable. Otherwise
// w is issued together with the state file, and the result is a new write that waits for it.
func (c *Core) saveBeforeLevelChange(w *Write, e *pb.Entry) (*Write, error) {
	l := catalog.LevelIn(controlBodyIn(e))
	if l <= c.durableLevel {
		return w, nil
	}
	if err := l.Check(c.cfg.MaxLevel); err != nil {
		return nil, fmt.Errorf("entry %d has %w", e.GetIndex(), err)
	}
	if planted.Bug("level not saved first") {
		return w, nil
	}
	c.state.level = max(c.state.level, l)
	c.issueWithState(w, min(c.state.commit, e.GetIndex()-1))
	return &Write{waitsForEarlier: true}, nil
}
