package health

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// longStandbyLag is the lag at which a standby is reported even if it is missing only a few records. The alert
// ZueStandbyLag uses the same limit.
const longStandbyLag = time.Minute

// PromotedError is the [Node.Err] of a standby that no longer belongs to the cluster, because it was promoted.
type PromotedError struct{ Mode string }

// Error implements error.
func (e *PromotedError) Error() string {
	return fmt.Sprintf("it was promoted (%s), and belongs to a new cluster", e.Mode)
}

// IsDrill reports whether the node has left the cluster for a drill.
func (n *Node) IsDrill() bool {
	p, promoted := errors.AsType[*PromotedError](n.Err)
	return promoted && p.Mode != api.ModeTakeover
}

// concernsDrill reports whether a node's warning only says that it cannot connect to the node of a drill.
func (c *Cluster) concernsDrill(warning string) bool {
	return slices.ContainsFunc(c.Nodes, func(n Node) bool {
		return n.IsDrill() && strings.HasPrefix(warning, fmt.Sprintf("no connection to node %d ", n.ID))
	})
}

// Standbys returns the ids of the standbys, according to the leader or else to the first node that knows any.
func (c *Cluster) Standbys() []uint16 {
	if c.Leader != nil {
		return c.Leader.Cluster.Standbys
	}
	for _, n := range c.Nodes {
		if n.Status != nil && len(n.Status.Cluster.Standbys) > 0 {
			return n.Status.Cluster.Standbys
		}
	}
	return nil
}

// IsStandby reports whether a node is a standby, even if it has not responded.
func (c *Cluster) IsStandby(id uint16) bool { return slices.Contains(c.Standbys(), id) }

// StandbyLag returns text such as "2s (1.5 MiB)" for the leader's view of a standby. r may be nil.
func StandbyLag(r *api.ReplicaStatus) string {
	if r == nil || r.LagSeconds == nil || r.LagBytes == nil {
		return "an unknown amount"
	}
	return fmt.Sprintf("%s (%s)", units.Duration(time.Duration(*r.LagSeconds)*time.Second), units.Size(*r.LagBytes))
}

// standbyKeepsUp reports whether the node is a standby that is connected to the leader, and has little lag.
func (c *Cluster) standbyKeepsUp(id uint16) bool {
	r := c.Replica(id)
	if r == nil || !r.InSync || r.LagSeconds == nil || *r.LagSeconds >= longStandbyLag.Seconds() {
		return false
	}
	return slices.ContainsFunc(c.Leader.Cluster.Nodes, func(n api.NodeStatus) bool {
		return n.Node == id && n.Connected
	})
}

// OnlyStandbysRespond reports whether all statuses come from standbys, or from nodes that have no log yet. Standbys
// cannot tell a lost first site from a broken link, so it is unknown whether the cluster accepts appends.
func (c *Cluster) OnlyStandbysRespond() bool {
	otherResponds := slices.ContainsFunc(c.Nodes, func(n Node) bool {
		isMember := n.Status != nil && n.Status.Role != api.RoleWaiting && n.Status.Role != api.RoleJoining
		return isMember && !c.IsStandby(n.ID)
	})
	return len(c.Standbys()) > 0 && !otherResponds
}

// OwnStandbyStatus returns what a standby says about itself, or nil if it has not responded.
func (c *Cluster) OwnStandbyStatus(id uint16) *api.StandbyStatus {
	if n := c.Node(id); n != nil && n.Status != nil {
		return n.Status.Standby
	}
	return nil
}

// HasNewerLog reports whether promoting the node other would lose less than promoting the standby.
func HasNewerLog(other, standby *api.Status) bool {
	x, y := other.Standby, standby.Standby
	switch {
	case x == nil || !x.Complete:
		return false
	case x.KeptLog != "" || y.KeptLog != "" || !y.Complete:
		return x.CompleteUpTo.After(y.CompleteUpTo)
	}
	return cmp.Or(cmp.Compare(x.LastTerm, y.LastTerm), cmp.Compare(other.EndOffset, standby.EndOffset)) > 0
}

// NewestStandby returns the responding node whose promotion would lose the least, or 0 if none has a complete log.
func (c *Cluster) NewestStandby() uint16 {
	var newest Node
	for _, n := range c.Nodes {
		isComplete := n.Status != nil && n.Status.Standby != nil && n.Status.Standby.Complete
		if isComplete && (newest.Status == nil || HasNewerLog(n.Status, newest.Status)) {
			newest = n
		}
	}
	return newest.ID
}

// standbyWarnings returns an urgent problem for each standby that is cut off from the first site, or for which the
// cluster has stopped waiting.
func (c *Cluster) standbyWarnings() (found []string) {
	var choice string
	if newest := c.NewestStandby(); newest != 0 && len(c.Standbys()) > 1 {
		choice = fmt.Sprintf("; of those that respond, standby %d has the newest log", newest)
	}
	for _, id := range c.Standbys() {
		own := c.OwnStandbyStatus(id)
		// A standby that has just started knows no leader, but does not report a lost cluster yet.
		isCutOff := own != nil && (!own.ReachesCluster || c.Node(id).Status.Cluster.Leader == 0)
		if isCutOff && c.OnlyStandbysRespond() {
			found = append(found, fmt.Sprintf("standby %d has not heard from a leader for %s, and no voter responds: "+
				`check the link to the first site; if that site is lost, see "zue-client cluster promote --help"%s`,
				id, units.Duration(time.Duration(own.LeaderSilentSeconds)*time.Second), choice))
		}
		if r := c.Replica(id); r != nil && r.Overdue {
			found = append(found, fmt.Sprintf("standby %d is behind by %s, and cleaning no longer waits for it, "+
				"so it will probably have to copy the log again: check that it is running, "+
				"and that its link is faster than the appends", id, StandbyLag(r)))
		}
	}
	return found
}

// standbyProblems returns a problem for each standby that is copying the log or is behind. These problems are not
// urgent, because they usually end by themselves.
func (c *Cluster) standbyProblems() (found []Problem) {
	add := func(format string, args ...any) { found = append(found, Problem{Text: fmt.Sprintf(format, args...)}) }
	for _, id := range c.Standbys() {
		own, r := c.OwnStandbyStatus(id), c.Replica(id)
		switch {
		case c.Node(id) != nil && c.Node(id).IsDrill():
			add(`node %d was promoted for a drill: afterwards, run "zue-client cluster remove %[1]d"`, id)
		case own != nil && own.KeptLog != "":
			add("standby %d is copying the log again: do not delete %s, because a promotion needs that older log "+
				"until the copy is complete", id, own.KeptLog)
		case own != nil && !own.Complete:
			add("standby %d does not have a complete log yet, so it cannot be promoted: let it finish copying", id)
		case r == nil || r.Overdue || own == nil:
			// Warnings reports a standby that has not joined, is overdue or does not respond.
		case !c.standbyKeepsUp(id):
			add("standby %d is behind by %s, which a promotion would lose: if this lasts, "+
				"check its disk, and that its link is faster than the appends", id, StandbyLag(r))
		}
	}
	return found
}

// Promotion returns what remains to be done after a standby has replaced its cluster. A drill warns by itself.
func (c *Cluster) Promotion() (found []Problem) {
	if c.Leader == nil || c.Leader.Promotion == nil || c.Leader.Promotion.Mode != api.ModeTakeover {
		return nil
	}
	if c.Leader.Promotion.MarkPending {
		found = append(found, Problem{Text: MarkPendingProblem})
	}
	if c.Leader.Role == api.RoleAlone {
		found = append(found, Problem{Text: fmt.Sprintf("node %d was promoted, and is the only node with the log: "+
			`add nodes with "zue-client cluster add"`, c.Leader.Cluster.Node)})
	}
	return found
}

// MarkPendingProblem explains [api.PromotionStatus.MarkPending].
const MarkPendingProblem = "the promotion is not marked in the former cluster's bucket yet, so the old nodes cannot " +
	"learn of it there: check the bucket and the leader's --bucket, and keep the old nodes stopped until then"
