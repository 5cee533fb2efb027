package sim

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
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
	// fixedTopic never changes, and all members subscribe to it.
	fixedTopic = "fixed"
)

// sessionTimeouts has the session timeout of each group, which is also the rebalance timeout of its members.
var sessionTimeouts = [...]time.Duration{stableGroup: 45 * time.Second, 8 * time.Second, 8 * time.Second}

// memberGroup is what the simulator knows about a group.
type memberGroup struct {
	number  int
	name    string
	members []*member
	takers  map[assignor.Partition]*member // the last member that has taken each partition
	ended   bool                           // all partitions had owners after the faults, so the members stop
	stable  bool                           // it is stableGroup, and all members have had their share since the last one has joined
}

// member is a client that joins a group again and again.
type member struct {
	*client
	group   *memberGroup
	request groups.ConsumerRequest // has only its ids and its epoch
	full    bool                   // the next heartbeat has all fields
	pattern bool                   // it subscribes to the topics of all clients

	owned    []assignor.Partition
	reported bool                   // the leader has owned
	idle     bool                   // its last heartbeat has left nothing to do
	pending  [][]assignor.Partition // assignments that it has yet to apply
	// live is the time until which the member is surely in its group. It counts from its join, or when it was last idle.
	live time.Duration
}

func (w *world) startMembers() {
	if w.plan.groups != consumerGroups {
		return
	}
	for number, session := range sessionTimeouts {
		if planted.Bug("session too short") {
			session = session * 2 / 3
		}
		g := &memberGroup{number: number, name: fmt.Sprint("c", number), takers: map[assignor.Partition]*member{}}
		topic := catalog.Change{Op: catalog.Create, Name: fixedTopic, Partitions: 7}
		w.setUpGroup(topic, g.name, map[string]*string{"consumer.session.timeout.ms": millis(session)}, func() { g.start(w) })
	}
}

func (g *memberGroup) start(w *world) {
	for i := range groupSize {
		m := &member{client: &client{world: w, rng: w.stream("members"), id: len(w.clients), waiting: true}, group: g, full: true}
		m.request.Member = fmt.Sprint("m", i)
		if i == 0 {
			m.request.Instance = new("static")
		}
		w.clients, g.members = append(w.clients, m.client), append(g.members, m)
		w.after(m.rng.between(0, time.Second), m.next)
	}
}

// next sends the member's next request, until the clients stop and all partitions have owners.
func (m *member) next() {
	changes := m.group.number != stableGroup
	switch {
	case m.gone || m.group.ended || m.stopClients && m.hasAllOwners():
		m.waiting, m.group.ended = false, true
		m.dropAll()
	case m.request.Epoch > 0 && m.now > m.live && (len(m.owned) == 0 || m.rng.IntN(3) == 0):
		m.rejoin()
	case len(m.owned) > 0 && (m.now > m.live || m.rng.IntN(4) == 0):
		m.commit()
	case changes && m.rng.chance(60):
		m.after(m.rng.between(0, 2*sessionTimeouts[m.group.number]), m.next) // it hangs
	case changes && m.rng.chance(40):
		m.leave()
	case changes && m.rng.chance(30):
		m.pattern, m.full = !m.pattern, true
		m.beat()
	default:
		m.beat()
	}
}

func (m *member) rest() { m.after(m.rng.between(0, 600*time.Millisecond), m.next) }

// retry follows a failed request. Like real clients, the member then sends all fields.
func (m *member) retry() {
	m.full = true
	m.target++
	m.after(m.rng.between(0, 200*time.Millisecond), m.next)
}

func (m *member) dropAll() { m.owned, m.pending, m.live, m.group.stable = nil, nil, 0, false }

// rejoin gives up all partitions, and joins again with the same id.
func (m *member) rejoin() {
	m.note("member %s of group %d: joins again", m.request.Member, m.group.number)
	m.dropAll()
	m.request.Epoch, m.full = 0, true
	m.rest()
}

// leave replaces the member with a new one. The old one may fail to tell the leader.
func (m *member) leave() {
	h := m.request
	h.Epoch = groups.LeaveEpoch
	if h.Instance != nil && m.rng.IntN(3) > 0 {
		h.Epoch = groups.StaticLeaveEpoch
	}
	m.dropAll()
	m.request.Member = fmt.Sprint("m", m.count)
	m.ask(func(n *node, answer func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			_, _ = n.coordinator.ConsumerHeartbeat(caller, m.group.name, &h) // otherwise its session ends
			answer(m.rejoin)
		})
	}, m.rejoin)
}

func (m *member) beat() {
	h, sent, id := m.request, m.now, m.requestID+1
	if m.full {
		h.Assignor, h.Rebalance = new([]string{"uniform", "uniform", "range"}[m.group.number]), &sessionTimeouts[m.group.number]
		h.Topics, h.Pattern = []string{fixedTopic}, new("")
	}
	if m.full && m.pattern {
		h.Topics, h.Pattern = []string{}, new(fixedTopic+"|topic-.*")
	}
	if planted.Bug("new leader rebalances") {
		if m.full && m.group.stable {
			h.Assignor = new("range")
		}
	}
	if m.full || !m.reported {
		h.Owned, m.reported = append([]assignor.Partition{}, m.owned...), true
	}
	m.ask(func(n *node, answer func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			// The server notices a closed connection only for reports. It would also drop other heartbeats, but must be right without that.
			caller.Meter.Gone = func() bool { return h.Owned != nil && m.requestID != id }
			a, err := n.coordinator.ConsumerHeartbeat(caller, m.group.name, &h)
			current := n.leadsLatestTerm()
			answer(func() {
				m.note("member %s of group %d: epoch %d, %d partitions: %v", h.Member, m.group.number, a.Epoch, len(a.Assignment), err)
				if err != nil {
					m.refused(err)
					return
				}
				m.accept(a, sent, current)
			})
		})
	}, m.retry)
}

// leadsLatestTerm reports whether no node has been elected since this one.
func (n *node) leadsLatestTerm() bool {
	term := n.leadingTerm()
	for other := range n.leaders {
		if other > term {
			return false
		}
	}
	return true
}

func (m *member) refused(err error) {
	switch {
	case transient(err) || errors.Is(err, errcode.InstanceInUse): // a static member waits for its predecessor
		m.retry()
	case m.now <= m.live:
		m.violated("the live member %s of group %d is fenced: %v", m.request.Member, m.group.number, err)
	default:
		m.stats.Fenced++
		m.rejoin()
	}
}

// accept handles the answer to a heartbeat that was sent at a time. current says that it comes from the latest leader.
func (m *member) accept(a groups.ConsumerResponse, sent time.Duration, current bool) {
	last := m.owned
	if len(m.pending) > 0 {
		last = m.pending[len(m.pending)-1]
	}
	changed := a.Assignment != nil && !slices.Equal(a.Assignment, last)
	if changed && m.group.stable && m.group.allLive() {
		m.violated("the partitions of member %s of the stable group change from %v to %v", m.request.Member, last, a.Assignment)
	}
	m.idle = !changed && len(m.pending) == 0 && m.reported && m.now <= m.live
	if m.request.Epoch == 0 || m.idle && current {
		m.live = sent + sessionTimeouts[m.group.number]
	}
	m.request.Epoch, m.full = a.Epoch, false
	if changed {
		m.pending = append(m.pending, a.Assignment)
		m.applyLater()
	}
	if g := m.group; m.group.number == stableGroup && !g.stable && g.allLive() && m.hasAllOwners() {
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
				m.violated("partition %v has two owners in group %d: %s and %s", p, m.group.number, o.request.Member, m.request.Member)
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
	sender, p := groups.Sender{ID: m.request.Member, Generation: m.request.Epoch}, pick(m.rng, m.owned...)
	taken := m.group.takers[p] != m
	m.ask(func(n *node, answer func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			offsets := []coordinator.Offset{{Partition: broker.Identified(p.Topic, p.Index)}}
			err := n.coordinator.Commit(caller, m.group.name, groups.CommitRequest{Sender: sender}, offsets, true)
			err = cmp.Or(err, offsets[0].Err)
			if err == nil && taken && !m.gone {
				m.violated("member %s of group %d commits an offset of partition %v, which another one has taken", sender.ID, m.group.number, p)
			}
			answer(func() {
				switch {
				case err == nil || errors.Is(err, errcode.UnknownTopicID) && m.now <= m.live:
					m.rest()
				case slices.Contains(m.owned, p):
					m.refused(err)
				default: // the member has given up the partition in the meantime
					m.retry()
				}
			})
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
	counts := map[[16]byte]int{}
	for _, t := range listTopics(m.catalog.Reader()) {
		if t.Name == fixedTopic || strings.HasPrefix(t.Name, "topic-") && slices.ContainsFunc(g.members, func(o *member) bool { return o.pattern }) {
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
