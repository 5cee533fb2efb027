package share

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

const (
	// JoinEpoch and LeaveEpoch are the epochs with which a member joins and leaves.
	JoinEpoch, LeaveEpoch = 0, -1
	// MaxMemberID is the length of the longest id of a member, as in Kafka.
	MaxMemberID = 36
	// Bounds for the members of a group, the topics of a member, and the bytes of its rack.
	maxMembers, maxTopics, maxRack = 10_000, 1000, 1024
	// Memory, in bytes, for a member and for each of its topics, without their strings.
	memberMemory, topicMemory = 600, 100
)

// Member describes a member of a share group. Do not modify its slices.
type Member struct {
	ID, ClientID, ClientHost string
	Rack                     *string
	Epoch                    int32
	Topics                   []string // sorted
	// Assigned holds the subscribed topics that exist. Each member is assigned all their partitions.
	Assigned []assignor.Topic
}

// member is the state of a share group member. It is kept only in memory.
type member struct {
	Member
	quotaOwner    string    // whose memory quota the member counts against
	chargedBytes  int64     // how much it counts against that quota
	previousEpoch int32     // the member's epoch before Epoch; still accepted, in case the response was lost
	topicsVersion uint64    // the version of the topic metadata from which Assigned was computed
	expires       time.Time // when the session times out
}

// Heartbeat is a ShareGroupHeartbeat request. It must pass [Heartbeat.Check] before it is given to the state machine,
// which may keep Topics.
type Heartbeat struct {
	Member string
	// Epoch is the last member epoch that the member has received, or JoinEpoch or LeaveEpoch.
	Epoch                int32
	ClientID, ClientHost string
	// Rack and Topics are nil if they have not changed since the last request.
	Rack   *string
	Topics []string

	// Owner is the user or client address whose memory quota the member counts against.
	Owner string
	// Lookup returns the topic with a name, if it exists. TopicsVersion grows when its results change.
	Lookup        func(name string) (assignor.Topic, bool)
	TopicsVersion uint64
}

// Check validates the heartbeat, and sorts and deduplicates its topics. Where Kafka has the same rule, the error
// message is Kafka's.
func (h *Heartbeat) Check(group string) error {
	slices.Sort(h.Topics)
	h.Topics = slices.Clone(slices.Compact(h.Topics)) // the machine must not keep a longer array
	blank := func(s string) bool { return strings.TrimSpace(s) == "" }
	switch {
	case blank(h.Member):
		return errcode.New(errcode.InvalidRequest, "MemberId can't be empty.")
	case blank(group):
		return errcode.New(errcode.InvalidRequest, "GroupId can't be empty.")
	case h.Rack != nil && blank(*h.Rack):
		return errcode.New(errcode.InvalidRequest, "RackId can't be empty.")
	case h.Epoch == JoinEpoch && len(h.Topics) == 0:
		return errcode.New(errcode.InvalidRequest, "SubscribedTopicNames must be set in first request.")
	case h.Epoch < LeaveEpoch:
		return errcode.New(errcode.InvalidRequest, "MemberEpoch is invalid.")
	case len(h.Member) > MaxMemberID || h.Rack != nil && len(*h.Rack) > maxRack:
		return errcode.New(errcode.InvalidRequest,
			"MemberId can have at most %d bytes, and RackId %d.", MaxMemberID, maxRack)
	case len(h.Topics) > maxTopics:
		return errcode.New(errcode.InvalidRequest, "SubscribedTopicNames can have at most %d topics.", maxTopics)
	}
	return nil
}

// Assignment is a ShareGroupHeartbeat response.
type Assignment struct {
	Epoch int32
	// Interval is the time until the member's next heartbeat.
	Interval time.Duration
	// Topics holds the topics of which the member may read all partitions. It is nil if the assignment is unchanged.
	Topics []assignor.Topic
}

// Heartbeat handles ShareGroupHeartbeat: it adds, keeps alive or removes a member. It changes no durable state. Unlike
// Kafka, it returns UnknownMember if the group does not exist, because clients then rejoin instead of failing.
func (m *Machine) Heartbeat(now time.Time, name string, h *Heartbeat) (a Assignment, err error) {
	g := m.groups[name]
	if h.Epoch == JoinEpoch {
		if g, err = m.getOrCreateGroup(now, name, h.Owner); err != nil {
			return a, err
		}
	}
	sender, err := g.findSender(name, h)
	if err != nil {
		return a, err
	}
	if h.Epoch == LeaveEpoch {
		g.removeMember(sender)
		g.usedAt = now
		return Assignment{Epoch: LeaveEpoch}, nil
	}
	assignmentChanged, err := g.updateMember(sender, h)
	if err != nil {
		return a, err
	}
	// A member that sends another epoch than its current one has missed a response, or is rejoining.
	missedResponse := h.Epoch != sender.Epoch
	settings := g.settings()
	if sender.Epoch != g.epoch {
		sender.previousEpoch = h.Epoch
		sender.Epoch = g.epoch
	}
	sender.expires = g.tickAt(now.Add(settings.Session))
	a = Assignment{Epoch: sender.Epoch, Interval: settings.Heartbeat}
	// Clients send their topics after an error, and then expect their assignment.
	if assignmentChanged || missedResponse || h.Topics != nil {
		a.Topics = sender.Assigned
	}
	return a, nil
}

// findSender validates a heartbeat's member id and epoch, and returns the member. For a first join, it returns a new
// member that is not added to the group yet. g may be nil, unless the heartbeat is a join.
func (g *group) findSender(name string, h *Heartbeat) (*member, error) {
	var sender *member
	if g != nil {
		sender = g.members[h.Member]
	}
	switch {
	case sender == nil && h.Epoch != JoinEpoch:
		return nil, errcode.New(errcode.UnknownMember, "group %s has no member %s: it must join again", name, h.Member)
	case sender == nil && len(g.members) >= maxMembers:
		return nil, errcode.New(errcode.GroupFull, "a group can have %d members", maxMembers)
	case sender == nil:
		return &member{Member: Member{ID: h.Member}, quotaOwner: h.Owner}, nil
	// The member may have missed responses, so each epoch from its previous to its current one is valid.
	case h.Epoch > JoinEpoch && (h.Epoch < sender.previousEpoch || h.Epoch > sender.Epoch):
		return nil, errcode.New(errcode.MemberFenced,
			"the member has epoch %d, not %d: it must join again", sender.Epoch, h.Epoch)
	}
	return sender, nil
}

// updateMember applies a heartbeat to member o, and adds o to the group if it is new. A new subscription or assignment
// bumps the group epoch. It fails if the member would exceed its memory quota.
func (g *group) updateMember(o *member, h *Heartbeat) (assignmentChanged bool, err error) {
	next := o.Member
	next.ClientID, next.ClientHost = h.ClientID, h.ClientHost
	if h.Rack != nil {
		next.Rack = h.Rack
	}
	if h.Topics != nil {
		next.Topics = h.Topics
	}
	bytes := next.memory()
	topicsChanged := !slices.Equal(next.Topics, o.Topics)
	if !g.machine.config.Members.Take(o.quotaOwner, bytes-o.chargedBytes) {
		return false, errNoMemory
	}
	if topicsChanged || h.TopicsVersion > o.topicsVersion {
		next.Assigned = []assignor.Topic{}
		for _, name := range next.Topics {
			if t, exists := h.Lookup(name); exists {
				next.Assigned = append(next.Assigned, t)
			}
		}
		assignmentChanged = !slices.Equal(next.Assigned, o.Assigned)
		o.topicsVersion = h.TopicsVersion
	}
	if topicsChanged || assignmentChanged {
		g.epoch++
	}
	o.Member = next
	o.chargedBytes = bytes
	g.members[o.ID] = o
	return assignmentChanged, nil
}

// memory returns the bytes to charge for a member. Strings count twice, because responses copy them.
func (o *Member) memory() int64 {
	text := len(o.ID) + len(o.ClientID) + len(o.ClientHost)
	if o.Rack != nil {
		text += len(*o.Rack)
	}
	for _, name := range o.Topics {
		text += len(name)
	}
	return int64(memberMemory + topicMemory*len(o.Topics) + 2*text)
}

// removeMember removes a member, refunds its memory and bumps the group epoch.
func (g *group) removeMember(o *member) {
	delete(g.members, o.ID)
	if len(g.members) == 0 {
		g.members = map[string]*member{} // maps never shrink
	}
	g.machine.config.Members.Add(o.quotaOwner, -o.chargedBytes)
	g.epoch++
}

// Members returns the members of a group, sorted by id.
func (m *Machine) Members(name string) (all []Member) {
	if g := m.groups[name]; g != nil {
		for _, id := range slices.Sorted(maps.Keys(g.members)) {
			all = append(all, g.members[id].Member)
		}
	}
	return all
}

// MemberBytes estimates the size of the description of a group's members, not counting their partitions.
func (m *Machine) MemberBytes(name string) (bytes int) {
	if g := m.groups[name]; g != nil {
		for _, o := range g.members {
			// The memory charge counts each string twice, but a description has one copy.
			bytes += int(o.chargedBytes / 2)
		}
	}
	return bytes
}
