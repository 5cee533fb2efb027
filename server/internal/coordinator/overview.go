package coordinator

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// Any node accepts these requests, and passes them to the leader. Their results are the JSON of the HTTP API.

const (
	// maxShownTopics is the number of topics that a [GroupSummary] names.
	maxShownTopics = 10
	// maxShownMembers and maxShownOffsets bound a [Group]. The latter also bounds its assigned partitions, and a reset.
	maxShownMembers = 1000
	maxShownOffsets = broker.MaxPartitions
	// shownMemory is about the memory, in bytes, for a group, an offset or an assigned partition in an answer.
	shownMemory = 600
)

var (
	listGroups    = api.Op[GroupQuery, GroupList]{Name: "group.list", OnLeader: true}
	describeGroup = api.Op[string, Group]{Name: "group.describe", OnLeader: true}
	resetGroup    = api.Op[Reset, []ResetOffset]{Name: "group.reset", OnLeader: true}
)

func (c *Coordinator) handleOverview() {
	broker.Handle(c.broker, listGroups, c.listGroups)
	broker.Handle(c.broker, describeGroup, c.describeGroup)
	broker.Handle(c.broker, resetGroup, c.resetGroup)
}

// GroupQuery selects a page of the groups whose names contain Search in any case, and that have offsets in Topic unless it is "".
type GroupQuery struct {
	Search, Topic string
	Sort          string // "name", "members" or "lag"
	Descending    bool
	Skip, Limit   int
}

// GroupList is a page of groups.
type GroupList struct {
	Count  int            `json:"count" doc:"Number of all matching groups."`
	Groups []GroupSummary `json:"groups"`
}

// GroupSummary describes a group in a list.
type GroupSummary struct {
	Name    string   `json:"name"`
	Type    string   `json:"type" enum:"classic,consumer,share"`
	State   string   `json:"state"`
	Members int      `json:"members"`
	Lag     uint64   `json:"lag"`
	Topics  []string `json:"topics" doc:"The first 10 topics in which the group has offsets."`
}

// Groups lists groups that the caller may describe. Their lags and topics count only the topics that it may describe. It needs a leader.
func (c *Coordinator) Groups(caller *broker.Caller, q GroupQuery) (GroupList, error) {
	if err := caller.Meter.Take(q.Limit * shownMemory); err != nil {
		return GroupList{}, err
	}
	return broker.Call(caller, listGroups, q)
}

func (c *Coordinator) listGroups(caller *broker.Caller, q GroupQuery) (list GroupList, err error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	all, err := c.List(caller)
	if err != nil {
		return list, err
	}
	c.measuring.Lock()
	defer c.measuring.Unlock()
	found, search := []GroupSummary{}, strings.ToLower(q.Search)
	for _, d := range all {
		if !strings.Contains(strings.ToLower(d.Name), search) {
			continue
		}
		g, err := c.confirmedProgress(caller, &d)
		if err != nil {
			return list, err
		}
		offsets := slices.DeleteFunc(g.offsets, func(o GroupOffset) bool { return q.Topic != "" && o.Topic != q.Topic })
		if q.Topic == "" || len(offsets) > 0 {
			topics := topicsOf(offsets)
			topics = append([]string{}, topics[:min(len(topics), maxShownTopics)]...) // a copy, so that the others are garbage
			found = append(found, GroupSummary{d.Name, d.Kind.String(), string(d.State), g.members, totalLag(offsets), topics})
		}
	}
	slices.SortStableFunc(found, q.compare)
	page := found[min(q.Skip, len(found)):]
	return GroupList{len(found), page[:min(q.Limit, len(page))]}, nil
}

func (q GroupQuery) compare(a, b GroupSummary) int {
	if q.Descending {
		a, b = b, a
	}
	switch q.Sort {
	case "members":
		return cmp.Compare(a.Members, b.Members)
	case "lag":
		return cmp.Compare(a.Lag, b.Lag)
	}
	return cmp.Compare(a.Name, b.Name)
}

// topicsOf returns the topics of offsets, sorted.
func topicsOf(offsets []GroupOffset) (topics []string) {
	for _, o := range offsets {
		topics = append(topics, o.Topic)
	}
	slices.Sort(topics)
	return slices.Compact(topics)
}

// Group describes a group.
type Group struct {
	Name     string        `json:"name"`
	Type     string        `json:"type" enum:"classic,consumer,share"`
	State    string        `json:"state"`
	Protocol string        `json:"protocol" doc:"The assignor."`
	Lag      uint64        `json:"lag"`
	Members  []GroupMember `json:"members" doc:"At most 1,000."`
	Offsets  []GroupOffset `json:"offsets" doc:"At most the 10,000 with the largest lag."`
	History  []LagSample   `json:"history" doc:"The lag during the last hour, as far as this leader has seen it. Empty if offsets are hidden."`
	Hidden   int           `json:"hidden_offsets" doc:"The number of offsets in topics that the user may not describe. The lag does not count them."`
}

// GroupMember describes a member of a group.
type GroupMember struct {
	ID         string       `json:"id"`
	Instance   *string      `json:"instance,omitempty"`
	ClientID   string       `json:"client_id"`
	Host       string       `json:"host"`
	Assignment []Assignment `json:"assignment"`
	Type       string       `json:"type" enum:"classic,consumer,share" doc:"The protocol that the member uses. A consumer group can have classic members."`
}

// Assignment has the partitions of a topic that a member reads.
type Assignment struct {
	Topic      string  `json:"topic"`
	Partitions []int32 `json:"partitions"`
}

// Group describes a group, with the offsets in the topics that the caller may describe. It needs the right describe, and a leader.
func (c *Coordinator) Group(caller *broker.Caller, name string) (Group, error) {
	g, err := broker.Call(caller, describeGroup, name)
	if err != nil {
		return g, err
	}
	if !caller.Meter.TryTake((len(g.Members) + len(g.Offsets)) * shownMemory) { // a wait would keep the group without paying
		return Group{}, limit.ErrExhausted
	}
	return g, nil
}

func (c *Coordinator) describeGroup(caller *broker.Caller, name string) (g Group, err error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return g, err
	}
	defer leave()
	d, seen, err := c.inspect(caller, name)
	if err != nil {
		return g, err
	}
	offsets := seen.offsets
	g = Group{
		Name: name, Type: d.Kind.String(), State: string(d.State), Protocol: d.Protocol, Lag: totalLag(offsets), Members: membersOf(caller, &d),
		Hidden: seen.hidden, History: []LagSample{},
	}
	if g.Hidden == 0 {
		g.History = c.history.of(name)
	}
	slices.SortFunc(offsets, func(a, b GroupOffset) int { return cmp.Compare(b.Lag, a.Lag) })
	g.Offsets = append([]GroupOffset{}, offsets[:min(len(offsets), maxShownOffsets)]...)
	var queues []*QueueState
	for _, o := range g.Offsets {
		if o.Queue != nil {
			queues = append(queues, o.Queue)
		}
	}
	c.measureAges(queues)
	slices.SortFunc(g.Offsets, func(a, b GroupOffset) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
	})
	return g, nil
}

// inspect returns a group that exists, and its offsets. It needs the right describe.
func (c *Coordinator) inspect(caller *broker.Caller, name string) (d groups.Description, g progress, err error) {
	all, err := c.Describe(caller, name)
	if err != nil {
		return d, g, err
	}
	switch d = all[0].Description; {
	case all[0].Err != nil:
		return d, g, all[0].Err
	case d.State == groups.Dead:
		return d, g, fault.New(fault.UnknownGroup, "there is no group %.250q", name)
	}
	count := c.measure(func(m *txn.Machine) int { return m.Size(name).Offsets })
	each := limit.GrowthFactor * offsetMemory
	if d.Kind == groups.Share {
		each = shownMemory
	}
	if err := caller.Meter.Take(count * each); err != nil {
		return d, g, err
	}
	g, err = c.confirmedProgress(caller, &d)
	return d, g, err
}

// offsetMemory is about the size of an offset, in bytes.
const offsetMemory = 64

func membersOf(caller *broker.Caller, d *groups.Description) []GroupMember {
	members, assigned := []GroupMember{}, 0
	for _, m := range d.Members[:min(len(d.Members), maxShownMembers)] {
		all := []Assignment{}
		if c := m.Consumer; c != nil {
			named, _ := NamePartitions(caller, c.Assigned[:min(len(c.Assigned), max(maxShownOffsets-assigned, 0))]) // it leaves out hidden topics
			assigned += len(c.Assigned)
			for _, t := range named {
				all = append(all, Assignment{t.Topic, t.Partitions})
			}
		}
		if s := m.Share; s != nil {
			all = sharedTopics(caller, s, &assigned)
		}
		d.Assigned(&m, func(topic []byte, partition int32) {
			assigned++
			if assigned > maxShownOffsets || broker.CheckName(string(topic)) != nil {
				return
			}
			if len(all) == 0 || all[len(all)-1].Topic != string(topic) {
				all = append(all, Assignment{Topic: string(topic)})
			}
			last := &all[len(all)-1]
			last.Partitions = append(last.Partitions, partition)
		})
		kind := d.Kind
		if m.Consumer != nil && m.Consumer.Classic {
			kind = groups.Classic
		}
		members = append(members, GroupMember{m.ID, m.Instance, m.ClientID, strings.TrimPrefix(m.ClientHost, "/"), all, kind.String()})
	}
	return members
}

// sharedTopics returns the topics of a share group's member that the caller may describe. It adds their partitions to assigned, and
// leaves out the topics beyond maxShownOffsets.
func sharedTopics(caller *broker.Caller, m *share.Member, assigned *int) []Assignment {
	all := []Assignment{}
	for _, name := range m.Topics {
		t, err := caller.Topic(name)
		if err != nil {
			continue
		}
		*assigned += len(t.Partitions)
		if *assigned > maxShownOffsets {
			break
		}
		a := Assignment{Topic: name}
		for i := range t.Partitions {
			a.Partitions = append(a.Partitions, int32(i))
		}
		all = append(all, a)
	}
	return all
}

// Reset moves a group in all partitions of Topic or, if that is "", of the topics in which it has offsets.
type Reset struct {
	Group, Topic string
	// Time, in Unix milliseconds, chooses the first record from then on. If it is nil, Offset counts, within each partition's bounds.
	Time   *int64
	Offset uint64
	DryRun bool
}

// ResetOffset is the change of a group's offset in a partition.
type ResetOffset struct {
	Topic     string  `json:"topic"`
	Partition int32   `json:"partition"`
	From      *uint64 `json:"from" doc:"null if the group had no offset."`
	To        uint64  `json:"to"`
}

// Reset changes all offsets in one entry, or none. It needs the right read on the group and on the topics, and a leader. Unless it is
// a dry run, the group must have no members and no locks. A share group needs one entry for each [share.MaxMoves] partitions.
func (c *Coordinator) Reset(caller *broker.Caller, r Reset) ([]ResetOffset, error) {
	offsets, err := broker.Call(caller, resetGroup, r)
	caller.Meter.TryTake(len(offsets) * shownMemory) // a lack of memory must not hide that the change was made
	return offsets, err
}

func (c *Coordinator) resetGroup(caller *broker.Caller, r Reset) ([]ResetOffset, error) {
	if err := caller.CheckGroup(api.RightRead, r.Group); err != nil {
		return nil, err
	}
	leave, err := caller.Meter.EnterChange()
	if err != nil {
		return nil, err
	}
	defer leave()
	d, g, err := c.inspect(caller, r.Group)
	if err != nil {
		return nil, err
	}
	changes, commit, err := r.plan(caller, g)
	if err != nil || r.DryRun || len(commit) == 0 {
		return changes, err
	}
	if d.Kind == groups.Share {
		err = c.MoveQueues(caller, r.Group, commit)
	} else {
		err = c.Commit(caller, r.Group, groups.CommitRequest{Sender: groups.Sender{Generation: -1}}, commit, false)
	}
	for i := range commit {
		err = cmp.Or(err, commit[i].Err)
	}
	if errors.Is(err, fault.UnknownMember) || errors.Is(err, fault.Rebalancing) {
		err = fault.New(fault.GroupNotEmpty, "group %.250q has members: stop them first", r.Group)
	}
	return changes, err
}

// plan returns the changes of a reset, and the same as offsets to commit.
func (r *Reset) plan(caller *broker.Caller, g progress) (changes []ResetOffset, commit []Offset, err error) {
	old := map[groups.Partition]*uint64{}
	for _, o := range g.offsets {
		old[groups.Partition{Topic: o.Topic, Index: o.Partition}] = &o.Offset
	}
	topics := []string{r.Topic}
	if r.Topic == "" {
		topics = topicsOf(g.offsets)
	}
	if r.Topic == "" && g.hidden > 0 {
		return nil, nil, fault.New(fault.TopicForbidden, "the group also has offsets in topics that the user may not read: name a topic")
	}
	changes = []ResetOffset{}
	for _, name := range topics {
		t, err := caller.Topic(name)
		if err = cmp.Or(caller.CheckTopic(api.RightRead, name), err); err != nil {
			return nil, nil, err
		}
		if len(commit)+len(t.Partitions) > maxShownOffsets {
			return nil, nil, fault.New(fault.InvalidPartitions, "a reset can have at most %d partitions: name one topic", maxShownOffsets)
		}
		for i := range t.Partitions {
			changes = append(changes, ResetOffset{name, int32(i), old[groups.Partition{Topic: name, Index: int32(i)}], 0})
			commit = append(commit, Offset{Partition: t.Partition(i), Offset: groups.Offset{Epoch: broker.NoEpoch}})
		}
	}
	err = caller.EachPartition(len(commit), func(i int) error {
		to, err := r.target(caller, commit[i].Partition)
		changes[i].To = to
		commit[i].Next = int64(to)
		return err
	})
	if err != nil {
		return nil, nil, err
	}
	return changes, commit, nil
}

// target returns the new offset of a partition.
func (r *Reset) target(caller *broker.Caller, p broker.PartitionRef) (uint64, error) {
	bounds, err := caller.Bounds(p)
	offset := r.Offset
	if err == nil && r.Time != nil {
		offset, _, err = caller.OffsetForTime(p, *r.Time)
	}
	return min(max(offset, bounds.Start), bounds.Stable), err
}
