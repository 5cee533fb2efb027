package groups

import (
	"errors"
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
)

// classicTimeout is the session timeout and the rebalance timeout of a classicClient.
const classicTimeout = 3 * time.Minute

// classicClient is a consumer of the topic "t" with the classic protocol.
type classicClient struct {
	*scene
	JoinRequest
	cooperative bool
	generation  int32
	// A cooperative client reads the partitions that it has lost until its next join.
	reads, assigned []int32
	next            func() // sends the next request; nil while a request waits
	err             error  // of the last response

	// As a leader, the client has computed assignments for a number of partitions.
	assignments     map[string][]byte
	knownPartitions int32
	userData        []byte

	losesResponse func() bool
	duringJoin    func()
}

const eager, cooperative = false, true

func (s *scene) classic(cooperative bool) *classicClient {
	c := &classicClient{
		scene: s, cooperative: cooperative, losesResponse: func() bool { return false }, duringJoin: func() {},
	}
	c.JoinRequest = JoinRequest{Type: consumerType, RequireKnownMemberID: true, Profile: Profile{
		Session: classicTimeout, Rebalance: classicTimeout, Protocols: []Protocol{{Name: "p"}},
	}}
	c.next = c.join
	return c
}

func (c *classicClient) step() {
	if c.next != nil {
		c.next()
	}
}

func (c *classicClient) sender() Sender { return Sender{c.Member, c.Instance, c.generation} }

// succeeded handles the error of a response, after which the client joins again.
func (c *classicClient) succeeded(err error) bool {
	if c.losesResponse() {
		err = errcode.NotCoordinator
	}
	c.err, c.next = err, c.join
	if errors.Is(err, errcode.UnknownMember) {
		c.Member = ""
	}
	if errors.Is(err, errcode.UnknownMember) || errors.Is(err, errcode.IllegalGeneration) {
		c.reads, c.assigned = nil, nil
	}
	return err == nil
}

func (c *classicClient) join() {
	if !c.cooperative {
		c.assigned = nil
	}
	c.reads, c.next = c.assigned, nil
	metadata := kmsg.ConsumerMemberMetadata{
		Version: 3, Topics: []string{"t"}, Generation: c.generation, UserData: c.userData,
		OwnedPartitions: []kmsg.ConsumerMemberMetadataOwnedPartition{{Topic: "t", Partitions: c.reads}},
	}
	c.Protocols = []Protocol{{c.Protocols[0].Name, metadata.AppendTo(nil)}}
	if c.HasConsumers("g") {
		c.joined(c.joinConsumers())
		return
	}
	c.commit(c.Join(c.now, "g", c.JoinRequest, c.joined), nil)
}

// joinConsumers serves a join as package coordinator does.
func (c *classicClient) joinConsumers() (JoinResponse, error) {
	j, err := c.Translate("g", c.config.Catalog, func(int) error { return nil })
	if err != nil {
		return JoinResponse{}, err
	}
	j.Heartbeat.TopicsVersion = c.version
	if err := c.commit(c.RegisterClassic(c.now, "g", j)); err != nil {
		return JoinResponse{Member: j.Heartbeat.Member}, err
	}
	c.duringJoin()
	c.updateTargets(j.Heartbeat.Member)
	change, a, err := c.ReconcileClassic(c.now, "g", j)
	return a, c.commit(change, err)
}

func (c *classicClient) updateTargets(member string) {
	planner := c.reader(member)
	planner.Topics, planner.TopicsVersion = nil, c.version
	if p := planner.plan(); p != nil {
		c.Install(p)
	}
}

func (c *classicClient) joined(a JoinResponse, err error) {
	if errors.Is(err, errcode.MemberIDRequired) {
		c.Member = a.Member
	}
	if !c.succeeded(err) {
		return
	}
	c.Member, c.generation, c.next = a.Member, a.Generation, c.sync
	c.assignments = nil
	if a.Leader == a.Member {
		c.assign()
	}
}

// assign deals out the partitions. Like a cooperative assignor, it leaves out those that another member must give up
// first.
func (c *classicClient) assign() {
	members, owners := c.Describe("g").Members, map[int32]string{}
	for _, m := range members {
		var metadata kmsg.ConsumerMemberMetadata
		require.NoError(c.t, metadata.ReadFrom(m.Metadata))
		for _, index := range metadata.OwnedPartitions[0].Partitions {
			owners[index] = m.ID
		}
	}
	c.assignments, c.knownPartitions = map[string][]byte{}, c.topics["t"]
	for i, m := range members {
		topic := kmsg.ConsumerMemberAssignmentTopic{Topic: "t"}
		for index := int32(i); index < c.knownPartitions; index += int32(len(members)) {
			if owners[index] == "" || owners[index] == m.ID {
				topic.Partitions = append(topic.Partitions, index)
			}
		}
		assignment := kmsg.ConsumerMemberAssignment{
			Topics: []kmsg.ConsumerMemberAssignmentTopic{topic}, UserData: c.userData,
		}
		c.assignments[m.ID] = assignment.AppendTo(nil)
	}
}

func (c *classicClient) sync() {
	c.next = nil
	c.commit(c.Sync(c.now, "g", SyncRequest{Sender: c.sender(), Assignments: c.assignments}, c.synced), nil)
}

func (c *classicClient) synced(a SyncResponse, err error) {
	if !c.succeeded(err) {
		return
	}
	partitions, _, ok := parseAssignment(a.Assignment)
	require.True(c.t, ok)
	c.assigned = partitions["t"]
	c.reads = slices.Compact(slices.Sorted(slices.Values(slices.Concat(c.reads, c.assigned))))
	if len(c.reads) == len(c.assigned) {
		c.next = c.heartbeat
	}
}

func (c *classicClient) heartbeat() {
	c.updateTargets(c.Member)
	mustReassign := c.assignments != nil && c.knownPartitions != c.topics["t"]
	if c.succeeded(c.Heartbeat(c.now, "g", c.sender())) && !mustReassign {
		c.next = c.heartbeat
	}
}

func (c *classicClient) leave() {
	change, _, err := c.Leave(c.now, "g", []Sender{c.sender()})
	require.NoError(c.t, c.commit(change, err))
}

func (c *classicClient) commitOffset(index int32) error {
	r := CommitRequest{
		Sender:   c.sender(),
		Offsets:  map[Partition]Offset{{Topic: "t", Index: index}: {}},
		TopicIDs: map[string][16]byte{"t": idOf("t")},
	}
	return c.commit(c.Commit(c.now, "g", &r))
}

// runClassic lets clients send enough requests for several rebalances, and returns the first client.
func runClassic(clients ...*classicClient) *classicClient {
	for range 20 {
		for _, c := range clients {
			c.step()
		}
		clients[0].wait(initialDelay)
	}
	return clients[0]
}
