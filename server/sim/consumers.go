package sim

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/groups"
)

// This file checks that the committed offset of a consumer group never goes back.

// classicGroupCount is the number of classic groups. Each has one static member, and an offset in the default topic.
const classicGroupCount = 8

// startConsumers starts the clients of classic consumer groups, if the run has them. In a run with any kind of group,
// it also pauses the leader from time to time, so that deposed coordinators get requests.
func (w *world) startConsumers() {
	if w.plan.groups == noGroups {
		return
	}
	w.every("frozen leaders", w.plan.freezes, w.freezeLeader)
	if w.plan.groups == classicGroups {
		w.every("offset fetches", 100*time.Millisecond, func(rng *stream) {
			w.atEachLeader(rng, (*client).fetchOffset)
		})
		w.every("consumers", 400*time.Millisecond, func(rng *stream) { w.atEachLeader(rng, (*client).consume) })
	}
}

// freezeLeader pauses the leader and drops the messages to it. So it wakes up without knowing that it was deposed.
func (w *world) freezeLeader(rng *stream) {
	if n, _, ok := w.leader(); ok {
		n.pausedUntil = w.now + rng.between(0, 5*time.Second)
		if w.hasShareGroups() {
			n.pausedUntil += clientTimeout // the workers must reach the next leader
			n.fetchAfterPause()
		}
		w.tracef("%d: frozen until %v", n.id, n.pausedUntil)
		for _, from := range w.nodes {
			w.blocked[link{from: from.id, to: n.id}] = true
		}
		w.after(n.pausedUntil-w.now, func() { clear(w.blocked) })
	}
}

// atEachLeader starts a new client for each node that believes it is the leader. Existing clients would rarely catch a
// leader change, because they spend most of it waiting for a timeout.
func (w *world) atEachLeader(rng *stream, start func(*client)) {
	for i, n := range w.nodes {
		if n.core != nil && n.core.BasicStatus().Role == core.RoleLeader {
			c := &client{world: w, rng: rng, id: len(w.clients), target: i, afterRequest: func() {}}
			w.clients = append(w.clients, c)
			start(c)
		}
	}
}

// consume joins a random classic group as its only static member, which fences the previous one, and commits increasing
// offsets. It stops at the first failure, so each commit that a group may accept is higher than all earlier ones.
func (c *client) consume() {
	if c.now < c.node().pausedUntil {
		// The node is paused, and may be a deposed leader when it wakes up. The simulator then wants to see whether it
		// serves stale offsets. A waiting join would fail, and would make those offset fetches fail too, so send none.
		return
	}
	group := c.someGroup()
	member := groups.Sender{Instance: new("i")}
	join := func(n *node, caller *broker.Caller) error {
		p := groups.Profile{
			Instance:  member.Instance,
			Session:   15 * time.Second,
			Rebalance: time.Second,
			Protocols: []groups.Protocol{{Name: "p"}},
		}
		request := groups.JoinRequest{Profile: p, Type: "t"}
		joined, err := n.coordinator.Join(caller, strconv.Itoa(group), request).Wait(caller)
		member.ID, member.Generation = joined.Member, joined.Generation
		return err
	}
	sync := func(n *node, caller *broker.Caller) error {
		_, err := n.coordinator.Sync(caller, strconv.Itoa(group), groups.SyncRequest{Sender: member}).Wait(caller)
		return err
	}
	c.askCoordinator(join, func() { c.askCoordinator(sync, func() { c.commitOffsets(group, member) }) })
}

// someGroup returns the number of a random classic consumer group. It favours low numbers, so that some groups commit
// rarely and their offsets end up in old segments.
func (c *client) someGroup() int { return c.rng.IntN(1 + c.rng.IntN(classicGroupCount)) }

// defaultOffset builds the argument for committing or fetching an offset in partition 0 of the default topic.
func defaultOffset(offset uint64) []coordinator.Offset {
	return []coordinator.Offset{{
		Partition: broker.Named(catalog.Default, 0),
		Offset:    groups.Offset{Next: int64(offset)},
	}}
}

// committedOffset returns a group's offset in the default topic, or 0 if it has none.
func (n *node) committedOffset(caller *broker.Caller, group int) (uint64, error) {
	offsets := defaultOffset(0)
	err := n.coordinator.Fetch(caller, strconv.Itoa(group), nil, offsets)
	return uint64(offsets[0].Next), cmp.Or(err, offsets[0].Err)
}

// routineCommit tells the coordinator that an offset commit comes from a consumer, and is not a reset by a tool.
const routineCommit = true

// commitOffsets commits a random number of increasing offsets, each after the response to the previous commit.
func (c *client) commitOffsets(group int, member groups.Sender) {
	// The simulator's event counter is a convenient source of increasing offsets.
	offset := c.eventCount
	c.askCoordinator(func(n *node, caller *broker.Caller) error {
		offsets := defaultOffset(offset)
		offsets[0].Metadata = strings.Repeat("m", c.rng.IntN(2000)) // it fills segments
		request := groups.CommitRequest{Sender: member}
		err := n.coordinator.Commit(caller, strconv.Itoa(group), request, offsets, routineCommit)
		return cmp.Or(err, offsets[0].Err)
	}, func() {
		c.tracef("client %d: commits offset %d of group %d", c.id, offset, group)
		c.stats.OffsetCommits++
		c.groupOffsets[group] = max(c.groupOffsets[group], offset)
		if c.rng.IntN(6) > 0 {
			c.commitOffsets(group, member)
		}
	})
}

// fetchOffset fetches a random group's committed offset, which must not be lower than any offset that was acknowledged
// or fetched before the request.
func (c *client) fetchOffset() {
	group := pick(c.rng, c.someGroup(), c.rng.IntN(classicGroupCount)) // a busy group, or one with old records
	before := c.groupOffsets[group]
	var offset uint64
	c.askCoordinator(func(n *node, caller *broker.Caller) (err error) {
		offset, err = n.committedOffset(caller, group)
		return err
	}, func() {
		c.stats.OffsetFetches++
		if offset < before {
			c.failRun("the offset of group %d went back from %d to %d on node %d", group, before, offset, c.node().id)
		}
		c.groupOffsets[group] = max(c.groupOffsets[group], offset)
	})
}
