package core

import (
	"fmt"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
)

// How a cluster is founded. All nodes of cluster.conf must be up, and none may have been a member before. The node with
// the lowest number asks all others to be founders. Each node stores this promise, with the incarnations of all
// founders. When all have promised, the first node stores that it is a member; from then on it may vote. The other
// nodes become members when they hear from a member.
//
// A node that is not a member has never voted, so it may replace its promise by one for another cluster. If a node
// without a promise hears from a member, it is no founder, or it has lost its log: no node becomes a member before all
// founders have promised. Such a node joins in a new incarnation, if the member has it in its list of nodes.

// contact records the last message from another node.
type contact struct {
	peer PeerID
	at   uint64 // tick
}

// bootstrap is what a node that is not a member knows about the other nodes.
type bootstrap struct {
	contacts map[NodeID]*contact
	promised map[NodeID]bool // nodes that have promised this node to be founders
}

// helloTicks is the interval at which a node that is not a member says hello.
const helloTicks = 2

// origin returns the place where the log of a cluster begins. Entry 1 does not exist; it stands for the founders. So
// raft sends a new node a snapshot, which has the first voters, before any entries.
func origin(cluster uint64) storage.Position {
	return storage.Position{Index: 1, Term: 1, ChainHash: cluster}
}

// tickBootstrap says hello to all nodes, and founds the cluster when all have answered.
func (c *Core) tickBootstrap() {
	if c.st.phase >= phaseActive || len(c.tail.writes) > 0 || c.ticks%helloTicks != 0 {
		return
	}
	for _, n := range c.others() {
		c.sendHello(n, KindHello, c.nonce^c.ticks)
	}
	if c.founds() && len(c.missing()) == 0 && c.mayBootstrap() {
		c.requestPromises()
	}
}

// founds reports whether this node asks the others to found a cluster.
func (c *Core) founds() bool { return c.cfg.Self == c.cfg.Nodes[0].ID && !c.cfg.Join }

// initialVoters returns the other nodes that must found the cluster.
func (c *Core) initialVoters() []NodeID { return c.otherIDs(c.cfg.Nodes) }

// sendHello sends a KindHello or a KindWelcome.
func (c *Core) sendHello(n NodeID, kind Kind, nonce uint64) {
	c.post(&Message{Kind: kind, To: n, Phase: byte(c.st.phase), InitialVoters: c.st.initialVoters, Nonce: nonce, list: c.st.list})
}

// answersRecentHello reports whether m is a welcome to one of the last hellos of this node. An older welcome may come
// from a cluster that no longer exists.
func (c *Core) answersRecentHello(m *Message) bool {
	return m.Kind == KindWelcome && c.ticks-(m.Nonce^c.nonce) <= 5*helloTicks
}

// missing returns the nodes that this node has not heard from recently. A node is silent while it saves its promise.
func (c *Core) missing() (missing []NodeID) {
	for _, n := range c.initialVoters() {
		if m := c.bootstrap.contacts[n]; m == nil || c.ticks-m.at > c.slowStepTicks() {
			missing = append(missing, n)
		}
	}
	return missing
}

// requestPromises asks the other nodes to be founders, after this node has stored its own promise.
func (c *Core) requestPromises() {
	initialVoters := []PeerID{c.st.self}
	for _, n := range c.initialVoters() {
		initialVoters = append(initialVoters, c.bootstrap.contacts[n].peer)
	}
	if c.st.phase != phasePromised || !slices.Equal(c.st.initialVoters, initialVoters) {
		c.promise(c.cfg.Rand.Uint64()|1, initialVoters, nil)
		c.bootstrap.promised = map[NodeID]bool{}
		return // the next call asks the others
	}
	for _, n := range c.initialVoters() {
		if !c.bootstrap.promised[n] {
			c.post(&Message{Kind: KindPromise, To: n, InitialVoters: initialVoters})
		}
	}
	c.foundIfPromised()
}

// promise stores the promise to be a founder, and then calls then.
func (c *Core) promise(cluster uint64, initialVoters []PeerID, then func()) {
	c.st.phase, c.st.cluster, c.st.initialVoters = phasePromised, cluster, initialVoters
	c.catalog.SetCluster(cluster)
	c.saveState(then)
}

// foundIfPromised makes this node a member when all others have promised.
func (c *Core) foundIfPromised() {
	for _, n := range c.initialVoters() {
		if !c.bootstrap.promised[n] {
			return
		}
	}
	c.found()
}

// found makes a node that has promised a member.
func (c *Core) found() {
	var voters []uint64
	c.st.list = nodeList{}
	for _, p := range c.st.initialVoters {
		voters = append(voters, uint64(p))
		n, _ := (&nodeList{nodes: c.cfg.Nodes}).get(p.Node())
		c.st.list = c.st.list.with(Node{p.Node(), n.Address})
	}
	place := origin(c.st.cluster)
	c.st.phase, c.st.term, c.st.commit, c.st.applied = phaseActive, 1, place.Index, place.Index
	c.st.confs = []confAt{{place.Index, pb.EnsureConfState(&pb.ConfState{Voters: voters})}}
	c.nodesChanged = true
	if c.cfg.Unsynced {
		c.st.boot = c.cfg.BootID
	}
	c.resetCatalog(place)
	w := &Write{reset: &place, then: func() {
		for _, n := range c.others() { // they need not wait until their next hello is answered
			c.sendHello(n, KindWelcome, 0)
		}
		c.startOrFail()
	}}
	c.issueWithState(w, c.st.commit)
}

// stepBootstrap processes the messages by which a cluster is founded.
func (c *Core) stepBootstrap(m *Message) {
	if c.st.phase >= phaseActive {
		if m.Kind == KindHello && (len(c.tail.writes) == 0 || c.rn != nil) {
			c.sendHello(m.From, KindWelcome, m.Nonce)
		}
		if m.Kind == KindHello && m.Cluster == c.st.cluster && c.leaderless() {
			// A leader invites this node, which was removed and then added again.
			c.post(&Message{Kind: KindJoin, To: m.From})
		}
		return
	}
	if len(c.tail.writes) > 0 {
		return // the promise of this node is not durable yet
	}
	switch m.Kind {
	case KindHello, KindWelcome:
		if m.Kind == KindHello {
			c.sendHello(m.From, KindWelcome, m.Nonce)
		}
		c.bootstrap.contacts[m.From] = &contact{m.Peer, c.ticks}
		// A founder that has become a member sends a welcome to the other founders, even without a hello from them.
		if own := c.st.phase == phasePromised && m.Cluster == c.st.cluster; phase(m.Phase) == phaseActive && (own || c.answersRecentHello(m)) && m.list.mayJoin(c.cfg.Self) {
			c.joinCluster(m)
		}
	case KindPromise:
		if slices.Contains(m.InitialVoters, c.st.self) && m.Cluster != 0 && !c.founds() && !c.cfg.Join && c.mayBootstrap() {
			c.answerPromise(m)
		}
	case KindPromised:
		if c.founds() && c.st.phase == phasePromised && m.Cluster == c.st.cluster && slices.Equal(m.InitialVoters, c.st.initialVoters) {
			c.bootstrap.promised[m.From] = true
			c.foundIfPromised()
		}
	}
}

// answerPromise stores the requested promise, and confirms it when it is durable.
func (c *Core) answerPromise(m *Message) {
	promised := func() {
		c.post(&Message{Kind: KindPromised, To: m.From, InitialVoters: m.InitialVoters})
	}
	if c.st.phase == phasePromised && c.st.cluster == m.Cluster && slices.Equal(c.st.initialVoters, m.InitialVoters) {
		promised()
		return
	}
	c.promise(m.Cluster, m.InitialVoters, promised)
}

// joinCluster makes the node a member of an existing cluster: as a founder if it has promised, otherwise in a new
// incarnation.
func (c *Core) joinCluster(m *Message) {
	c.st.cluster, c.st.initialVoters = m.Cluster, m.InitialVoters
	c.catalog.SetCluster(m.Cluster)
	if c.st.phase == phasePromised && slices.Contains(m.InitialVoters, c.st.self) {
		c.found()
		return
	}
	if !planted.Bug("list lost at snapshot") {
		c.learnList(m.list)
	}
	if planted.Bug("vote while blank") {
		for _, p := range m.InitialVoters {
			if p.Node() == c.cfg.Self {
				c.st.self = p
			}
		}
		c.found()
		return
	}
	c.reincarnate()
}

// foundSolo founds a cluster of one node.
// The node's id is durable before nameVoter uses it, so that a second attempt after a crash uses the same id.
func (c *Core) foundSolo() error {
	if err := c.checkControls(c.log.FirstPosition().Index+1, 0); err != nil {
		return err
	}
	if c.st.phase < phasePromised && c.log.LastPosition().Index > 0 {
		return fmt.Errorf("%w: %w", storage.ErrCorrupt, ErrStateLost)
	}
	c.makeVisible(c.log.LastPosition().Index)
	if c.st.phase == phasePromised && slices.Equal(c.st.initialVoters, []PeerID{c.st.self}) {
		c.nameVoter()
	} else {
		c.promise(c.cfg.Rand.Uint64()|1, []PeerID{c.st.self}, c.nameVoter)
	}
	return nil
}

// nameVoter appends the first entry of a cluster of one, which adds its voter. Nodes that join later receive the log
// from the beginning, and learn the voter from this entry.
func (c *Core) nameVoter() {
	data, err := proto.Marshal(&pb.ConfChangeV2{Changes: []*pb.ConfChangeSingle{
		{Type: pb.ConfChangeAddNode.Enum(), NodeId: new(uint64(c.st.self))},
	}})
	if err != nil {
		c.fail(fmt.Errorf("name the only voter: %w", err))
		return
	}
	last := c.log.LastPosition()
	e := storage.NewEntry(last.Index+1, last.Term+1, storage.KindControl, append([]byte{controlConfV2}, data...))
	c.st.phase, c.st.term, c.st.commit, c.st.applied, c.st.list = phaseActive, e.Term, e.Index, e.Index, nodeList{nodes: c.cfg.Nodes}
	c.st.confs = []confAt{{c.log.FirstPosition().Index, pb.EnsureConfState(&pb.ConfState{Voters: []uint64{uint64(c.st.self)}})}}
	c.issueWithState(&Write{entries: []storage.Entry{e}, then: c.startOrFail}, e.Index)
}

// adoptLogTerm raises the term of the only voter to that of the last entry. It can be higher than the saved term
// if the state file is older than the segments, as in a copy of the directory.
func (c *Core) adoptLogTerm(term uint64) error {
	if term <= c.st.term {
		return nil
	}
	err := c.checkControls(c.st.commit+1, c.st.term)
	c.st.term, c.st.vote = term, 0
	return err
}

// checkControls returns an error if the log has a control entry of another program, from index first on and in a higher
// term than after: other nodes would take it for a change of membership. It skips damaged segments.
func (c *Core) checkControls(first, after uint64) error {
	for _, start := range append(c.log.Starts(), c.log.LastPosition()) {
		for first <= start.Index {
			headers, err := c.log.ReadHeaders(nil, first, start.Index, maxFetchBytes)
			if err != nil {
				break
			}
			for i := range headers {
				h := &headers[i]
				if h.Kind == storage.KindControl && h.Term > after && !c.ownControl(h.Body) {
					return fmt.Errorf("%w: entry %d is a control entry of another program", ErrState, h.Index)
				}
			}
			first = headers[len(headers)-1].Index + 1
		}
		first = max(first, start.Index+1)
	}
	return nil
}

// ownControl reports whether a cluster of one can have written a control entry: it belongs to the catalog, or is from nameVoter.
func (c *Core) ownControl(body []byte) bool {
	if catalog.IsControl(body) {
		return true
	}
	var cc pb.ConfChangeV2
	if len(body) == 0 || body[0] != controlConfV2 || proto.Unmarshal(body[1:], &cc) != nil || len(cc.GetChanges()) != 1 {
		return false
	}
	return cc.Changes[0].GetType() == pb.ConfChangeAddNode && PeerID(cc.Changes[0].GetNodeId()).Node() == c.cfg.Self
}
