package groups

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

// tests/comparison has the responses that Kafka gives too, and server/sim the changes of leader at random moments.

// scene has a machine with the group "g", its log, a clock, and topics whose ids are the ends of their names.
type scene struct {
	*Machine
	t       *testing.T
	now     time.Time
	log     []batch.Record
	memory  int64
	topics  map[string]int32
	version uint64
}

func newScene(t *testing.T, memory int64, partitions int32) *scene {
	s := &scene{t: t, now: time.Unix(1000, 0), memory: memory, topics: map[string]int32{"t": partitions}, version: 1}
	s.failOver()
	return s
}

// failOver continues with a new machine.
func (s *scene) failOver() {
	s.Machine = New(Config{
		Members: limit.NewQuota(s.memory, new(limit.Counter)), Offsets: limit.NewQuota(s.memory, new(limit.Counter)),
		Catalog: topicsFor{scene: s}, Retention: func() (time.Duration, bool) { return time.Hour, false },
	})
	for i := range s.log {
		require.NoError(s.t, s.Apply(&s.log[i]))
	}
	require.Zero(s.t, s.Tick(s.now), "the disk may be full")
}

func (s *scene) commit(c statelog.Change, err error) error {
	for _, r := range slices.Concat(c.Records, c.Control) {
		require.NoError(s.t, s.Apply(&r))
		s.log = append(s.log, r)
	}
	for _, respond := range c.Responses {
		respond(nil)
	}
	return err
}

func (s *scene) wait(d time.Duration) {
	s.now = s.now.Add(d)
	s.commit(s.Tick(s.now), nil)
}

func (s *scene) setTopic(name string, partitions int32) {
	s.topics[name], s.version = partitions, s.version+1
}

func idOf(topic string) (id [16]byte) {
	copy(id[:], topic[max(len(topic)-len(id), 0):])
	return id
}

// topicsFor implements Topics. A pattern is a prefix, and only the user "boss" sees topics with "secret" in their
// names.
type topicsFor struct {
	*scene
	user string
}

func (s topicsFor) Lookup(name string) (assignor.Topic, bool) {
	return assignor.Topic{ID: idOf(name), Partitions: s.topics[name]}, s.topics[name] > 0
}

func (s topicsFor) Name(id [16]byte) (string, bool) {
	name := strings.TrimRight(string(id[:]), "\x00")
	partitions, isKnown := s.topics[name] // the id has only the end of a long name
	return name, !isKnown || partitions > 0
}

func (s topicsFor) Match(prefix string) ([]string, error) {
	var names []string
	for _, name := range slices.Sorted(maps.Keys(s.topics)) {
		if strings.HasPrefix(name, prefix) && (!strings.Contains(name, "secret") || s.user == "boss") {
			names = append(names, strings.Clone(name)) // as the catalog does
		}
	}
	return names, nil
}

// reader is a member whose requests have all fields. It takes and gives up partitions at once, unless it is slow.
type reader struct {
	*scene
	ConsumerRequest
	group string
	slow  bool
}

func (s *scene) reader(id string, changes ...func(*ConsumerRequest)) *reader {
	c := &reader{
		scene:           s,
		group:           "g",
		ConsumerRequest: ConsumerRequest{Member: id, Rebalance: new(20 * time.Second), Topics: []string{"t"}, Owned: []assignor.Partition{}},
	}
	c.CheckTopic = func(string) error { return nil }
	for _, change := range changes {
		change(&c.ConsumerRequest)
	}
	return c
}

// plan runs an assignment, if the group needs one.
func (c *reader) plan() *Plan {
	p := c.Plan(c.now, c.group, &c.ConsumerRequest)
	if p != nil {
		require.NoError(c.t, p.Run(topicsFor{c.scene, c.User}, func(int) error { return nil }))
	}
	return p
}

// send serves a heartbeat as package coordinator does. The client does not get the response.
func (c *reader) send() (a ConsumerResponse, err error) {
	r := &c.ConsumerRequest
	r.TopicsVersion = c.version
	if _, step := c.BeginHeartbeat(c.now, c.group, r); step == StepRegister {
		if err := c.commit(c.Register(c.now, c.group, r)); err != nil || r.Epoch < 0 {
			return a, err
		}
	}
	if p := c.plan(); p != nil {
		c.Install(p)
	}
	if a, step := c.BeginHeartbeat(c.now, c.group, r); step == StepNone {
		return a, nil
	}
	change, a, err := c.Reconcile(c.now, c.group, r)
	return a, c.commit(change, err)
}

// beat sends a heartbeat, and returns the assignment.
func (c *reader) beat() string {
	c.t.Helper()
	a, err := c.send()
	require.NoError(c.t, err)
	c.Epoch = a.Epoch
	if !c.slow {
		c.Owned = a.Assignment
	}
	var text []string
	for id, indexes := range assignor.ByTopic(a.Assignment) {
		name, _ := topicsFor{scene: c.scene}.Name(id)
		text = append(text, fmt.Sprint(name, indexes))
	}
	return strings.Join(text, " ")
}

// settle sends heartbeats until the group is stable, and returns the assignments.
func settle(clients ...*reader) (assignments []string) {
	for range 5 {
		assignments = nil
		for _, c := range clients {
			assignments = append(assignments, c.beat())
		}
	}
	require.Equal(clients[0].t, Stable, clients[0].Overview("g").State)
	return assignments
}

func (c *reader) leave(epoch int32) {
	c.Epoch = epoch
	_, err := c.send()
	require.NoError(c.t, err)
}

func TestNewLeaderWritesNothing(t *testing.T) {
	s := newScene(t, 1<<20, 4)
	a, b, idle := s.reader("a"), s.reader("b"), s.reader("idle", func(r *ConsumerRequest) { r.Topics = []string{} })
	settle(a, b)
	want := settle(a, b, idle) // a and b get this epoch without a record
	described, written, memory := s.Describe("g"), len(s.log), s.config.Members.Taken()
	s.failOver()
	require.NoError(t, s.CheckFetch("g", &Sender{ID: "a", Generation: a.Epoch}))
	require.ErrorIs(t, s.CheckFetch("g", &Sender{ID: "b", Generation: b.Epoch + 1}), errcode.StaleEpoch)
	require.Equal(t, want, []string{a.beat(), b.beat(), idle.beat()})
	require.Equal(t, described.Epoch, s.Overview("g").Epoch)
	require.Len(t, s.log, written)
	require.Equal(t, memory, s.config.Members.Taken())
}

func TestTimeoutsOfConsumers(t *testing.T) {
	s := newScene(t, 1<<20, 2)
	a, b := s.reader("a"), s.reader("b")
	settle(a)
	a.slow = true
	require.Equal(t, []string{"", "t[0]"}, []string{b.beat(), a.beat()})
	s.wait(19 * time.Second)
	s.failOver() // the timeout starts again
	s.wait(19 * time.Second)
	require.Equal(t, []string{"", "t[0]"}, []string{b.beat(), a.beat()})
	s.wait(time.Second)
	_, err := a.send()
	require.ErrorIs(t, err, errcode.UnknownMember)
	require.Equal(t, "t[0 1]", b.beat())

	require.NoError(t, s.commit(s.Configure("g", Author{}, []SettingChange{{sessionTimeout.name, new("6000")}}, false)))
	s.failOver()
	s.wait(44 * time.Second) // the member does not know the new settings yet
	b.beat()
	s.failOver()
	s.wait(6*time.Second - 1)
	require.Equal(t, 1, s.Size("g").Members)
	s.wait(1)
	require.Equal(t, Empty, s.Overview("g").State)
	require.Zero(t, s.config.Members.Taken())
	s.failOver()
	require.Empty(t, s.List())
}

// A client that is about to take a partition reports that it does not own it, just like one that has given it up.
func TestOfferedPartitionStays(t *testing.T) {
	for _, takes := range []bool{true, false} {
		s := newScene(t, 1<<20, 2)
		a, b := s.reader("a"), s.reader("b")
		a.slow = true
		require.Equal(t, []string{"t[0 1]", "", "t[0 1]", ""}, []string{a.beat(), b.beat(), a.beat(), b.beat()})
		s.failOver()
		a.Owned = nil // it has not noticed the new machine: see seed 1229714717
		require.Equal(t, []string{"t[0 1]", ""}, []string{a.beat(), b.beat()})
		a.Owned = []assignor.Partition{}
		require.Equal(t, []string{"t[0 1]", ""}, []string{a.beat(), b.beat()})
		if takes {
			a.slow = false
			require.Equal(t, []string{"t[0]", "t[1]"}, settle(a, b))
			continue
		}
		// This heartbeat may have been delayed, and a may read both partitions by now: see seed 124000169.
		s.wait(*a.Rebalance)
		_, err := a.send()
		require.ErrorIs(t, err, errcode.UnknownMember)
		require.Equal(t, []string{"t[0 1]"}, settle(b))
	}
}

// A client cannot take a partition whose topic it does not find, and must not lose its other partitions for that.
func TestOfferedPartitionOfDeletedTopic(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	a := s.reader("a", func(r *ConsumerRequest) { r.Topics = []string{"t", "u"} })
	settle(a)
	s.setTopic("u", 1)
	a.slow = true
	require.Equal(t, "t[0] u[0]", a.beat())
	s.setTopic("u", 0)
	s.wait(*a.Rebalance)
	require.Equal(t, []string{"t[0]"}, settle(a))
}

func TestLostResponses(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	a := s.reader("a")
	settle(a)
	for partitions := range int32(3) {
		s.setTopic("t", 2+partitions)
		_, err := a.send()
		require.NoError(t, err)
		s.failOver()
	}
	a.Rebalance, a.Topics, a.Owned = nil, nil, nil
	require.Equal(t, "t[0 1 2 3]", a.beat())
}

// A heartbeat that the client has given up arrives after the next one. Seed 1229713773 has found this.
func TestLateHeartbeatFencesNoMember(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	a := s.reader("a")
	settle(a)
	late := *a
	late.Owned = nil
	s.reader("b").beat()
	a.beat()
	s.reader("c").beat()
	late.beat()
	require.Equal(t, "t[0]", a.beat())
}

func TestStaticConsumerRestartsDuringFailover(t *testing.T) {
	s := newScene(t, 1<<20, 4)
	static := func(r *ConsumerRequest) { r.Instance, r.Assignor = new("i"), new(rangeAssignor) }
	old, other := s.reader("old", static), s.reader("other")
	want, epoch := settle(old, other), old.Epoch
	old.leave(StaticLeaveEpoch)
	s.failOver()
	old.Epoch = epoch
	_, err := old.send()
	require.ErrorIs(t, err, errcode.MemberFenced)
	next := s.reader("z", static)
	require.Equal(t, want, []string{next.beat(), other.beat()})
	s.failOver()
	require.Equal(t, want, settle(next, other))
	require.Equal(t, epoch, next.Epoch)
}

func TestPatternsUseThePermissionsOfEachUser(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	s.setTopic("tsecret", 1)
	as := func(user string) *reader {
		return s.reader(user, func(r *ConsumerRequest) { r.User, r.Topics, r.Pattern = user, nil, new("t") })
	}
	boss, clerk := as("boss"), as("clerk")
	require.Equal(t, []string{"t[0]", "tsecret[0]"}, settle(clerk, boss))
	s.failOver()
	subscribed, err := s.Subscribed("g", []Partition{{Topic: "other"}})
	require.True(t, err == nil && subscribed["other"], "no pattern has been matched")
	s.setTopic("tsecret2", 2)
	require.Equal(t, "t[0]", clerk.beat())
	require.Len(t, s.Describe("g").Members[0].Consumer.Target, 1, "boss keeps its topic")
	require.Equal(t, []string{"t[0]", "tsecret[0] tsecret2[0 1]"}, settle(clerk, boss))
	subscribed, _ = s.Subscribed("g", []Partition{{Topic: "other"}, {Topic: "tsecret"}})
	require.Equal(t, map[string]bool{"other": false, "tsecret": true}, subscribed)

	s.topics["t2"] = 1 // as if the user had got a right
	for range 3 {
		s.wait(matchInterval / 3)
		settle(clerk, boss)
	}
	require.Equal(t, "t[0] t2[0]", clerk.beat())
}

// The machine serves all requests while a plan runs.
func TestOutdatedPlans(t *testing.T) {
	s := newScene(t, 1<<20, 6)
	a, b, c := s.reader("a"), s.reader("b"), s.reader("c")
	settle(a)
	require.NoError(t, s.commit(s.Register(s.now, "g", &b.ConsumerRequest)))
	first, second := b.plan(), b.plan()
	require.NoError(t, s.commit(s.Register(s.now, "g", &c.ConsumerRequest)))
	b.leave(LeaveEpoch)
	s.Install(first)
	require.Equal(t, Assigning, s.Overview("g").State)
	want := settle(a, c)
	s.Install(second)
	require.Equal(t, want, []string{a.beat(), c.beat()})

	s.setTopic("t", 8)
	a.TopicsVersion = s.version
	late := a.plan()
	a.leave(LeaveEpoch)
	c.leave(LeaveEpoch)
	s.Install(late)
	require.Zero(t, s.config.Members.Taken())
}

func TestConsumersPayForPartitions(t *testing.T) {
	s := newScene(t, 100<<10, 100)
	s.setTopic("large", 1000)
	a := s.reader("a")
	settle(a)
	memory := s.config.Members.Taken()
	for _, change := range []func(*ConsumerRequest){
		func(r *ConsumerRequest) { r.Topics = []string{"t", "large"} },
		func(r *ConsumerRequest) { r.Topics = slices.Repeat([]string{strings.Repeat("x", 10_000)}, 10) },
	} {
		_, err := s.reader("greedy", change, func(r *ConsumerRequest) { r.Owner = "other" }).send()
		require.ErrorIs(t, err, errcode.GroupFull)
		settle(a)
		require.Equal(t, memory, s.config.Members.Taken())
	}

	s.setTopic("t", 1000)
	_, err := a.send()
	require.ErrorIs(t, err, errcode.GroupFull)
	require.Len(t, s.Describe("g").Members[0].Consumer.Assigned, 100, "its client may still read them")
	s.wait(overrides{}.duration(sessionTimeout))
	require.Zero(t, s.config.Members.Taken())
}

func TestRemovalsAreSplit(t *testing.T) {
	s := newScene(t, 64<<20, 1)
	for i := range maxMembers + 1 {
		err := s.commit(s.Register(s.now, "g", &s.reader(fmt.Sprint(i)).ConsumerRequest))
		require.Equal(t, i == maxMembers, err != nil)
	}
	s.wait(overrides{}.duration(sessionTimeout))
	require.Equal(t, maxMembers-maxRemovals, s.Size("g").Members)
	for range maxMembers / maxRemovals {
		s.wait(statelog.TickInterval)
	}
	require.Zero(t, s.config.Members.Taken())
}

func TestOffsetsOfConsumersExpire(t *testing.T) {
	s := newScene(t, 1<<20, 1)
	a, read, unread := s.reader("a"), Partition{Topic: "t"}, Partition{Topic: "unread"}
	expired := func(at time.Duration) []Partition {
		s.SetClock(s.now, at.Milliseconds(), at.Milliseconds())
		return s.Expired(s.now, "g", func(uint32) bool { return false }, false)
	}
	settle(a)
	expired(time.Second)
	require.NoError(t, s.commit(s.Commit(s.now, "g", &CommitRequest{
		Sender: Sender{ID: "a", Generation: a.Epoch}, Offsets: map[Partition]Offset{read: {}, unread: {}},
	})))
	require.Equal(t, []Partition{unread}, expired(2*time.Hour))
	a.leave(LeaveEpoch)
	s.failOver()
	require.Equal(t, Consumer, s.Overview("g").Kind)
	require.Empty(t, expired(3*time.Hour))
	require.Equal(t, []Partition{read, unread}, expired(3*time.Hour+time.Second))
}

func TestSettingsArePaidFor(t *testing.T) {
	s := newScene(t, 10<<10, 1)
	set := func(group string, value *string) error {
		return s.commit(s.Configure(group, Author{}, []SettingChange{{heartbeatInterval.name, value}}, false))
	}
	count := 0
	for ; set(fmt.Sprint(count), new("50")) == nil; count++ {
		require.Less(t, count, 10)
	}
	s.failOver()
	require.Len(t, s.Configured(), count)
	require.NoError(t, set("0", new("60")), "it needs no further memory")
	for i := range count {
		require.NoError(t, set(fmt.Sprint(i), nil))
	}
	require.Zero(t, s.config.Offsets.Taken())
}

// With 1,000 members and 10,000 partitions, only the members whose partitions move write a record.
func TestOneMoreConsumerWritesLittle(t *testing.T) {
	s := newScene(t, 64<<20, 10_000)
	var all []*reader
	for i := range 1001 {
		all = append(all, s.reader(fmt.Sprintf("%036d", i)))
	}
	for _, c := range all[:1000] {
		require.NoError(t, s.commit(s.Register(s.now, "g", &c.ConsumerRequest)))
	}
	before, written := settle(all[:1000]...), len(s.log)
	unchanged := 0
	for i, after := range settle(all...)[:1000] {
		if after == before[i] {
			unchanged++
		}
	}
	require.Equal(t, 991, unchanged)
	require.Less(t, batch.Size(s.log[written:], 0), 10_000)
}
