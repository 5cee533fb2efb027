package core

import (
	"errors"
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/catalog"
)

// The catalog has the cluster's format level. The state has the highest level that this node's files may have, and gets it
// before the log does. docs/explanations/format-levels.md has the design.

// ErrRaiseRefused is wrapped by the error of a request from [NewLevel] that the leader refuses. Nothing was appended.
var ErrRaiseRefused = errors.New("the format level was not changed")

// NewLevel returns a request to raise the cluster's format level. It succeeds without an entry if the cluster has this level.
func NewLevel(l catalog.Level) *Append { return &Append{kind: appendLevel, level: l} }

// encodeLevel returns the data of an entry that raises the level. It returns nil if the append is complete, or must wait.
func (c *Core) encodeLevel(a *Append) []byte {
	if a.level == c.catalog.Reader().Level() {
		c.appends.complete(a, nil)
		return nil
	}
	if err := c.checkRaise(a.level); err != nil {
		c.appends.complete(a, fmt.Errorf("%w to %d: %w", ErrRaiseRefused, a.level, err))
		return nil
	}
	if a.level > c.st.level && !c.changes.savingLevel {
		c.st.level = a.level
		c.changes.savingLevel = true
		c.saveState(func() { c.changes.savingLevel = false })
	}
	if c.changes.savingLevel {
		c.appends.changes = append(c.appends.changes, a)
		return nil
	}
	return control(catalog.EncodeLevel(a.level))
}

// checkRaise returns an error unless l is higher than the cluster's level, and all members know it.
func (c *Core) checkRaise(l catalog.Level) error {
	if now := c.catalog.Reader().Level(); l < now {
		return fmt.Errorf("the cluster has level %d, and the level never falls", now)
	}
	for _, p := range members(c.conf()) {
		known := catalog.MaxLevel
		if p != c.st.self {
			known = c.membership.peer(p).report.MaxLevel
		}
		if known == 0 || !c.heardRecently(p) {
			return fmt.Errorf("node %d has not reported its highest level recently: start or remove it, and try again", p.Node())
		}
		if known < l {
			return fmt.Errorf("node %d knows only levels up to %d: upgrade it first", p.Node(), known)
		}
	}
	return nil
}

// knowsLevel reports whether another member can read all entries of this leader.
func (c *Core) knowsLevel(p PeerID) bool {
	return max(c.membership.peer(p).report.MaxLevel, catalog.FirstLevel) >= c.st.level
}

// beforeLevel returns the write to which an entry must be added; w is the current write. If the entry has a higher level than
// the state, the state is saved first.
func (c *Core) beforeLevel(w *Write, e *pb.Entry) (*Write, error) {
	l := catalog.LevelIn(controlIn(e))
	if l <= c.st.level {
		return w, nil
	}
	if err := l.Check(); err != nil {
		return nil, fmt.Errorf("entry %d has %w", e.GetIndex(), err)
	}
	c.st.level = l
	c.issueWithState(w, min(c.st.commit, e.GetIndex()-1))
	return &Write{ordered: true}, nil
}
