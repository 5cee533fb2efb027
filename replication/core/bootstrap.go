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

// This file bootstraps a new cluster. All nodes of cluster.conf must be up, and none may have been a member before. The
// node with the lowest number coordinates: it asks all others to promise to be initial voters. Each node saves its
// promise, with the raft ids of all initial voters. When all have promised, the coordinator saves that it is a member,
// and may vote from then on. The other nodes become members when they hear from a member.
//
// A node that is not a member has never voted, so it may replace its promise with one for another cluster. No node
// becomes a member before all initial voters have promised. So if a node without a promise hears from a member, it
// either is not an initial voter or has lost its log. It then joins in a new incarnation, provided that it is in the
// member's list of nodes.

// contact records, during the bootstrap of a cluster, another node's raft id and when it was last heard from.
type contact struct {
	peer PeerID
	at   uint64 // tick
}

// bootstrap is what a node knows about the other nodes while they form a new cluster.
type bootstrap struct {
	contacts map[NodeID]*contact
	promised map[NodeID]bool // nodes that have promised this node to be initial voters
}

// helloTicks is the interval at which a node that is not a member yet repeats its KindHello or KindJoin messages.
const helloTicks = 2

// origin returns the position at which the log of a new cluster begins: after entry 1, which is never stored and stands
// for the initial membership. Because that entry is missing, raft first sends a new node a snapshot, which tells it the
// initial voters.
func origin(cluster uint64) storage.Position {
	return storage.Position{Index: 1, Term: 1, ChainHash: cluster}
}

// tickBootstrap lets a node that is in no cluster yet greet the other nodes. When all have responded, the node with the
// lowest number begins to bootstrap the cluster.
func (c *Core) tickBootstrap() {
	if c.st.phase >= phaseActive || len(c.tail.writes) > 0 || c.ticks%helloTicks != 0 {
		return
	}
	for _, n := range c.others() {
		c.sendHello(n, KindHello, c.nonce^c.ticks)
	}
	if c.coordinatesBootstrap() && len(c.missing()) == 0 && c.mayBootstrap() {
		c.requestPromises()
	}
}

// coordinatesBootstrap reports whether this node is the one that asks the others to form a new cluster. That is the
// configured node with the lowest number.
func (c *Core) coordinatesBootstrap() bool { return c.cfg.Self == c.cfg.Nodes[0].ID && !c.cfg.Join }

// otherInitialVoters returns the other nodes of cluster.conf, all of which must take part in the bootstrap.
func (c *Core) otherInitialVoters() []NodeID { return c.otherIDs(c.cfg.Nodes) }

// sendHello introduces this node and its cluster to node n. kind is KindHello, or KindWelcome for the response to one.
func (c *Core) sendHello(n NodeID, kind Kind, nonce uint64) {
	c.post(&Message{
		Kind:          kind,
		To:            n,
		Phase:         byte(c.st.phase),
		InitialVoters: c.st.initialVoters,
		Nonce:         nonce,
		list:          c.st.list,
	})
}

// respondsToRecentHello reports whether m is the response to one of this node's last few KindHello messages, whose
// nonce encodes the tick at which they were sent. An older response may come from a cluster that no longer exists.
func (c *Core) respondsToRecentHello(m *Message) bool {
	return m.Kind == KindWelcome && c.ticks-(m.Nonce^c.nonce) <= 5*helloTicks
}

// missing returns the configured nodes that the bootstrap is waiting for, because they have not been heard from
// recently. The timeout is generous, because a node sends nothing while it saves its state.
func (c *Core) missing() (missing []NodeID) {
	for _, n := range c.otherInitialVoters() {
		if m := c.bootstrap.contacts[n]; m == nil || c.ticks-m.at > c.slowStepTicks() {
			missing = append(missing, n)
		}
	}
	return missing
}

// requestPromises is the first phase of a bootstrap. It draws a cluster id and saves it with the initial voters. Later
// calls ask the other nodes to save the same, as their promise to form that cluster.
func (c *Core) requestPromises() {
	initialVoters := []PeerID{c.st.self}
	for _, n := range c.otherInitialVoters() {
		initialVoters = append(initialVoters, c.bootstrap.contacts[n].peer)
	}
	if c.st.phase != phasePromised || !slices.Equal(c.st.initialVoters, initialVoters) {
		c.promise(c.cfg.Rand.Uint64()|1, initialVoters, nil)
		c.bootstrap.promised = map[NodeID]bool{}
		return // the next call asks the others
	}
	for _, n := range c.otherInitialVoters() {
		if !c.bootstrap.promised[n] {
			c.post(&Message{Kind: KindPromise, To: n, InitialVoters: initialVoters})
		}
	}
	c.bootstrapIfPromised()
}

// promise saves that this node agrees to form the given cluster with these voters, and calls then when that is durable.
func (c *Core) promise(cluster uint64, initialVoters []PeerID, then func()) {
	c.st.phase, c.st.cluster, c.st.initialVoters = phasePromised, cluster, initialVoters
	c.catalog.SetCluster(cluster)
	c.saveState(then)
}

// bootstrapIfPromised makes this node the first member of the new cluster if all other nodes have promised to join it.
func (c *Core) bootstrapIfPromised() {
	for _, n := range c.otherInitialVoters() {
		if !c.bootstrap.promised[n] {
			return
		}
	}
	c.becomeInitialVoter()
}

// becomeInitialVoter completes this node's bootstrap: it saves the initial membership with an empty log, tells the
// other nodes, and starts raft.
func (c *Core) becomeInitialVoter() {
	var voters []uint64
	c.st.list = nodeList{}
	for _, p := range c.st.initialVoters {
		voters = append(voters, uint64(p))
		n, _ := (&nodeList{nodes: c.cfg.Nodes}).get(p.Node())
		c.st.list = c.st.list.with(Node{p.Node(), n.Address})
	}
	position := origin(c.st.cluster)
	c.st.phase, c.st.term, c.st.commit, c.st.applied = phaseActive, 1, position.Index, position.Index
	c.st.confs = []confAt{{position.Index, pb.EnsureConfState(&pb.ConfState{Voters: voters})}}
	c.nodesChanged = true
	if c.cfg.Unsynced {
		c.st.boot = c.cfg.BootID
	}
	c.resetCatalog(position)
	w := &Write{reset: &position, then: func() {
		for _, n := range c.others() { // they need not wait for the response to their next hello
			c.sendHello(n, KindWelcome, 0)
		}
		c.startOrFail()
	}}
	c.issueWithState(w, c.st.commit)
}

// stepBootstrap handles the messages with which nodes discover each other and form a new cluster.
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
		// A new member sends a welcome to the other initial voters, even without a hello from them.
		promisedCluster := c.st.phase == phasePromised && m.Cluster == c.st.cluster
		fromMember := phase(m.Phase) == phaseActive
		if fromMember && (promisedCluster || c.respondsToRecentHello(m)) && m.list.mayJoin(c.cfg.Self) {
			c.joinCluster(m)
		}
	case KindPromise:
		invited := slices.Contains(m.InitialVoters, c.st.self) && m.Cluster != 0
		if invited && !c.coordinatesBootstrap() && !c.cfg.Join && c.mayBootstrap() {
			c.grantPromise(m)
		}
	case KindPromised:
		collecting := c.coordinatesBootstrap() && c.st.phase == phasePromised
		if collecting && m.Cluster == c.st.cluster && slices.Equal(m.InitialVoters, c.st.initialVoters) {
			c.bootstrap.promised[m.From] = true
			c.bootstrapIfPromised()
		}
	}
}

// grantPromise handles a request to be an initial voter of a new cluster. It saves the cluster id and the voters, and
// responds when they are durable.
func (c *Core) grantPromise(m *Message) {
	promised := func() {
		c.post(&Message{Kind: KindPromised, To: m.From, InitialVoters: m.InitialVoters})
	}
	if c.st.phase == phasePromised && c.st.cluster == m.Cluster && slices.Equal(c.st.initialVoters, m.InitialVoters) {
		promised()
		return
	}
	c.promise(m.Cluster, m.InitialVoters, promised)
}

// joinCluster enters the existing cluster of m's sender. If this node took part in that cluster's bootstrap, it becomes
// a voter at once. Otherwise it takes a new raft id, with which it will join as a learner.
func (c *Core) joinCluster(m *Message) {
	c.st.cluster, c.st.initialVoters = m.Cluster, m.InitialVoters
	c.catalog.SetCluster(m.Cluster)
	if c.st.phase == phasePromised && slices.Contains(m.InitialVoters, c.st.self) {
		c.becomeInitialVoter()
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
		c.becomeInitialVoter()
		return
	}
	c.reincarnate()
}

// bootstrapSolo creates a cluster of one node. It makes the node's id durable before the first entry names it, so that
// a second attempt after a crash uses the same id.
func (c *Core) bootstrapSolo() error {
	if err := c.checkControls(c.log.CleanedEnd().Index+1, 0); err != nil {
		return err
	}
	if c.st.phase < phasePromised && c.log.LastPosition().Index > 0 {
		return fmt.Errorf("%w: %w", storage.ErrCorrupt, ErrStateLost)
	}
	c.makeVisible(c.log.LastPosition().Index)
	if c.st.phase == phasePromised && slices.Equal(c.st.initialVoters, []PeerID{c.st.self}) {
		c.appendFirstVoter()
	} else {
		c.promise(c.cfg.Rand.Uint64()|1, []PeerID{c.st.self}, c.appendFirstVoter)
	}
	return nil
}

// appendFirstVoter appends the first entry of a cluster of one, which adds its voter. Nodes that join later receive the
// log from the beginning, and learn the voter from this entry.
func (c *Core) appendFirstVoter() {
	data, err := proto.Marshal(&pb.ConfChangeV2{Changes: []*pb.ConfChangeSingle{
		{Type: pb.ConfChangeAddNode.Enum(), NodeId: new(uint64(c.st.self))},
	}})
	if err != nil {
		c.fail(fmt.Errorf("name the only voter: %w", err))
		return
	}
	last := c.log.LastPosition()
	e := storage.NewEntry(last.Index+1, last.Term+1, storage.KindControl, append([]byte{controlConfV2}, data...))
	c.st.phase = phaseActive
	c.st.term = e.Term
	c.st.commit, c.st.applied = e.Index, e.Index
	c.st.list = nodeList{nodes: c.cfg.Nodes}
	conf := pb.EnsureConfState(&pb.ConfState{Voters: []uint64{uint64(c.st.self)}})
	c.st.confs = []confAt{{c.log.CleanedEnd().Index, conf}}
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

// checkControls returns an error if another program has written a control (metadata) entry to the log, because other
// nodes could mistake it for a change of membership. It checks the entries from index first on whose term is higher
// than after, and skips damaged segments.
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

// ownControl reports whether a single server can have written the control entry with this body: it is either metadata
// of the catalog, or the change of membership that adds this node as the first voter.
func (c *Core) ownControl(body []byte) bool {
	if catalog.IsControl(body) {
		return true
	}
	var cc pb.ConfChangeV2
	if len(body) == 0 || body[0] != controlConfV2 {
		return false
	}
	if proto.Unmarshal(body[1:], &cc) != nil || len(cc.GetChanges()) != 1 {
		return false
	}
	return cc.Changes[0].GetType() == pb.ConfChangeAddNode && PeerID(cc.Changes[0].GetNodeId()).Node() == c.cfg.Self
}
