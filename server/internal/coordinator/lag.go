package coordinator

import (
	"cmp"
	"hash/maphash"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/top"
	"github.com/zue-log/zue/server/internal/txn"
)

// The lag metrics cover at most maxLags (group, topic) pairs, and at most maxPartitionLags partitions of each pair.
const (
	maxLags          = 200
	maxPartitionLags = 16
)

// Lag is the consumer lag of one group in one topic.
type Lag struct {
	Group   string
	Topic   string
	Members int // of the group
	// Lag is the number of records after the committed offsets; partitions without a committed offset do not count.
	// For a share group, it is the number of unfinished records.
	Lag uint64
	// Position is the sum of the committed offsets. For a share group, it is the number of finished offsets.
	Position uint64
	// Blocked is the part of Lag that open transactions hold back, and Locked the part that a share group's workers have.
	Blocked, Locked uint64
	// Partitions has the partitions with the largest lag, in descending order.
	Partitions []PartitionLag
}

// OldestAge returns the age, in seconds, of a share group's oldest unfinished record in l.Partitions, or 0 if there is
// no backlog. known is false for other kinds of groups, and if no age could be measured.
func (l *Lag) OldestAge() (seconds float64, known bool) {
	for _, p := range l.Partitions {
		if p.Queue != nil && p.Queue.Age != nil {
			seconds, known = max(seconds, *p.Queue.Age), true
		}
	}
	if known {
		return seconds, true
	}
	isIdleShareGroup := l.Lag == 0 && l.Partitions[0].Queue != nil
	return 0, isIdleShareGroup
}

// PartitionLag is the number of records in a partition that a group has not finished.
type PartitionLag struct {
	Partition int
	Lag       uint64
	Queue     *QueueState // nil unless the group is a share group

	readable broker.Span // the part of Lag that no open transaction holds back
}

// Lags returns the largest consumer lags in descending order, or nothing if this node is not the leader. uncommitted
// counts, by group, the partitions that have had records, but that its lag leaves out because it has no offset in
// them. Lags serves the server's own metrics, so it checks no permissions.
func (c *Coordinator) Lags() (lags []Lag, uncommitted map[string]int) {
	lags, uncommitted = c.topicLags()
	lags = c.withoutFalseLag(lags)
	c.measureAges(sharePartitionsByRank(lags))
	return lags, uncommitted
}

// LostRecords returns, by consumer group, the number of records that were removed before the group read them. It
// returns nil on a follower, and checks no permissions.
func (c *Coordinator) LostRecords() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int { return m.Lost(c.logStart) })
}

// sharePartitionsByRank lists the partitions of the share groups in lags: first the most lagging partition of each
// group and topic, then the second of each, and so on. A caller that cannot examine them all thus treats groups fairly.
func sharePartitionsByRank(lags []Lag) (queues []*QueueState) {
	for rank := range maxPartitionLags {
		for _, l := range lags {
			if rank < len(l.Partitions) && l.Partitions[rank].Queue != nil {
				queues = append(queues, l.Partitions[rank].Queue)
			}
		}
	}
	return queues
}

// withoutFalseLag reduces the lag of partitions in which a group can read only removed or aborted records.
// Many clients commit the offset after the last record that they received, so a group that has read everything
// would otherwise seem stalled. The function stops checking after it has read about ageBytes from the log.
func (c *Coordinator) withoutFalseLag(lags []Lag) []Lag {
	r := ageReader{caller: c.broker.System(), bytesLeft: ageBytes}
	defer r.caller.Meter.Close()
	for i := range slices.Backward(lags) { // a small lag is more likely to be a gap
		l := &lags[i]
		for k := range l.Partitions {
			p := &l.Partitions[k]
			isShareGroup := p.Queue != nil
			if !isShareGroup && r.isGap(p.readable) {
				gap := p.readable.End - p.readable.From
				l.Lag -= gap
				p.Lag -= gap
			}
		}
		slices.SortStableFunc(l.Partitions, func(a, b PartitionLag) int { return cmp.Compare(b.Lag, a.Lag) })
	}
	slices.SortFunc(lags, compareLags)
	return lags
}

// topicLags returns the maxLags (group, topic) pairs with the largest lag. It does not measure the ages of records.
// uncommitted is as for [Coordinator.Lags].
func (c *Coordinator) topicLags() (lags []Lag, uncommitted map[string]int) {
	c.measuring.Lock()
	defer c.measuring.Unlock()
	system := c.broker.System()
	uncommitted = map[string]int{}
	largest := top.New(maxLags, compareLags)
	r := c.newProgressReader(&system)
	for _, group := range peek(c, listNames) {
		g := r.read(group)
		if n := r.countUncommitted(&g); n > 0 {
			uncommitted[group] = n
		}
		if len(g.topics) > 1 {
			slices.SortFunc(g.offsets, func(a, b groupOffset) int { return strings.Compare(a.Topic, b.Topic) })
		}
		// The lag of an abandoned group only grows, so such groups would crowd out those that are in use.
		var abandoned map[string]bool
		for rest := g.offsets; len(rest) > 0; {
			topic := rest[0].Topic
			n := sort.Search(len(rest), func(i int) bool { return rest[i].Topic != topic })
			offsets := rest[:n]
			rest = rest[n:]
			sum := Lag{Group: group, Topic: topic, Members: g.members, Lag: totalLag(offsets)}
			if !largest.Wants(sum) {
				continue
			}
			if abandoned == nil {
				abandoned = peek(c, func(m *txn.Machine, _ time.Time) map[string]bool { return m.AbandonedTopics(group) })
			}
			if !abandoned[topic] {
				sum.addPartitions(offsets)
				largest.Add(sum)
			}
		}
	}
	return largest.Sorted(), uncommitted
}

// addPartitions fills in the fields from Position on. It sorts offsets.
func (l *Lag) addPartitions(offsets []groupOffset) {
	slices.SortFunc(offsets, func(a, b groupOffset) int {
		return cmp.Or(cmp.Compare(b.Lag, a.Lag), cmp.Compare(a.Partition, b.Partition))
	})
	for i, o := range offsets {
		l.Position += o.position()
		l.Blocked += o.Blocked
		if o.Queue != nil {
			l.Locked += uint64(o.Queue.Locked)
		}
		if i < maxPartitionLags {
			l.Partitions = append(l.Partitions, PartitionLag{int(o.Partition), o.Lag, o.queue, o.readable})
		}
	}
}

// compareLags puts the largest lag first.
func compareLags(a, b Lag) int {
	return cmp.Or(cmp.Compare(b.Lag, a.Lag), strings.Compare(a.Group, b.Group), strings.Compare(a.Topic, b.Topic))
}

// GroupClass is a group type and a group state, such as "consumer" and "Stable". The metrics count groups by class.
type GroupClass struct{ Type, State string }

// statesOf has the states that an existing group of each kind can have.
var statesOf = map[groups.Kind][]groups.State{
	groups.Classic:  {groups.Empty, groups.Joining, groups.Syncing, groups.Stable},
	groups.Consumer: {groups.Empty, groups.Assigning, groups.Reconciling, groups.Stable},
	groups.Share:    {groups.Empty, groups.Stable},
}

// CountGroups returns the number of groups for each combination of type and state, including counts of 0. On a
// follower, all counts are 0. It checks no permissions.
func (c *Coordinator) CountGroups() map[GroupClass]int {
	counts := map[GroupClass]int{}
	for kind, states := range statesOf {
		for _, state := range states {
			counts[GroupClass{kind.String(), string(state)}] = 0
		}
	}
	c.measuring.Lock()
	defer c.measuring.Unlock()
	for _, d := range peek(c, listAll) {
		counts[GroupClass{d.Kind.String(), string(d.State)}]++
	}
	return counts
}

// The leader samples the groups' lags every sampleInterval, for an hour back. A sample covers the maxSampled groups
// with the largest lag.
const (
	sampleInterval = 10 * time.Second
	maxSamples     = int(time.Hour / sampleInterval)
	maxSampled     = 500
)

// lagSamples holds the last hour of group lags that this node has measured as the leader. It stores hashes instead of
// group names, so that it never needs more than 6 MB.
type lagSamples struct {
	mu      sync.Mutex
	samples []lagsAt // the oldest first
}

// lagsAt holds the total lags of groups at one time.
type lagsAt struct {
	time time.Time
	lags []hashedLag // sorted by group
}

// hashedLag is the total lag and position of a group, which is identified by the hash of its name.
type hashedLag struct {
	group, lag, position uint64
	partitions           int32 // the number of offsets that make up the totals
	// beforeJump says that the group was reset or deleted between this sample and the next.
	beforeJump bool
}

// leadsTo reports whether a group can have got from one sample to a later one by consuming. Kafka's tools reset a group
// with an ordinary commit, which can be recognized only if it goes backwards.
func (l hashedLag) leadsTo(later hashedLag) bool {
	return !l.beforeJump && l.partitions == later.partitions && l.position <= later.position
}

// groupSeed seeds the hashes that stand for group names in the recorded lag samples.
var groupSeed = maphash.MakeSeed()

func hashLag(group string, offsets []groupOffset) hashedLag {
	return hashedLag{
		group:      maphash.String(groupSeed, group),
		lag:        totalLag(offsets),
		position:   totalPosition(offsets),
		partitions: int32(len(offsets)),
	}
}

// find returns the lag of the group whose name has a hash, or nil if the sample does not have that group.
func (s lagsAt) find(hash uint64) *hashedLag {
	i, found := slices.BinarySearchFunc(s.lags, hash, func(l hashedLag, hash uint64) int { return cmp.Compare(l.group, hash) })
	if found {
		return &s.lags[i]
	}
	return nil
}

// recordLags samples the groups' lags at each interval, until the server stops.
func (c *Coordinator) recordLags() {
	for c.scheduler.Sleep(c.limits.Stopping, sampleInterval) == nil {
		now := c.now()
		lags, backlogs := c.largestLags()
		c.recentLags.add(lagsAt{now, lags})
		blocked := int64(0)
		for _, b := range backlogs {
			if older(b.uncommitted, c.measureBacklog(b.backlog, lagTimeBytes/maxSampled, c.now()).blocker).age >= blockedAfter {
				blocked++
			}
		}
		c.blockedGroups.Store(blocked)
	}
}

// heldBacklog is the backlog of a group in the partitions that have an old open transaction.
type heldBacklog struct {
	backlog
	uncommitted blocker // the oldest transaction in the partitions in which the group has no offset
}

// BlockedGroups returns the number of groups that had the status blocked at the last sample, up to maxSampled.
func (c *Coordinator) BlockedGroups() int { return int(c.blockedGroups.Load()) }

// add appends a sample, and drops the oldest one if there are maxSamples already.
func (h *lagSamples) add(sample lagsAt) {
	slices.SortFunc(sample.lags, func(a, b hashedLag) int { return cmp.Compare(a.group, b.group) })
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.samples) >= maxSamples {
		h.samples = slices.Delete(h.samples, 0, 1)
	}
	h.samples = append(h.samples, sample)
}

// largestLags returns the total lags of the maxSampled groups that are furthest behind. It returns nil if this node is
// not the leader, or if its state machine is replaced during the call. mayBeBlocked has the backlogs of up
// to maxSampled groups that read a partition with an old open transaction.
func (c *Coordinator) largestLags() (lags []hashedLag, mayBeBlocked []heldBacklog) {
	c.measuring.Lock()
	defer c.measuring.Unlock()
	system := c.broker.System()
	r := c.newProgressReader(&system)
	err := r.confirmed(func() {
		names := peek(c, listNames)
		slices.Sort(names) // so that each sample chooses the same ones among groups with equal lags
		for _, group := range names {
			g := r.read(group)
			lags = append(lags, hashLag(group, g.offsets))
			_, uncommitted := r.blockedUncommitted(&g)
			held := slices.DeleteFunc(g.offsets, func(o groupOffset) bool { return o.blocker.age < blockedAfter })
			if (len(held) > 0 || uncommitted.age >= blockedAfter) && len(mayBeBlocked) < maxSampled {
				mayBeBlocked = append(mayBeBlocked, heldBacklog{backlogOf(held, maxPartitionLags), uncommitted})
			}
		}
	})
	if err != nil {
		return nil, nil
	}
	slices.SortFunc(lags, func(a, b hashedLag) int { return cmp.Compare(b.lag, a.lag) })
	return slices.Clone(lags[:min(len(lags), maxSampled)]), mayBeBlocked
}

// of returns the recorded lags of a group, the oldest first.
func (h *lagSamples) of(group string) []api.LagSample {
	h.mu.Lock()
	defer h.mu.Unlock()
	hash := maphash.String(groupSeed, group) // the samples store hashes instead of names
	samples := []api.LagSample{}
	for _, s := range h.samples {
		if l := s.find(hash); l != nil {
			samples = append(samples, api.LagSample{Time: s.time.UnixMilli(), Lag: l.lag})
		}
	}
	return samples
}

// A trend compares a group with a sample that is at most trendPeriod old. Consumers usually commit every 5 seconds, so
// a sample that is younger than minTrendPeriod would make a working group look stalled.
const trendPeriod, minTrendPeriod = time.Minute + sampleInterval, 10 * time.Second

// lagTrend is the development of a group's lag since an earlier sample.
type lagTrend struct {
	api.LagTrend
	wasIdle bool // the group had no lag then
}

// public returns the trend in the form of the API. t may be nil.
func (t *lagTrend) public() *api.LagTrend {
	if t == nil {
		return nil
	}
	return &t.LagTrend
}

// trend compares a group's current lag and position with those of about a minute ago, or with the first sample after a
// jump of its offsets. It returns nil if there is no suitable sample.
func (h *lagSamples) trend(current hashedLag, now time.Time) (trend *lagTrend) {
	h.mu.Lock()
	defer h.mu.Unlock()
	later := current
	for _, s := range slices.Backward(h.samples) {
		age := now.Sub(s.time)
		l := s.find(current.group)
		if age > trendPeriod || l == nil || !l.leadsTo(later) {
			break
		}
		if age >= minTrendPeriod {
			trend = &lagTrend{wasIdle: l.lag == 0, LagTrend: api.LagTrend{
				Growth:   float64(int64(current.lag-l.lag)) / age.Seconds(),
				Progress: float64(current.position-l.position) / age.Seconds(),
			}}
		}
		later = *l
	}
	return trend
}

// restartTrend keeps the existing samples of a group out of its trend, because the group was reset or deleted.
func (h *lagSamples) restartTrend(group string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.samples) == 0 {
		return
	}
	if l := h.samples[len(h.samples)-1].find(maphash.String(groupSeed, group)); l != nil {
		l.beforeJump = true
	}
}
