package groups

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"
)

// savedGroup is the state of a group. It is stored as JSON, so its tags must not change.
type savedGroup struct {
	Generation  int32         `json:"generation"`
	Type        string        `json:"type"`
	Protocol    string        `json:"protocol"`
	Leader      string        `json:"leader"`
	Members     []savedMember `json:"members"`
	Rebalancing bool          `json:"rebalancing,omitempty"`
}

type savedMember struct {
	ID         string        `json:"id"`
	Instance   string        `json:"instance,omitempty"`
	ClientID   string        `json:"client"`
	ClientHost string        `json:"host"`
	Session    time.Duration `json:"session_ns"`
	Rebalance  time.Duration `json:"rebalance_ns"`
	Protocols  []Protocol    `json:"protocols"`
	Assignment []byte        `json:"assignment"`
	Owner      string        `json:"owner"`
}

// phase returns Stable, Joining for all steps of a rebalance, or Empty if there is nothing to save.
func (g *group) phase() State {
	switch {
	case len(g.members) == 0 || g.generation == 0:
		return Empty
	case g.state == Stable:
		return Stable
	}
	return Joining
}

// encode returns the state of a group, or nil if there is nothing to save.
func (g *group) encode() []byte {
	if g.phase() == Empty {
		return nil
	}
	s := savedGroup{Generation: g.generation, Type: g.protocolType, Protocol: g.protocol, Leader: g.leader, Rebalancing: g.state != Stable}
	for _, m := range g.members {
		if m.admitted {
			s.Members = append(s.Members, savedMember{m.ID, m.Instance, m.ClientID, m.ClientHost, m.session, m.rebalance, m.protocols, m.Assignment, m.paid.owner})
		}
	}
	state, _ := json.Marshal(s) // cannot fail with these types
	return state
}

func (g *group) save() {
	g.saved, g.paidAtSave = g.phase(), g.paid
	g.coordinator.Save(g.name, g.encode())
}

// savedLength returns at least the bytes that the strings have in memory, and in JSON.
func savedLength(texts ...string) (n int) {
	for _, s := range texts {
		for _, r := range s {
			if r < ' ' || r > '~' || strings.ContainsRune(`"\<>&`, r) {
				n += len(`\u0000`)
			} else {
				n++
			}
		}
	}
	return n
}

// SaveAgain passes the current state of a group to Save, for example because an earlier state could not be stored.
func (c *Coordinator) SaveAgain(name string) error {
	return c.locked(name, func(g *group) error {
		g.save()
		return nil
	})
}

// Restore adds a group with a state that another coordinator has saved. The sessions of its members begin now, and an
// unfinished rebalance begins again. Its members count for their owners, even beyond the quota. Call it before the first request.
func (c *Coordinator) Restore(name string, state []byte) error {
	var s savedGroup
	if err := json.Unmarshal(state, &s); err != nil {
		return fmt.Errorf("state of group %q: %w", name, err)
	}
	return c.locked(name, func(g *group) error {
		g.state, g.generation, g.protocolType, g.protocol, g.leader, g.saved = Stable, s.Generation, s.Type, s.Protocol, s.Leader, Stable
		g.skip = lostGenerations
		for _, in := range s.Members {
			r := &JoinRequest{
				Group: name, Instance: in.Instance, ClientID: in.ClientID, ClientHost: in.ClientHost, Type: s.Type,
				Session: in.Session, Rebalance: in.Rebalance, Protocols: in.Protocols,
			}
			m := g.newMember(r, in.ID, payment{in.Owner, r.memory(in.ID)})
			m.Assignment, m.admitted, m.restored = in.Assignment, true, true
			g.assignments.bytes += 2 * int64(len(in.Assignment))
			if in.ID == s.Leader {
				g.assignments.owner = in.Owner
			}
			g.charge(m.paid)
		}
		g.charge(g.assignments)
		g.paidAtSave = g.paid
		if s.Rebalancing {
			g.saved = Joining
			g.rebalance()
			// No member has this id, so the whole delay passes. Without memory for it, new members cause another rebalance.
			g.expect(newID(&JoinRequest{}), g.assignments.owner, returnDelay)
		}
		return nil
	})
}

// charge makes a payment that the quota cannot refuse.
func (g *group) charge(p payment) {
	g.coordinator.memory.Add(p.owner, p.bytes)
	g.paid += p.bytes
}
