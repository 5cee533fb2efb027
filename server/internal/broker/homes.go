package broker

import (
	"slices"

	"github.com/zue-log/zue/replication/core"
)

// The home of a direct topic's partition is the node to which clients are sent for it. Every node accepts and serves
// every partition, so homes affect only speed and cost. docs/internals/direct-topics.md has the design.

// Home is a voter, as a candidate for the home of partitions.
type Home struct {
	Node     uint16 `json:"node"`
	Rack     string `json:"rack,omitempty"`
	External bool   `json:"external,omitempty"` // the node has an external listener
	Fit      bool   `json:"fit,omitempty"`      // it is in sync, and can use the leader's bucket
}

// Homes lists voters in the order of their numbers.
type Homes []Home

// For returns the homes that a client may be sent to: only those of its rack if one of them is fit, and otherwise all.
// rack may be empty. Nodes for which reachable returns false become unfit.
func (h Homes) For(rack string, reachable func(Home) bool) Homes {
	h = slices.Clone(h)
	for i := range h {
		h[i].Fit = h[i].Fit && reachable(h[i])
	}
	if rack == "" || !slices.ContainsFunc(h, func(n Home) bool { return n.Fit && n.Rack == rack }) {
		return h
	}
	return slices.DeleteFunc(h, func(n Home) bool { return n.Rack != rack })
}

// Of returns the home of the partition with this number, or false if no node is fit. The partitions of an unfit node
// are divided among the others, and no other partition moves.
func (h Homes) Of(partition uint32) (Home, bool) {
	if len(h) == 0 {
		return Home{}, false
	}
	if usual := h[int(partition)%len(h)]; usual.Fit {
		return usual, true
	}
	fit := slices.DeleteFunc(slices.Clone(h), func(n Home) bool { return !n.Fit })
	if len(fit) == 0 {
		return Home{}, false
	}
	return fit[int(partition)/len(h)%len(fit)], true
}

// sendDirectToRack redirects the direct partitions of a consumer to their homes in its rack, unless this node is one.
func (f *Fetch) sendDirectToRack(r *Redirector) {
	c := &f.caller
	if r.Rack == "" || !slices.ContainsFunc(f.Response, func(p Fetched) bool { return c.IsDirect(p.Ref.number) }) {
		return
	}
	homes := r.Voters.Homes().For(r.Rack, func(n Home) bool { return n.External || !r.External })
	if slices.ContainsFunc(homes, func(n Home) bool { return n.Node == uint16(c.broker.Self) }) {
		return
	}
	for i := range f.Response {
		p := &f.Response[i]
		home, found := homes.Of(p.Ref.number)
		canMove := p.Err == nil && !p.Diverged && c.IsDirect(p.Ref.number)
		if found && home.Rack == r.Rack && canMove && r.isListed(c, p.Ref.number)(home.Node) {
			f.redirect(p, core.NodeID(home.Node))
		}
	}
}
