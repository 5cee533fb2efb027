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
	number       int
	name         string
	members      []*member
	lastAssignee map[assignor.Partition]*member // the last member that has taken each partition
	ended        bool                           // the final check has passed, so the members stop
	// stable says that all members have settled on their assignments since the last join. It is used only for the one
	// group whose members never leave (stableGroup).
	stable bool
}

// member is a simulated KIP-848 consumer. It heartbeats, commits offsets, and repeatedly leaves and rejoins its group.
type member struct {
	*client
	group         *memberGroup
	request       groups.ConsumerRequest // has only its ids and its epoch
	sendAllFields bool                   // the next heartbeat has all fields
	usesPattern   bool                   // it subscribes to the topics of all clients

	owned    []assignor.Partition
	reported bool // owned has been sent to the coordinator
	// idle is true if, after the last heartbeat response, the member had no assignment left to apply or to report.
	idle    bool
	pending [][]assignor.Partition // assignments that it has yet to apply
	// liveUntil is the earliest time at which the coordinator may expire the member: one session timeout after its
	// join, or after the last heartbeat that left it idle.
	liveUntil time.Duration
}

// mayHaveExpired reports whether the coordinator is entitled to have removed the member because of a timeout.
func (m *member) mayHaveExpired() bool { return m.now > m.liveUntil }

// startMembers configures the KIP-848 consumer groups and starts their members, if the run has such groups.
func (w *world) startMembers() {
	if w.plan.groups != consumerGroups {
		return
	}
	for number, session := range sessionTimeouts {
		// This deliberate bug is enabled only to test that the simulator detects it.
		if planted.Bug("session too short") {
			session = session * 2 / 3
		}
		g := &memberGroup{number: number, name: fmt.Sprint("c", number), lastAssignee: map[assignor.Partition]*member{}}
		topic := catalog.Change{Op: catalog.Create, Name: fixedTopic, Partitions: 7}
		settings := map[string]*string{"consumer.session.timeout.ms": millis(session)}
		w.setUpGroup(topic, g.name, settings, func() { g.start(w) })
	}
}

// start creates the consumer group's members and schedules their first requests. The first is a static member.
func (g *memberGroup) start(w *world) {
	for i := range groupSize {
		m := &member{
			client:        &client{world: w, rng: w.random("members"), id: len(w.clients), waiting: true},
			group:         g,
			sendAllFields: true,
		}
		m.request.Member = fmt.Sprint("m", i)
		if i == 0 {
			m.request.Instance = new("static")
		}
		w.clients = append(w.clients, m.client)
		g.members = append(g.members, m)
		w.after(m.rng.between(0, time.Second), m.next)
	}
}

// next performs a simulated consumer's next action. Usually it heartbeats or commits, but it may also hang, leave, or
// change its subscription. It stops once the run is ending and all partitions have owners.
func (m *member) next() {
	// One group keeps its members and subscriptions, to check that its partitions stay put. Only the others may change.
	changes := m.group.number != stableGroup
	switch {
	case m.clusterLost || m.group.ended || m.stopClients && m.groupFullyAssigned():
		m.waiting = false
		m.group.ended = true
		m.dropAll()
	// A member whose session may have expired either rejoins, or commits like a zombie.
	case m.request.Epoch > 0 && m.mayHaveExpired() && (len(m.owned) == 0 || m.rng.IntN(3) == 0):
		m.rejoin()
	case len(m.owned) > 0 && (m.mayHaveExpired() || m.rng.IntN(4) == 0):
		m.commit()
	case changes && m.rng.faultOneIn(60):
		m.after(m.rng.between(0, 2*sessionTimeouts[m.group.number]), m.next) // it hangs
	case changes && m.rng.faultOneIn(40):
		m.leave()
	case changes && m.rng.faultOneIn(30):
		m.usesPattern = !m.usesPattern
		m.sendAllFields = true
		m.heartbeat()
	default:
		m.heartbeat()
	}
}

// scheduleNext schedules the member's next request after a random pause.
func (m *member) scheduleNext() { m.after(m.rng.between(0, 600*time.Millisecond), m.next) }

// retry tries the next node after a failed request. Like real clients, the member then sends all heartbeat fields.
func (m *member) retry() {
	m.sendAllFields = true
	m.target++
	m.after(m.rng.between(0, 200*time.Millisecond), m.next)
}

// dropAll makes the member give up all its partitions, including those of assignments that it has not applied yet. The
// checks then allow the member to be fenced, and the group to rebalance.
func (m *member) dropAll() {
	m.owned, m.pending = nil, nil
	m.liveUntil = 0
	m.group.stable = false
}

// rejoin gives up all partitions, and joins again with the same id.
func (m *member) rejoin() {
	m.tracef("member %s of group %d: joins again", m.request.Member, m.group.number)
	m.dropAll()
	m.request.Epoch = 0
	m.sendAllFields = true
	m.scheduleNext()
}

// leave makes the consumer leave its group, and then rejoin under a new member id. The leave request may be lost.
func (m *member) leave() {
	request := m.request
	request.Epoch = groups.LeaveEpoch
	if request.Instance != nil && m.rng.IntN(3) > 0 {
		request.Epoch = groups.StaticLeaveEpoch
	}
	m.dropAll()
	m.request.Member = fmt.Sprint("m", m.eventCount)
	m.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			// If the request fails, the old member's session times out instead.
			_, _ = n.coordinator.ConsumerHeartbeat(caller, m.group.name, &request)
			respond(m.rejoin)
		})
	}, m.rejoin)
}

// nextHeartbeat builds the member's next ConsumerGroupHeartbeat request, and marks its partitions as reported. Like a
// real client, it usually leaves out the fields that have not changed.
func (m *member) nextHeartbeat() groups.ConsumerRequest {
	request := m.request
	if m.sendAllFields {
		request.Assignor = new([]string{"uniform", "uniform", "range"}[m.group.number])
		request.Rebalance = &sessionTimeouts[m.group.number]
		request.Topics, request.Pattern = []string{fixedTopic}, new("")
	}
	if m.sendAllFields && m.usesPattern {
		request.Topics, request.Pattern = []string{}, new(fixedTopic+"|topic-.*")
	}
	// This deliberate bug is enabled only to test that the simulator detects it.
	if planted.Bug("new leader rebalances") {
		if m.sendAllFields && m.group.stable {
			request.Assignor = new("range")
		}
	}
	if m.sendAllFields || !m.reported {
		request.Owned = append([]assignor.Partition{}, m.owned...)
		m.reported = true
	}
	return request
}

// heartbeat sends a ConsumerGroupHeartbeat request and handles the response.
func (m *member) heartbeat() {
	request := m.nextHeartbeat()
	sentAt := m.now
	id := m.requestID + 1 // the id that the request gets below
	m.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			// Gone tells the coordinator that the client has given up and closed its connection. Report that only for
			// heartbeats with owned partitions, because the coordinator must handle other late heartbeats correctly
			// without it.
			caller.Meter.Gone = func() bool { return request.Owned != nil && m.requestID != id }
			response, err := n.coordinator.ConsumerHeartbeat(caller, m.group.name, &request)
			fromLatestLeader := n.leadsLatestTerm()
			respond(func() {
				m.tracef("member %s of group %d: epoch %d, %d partitions: %v",
					request.Member, m.group.number, response.Epoch, len(response.Assignment), err)
				if err != nil {
					m.refused(err)
					return
				}
				m.accept(response, sentAt, fromLatestLeader)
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

// refused handles an error response by retrying or rejoining. It fails the run if the member is fenced before its
// session can have expired.
func (m *member) refused(err error) {
	switch {
	case transient(err) || errors.Is(err, errcode.InstanceInUse): // a static member waits for its predecessor
		m.retry()
	case !m.mayHaveExpired():
		m.failRun("the live member %s of group %d is fenced: %v", m.request.Member, m.group.number, err)
	default:
		m.stats.FencedMembers++
		m.rejoin()
	}
}

// accept handles a successful heartbeat response: it adopts the member epoch, queues any new assignment, and schedules
// the next request. It fails the run if partitions move in a group that has settled.
func (m *member) accept(response groups.ConsumerResponse, sentAt time.Duration, fromLatestLeader bool) {
	// last is the newest assignment that the member has received, whether or not it has applied it.
	last := m.owned
	if len(m.pending) > 0 {
		last = m.pending[len(m.pending)-1]
	}
	changed := response.Assignment != nil && !slices.Equal(response.Assignment, last)
	if changed && m.group.stable && m.group.allLive() {
		m.failRun("the partitions of member %s of the stable group change from %v to %v",
			m.request.Member, last, response.Assignment)
	}
	m.idle = !changed && len(m.pending) == 0 && m.reported && !m.mayHaveExpired()
	// The coordinator must not expire the member before m.liveUntil. Extend that time only if the coordinator has
	// certainly restarted the member's timeouts: after a join, or after a heartbeat to the latest leader that left the
	// member nothing to apply or report.
	if m.request.Epoch == 0 || m.idle && fromLatestLeader {
		m.liveUntil = sentAt + sessionTimeouts[m.group.number]
	}
	m.request.Epoch = response.Epoch
	m.sendAllFields = false
	if changed {
		m.pending = append(m.pending, response.Assignment)
		m.applyLater()
	}
	// The group with fixed members has settled once all of them are idle in the same epoch.
	if g := m.group; m.group.number == stableGroup && !g.stable && g.allLive() && m.groupFullyAssigned() {
		g.stable = !slices.ContainsFunc(g.members, func(o *member) bool {
			return o.request.Epoch != response.Epoch || !o.idle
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
	if m.rng.faultOneIn(4) {
		delay = m.rng.between(0, 5*time.Second)
	}
	m.after(delay, func() {
		if len(m.pending) == 0 || m.mayHaveExpired() || m.clusterLost {
			return
		}
		m.owned = m.pending[0]
		m.pending = m.pending[1:]
		m.reported = false
		for _, p := range m.owned {
			previous := m.group.lastAssignee[p]
			if previous != nil && previous != m && !previous.mayHaveExpired() && slices.Contains(previous.owned, p) {
				m.failRun("partition %v has two owners in group %d: %s and %s",
					p, m.group.number, previous.request.Member, m.request.Member)
			}
			if previous != nil && previous != m {
				m.stats.MovedPartitions++
			}
			m.group.lastAssignee[p] = m
		}
	})
}

// commit commits an offset in one of the member's partitions, even if its session may have expired. The commit must
// fail if another member has taken the partition.
func (m *member) commit() {
	sender := groups.Sender{ID: m.request.Member, Generation: m.request.Epoch}
	p := pick(m.rng, m.owned...)
	taken := m.group.lastAssignee[p] != m
	m.ask(func(n *node, respond func(func())) {
		n.serve(nil, func(caller *broker.Caller) {
			offsets := []coordinator.Offset{{Partition: broker.Identified(p.Topic, p.Index)}}
			request := groups.CommitRequest{Sender: sender}
			err := n.coordinator.Commit(caller, m.group.name, request, offsets, routineCommit)
			err = cmp.Or(err, offsets[0].Err)
			if err == nil && taken && !m.clusterLost {
				m.failRun("member %s of group %d commits an offset of partition %v, which another one has taken",
					sender.ID, m.group.number, p)
			}
			respond(func() {
				switch {
				// Carry on after a success. Do the same if the topic is gone, but the session cannot have expired.
				case err == nil || errors.Is(err, errcode.UnknownTopicID) && !m.mayHaveExpired():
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
	return !slices.ContainsFunc(g.members, (*member).mayHaveExpired)
}

// groupFullyAssigned reports whether m's group is fully assigned: no member's session can have expired, each member
// owns a partition, and each subscribed partition has an owner.
func (m *member) groupFullyAssigned() bool {
	g := m.group
	ownsNothing := func(o *member) bool { return len(o.owned) == 0 }
	if m.node().core == nil || !g.allLive() || slices.ContainsFunc(g.members, ownsNothing) {
		return false
	}
	// counts has the number of unowned partitions, by topic id.
	counts := map[[16]byte]int{}
	for _, t := range listTopics(m.catalog.Reader()) {
		usesPattern := func(o *member) bool { return o.usesPattern }
		if t.Name == fixedTopic || strings.HasPrefix(t.Name, "topic-") && slices.ContainsFunc(g.members, usesPattern) {
			// Ask a node for the topic id. It depends on the cluster id, which the model does not know.
			counts[m.node().core.Catalog().TopicID(t)] = len(t.Partitions)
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
