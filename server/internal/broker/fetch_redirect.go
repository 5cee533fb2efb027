package broker

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
)

// This file decides from which node a Kafka consumer reads each partition (KIP-392). docs/internals/read-replicas.md
// has the design.

const (
	// A consumer is replaying history if the partitions of its fetch are together at least minReplayBytes behind. Only
	// partitions that are at least minMovedBytes behind are then worth a move.
	minReplayBytes = 32 << 20
	minMovedBytes  = 1 << 20
	// moveInterval is the least time between two moves of a consumer's partition to a follower. A consumer that returns
	// sooner, for example because it cannot reach the follower, is served by the leader in the meantime.
	moveInterval = time.Minute
	// maxWaitAfterMove limits the long polls of a consumer that has moved partitions. A client has one fetch in flight
	// for each node, so a partition that returns to the leader has to wait for the end of the current one.
	maxWaitAfterMove = 500 * time.Millisecond
	// busyAppendRate is the rate of appends, in bytes per second, from which replays are kept away from the nodes that
	// appends have to wait for.
	busyAppendRate = 256 << 10
)

// Redirector remembers what a node needs to know about one connection in order to redirect its consumer. Only the
// connection's goroutine may use it.
type Redirector struct {
	// Rack is the consumer's rack, or empty.
	Rack string
	// External says that the consumer can reach only nodes that have an external listener.
	External bool
	// Movable says that the consumer returns to the leader by itself if it cannot reach a follower. Other consumers are
	// redirected only to their own rack.
	Movable bool
	// StaysWithLeader keeps the leader from spreading the consumer's replays. A follower still sends the consumer back,
	// because the leader may be configured differently.
	StaysWithLeader bool

	// movedAt has the times at which the leader last moved partitions, and is nil until the first move. To bound the
	// memory, partitions whose numbers differ by a multiple of the length share an element, which at worst delays a move.
	movedAt *[128]time.Time
	// wasAtEnd says that the previous response reached the end of all its partitions.
	wasAtEnd bool
}

// limitWait returns for how long the consumer's fetch may wait for records. r may be nil.
func (r *Redirector) limitWait(wait time.Duration) time.Duration {
	if r == nil || r.movedAt == nil {
		return wait
	}
	return min(wait, maxWaitAfterMove)
}

// movedRecently reports whether the leader has moved a partition of this consumer within the last moveInterval.
func (r *Redirector) movedRecently(partition uint32) bool {
	return r.movedAt != nil && time.Since(r.movedAt[int(partition)%len(r.movedAt)]) < moveInterval
}

// noteMove records that the leader has just moved a partition.
func (r *Redirector) noteMove(partition uint32) {
	if r.movedAt == nil {
		r.movedAt = new([128]time.Time)
	}
	r.movedAt[int(partition)%len(r.movedAt)] = time.Now()
}

// eligible returns those of the replicas that the consumer may be sent to: the ones in its rack, or all that it can
// reach if its rack has none.
func (r *Redirector) eligible(replicas []cluster.ReadReplica) []cluster.ReadReplica {
	if r.External {
		replicas = slices.DeleteFunc(slices.Clone(replicas), func(n cluster.ReadReplica) bool { return !n.External })
	}
	inRack := func(n cluster.ReadReplica) bool { return n.Rack == r.Rack }
	if r.Rack == "" || !slices.ContainsFunc(replicas, inRack) {
		return replicas
	}
	return slices.DeleteFunc(slices.Clone(replicas), func(n cluster.ReadReplica) bool { return !inRack(n) })
}

// readOrRedirect fills the response like [Fetch.readInRounds], but replaces the records of some partitions with the
// node from which the consumer should read them.
func (f *Fetch) readOrRedirect(r *Redirector) {
	b := f.caller.broker
	known := b.Cluster.ReadReplicas()
	// The list is a little out of date after an election, and must not be used then.
	if len(known) < 2 || known[0].Node != b.Cluster.Leader() {
		f.readInRounds()
		return
	}
	leader := known[0].Node
	replicas := r.eligible(known)
	leaderIsEligible := len(replicas) > 0 && replicas[0].Node == leader
	leavesLeader := leader == b.Self && !leaderIsEligible && len(replicas) > 0
	if leavesLeader {
		f.full = true // the response needs only offsets and errors
	}
	f.readInRounds()
	switch {
	case leavesLeader:
		f.sendToRack(replicas)
	case !r.Movable || !leaderIsEligible:
	case leader == b.Self:
		f.spreadReplay(r, replicas)
	default:
		f.sendBack(r, leader)
	}
}

// sendToRack divides all partitions among the followers in the consumer's rack.
func (f *Fetch) sendToRack(followers []cluster.ReadReplica) {
	for i := range f.Response {
		if p := &f.Response[i]; p.Err == nil && !p.Diverged {
			f.redirect(p, replicaFor(p, followers))
		}
	}
}

// spreadReplay divides the partitions of a consumer that is replaying history among the replicas, the first of which is
// this node, the leader.
func (f *Fetch) spreadReplay(r *Redirector, replicas []cluster.ReadReplica) {
	if r.StaysWithLeader || len(replicas) < 2 || !f.isReplay() {
		return
	}
	// Each node enforces a quota by itself, so three nodes would give the consumer three times its rate.
	if f.caller.rate(api.ConsumerByteRate).Value != 0 {
		return
	}
	b := f.caller.broker
	switch b.traffic.writeLoad.sample(time.Now(), func() uint64 { return b.Log.Metrics().Bytes }) {
	case maybeBusy:
		return // a move cannot be taken back, so wait for the next sample
	case busy:
		replicas = b.spareFollowers(replicas)
	}
	for i := range f.Response {
		p := &f.Response[i]
		node := replicaFor(p, replicas)
		if node != b.Self && !r.movedRecently(p.Ref.number) && f.backlog(p) >= minMovedBytes {
			f.redirect(p, node)
		}
	}
}

// isReplay reports whether the consumer is so far behind that other nodes should help to serve it.
func (f *Fetch) isReplay() bool {
	total := uint64(0)
	for i := range f.Response {
		total += f.backlog(&f.Response[i])
		if total >= minReplayBytes {
			return true
		}
	}
	return false
}

// backlog estimates how many bytes of a partition remain to be read after the response.
func (f *Fetch) backlog(p *Fetched) uint64 {
	if !hasBacklog(*p) {
		return 0
	}
	bounds, err := f.caller.broker.catalog.View(p.Ref.number)
	if err != nil || bounds.End <= bounds.Start {
		return 0 // the topic was deleted or emptied a moment ago
	}
	unreadShare := float64(p.ReadableEnd-p.Next) / float64(bounds.End-bounds.Start)
	return uint64(unreadShare * float64(f.caller.Size(p.Ref.number, bounds)))
}

// sendBack runs on a follower. It returns a partition to the leader when the consumer has read all that this node has,
// or when this node cannot read the partition.
//
// The last records of a replay are still delivered. But if records arrive all the time, no fetch is ever empty, so a
// consumer also counts as caught up if it reaches the end twice in a row.
func (f *Fetch) sendBack(r *Redirector, leader core.NodeID) {
	for i := range f.Response {
		p := &f.Response[i]
		switch {
		case p.Epoch == NoEpoch:
			// The client does not track the leader, so it has chosen this node itself.
		case errors.Is(p.Err, errcode.FencedEpoch):
			// The client must learn of the new leader, to which it then moves anyway.
		case !hasBacklog(*p) && (p.Bytes == 0 || r.wasAtEnd):
			f.redirect(p, leader)
		}
	}
}

// replicaFor returns the replica that serves a partition. The partitions of a topic usually have consecutive numbers,
// so they are divided evenly. All consumers of a partition get the same replica, and so share its cache.
func replicaFor(p *Fetched, replicas []cluster.ReadReplica) core.NodeID {
	return replicas[int(p.Ref.number)%len(replicas)].Node
}

// redirect removes a partition's records from the response, and names the node from which to read them instead.
func (f *Fetch) redirect(p *Fetched, node core.NodeID) {
	f.addRecordBytes(p, -p.Bytes)
	p.Batches = nil
	p.recordCount = 0
	p.Next = p.Offset
	p.Diverged = false
	p.Replica = uint16(node)
	f.respondNow = true
}

// noteRedirects records the redirects of a response that is final. Until then, a fetch may be read several times.
func (f *Fetch) noteRedirects(r *Redirector) {
	b := f.caller.broker
	r.wasAtEnd = !slices.ContainsFunc(f.Response, hasBacklog)
	for i := range f.Response {
		p := &f.Response[i]
		if p.Replica == 0 {
			continue
		}
		b.traffic.redirects.Add(1)
		if f.caller.Leads() {
			r.noteMove(p.Ref.number)
		}
	}
}

// spareFollowers returns those of the replicas that a quorum can do without, but at least one. The first replica is the
// leader, which is never spare. An append is acknowledged as soon as the fastest nodes have it, so it does not wait for
// these followers, however busy their disks and links are.
func (b *Broker) spareFollowers(replicas []cluster.ReadReplica) []cluster.ReadReplica {
	spare := len(b.Cluster.ReadReplicas()) - b.Cluster.Observation().Quorum
	spare = min(max(spare, 1), len(replicas)-1)
	return replicas[len(replicas)-spare:]
}

// writeLoad says whether producers are keeping the cluster busy.
type writeLoad uint8

const (
	idle      writeLoad = iota // the log grows more slowly than busyAppendRate
	maybeBusy                  // it has grown faster since the previous sample, but that may be over
	busy                       // two samples in a row have found it growing faster
)

// loadSampler measures the [writeLoad]. It takes samples only while consumers are replaying.
type loadSampler struct {
	mu            sync.Mutex
	sampledAt     time.Time
	appendedBytes uint64 // as of sampledAt
	load          writeLoad
}

// sample returns the current load. appendedBytes must return how much was appended to the log since the node's start.
func (s *loadSampler) sample(now time.Time, appendedBytes func() uint64) writeLoad {
	const minInterval, maxInterval = 250 * time.Millisecond, 30 * time.Second
	s.mu.Lock()
	defer s.mu.Unlock()
	elapsed := now.Sub(s.sampledAt)
	if elapsed < minInterval {
		return s.load
	}
	appended := appendedBytes()
	switch {
	case float64(appended-s.appendedBytes) < busyAppendRate*elapsed.Seconds():
		s.load = idle
	case s.load == idle || elapsed > maxInterval:
		s.load = maybeBusy
	default:
		s.load = busy
	}
	s.sampledAt, s.appendedBytes = now, appended
	return s.load
}
