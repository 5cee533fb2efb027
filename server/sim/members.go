package sim

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
)

// This file has the members of groups with the consumer protocol, and checks these promises. A member is live while none of its timeouts
// can have ended.
//
//   - No partition has two live owners.
//   - A live member is not fenced.
//   - A member cannot commit an offset after another one has taken the partition.
//   - The partitions of a stable group do not move.
//   - In the end, each partition has an owner.

const (
	// stableGroup is the group whose members never leave, and whose topics never change.
	stableGroup = 0
	groupSize   = 3
)

// memberGroup is what the simulator knows about a group.
type memberGroup struct {
	members []*member
	takers  map[TopicPartition]*member // the last member that has taken each partition
	ended   bool                       // all partitions had owners after the faults, so the members stop
	stable  bool                       // it is stableGroup, and all members have had their share since the last one has joined
}

// member is a client that joins a group again and again.
type member struct {
	*client
	group   *memberGroup
	request Heartbeat // has its id, its epoch and its subscription

	owned    []TopicPartition
	reported bool               // the leader has owned
	idle     bool               // its last heartbeat has left nothing to do
	pending  [][]TopicPartition // assignments that it has yet to apply
	// live is the time until which the member is surely in its group. It counts from its join, or when it was last idle.
	live time.Duration
}

func (w *world) startMembers() {
	if w.plan.groups != consumerGroups {
		return
	}
	for number := range Timeouts {
		g := &memberGroup{takers: map[TopicPartition]*member{}}
		for i := range groupSize {
			m := &member{client: &client{world: w, rng: w.stream("members"), id: len(w.clients), waiting: true}, group: g}
			m.request = Heartbeat{Group: number, Member: fmt.Sprint("m", i), Full: true, Assignor: []string{"uniform", "uniform", "range"}[number]}
			if i == 0 {
				m.request.Instance = "static"
			}
			w.clients, g.members = append(w.clients, m.client), append(g.members, m)
			w.after(m.rng.between(0, 2*time.Second), m.next)
		}
	}
}

// next sends the member's next request, until the clients stop and all partitions have owners.
func (m *member) next() {
	_, ready := m.catalog.Reader().Lookup(offsetsTopic)
	changes := m.request.Group != stableGroup
	switch {
	case m.gone || m.group.ended || m.stopClients && m.hasAllOwners():
		m.waiting, m.group.ended = false, true
		m.dropAll()
	case !ready:
		m.ask(func(n *node, answer func(func())) {
			n.append(core.NewChanges(statelog.Creation(offsetsTopic)), func(*core.Append) { answer(m.retry) })
		}, m.retry)
	case m.request.Epoch > 0 && m.now > m.live && (len(m.owned) == 0 || m.rng.IntN(3) == 0):
		m.rejoin()
	case len(m.owned) > 0 && (m.now > m.live || m.rng.IntN(4) == 0):
		m.commit()
	case changes && m.rng.chance(60):
		m.after(m.rng.between(0, 2*Timeouts[m.request.Group]), m.next) // it hangs
	case changes && m.rng.chance(40):
		m.leave()
	case changes && m.rng.chance(30):
		m.request.Pattern, m.request.Full = !m.request.Pattern, true
		m.beat()
	default:
		m.beat()
	}
}

func (m *member) rest() { m.after(m.rng.between(0, 600*time.Millisecond), m.next) }

// retry follows a failed request. Like real clients, the member then sends all fields.
func (m *member) retry() {
	m.request.Full = true
	m.target++
	m.after(m.rng.between(0, 200*time.Millisecond), m.next)
}

func (m *member) dropAll() { m.owned, m.pending, m.live, m.group.stable = nil, nil, 0, false }

// rejoin gives up all partitions, and joins again with the same id.
func (m *member) rejoin() {
	m.note("member %s of group %d: joins again", m.request.Member, m.request.Group)
	m.dropAll()
	m.request.Epoch, m.request.Full = 0, true
	m.rest()
}

// leave replaces the member with a new one. The old one may fail to tell the leader.
func (m *member) leave() {
	h := m.request
	h.Epoch = -1
	if h.Instance != "" && m.rng.IntN(3) > 0 {
		h.Epoch = -2
	}
	m.dropAll()
	m.request.Member = fmt.Sprint("m", m.count)
	m.ask(func(n *node, answer func(func())) {
		(&heartbeat{h, n, nil, func(Assignment, error) { answer(m.rejoin) }}).serve()
	}, m.rejoin)
}

func (m *member) beat() {
	h, sent, id := m.request, m.now, m.requestID+1
	if h.Full || !m.reported {
		h.Owned, m.reported = append([]TopicPartition{}, m.owned...), true
	}
	m.ask(func(n *node, answer func(func())) {
		gone := func() bool { return m.requestID != id }
		(&heartbeat{h, n, gone, func(a Assignment, err error) {
			current := n.leadsLatestTerm()
			answer(func() {
				m.note("member %s of group %d: epoch %d, %d partitions: %v", h.Member, h.Group, a.Epoch, len(a.Partitions), err)
				if err != nil {
					m.refused(err)
					return
				}
				m.accept(a, sent, current)
			})
		}}).serve()
	}, m.retry)
}

// leadsLatestTerm reports whether no node has been elected since this one.
func (n *node) leadsLatestTerm() bool {
	term := stateNode{n}.Term()
	for other := range n.leaders {
		if other > term {
			return false
		}
	}
	return true
}

func (m *member) refused(err error) {
	switch {
	case !errors.Is(err, ErrFenced):
		m.retry()
	case m.now <= m.live:
		m.violated("the live member %s of group %d is fenced: %v", m.request.Member, m.request.Group, err)
	default:
		m.stats.Fenced++
		m.rejoin()
	}
}

// accept handles the answer to a heartbeat that was sent at a time. current says that it comes from the latest leader.
func (m *member) accept(a Assignment, sent time.Duration, current bool) {
	last := m.owned
	if len(m.pending) > 0 {
		last = m.pending[len(m.pending)-1]
	}
	changed := a.Partitions != nil && !slices.Equal(a.Partitions, last)
	if changed && m.group.stable && m.group.allLive() {
		m.violated("the partitions of member %s of the stable group change from %v to %v", m.request.Member, last, a.Partitions)
	}
	m.idle = !changed && len(m.pending) == 0 && m.reported && m.now <= m.live
	if m.request.Epoch == 0 || m.idle && current {
		m.live = sent + Timeouts[m.request.Group]
	}
	m.request.Epoch, m.request.Full = a.Epoch, false
	if changed {
		m.pending = append(m.pending, a.Partitions)
		m.applyLater()
	}
	if g := m.group; m.request.Group == stableGroup && !g.stable && g.allLive() && m.hasAllOwners() {
		g.stable = !slices.ContainsFunc(g.members, func(o *member) bool { return o.request.Epoch != a.Epoch || !o.idle })
	}
	if m.group.stable {
		m.stats.StableHeartbeats++
	}
	m.rest()
}

// applyLater lets the member's program take the next assignment, which a slow one does only after further heartbeats.
func (m *member) applyLater() {
	delay := m.rng.between(0, 50*time.Millisecond)
	if m.rng.chance(4) {
		delay = m.rng.between(0, 5*time.Second)
	}
	m.after(delay, func() {
		if len(m.pending) == 0 || m.now > m.live || m.gone {
			return
		}
		m.owned, m.pending, m.reported = m.pending[0], m.pending[1:], false
		for _, p := range m.owned {
			o := m.group.takers[p]
			if o != nil && o != m && o.now <= o.live && slices.Contains(o.owned, p) {
				m.violated("partition %v has two owners in group %d: %s and %s", p, m.request.Group, o.request.Member, m.request.Member)
			}
			if o != nil && o != m {
				m.stats.Moves++
			}
			m.group.takers[p] = m
		}
	})
}

// commit commits an offset in one of the member's partitions, even if the member is not live.
func (m *member) commit() {
	h, p := m.request, m.owned[m.rng.IntN(len(m.owned))]
	h.Owned = nil
	taken := m.group.takers[p] != m
	m.ask(func(n *node, answer func(func())) {
		refused := func(_ Assignment, err error) {
			answer(func() {
				if slices.Contains(m.owned, p) { // otherwise the member has given it up in the meantime
					m.refused(err)
				} else {
					m.retry()
				}
			})
		}
		(&heartbeat{h, n, nil, refused}).write(func(g Groups, now time.Time) (statelog.Change, error) { return g.CommitAs(now, h, p) }, func() {
			if taken && !m.gone {
				m.violated("member %s of group %d commits an offset of partition %v, which another one has taken", h.Member, h.Group, p)
			}
			answer(m.rest)
		})
	}, m.retry)
}

func (g *memberGroup) allLive() bool {
	return !slices.ContainsFunc(g.members, func(m *member) bool { return m.now > m.live })
}

// hasAllOwners reports whether each partition of the subscriptions in the member's group has a live owner, and each member has a partition.
func (m *member) hasAllOwners() bool {
	g := m.group
	if m.node().core == nil || !g.allLive() || slices.ContainsFunc(g.members, func(o *member) bool { return len(o.owned) == 0 }) {
		return false
	}
	counts := map[[16]byte]int{{}: FixedPartitions}
	for _, t := range listTopics(m.catalog.Reader()) {
		if strings.HasPrefix(t.Name, "topic-") && slices.ContainsFunc(g.members, func(o *member) bool { return o.request.Pattern }) {
			counts[m.node().core.Catalog().TopicID(t)] = len(t.Partitions) // the model lacks the id of the cluster
		}
	}
	for _, o := range g.members {
		for _, p := range o.owned {
			counts[p.Topic]--
		}
	}
	for _, missing := range counts {
		if missing != 0 {
			return false
		}
	}
	return true
}
