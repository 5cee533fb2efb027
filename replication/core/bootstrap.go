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
// promise, with the raft ids of all initial voters and the highest format level that they all support. When all have
// promised, the coordinator saves that it is a member, and may vote from then on. The other nodes become members when
// they hear from a member.
//
// A node that is not a member has never voted, so it may replace its promise with one for another cluster. No node
// becomes a member before all initial voters have promised. So if a node without a promise hears from a member, it
// either is not an initial voter or has lost its log. It then joins in a new incarnation, provided that it is in the
// member's list of nodes.

// contact records, during the bootstrap of a cluster, another node's raft id and when it was last heard from.
type contact struct {
	peer          PeerID
	maxLevel      catalog.Level // the highest format level that the node supports
	lastHeardTick uint64
}

// bootstrap is what a node knows about the other nodes while they form a new cluster.
type bootstrap struct {
	contacts map[NodeID]*contact
	promised map[NodeID]bool // nodes that have promised this node to be initial voters
}

// helloTicks is the interval at which a node that is not a member yet repeats its KindHello or KindJoin messages.
const helloTicks = 2

// initialPosition returns the position at which the log of a new cluster begins, which is after entry 1. That entry
// stands for the initial membership, and is never stored. raft must therefore send each new node a snapshot, from which
// the node learns the initial voters. The cluster id seeds the running hash of the entries, so it differs between
// clusters.
func initialPosition(cluster uint64) storage.Position {
	return storage.Position{Index: 1, Term: 1, ChainHash: cluster}
}

// tickBootstrap lets a node that is in no cluster yet greet the other nodes. When all have responded, the node with the
// lowest number begins to bootstrap the cluster.
func (c *Core) tickBootstrap() {
	if c.state.inCluster() || len(c.tail.pendingWrites) > 0 || c.ticks%helloTicks != 0 {
		return
	}
	for _, n := range c.others() {
		c.sendHello(n, KindHello, c.helloNonce())
	}
	if c.coordinatesBootstrap() && len(c.missingNodes()) == 0 && c.mayBootstrap() {
		c.requestPromises()
	}
}

// coordinatesBootstrap reports whether this node is the one that asks the others to form a new cluster. That is the
// configured node with the lowest number.
func (c *Core) coordinatesBootstrap() bool { return c.cfg.Self == c.cfg.Nodes[0].ID && !c.cfg.Join }

// otherInitialVoters returns the other nodes of cluster.conf, all of which must take part in the bootstrap.
func (c *Core) otherInitialVoters() []NodeID { return c.otherIDs(c.cfg.Nodes) }

// sendHello introduces this node and its cluster to node n. kind is KindHello, or KindWelcome for the response to one.
// A response repeats the nonce of the hello that it answers.
func (c *Core) sendHello(n NodeID, kind Kind, nonce uint64) {
	c.post(&Message{Kind: kind, To: n, introduction: introduction{
		Phase:         byte(c.state.phase),
		InitialVoters: c.state.initialVoters,
		Nonce:         nonce,
		Level:         c.cfg.MaxLevel,
		list:          c.state.nodeList,
	}})
}

// helloNonce returns the nonce for a KindHello message. The response repeats it, so mixing in the current tick lets
// this node tell how old a response is.
func (c *Core) helloNonce() uint64 { return c.nonce ^ c.ticks }

// respondsToRecentHello reports whether m is the response to one of this node's last few KindHello messages. An older
// response may come from a cluster that no longer exists.
func (c *Core) respondsToRecentHello(m *Message) bool {
	sentTick := m.Nonce ^ c.nonce // the hello's nonce was c.nonce XOR the tick
	return m.Kind == KindWelcome && c.ticks-sentTick <= 5*helloTicks
}

// missingNodes returns the configured nodes that the bootstrap is waiting for, because they are too old, or have not
// been heard from recently. The timeout is generous, because a node sends nothing while it saves its state.
func (c *Core) missingNodes() (missing []NodeID) {
	for _, n := range c.otherInitialVoters() {
		m := c.bootstrap.contacts[n]
		if m == nil || m.maxLevel < c.cfg.minLevel() || c.ticks-m.lastHeardTick > c.slowStepTicks() {
			missing = append(missing, n)
		}
	}
	return missing
}

// requestPromises is the first phase of forming a new cluster, and is called repeatedly. The first call draws a cluster
// id, and saves it with the list of initial voters and the format level. Later calls ask the other nodes to save the
// same, as their promise to form that cluster. If a voter's raft id or the level changes meanwhile, it starts over.
func (c *Core) requestPromises() {
	initialVoters := []PeerID{c.state.self}
	level := c.cfg.MaxLevel
	for _, n := range c.otherInitialVoters() {
		initialVoters = append(initialVoters, c.bootstrap.contacts[n].peer)
		level = min(level, c.bootstrap.contacts[n].maxLevel)
	}
	unchanged := slices.Equal(c.state.initialVoters, initialVoters) && c.state.level == level
	if c.state.phase != phasePromised || !unchanged {
		c.promise(newClusterID(c.cfg.Rand), initialVoters, level, nil)
		c.bootstrap.promised = map[NodeID]bool{}
		return // the next call asks the others
	}
	for _, n := range c.otherInitialVoters() {
		if !c.bootstrap.promised[n] {
			request := introduction{InitialVoters: initialVoters, Level: level}
			c.post(&Message{Kind: KindPromise, To: n, introduction: request})
		}
	}
	c.bootstrapIfPromised()
}

// promise saves that this node agrees to form the given cluster with these voters, at this format level. It calls
// onSaved, which may be nil, when the promise is durable.
func (c *Core) promise(cluster uint64, initialVoters []PeerID, level catalog.Level, onSaved func()) {
	c.state.level = level // it may be lower than that of an earlier promise, because the log is still empty
	c.state.phase = phasePromised
	c.state.cluster = cluster
	c.state.initialVoters = initialVoters
	c.catalog.SetCluster(cluster)
	c.saveState(onSaved)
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
	c.state.nodeList = nodeList{}
	configured := nodeList{nodes: c.cfg.Nodes}
	for _, p := range c.state.initialVoters {
		voters = append(voters, uint64(p))
		n, _ := configured.get(p.Node())
		c.state.nodeList = c.state.nodeList.with(Node{ID: p.Node(), Address: n.Address})
	}
	// A new log begins after entry 1, which stands for the initial membership and counts as committed in term 1.
	position := initialPosition(c.state.cluster)
	c.state.phase = phaseActive
	c.state.term = position.Term
	c.state.commit, c.state.applied = position.Index, position.Index
	c.state.confs = []confAt{{position.Index, pb.EnsureConfState(&pb.ConfState{Voters: voters})}}
	c.nodesChanged = true
	c.resetCatalog(position)
	w := &Write{resetTo: &position, onDurable: func() {
		for _, n := range c.others() { // tell them now that the cluster exists, rather than when they next ask
			c.sendHello(n, KindWelcome, 0)
		}
		c.startOrFail()
	}}
	c.issueWithState(w, c.state.commit)
}

// stepBootstrap handles the messages with which nodes discover each other and form a new cluster. A node introduces
// itself with KindHello, and gets a KindWelcome in return. The node with the lowest number then asks the others to
// promise to be initial voters (KindPromise). Each saves its promise, and responds with KindPromised.
func (c *Core) stepBootstrap(m *Message) {
	if c.state.inCluster() {
		if m.Kind == KindHello {
			c.answerHelloAsMember(m)
		}
		return
	}
	if len(c.tail.pendingWrites) > 0 {
		return // the promise of this node is not durable yet
	}
	switch m.Kind {
	case KindHello, KindWelcome:
		if m.Kind == KindHello {
			c.sendHello(m.From, KindWelcome, m.Nonce)
		}
		c.bootstrap.contacts[m.From] = &contact{peer: m.Peer, maxLevel: m.Level, lastHeardTick: c.ticks}
		// If the sender is already in a cluster, join it. The message must respond to a recent hello of this node, or
		// come from the cluster that this node has promised to join, whose members announce themselves unasked.
		promisedCluster := c.state.phase == phasePromised && m.Cluster == c.state.cluster
		fromMember := phase(m.Phase) == phaseActive
		if fromMember && (promisedCluster || c.respondsToRecentHello(m)) && m.list.mayJoin(c.cfg.Self) {
			c.joinCluster(m)
		}
	case KindPromise:
		// The level is too high only if this node was downgraded a moment ago. Its next hello corrects that.
		servesLevel := c.cfg.minLevel() <= m.Level && m.Level <= c.cfg.MaxLevel
		invited := slices.Contains(m.InitialVoters, c.state.self) && m.Cluster != 0 && servesLevel
		if invited && !c.coordinatesBootstrap() && !c.cfg.Join && c.mayBootstrap() {
			c.grantPromise(m)
		}
	case KindPromised:
		collecting := c.coordinatesBootstrap() && c.state.phase == phasePromised
		if collecting && m.Cluster == c.state.cluster && slices.Equal(m.InitialVoters, c.state.initialVoters) {
			c.bootstrap.promised[m.From] = true
			c.bootstrapIfPromised()
		}
	}
}

// answerHelloAsMember responds to another node's introduction when this node is in a cluster already.
func (c *Core) answerHelloAsMember(hello *Message) {
	membershipIsDurable := len(c.tail.pendingWrites) == 0 || c.rawNode != nil
	if membershipIsDurable {
		c.sendHello(hello.From, KindWelcome, hello.Nonce)
	}
	if hello.Cluster == c.state.cluster && c.leaderless() {
		// The hello is a leader's invitation to this node, which was removed and then added again.
		c.post(&Message{Kind: KindJoin, To: hello.From})
	}
}

// grantPromise handles a request to be an initial voter of a new cluster. It saves the cluster id and the voters, and
// responds when they are durable.
func (c *Core) grantPromise(m *Message) {
	promised := func() {
		c.post(&Message{Kind: KindPromised, To: m.From, introduction: introduction{InitialVoters: m.InitialVoters}})
	}
	if c.state.phase == phasePromised && c.state.cluster == m.Cluster &&
		slices.Equal(c.state.initialVoters, m.InitialVoters) {
		promised()
		return
	}
	c.promise(m.Cluster, m.InitialVoters, m.Level, promised)
}

// joinCluster enters the existing cluster of m's sender. If this node took part in that cluster's bootstrap, it becomes
// a voter at once. Otherwise it takes a new raft id, with which it will join as a learner.
func (c *Core) joinCluster(m *Message) {
	if m.Cluster != c.state.cluster {
		c.state.level = catalog.FirstLevel // the level of a promise to another cluster says nothing about this one
	}
	c.state.cluster, c.state.initialVoters = m.Cluster, m.InitialVoters
	c.catalog.SetCluster(m.Cluster)
	if c.state.phase == phasePromised && slices.Contains(m.InitialVoters, c.state.self) {
		c.becomeInitialVoter()
		return
	}
	// Adopt the sender's list of nodes. planted.Bug is false, except in test builds that inject a deliberate bug.
	if !planted.Bug("list lost at snapshot") {
		c.adoptNodeList(m.list)
	}
	if c.err != nil {
		return
	}
	c.state.requiredIndex = c.state.nodeList.index
	if planted.Bug("vote while blank") {
		for _, p := range m.InitialVoters {
			if p.Node() == c.cfg.Self {
				c.state.self = p
			}
		}
		c.becomeInitialVoter()
		return
	}
	c.rejoinWithNewID()
}

// bootstrapSingleServer creates a cluster of one node in two steps: it saves the node's raft id, and then appends the
// entry that makes this id the only voter. If the node crashes in between, the next attempt uses the same id.
func (c *Core) bootstrapSingleServer() error {
	const noTrustedTerm = 0
	if err := c.checkForeignMetadata(c.log.CleanedEnd().Index+1, noTrustedTerm); err != nil {
		return err
	}
	if c.state.phase < phasePromised && c.log.LastPosition().Index > 0 {
		// The id is saved before any entry is written, so entries without an id mean that the state file was lost.
		return fmt.Errorf("%w: %w", storage.ErrCorrupt, ErrStateLost)
	}
	c.makeVisible(c.log.LastPosition().Index)
	voters := []PeerID{c.state.self}
	savedByEarlierAttempt := c.state.phase == phasePromised && slices.Equal(c.state.initialVoters, voters)
	if savedByEarlierAttempt {
		c.appendFirstVoter()
	} else {
		c.promise(newClusterID(c.cfg.Rand), voters, c.cfg.MaxLevel, c.appendFirstVoter) // saves, and then appends
	}
	return nil
}

// appendFirstVoter appends the first entry of a cluster of one, which adds its voter. Nodes that join later receive the
// log from the beginning, and learn the voter from this entry. A second entry sets the format level, if necessary.
func (c *Core) appendFirstVoter() {
	data, err := proto.Marshal(&pb.ConfChangeV2{Changes: []*pb.ConfChangeSingle{
		{Type: pb.ConfChangeAddNode.Enum(), NodeId: new(uint64(c.state.self))},
	}})
	if err != nil {
		c.fail(fmt.Errorf("name the only voter: %w", err))
		return
	}
	last := c.log.LastPosition()
	term := last.Term + 1
	entries := []storage.Entry{
		storage.NewEntry(last.Index+1, term, storage.KindControl, append([]byte{controlConfV2}, data...)),
	}
	if c.state.level > catalog.FirstLevel {
		entries = append(entries, levelEntry(last.Index+2, term, c.state.level))
	}
	// The only voter needs nobody's agreement, so the entries are committed at once.
	commit := last.Index + uint64(len(entries))
	c.state.phase = phaseActive
	c.state.term = term
	c.state.commit, c.state.applied = commit, commit
	c.state.nodeList = nodeList{nodes: c.cfg.Nodes}
	conf := pb.EnsureConfState(&pb.ConfState{Voters: []uint64{uint64(c.state.self)}})
	// Record this membership as valid from the start of raft's log. Write the entry and the state, and then start.
	c.state.confs = []confAt{{c.log.CleanedEnd().Index, conf}}
	c.issueWithState(&Write{entries: entries, onDurable: c.startOrFail}, commit)
}

// adoptLogTerm makes sure at startup that the node's raft term is at least lastEntryTerm, the term of its newest log
// entry. The saved term can be lower if the state file is older than the segments, as in a copy of a directory that
// was in use. It is called only if the node is its cluster's only voter.
func (c *Core) adoptLogTerm(lastEntryTerm uint64) error {
	if lastEntryTerm <= c.state.term {
		return nil
	}
	// The state file does not prove that this node wrote the entries with higher terms. Fail if another program has put
	// a metadata entry among them, because it could be mistaken for a change of membership.
	err := c.checkForeignMetadata(c.state.commit+1, c.state.term)
	c.state.term, c.state.vote = lastEntryTerm, 0
	return err
}

// checkForeignMetadata guards against a log that another program has written to through the storage library. It returns
// an error if it finds a control (metadata) entry that is not the server's, because other nodes could mistake that for
// a change of membership. It checks the entries from fromIndex on whose term is above trustedTerm.
func (c *Core) checkForeignMetadata(fromIndex, trustedTerm uint64) error {
	// Read from one segment boundary to the next, so that a read error skips only the rest of the damaged segment.
	for _, start := range append(c.log.SegmentStarts(), c.log.LastPosition()) {
		for fromIndex <= start.Index {
			headers, err := c.log.ReadHeaders(nil, fromIndex, start.Index, maxFetchBytes)
			if err != nil {
				break
			}
			for i := range headers {
				h := &headers[i]
				if h.Kind == storage.KindControl && h.Term > trustedTerm && !c.ownControl(h.Body) {
					return fmt.Errorf("%w: entry %d is a control entry of another program", ErrState, h.Index)
				}
			}
			fromIndex = headers[len(headers)-1].Index + 1
		}
		fromIndex = max(fromIndex, start.Index+1)
	}
	return nil
}

// ownControl reports whether this node could have written the control entry with this body while it ran alone. A lone
// node writes only two kinds: metadata such as topics, and the membership change that makes it the first voter.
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
