package coordinator

import (
	"cmp"
	"errors"
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/txn"
)

// The metrics show maxLags pairs of a group and a topic, and maxPartitionLags partitions of each pair.
const (
	maxLags          = 200
	maxPartitionLags = 16
)

// Lag says how far a group has come with a topic.
type Lag struct {
	Group   string
	Topic   string
	Members int    // of the group
	Lag     uint64 // number of records that the group has not committed, in partitions with commits; or the backlog of its queues
	// Position is the sum of the committed offsets, or the number of offsets that are done in the queues.
	Position uint64
	// Partitions has the partitions with the largest lag, in descending order.
	Partitions []PartitionLag
}

// OldestAge returns the greatest age, in seconds, among the queues in l.Partitions. It is 0 for a share group without a backlog.
func (l *Lag) OldestAge() (seconds float64, known bool) {
	for _, p := range l.Partitions {
		if p.Queue != nil && p.Queue.Age != nil {
			seconds, known = max(seconds, *p.Queue.Age), true
		}
	}
	return seconds, known || l.Lag == 0 && l.Partitions[0].Queue != nil
}

// PartitionLag is the number of records in a partition that a group has not finished.
type PartitionLag struct {
	Partition int
	Lag       uint64
	Queue     *QueueState // nil unless the group is a share group

	end uint64 // the offset up to which Lag counts
}

// groupOffset is the offset of a group in a partition.
type groupOffset struct {
	api.GroupOffset
	queue *QueueState // contains GroupOffset.Queue; nil unless the group is a share group
}

// position returns a number that grows when the group finishes a record. The offset of a queue stays at a slow record.
func (o *groupOffset) position() uint64 {
	if o.Queue != nil {
		return o.End - min(o.Lag, o.End)
	}
	return o.Offset
}

// progress is what a caller may see of a group's progress.
type progress struct {
	members int
	offsets []groupOffset // in no order
	hidden  int           // number of offsets in topics that the caller may not describe
}

var errProgressUnknown = errcode.New(errcode.NotCoordinator, "the leader has changed while it measured the lag: retry")

// confirmedProgress is like progressOf, but fails if the node has lost its machine, in which case the group would seem to have no lag.
func (c *Coordinator) confirmedProgress(caller *broker.Caller, d *groups.Description) (progress, error) {
	identify := func(m *txn.Machine, _ time.Time) *txn.Machine { return m }
	machine := peek(c, identify)
	g := c.progressOf(caller, d)
	if machine == nil || peek(c, identify) != machine {
		return progress{}, errProgressUnknown
	}
	return g, nil
}

func (c *Coordinator) progressOf(caller *broker.Caller, d *groups.Description) (g progress) {
	if d.Kind == groups.Share {
		return c.queueProgress(caller, d.Name)
	}
	offsets := peek(c, func(m *txn.Machine, _ time.Time) map[groups.Partition]groups.Offset {
		g.members = m.Size(d.Name).Members
		return m.Offsets(d.Name)
	})
	for p, o := range offsets {
		b, err := caller.Bounds(broker.Numbered(p.Number))
		if errors.Is(err, errcode.TopicForbidden) {
			g.hidden++
		}
		if err == nil && o.Next >= 0 {
			next := uint64(o.Next)
			g.offsets = append(g.offsets, groupOffset{GroupOffset: api.GroupOffset{
				Topic: p.Topic, Partition: p.Index, Offset: next, Metadata: o.Metadata,
				End: b.Stable, Lag: b.Stable - min(max(next, b.Start), b.Stable),
			}})
		}
	}
	return g
}

func totalLag(offsets []groupOffset) (lag uint64) {
	for _, o := range offsets {
		lag += o.Lag
	}
	return lag
}

// Lags returns the largest lags, in descending order, if this node leads. They are a part of the server's state, so it checks
// no rights.
func (c *Coordinator) Lags() []Lag {
	lags := c.withoutGaps(c.topicLags())
	var queues []*QueueState
	for rank := range maxPartitionLags { // so that each pair gets an age before any pair gets a second one
		for _, l := range lags {
			if rank < len(l.Partitions) && l.Partitions[rank].Queue != nil {
				queues = append(queues, l.Partitions[rank].Queue)
			}
		}
	}
	c.measureAges(queues)
	return lags
}

// withoutGaps removes the lag of partitions in which only removed or aborted records follow the group's offset. Many clients commit the
// offset after their last record, so a group that has read everything would otherwise seem stalled. Like measureAges, it has a budget.
func (c *Coordinator) withoutGaps(lags []Lag) []Lag {
	r := ageReader{caller: c.broker.System(), budget: ageBytes}
	defer r.caller.Meter.Close()
	for i := range slices.Backward(lags) { // a small lag is more likely to be a gap
		l := &lags[i]
		for k := range l.Partitions {
			p := &l.Partitions[k]
			unread := broker.Span{Partition: broker.Named(l.Topic, int32(p.Partition)), From: p.end - p.Lag, End: p.end, Committed: true}
			if p.Queue == nil && r.isGap(unread) {
				l.Lag -= p.Lag
				p.Lag = 0
			}
		}
		slices.SortStableFunc(l.Partitions, func(a, b PartitionLag) int { return cmp.Compare(b.Lag, a.Lag) })
	}
	return largest(lags)
}

// topicLags returns the largest lags, without ages.
func (c *Coordinator) topicLags() (lags []Lag) {
	c.measuring.Lock()
	defer c.measuring.Unlock()
	system := c.broker.System()
	for _, d := range c.list() {
		g := c.progressOf(&system, &d)
		byTopic, positions := map[string][]PartitionLag{}, map[string]uint64{}
		for _, o := range g.offsets {
			byTopic[o.Topic] = append(byTopic[o.Topic], PartitionLag{int(o.Partition), o.Lag, o.queue, o.End})
			positions[o.Topic] += o.position()
		}
		for topic, each := range byTopic {
			slices.SortFunc(each, func(a, b PartitionLag) int { return cmp.Or(cmp.Compare(b.Lag, a.Lag), a.Partition-b.Partition) })
			sum := Lag{Group: d.Name, Topic: topic, Members: g.members, Position: positions[topic]}
			sum.Partitions = slices.Clone(each[:min(len(each), maxPartitionLags)])
			for _, p := range each {
				sum.Lag += p.Lag
			}
			lags = append(lags, sum)
			if len(lags) == 2*maxLags {
				lags = largest(lags)
			}
		}
	}
	return largest(lags)
}

// largest sorts lags, and returns the first maxLags.
func largest(lags []Lag) []Lag {
	slices.SortFunc(lags, func(a, b Lag) int {
		return cmp.Or(cmp.Compare(b.Lag, a.Lag), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Topic, b.Topic))
	})
	return lags[:min(len(lags), maxLags)]
}

// GroupClass is a type of groups, and a state.
type GroupClass struct{ Type, State string }

// statesOf has the states that an existing group of each kind can have.
var statesOf = map[groups.Kind][]groups.State{
	groups.Classic:  {groups.Empty, groups.Joining, groups.Syncing, groups.Stable},
	groups.Consumer: {groups.Empty, groups.Assigning, groups.Reconciling, groups.Stable},
	groups.Share:    {groups.Empty, groups.Stable},
}

// CountGroups returns the number of groups in each class, even if it is 0. Only the leader has groups. It checks no rights.
func (c *Coordinator) CountGroups() map[GroupClass]int {
	counts := map[GroupClass]int{}
	for kind, states := range statesOf {
		for _, state := range states {
			counts[GroupClass{kind.String(), string(state)}] = 0
		}
	}
	c.measuring.Lock()
	defer c.measuring.Unlock()
	for _, d := range c.list() {
		counts[GroupClass{d.Kind.String(), string(d.State)}]++
	}
	return counts
}

// The history has the lags of the maxSampled groups with the largest lag, for each sampleInterval of the last hour.
const (
	sampleInterval = 10 * time.Second
	maxSamples     = int(time.Hour / sampleInterval)
	maxSampled     = 500
)

// lagHistory has the lags that this node has seen as the leader. It needs 3 MB at most, because it has hashes instead of names.
type lagHistory struct {
	mu      sync.Mutex
	samples []lagsAt // the oldest first
}

type lagsAt struct {
	time time.Time
	lags []hashedLag
}

type hashedLag struct{ group, lag uint64 }

var groupSeed = maphash.MakeSeed()

// recordLags adds a sample to the history at each interval, until the server stops.
func (c *Coordinator) recordLags() {
	for c.scheduler.Sleep(c.limits.Stopping, sampleInterval) == nil {
		sample := lagsAt{c.now(), c.largestLags()}
		h := &c.history
		h.mu.Lock()
		h.samples = append(slices.Delete(h.samples, 0, max(len(h.samples)+1-maxSamples, 0)), sample)
		h.mu.Unlock()
	}
}

func (c *Coordinator) largestLags() (lags []hashedLag) {
	c.measuring.Lock()
	defer c.measuring.Unlock()
	system := c.broker.System()
	for _, d := range c.list() {
		g, err := c.confirmedProgress(&system, &d)
		if err != nil {
			return nil
		}
		lags = append(lags, hashedLag{maphash.String(groupSeed, d.Name), totalLag(g.offsets)})
	}
	slices.SortFunc(lags, func(a, b hashedLag) int { return cmp.Compare(b.lag, a.lag) })
	return slices.Clone(lags[:min(len(lags), maxSampled)])
}

// of returns the samples of a group, the oldest first.
func (h *lagHistory) of(group string) []api.LagSample {
	h.mu.Lock()
	defer h.mu.Unlock()
	hash, samples := maphash.String(groupSeed, group), []api.LagSample{}
	for _, s := range h.samples {
		if i := slices.IndexFunc(s.lags, func(l hashedLag) bool { return l.group == hash }); i >= 0 {
			samples = append(samples, api.LagSample{Time: s.time.UnixMilli(), Lag: s.lags[i].lag})
		}
	}
	return samples
}
