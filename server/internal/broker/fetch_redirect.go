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
	// moveInterval is the least time between two moves of a consumer's partition to a follower. If the consumer returns
	// without having read anything there, for example because it cannot reach the follower, the leader keeps the
	// partition for failedMovePause instead.
	moveInterval    = time.Minute
	failedMovePause = 10 * time.Minute
	// maxWaitAfterMove limits the long polls of a consumer while some of its partitions are on followers. A client has
	// one fetch in flight for each node, so a partition that returns has to wait for the end of the current one.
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
	// Voters returns the voters as the leader has last described them. The result must not be changed.
	Voters interface{ Homes() Homes }

	// served says that the connection has had a response with records.
	served bool
	// moves is nil until the leader has moved a partition.
	moves *[trackedPartitions]move
	// wasAtEnd says for each partition whether its previous response has reached its end.
	wasAtEnd [trackedPartitions]bool
}

// trackedPartitions bounds the memory of a [Redirector]. Partitions whose numbers differ by a multiple of it share
// their state, which at worst keeps one of them on the leader for longer.
const trackedPartitions = 128

// move describes the last move of a partition to a follower.
type move struct {
	partition uint32
	away      bool      // the consumer has not returned yet
	offset    uint64    // from which it was to continue
	notBefore time.Time // the earliest time for the next move
}

// limitWait returns for how long the consumer's fetch may wait for records. r may be nil.
func (r *Redirector) limitWait(wait time.Duration) time.Duration {
	if r == nil || r.moves == nil || !slices.ContainsFunc(r.moves[:], func(m move) bool { return m.away }) {
		return wait
	}
	return min(wait, maxWaitAfterMove)
}

// mayMove reports whether the leader may move a partition to a follower now.
func (r *Redirector) mayMove(partition uint32) bool {
	// A client may close its idle connection while it waits for a follower in vain. It must then get some records on
	// the new connection, on which its failed move is unknown.
	if !r.served {
		return false
	}
	return r.moves == nil || !time.Now().Before(r.moves[partition%trackedPartitions].notBefore)
}

// noteMove records that the leader has moved a partition, which the consumer has read up to offset.
func (r *Redirector) noteMove(partition uint32, offset uint64) {
	if r.moves == nil {
		r.moves = new([trackedPartitions]move)
	}
	r.moves[partition%trackedPartitions] = move{partition, true, offset, time.Now().Add(moveInterval)}
}

// noteFetch records that the consumer is asking the leader for a partition, which ends any move of that partition.
func (r *Redirector) noteFetch(partition uint32, offset uint64) {
	if r.moves == nil {
		return
	}
	m := &r.moves[partition%trackedPartitions]
	if !m.away || m.partition != partition {
		return
	}
	m.away = false
	if offset == m.offset {
		m.notBefore = time.Now().Add(failedMovePause)
	}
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
	defer f.sendDirectToRack(r)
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
	if leavesLeader && f.hasQuota() {
		replicas = replicas[:1]
	}
	if leavesLeader && f.canAllLeave(r, replicas) {
		f.full = true // the response needs only offsets and errors
	}
	f.readInRounds()
	switch {
	case leavesLeader:
		f.sendToRack(r, replicas)
	case !r.Movable || !leaderIsEligible:
	case leader == b.Self:
		f.spreadReplay(r, replicas)
	default:
		f.sendBack(r, leader)
	}
}

// canAllLeave reports whether each partition of the request can be read from one of the followers instead of here.
func (f *Fetch) canAllLeave(r *Redirector, followers []cluster.ReadReplica) bool {
	return !slices.ContainsFunc(f.Partitions, func(p FetchPartition) bool {
		number, exists := f.caller.broker.LookUpNumber(&p.Ref)
		_, found := r.replicaFor(&f.caller, number, followers)
		return exists && (!found || f.caller.IsDirect(number))
	})
}

// hasQuota reports whether the consumer has a byte rate. Each node enforces that by itself, so a consumer that reads
// from three nodes would get three times its rate.
func (f *Fetch) hasQuota() bool { return f.caller.Rates().Limit(api.ConsumerByteRate) != 0 }

// sendToRack divides the partitions among the followers in the consumer's rack.
func (f *Fetch) sendToRack(r *Redirector, followers []cluster.ReadReplica) {
	for i := range f.Response {
		p := &f.Response[i]
		if p.Err != nil || p.Diverged || f.caller.IsDirect(p.Ref.number) {
			continue
		}
		if node, found := r.replicaFor(&f.caller, p.Ref.number, followers); found {
			f.redirect(p, node)
		}
	}
}

// spreadReplay divides the partitions of a consumer that is replaying history among the replicas, the first of which is
// this node, the leader.
func (f *Fetch) spreadReplay(r *Redirector, replicas []cluster.ReadReplica) {
	for i := range f.Response {
		r.noteFetch(f.Response[i].Ref.number, f.Response[i].Offset)
	}
	if r.StaysWithLeader || len(replicas) < 2 || !f.isReplay() || f.hasQuota() {
		return
	}
	b := f.caller.broker
	switch b.writeLoad.sample(time.Now(), func() uint64 { return b.Log.Metrics().Bytes }) {
	case maybeBusy:
		return // a move cannot be taken back, so wait for the next sample
	case busy:
		replicas = b.spareFollowers(replicas)
	}
	for i := range f.Response {
		p := &f.Response[i]
		if !p.tracksLeader() || !r.mayMove(p.Ref.number) || f.backlog(p) < minMovedBytes {
			continue
		}
		if node, found := r.replicaFor(&f.caller, p.Ref.number, replicas); found && node != b.Self {
			f.redirect(p, node)
			f.spreadsReplay = true
		}
	}
}

// tracksLeader reports whether the client knows which node leads. Otherwise it has chosen its node itself.
func (p *FetchPartition) tracksLeader() bool { return p.Epoch != NoEpoch }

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

// backlog estimates how many bytes of a partition remain to be read after the response. A direct partition does not
// count, because it is read from its home.
func (f *Fetch) backlog(p *Fetched) uint64 {
	if !hasBacklog(*p) || f.caller.IsDirect(p.Ref.number) {
		return 0
	}
	bounds, err := f.caller.broker.Catalog.View(p.Ref.number)
	if err != nil || bounds.End <= bounds.Start {
		return 0 // the topic was deleted or emptied a moment ago
	}
	unreadShare := float64(p.ReadableEnd-p.Next) / float64(bounds.End-bounds.Start)
	return uint64(unreadShare * float64(f.caller.Size(p.Ref.number, bounds)))
}

// sendBack runs on a follower. It returns a partition to the leader when the consumer has read all that this node has,
// when this node cannot read the partition, or when the consumer has been given a quota.
//
// The last records of a replay are still delivered. But if records arrive all the time, no fetch is ever empty, so a
// consumer also counts as caught up if it reaches the end twice in a row.
func (f *Fetch) sendBack(r *Redirector, leader core.NodeID) {
	hasQuota := f.hasQuota()
	for i := range f.Response {
		p := &f.Response[i]
		// After FencedEpoch, the client must learn of the new leader, to which it then moves anyway.
		if !p.tracksLeader() || errors.Is(p.Err, errcode.FencedEpoch) || f.caller.IsDirect(p.Ref.number) {
			continue
		}
		caughtUp := !hasBacklog(*p) && (p.Bytes == 0 || r.wasAtEnd[p.Ref.number%trackedPartitions])
		if caughtUp || hasQuota {
			f.redirect(p, leader)
		}
	}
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
	r.served = r.served || f.recordBytes > 0
	for i := range f.Response {
		p := &f.Response[i]
		r.wasAtEnd[p.Ref.number%trackedPartitions] = p.Replica == 0 && !p.hasMore()
		if p.Replica == 0 {
			continue
		}
		b.Traffic.Redirects.Add(1)
		if f.spreadsReplay {
			r.noteMove(p.Ref.number, p.Offset)
		}
	}
}

// IsStranded reports whether a consumer that may have been sent to this node has a partition without records, while the
// node is cut off from its cluster. The node cannot name a leader then, but the consumer returns to the one that it
// knows if the connection is closed. It may be called after Finish.
func (f *Fetch) IsStranded() bool {
	r := f.options.Redirector
	if r == nil || !r.Movable || f.caller.Leads() {
		return false
	}
	getsNothing := func(p Fetched) bool { return p.tracksLeader() && p.Bytes == 0 && !hasBacklog(p) }
	return slices.ContainsFunc(f.Response, getsNothing) && f.caller.CheckConnected() != nil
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
	growth := float64(appended - s.appendedBytes)
	switch {
	case elapsed > maxInterval && growth >= busyAppendRate:
		// The average over so long a time would hide producers that have just started.
		s.load = maybeBusy
	case growth < busyAppendRate*elapsed.Seconds():
		s.load = idle
	case s.load == idle:
		s.load = maybeBusy
	default:
		s.load = busy
	}
	s.sampledAt, s.appendedBytes = now, appended
	return s.load
}
