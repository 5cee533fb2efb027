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

// This file has the members of groups that use the consumer protocol (KIP-848). A member is called live as long as none
// of its timeouts can have expired. The file checks these guarantees:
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

// memberGroup is the simulator's view of a consumer group that uses the consumer protocol (KIP-848).
type memberGroup struct {
	number  int
	name    string
	members []*member
	takers  map[assignor.Partition]*member // the last member that has taken each partition
	ended   bool                           // all partitions had owners after the faults, so the members stop
	// stable is set in stableGroup once all members have settled on their assignments since the last join.
	stable bool
}

// member is a simulated KIP-848 consumer. It heartbeats, commits offsets, and repeatedly leaves and rejoins its group.
type member struct {
	*client
	group   *memberGroup
	request groups.ConsumerRequest // has only its ids and its epoch
	full    bool                   // the next heartbeat has all fields
	pattern bool                   // it subscribes to the topics of all clients

	owned    []assignor.Partition
	reported bool                   // owned has been sent to the coordinator
	idle     bool                   // its last heartbeat has left nothing to do
	pending  [][]assignor.Partition // assignments that it has yet to apply
	// liveUntil is the time until which the member cannot have timed out. It counts from its join or last idle
	// heartbeat.
	liveUntil time.Duration
}

// startMembers configures the KIP-848 consumer groups and starts their members, if the run has such groups.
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
		settings := map[string]*string{"consumer.session.timeout.ms": millis(session)}
		w.setUpGroup(topic, g.name, settings, func() { g.start(w) })
	}
}

func (g *memberGroup) start(w *world) {
	for i := range groupSize {
		m := &member{
			client: &client{world: w, rng: w.stream("members"), id: len(w.clients), waiting: true},
			group:  g,
			full:   true,
		}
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
	case m.request.Epoch > 0 && m.now > m.liveUntil && (len(m.owned) == 0 || m.rng.IntN(3) == 0):
		m.rejoin()
	case len(m.owned) > 0 && (m.now > m.liveUntil || m.rng.IntN(4) == 0):
		m.commit()
	case changes && m.rng.chance(60):
		m.after(m.rng.between(0, 2*sessionTimeouts[m.group.number]), m.next) // it hangs
	case changes && m.rng.chance(40):
		m.leave()
	case changes && m.rng.chance(30):
		m.pattern, m.full = !m.pattern, true
		m.heartbeat()
	default:
		m.heartbeat()
	}
}

// scheduleNext schedules the member's next request after a random pause.
func (m *member) scheduleNext() { m.after(m.rng.between(0, 600*time.Millisecond), m.next) }

// retry tries the next node after a failed request. Like real clients, the member then sends all heartbeat fields.
func (m *member) retry() {
	m.full = true
	m.target++
	m.after(m.rng.between(0, 200*time.Millisecond), m.next)
}

// dropAll makes the member give up all its partitions, including those of assignments that it has not applied yet.
func (m *member) dropAll() { m.owned, m.pending, m.liveUntil, m.group.stable = nil, nil, 0, false }

// rejoin gives up all partitions, and joins again with the same id.
func (m *member) rejoin() {
	m.note("member %s of group %d: joins again", m.request.Member, m.group.number)
	m.dropAll()
	m.request.Epoch, m.full = 0, true
	m.scheduleNext()
}

// leave replaces the member with a new one. The old one may fail to tell the leader.
func (m *member) leave() {
	h := m.request
	h.Epoch = groups.LeaveEpoch
	if h.Instance != nil && m.rng.IntN(3) > 0 {
		h.Epoch = groups.StaticLeaveEpoch
	}
	m.dropAll()
	m.request.Member = fmt.Sprint("m", m.eventCount)
	m.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			_, _ = n.coordinator.ConsumerHeartbeat(caller, m.group.name, &h) // otherwise its session ends
			respond(m.rejoin)
		})
	}, m.rejoin)
}

// heartbeat sends a ConsumerGroupHeartbeat request and handles the response.
func (m *member) heartbeat() {
	h, sent, id := m.request, m.now, m.requestID+1
	if m.full {
		h.Assignor = new([]string{"uniform", "uniform", "range"}[m.group.number])
		h.Rebalance = &sessionTimeouts[m.group.number]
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
	m.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			// Simulate a closed connection only for heartbeats that report owned partitions. A real server would also
			// drop other heartbeats, but must be correct without that.
			caller.Meter.Gone = func() bool { return h.Owned != nil && m.requestID != id }
			a, err := n.coordinator.ConsumerHeartbeat(caller, m.group.name, &h)
			current := n.leadsLatestTerm()
			respond(func() {
				m.note("member %s of group %d: epoch %d, %d partitions: %v",
					h.Member, m.group.number, a.Epoch, len(a.Assignment), err)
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

// refused handles an error response by retrying or rejoining. A member that cannot have timed out must not be fenced.
func (m *member) refused(err error) {
	switch {
	case transient(err) || errors.Is(err, errcode.InstanceInUse): // a static member waits for its predecessor
		m.retry()
	case m.now <= m.liveUntil:
		m.violated("the live member %s of group %d is fenced: %v", m.request.Member, m.group.number, err)
	default:
		m.stats.Fenced++
		m.rejoin()
	}
}

// accept handles a successful heartbeat response. sent is when the request was sent, and current says that the response
// comes from the latest leader.
func (m *member) accept(a groups.ConsumerResponse, sent time.Duration, current bool) {
	last := m.owned
	if len(m.pending) > 0 {
		last = m.pending[len(m.pending)-1]
	}
	changed := a.Assignment != nil && !slices.Equal(a.Assignment, last)
	if changed && m.group.stable && m.group.allLive() {
		m.violated("the partitions of member %s of the stable group change from %v to %v",
			m.request.Member, last, a.Assignment)
	}
	m.idle = !changed && len(m.pending) == 0 && m.reported && m.now <= m.liveUntil
	if m.request.Epoch == 0 || m.idle && current {
		m.liveUntil = sent + sessionTimeouts[m.group.number]
	}
	m.request.Epoch, m.full = a.Epoch, false
	if changed {
		m.pending = append(m.pending, a.Assignment)
		m.applyLater()
	}
	if g := m.group; m.group.number == stableGroup && !g.stable && g.allLive() && m.hasAllOwners() {
		g.stable = !slices.ContainsFunc(g.members, func(o *member) bool {
			return o.request.Epoch != a.Epoch || !o.idle
		})
	}
	if m.group.stable {
		m.stats.StableHeartbeats++
	}
	m.scheduleNext()
}

// applyLater applies the member's next assignment after a random delay, which sometimes spans several heartbeats. It
// checks that no other member still validly owns one of the partitions.
func (m *member) applyLater() {
	delay := m.rng.between(0, 50*time.Millisecond)
	if m.rng.chance(4) {
		delay = m.rng.between(0, 5*time.Second)
	}
	m.after(delay, func() {
		if len(m.pending) == 0 || m.now > m.liveUntil || m.gone {
			return
		}
		m.owned, m.pending, m.reported = m.pending[0], m.pending[1:], false
		for _, p := range m.owned {
			o := m.group.takers[p]
			if o != nil && o != m && o.now <= o.liveUntil && slices.Contains(o.owned, p) {
				m.violated("partition %v has two owners in group %d: %s and %s",
					p, m.group.number, o.request.Member, m.request.Member)
			}
			if o != nil && o != m {
				m.stats.Moves++
			}
			m.group.takers[p] = m
		}
	})
}

// commit commits an offset in one of the member's partitions, even if its session may have expired. The commit must
// fail if another member has taken the partition.
func (m *member) commit() {
	sender, p := groups.Sender{ID: m.request.Member, Generation: m.request.Epoch}, pick(m.rng, m.owned...)
	taken := m.group.takers[p] != m
	m.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			offsets := []coordinator.Offset{{Partition: broker.Identified(p.Topic, p.Index)}}
			err := n.coordinator.Commit(caller, m.group.name, groups.CommitRequest{Sender: sender}, offsets, true)
			err = cmp.Or(err, offsets[0].Err)
			if err == nil && taken && !m.gone {
				m.violated("member %s of group %d commits an offset of partition %v, which another one has taken",
					sender.ID, m.group.number, p)
			}
			respond(func() {
				switch {
				case err == nil || errors.Is(err, errcode.UnknownTopicID) && m.now <= m.liveUntil:
					m.scheduleNext()
				case slices.Contains(m.owned, p):
					m.refused(err)
				default: // the member has given up the partition in the meantime
					m.retry()
				}
			})
		})
	}, m.retry)
}

// allLive reports whether no member of the group can have timed out.
func (g *memberGroup) allLive() bool {
	return !slices.ContainsFunc(g.members, func(m *member) bool { return m.now > m.liveUntil })
}

// hasAllOwners reports whether each partition of the subscriptions in the member's group has a live owner, and each
// member has a partition.
func (m *member) hasAllOwners() bool {
	g := m.group
	ownsNothing := func(o *member) bool { return len(o.owned) == 0 }
	if m.node().core == nil || !g.allLive() || slices.ContainsFunc(g.members, ownsNothing) {
		return false
	}
	counts := map[[16]byte]int{}
	for _, t := range listTopics(m.catalog.Reader()) {
		usesPattern := func(o *member) bool { return o.pattern }
		if t.Name == fixedTopic || strings.HasPrefix(t.Name, "topic-") && slices.ContainsFunc(g.members, usesPattern) {
			counts[m.node().core.Catalog().TopicID(t)] = len(t.Partitions) // the model does not know the cluster id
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
