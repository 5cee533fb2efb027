package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/transport"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
)

// This file has both sides of fencing a site that a promoted standby has replaced: the new cluster tells the old nodes
// when they connect, and the old nodes stop. See docs/internals/standby.md.

// noticeOfPromotion returns the refusal for a node of a cluster that this one has replaced, or nil.
func (c *Cluster) noticeOfPromotion(hello wire.PeerHello) error {
	topics := c.node.Catalog()
	p, replaced := topics.Lineage().Promotions.Replacing(hello.Cluster)
	if !replaced {
		return nil
	}
	p.Cluster = topics.Cluster() // which the node must rejoin; there may have been further promotions since
	text, _ := json.Marshal(p)   // cannot fail: it has only numbers
	return transport.Notice(text)
}

// receiveNotice handles another node's statement that its cluster has replaced this one. It implements
// transport.Options.Replaced.
func (c *Cluster) receiveNotice(_ uint16, notice transport.Notice) {
	select {
	case <-c.started:
	default:
		return // the node will dial again
	}
	var p catalog.Promotion
	if c.opts.Trust() == nil && json.Unmarshal([]byte(notice), &p) == nil && p.Former == c.node.Catalog().Cluster() {
		c.Replaced(p)
	}
}

// Replaced stops the server, because the promotion p has replaced its cluster. It does nothing if an operator has
// decided that this cluster continues all the same.
func (c *Cluster) Replaced(p catalog.Promotion) {
	if seen, _ := c.witness.load(); !seen.ignores(p) {
		c.refuse(&Refusal{Cluster: p.Cluster, Node: c.opts.Self, Promotion: &p})
	}
}

// RefuseReplaced is like [Cluster.Replaced] for a node that has not started yet. It returns the reason why the node
// must not start, or nil. If save is true, it also records the reason in dir.
func RefuseReplaced(dir string, self core.NodeID, p catalog.Promotion, save bool) error {
	if ReadSeen(dir).ignores(p) {
		return nil
	}
	r := &Refusal{Cluster: p.Cluster, Node: self, Promotion: &p}
	if !save {
		return r.explain(dir)
	}
	return errors.Join(r.explain(dir), saveJSON(dir, SupersededFile, r))
}

// ignores reports whether a node must continue despite the promotion p.
func (s Seen) ignores(p catalog.Promotion) bool {
	return p.Mode != catalog.Takeover || p.Cluster == 0 || p.Cluster == s.IgnoredPromotion
}

// explainPromotion returns an error that tells the operator of a replaced cluster what to do with the data directory.
func explainPromotion(p *catalog.Promotion, dir string) error {
	return fmt.Errorf("%w: a standby was promoted to cluster %016x, which has replaced this one. "+
		"This log may have the only copy of the newest records: "+
		"run \"zue-server leftovers %s\" to list and export them. "+
		"To add this node to the new cluster, run \"zue-server rejoin %[3]s\", "+
		"which keeps the present log in a subdirectory, and prints the next steps. "+
		"If the promotion was a mistake, stop the new cluster, and run \"zue-server stay-separate %[3]s\"",
		ErrSuperseded, p.Cluster, dir)
}

// Switch makes these nodes the voters, and all others standbys.
func (c *Cluster) Switch(ctx context.Context, voters []core.NodeID) error {
	return whenStable(ctx, func() error { return c.node.Switch(ctx, voters...) })
}

// ReachesMajority reports whether this node is connected to a majority of the voters in st, counting itself. They may
// then be about to elect a leader.
func (c *Cluster) ReachesMajority(st *core.Status) bool {
	links := c.links()
	isDown := func(p core.PeerID) bool { return p != st.Self && !links[p.Node()].up }
	majorityOf := func(voters []core.PeerID) bool {
		return len(slices.DeleteFunc(slices.Clone(voters), isDown)) > len(voters)/2
	}
	return majorityOf(st.Voters) && (len(st.Outgoing) == 0 || majorityOf(st.Outgoing))
}

// LastRefusal returns when and why a handshake with a node was last refused, or zeros if that has not happened since
// the last connection.
func (c *Cluster) LastRefusal(id core.NodeID) (at time.Time, reason string) {
	for _, l := range c.peers.Links() {
		if l.Node == uint16(id) {
			return l.Urgent.Refused.At, l.Urgent.Refused.Reason
		}
	}
	return time.Time{}, ""
}
