package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
)

// manageTimeout limits how long a request that concerns the cluster waits for the node's goroutine.
const manageTimeout = 5 * time.Second

// errUnavailable refuses a request because the node has stopped or is too busy.
var errUnavailable = &wire.Error{Code: wire.CodeNotLeader, Message: "this node is stopping or too busy: try another node"}

// checkLeader returns nil if this node leads, and a refusal if not.
func (s *service) checkLeader() error {
	ctx, cancel := context.WithTimeout(s.aborted, manageTimeout)
	defer cancel()
	st, err := s.node.Status(ctx)
	switch {
	case err != nil && s.cluster.alone():
		return nil // no other node leads, and the request itself fails with the reason
	case err != nil:
		return errUnavailable
	case st.Role != core.RoleLeader:
		return s.cluster.notLeader(st.Leader.Node())
	}
	return nil
}

// role returns the node's role, term and leader, or zeros if the node does not answer. In a cluster, it does not run the core,
// because each heartbeat and commit of a consumer needs it. The node reports a change before it completes later barriers.
func (s *service) role() core.BasicStatus {
	if st := s.cluster.role.Load(); st != nil && !s.cluster.alone() {
		return *st
	}
	ctx, cancel := context.WithTimeout(s.waits, manageTimeout)
	defer cancel()
	st, _ := s.node.Status(ctx)
	return core.BasicStatus{Role: st.Role, Term: st.Term, Leader: st.Leader}
}

// barrier answers a barrier request.
func (c *session) barrier(m wire.BarrierRequest) error {
	if err := c.flush(); err != nil { // answers to earlier requests must not wait for the barrier
		return err
	}
	end, err := c.server.node.Barrier(c.server.waits)
	switch {
	case err == nil:
		if m.Partition != wire.WholeLog {
			if err := c.permitPartition(wire.RightDescribe, m.Partition); err != nil {
				return err
			}
			e, err := c.server.extent(m.Partition)
			if err != nil {
				return err
			}
			end = e.End
		}
		c.out = wire.BarrierResponse{End: end}.AppendTo(c.out)
		return nil
	case errors.Is(err, core.ErrOverloaded):
		return &wire.Error{Code: wire.CodeOverloaded, Message: "too many barriers are in progress: retry"}
	case errors.Is(err, core.ErrQuorumFailed):
		return &wire.Error{Code: wire.CodeNotLeader, Message: "the leader has changed during the barrier: retry"}
	case errors.Is(err, core.ErrNoLeader):
		return &wire.Error{Code: wire.CodeNotLeader, Message: "no leader answered this node in time: retry, or try another node"}
	}
	return errUnavailable
}

// chain answers a chain request from the log of this node.
func (c *session) chain(m wire.ChainRequest) error {
	log := c.server.log
	index, err := log.FindEntry(m.Offset)
	if err != nil {
		return err
	}
	before, err := log.PlaceAfter(index - 1)
	place, failed := log.PlaceAfter(index)
	if err = cmp.Or(err, failed); errors.Is(err, storage.ErrNoEntry) { // compaction has removed entries around it
		return &storage.OffsetError{Offset: m.Offset, First: log.FirstPlace().Offset, End: log.EndOffset()}
	}
	if err != nil {
		return err
	}
	c.out = wire.ChainResponse{Index: place.Index, Term: place.Term, First: before.Offset, Next: place.Offset, Chain: place.Chain}.AppendTo(c.out)
	return nil
}

// response is a message that always fits in a frame.
type response interface{ AppendTo([]byte) []byte }

// change is like onLog, for requests that change the leader or the membership.
func change[M any](parse func([]byte) (M, error), do func(*service, context.Context, M) (response, error)) handler {
	return onLog(parse, func(c *session, m M) error {
		ctx, cancel := context.WithTimeout(c.server.waits, manageTimeout)
		defer cancel()
		r, err := do(c.server, ctx, m)
		switch {
		case err == nil:
			c.out = r.AppendTo(c.out)
			return nil
		case errors.Is(err, core.ErrNotLeader):
			return cmp.Or(c.server.checkLeader(), err) // the leader has changed since the last check
		case errors.Is(err, core.ErrChanging):
		case errors.Is(err, replication.ErrStopped), ctx.Err() != nil:
			return errUnavailable
		}
		return &wire.Error{Code: wire.CodeChangeRefused, Message: err.Error()}
	})
}

// transfer makes another node the leader.
func (s *service) transfer(ctx context.Context, m wire.TransferRequest) (response, error) {
	if err := s.cluster.reachable(core.NodeID(m.Node)); err != nil {
		return nil, err
	}
	to, err := s.node.Transfer(ctx, core.NodeID(m.Node))
	return wire.TransferResponse{Node: uint16(to)}, err
}

// remove removes nodes from the cluster.
func (s *service) remove(ctx context.Context, m wire.RemoveRequest) (response, error) {
	ids := make([]core.NodeID, len(m.Nodes))
	for i, n := range m.Nodes {
		ids[i] = core.NodeID(n)
	}
	return wire.RemoveResponse{}, whenStable(ctx, func() error { return s.node.Remove(ctx, ids...) })
}

// addNode lets a new node join, or changes the address of a node.
func (s *service) addNode(ctx context.Context, m wire.AddNodeRequest) (response, error) {
	n := core.Node{ID: core.NodeID(m.Node), Address: m.Address}
	own, err := s.cluster.checkNew(n, m.Leader)
	if err = cmp.Or(err, s.accounts.checkSecret(s.keys)); err != nil {
		return nil, err
	}
	return wire.AddNodeResponse{}, whenStable(ctx, func() error {
		// The server may have got another address since it was added, or since it was alone.
		if self := (core.Node{ID: s.cluster.self, Address: own}); n.ID != self.ID {
			nodes, err := s.node.Nodes(ctx)
			if err != nil {
				return err
			}
			if !slices.Contains(nodes, self) {
				if err := s.node.AddNode(ctx, self, ""); err != nil {
					return err
				}
			}
		}
		return s.node.AddNode(ctx, n, own)
	})
}

// raiseLevel raises the cluster's format level.
func (s *service) raiseLevel(ctx context.Context, m wire.RaiseLevelRequest) (response, error) {
	return wire.RaiseLevelResponse{}, s.node.RaiseLevel(ctx, catalog.Level(m.Level))
}

// changePoll is the time between two attempts to change the nodes while another change is in progress.
const changePoll = 20 * time.Millisecond

// whenStable repeats a change as long as another one is in progress, until ctx ends.
func whenStable(ctx context.Context, change func() error) error {
	poll := time.NewTicker(changePoll)
	defer poll.Stop()
	for {
		err := change()
		if !errors.Is(err, core.ErrChanging) {
			return err
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			return err
		}
	}
}

// reachable returns an error if a node is known to be unable to become the leader.
func (k *cluster) reachable(id core.NodeID) error {
	if id == 0 || id == k.self {
		return nil
	}
	if !k.knows(id) {
		return fmt.Errorf("node %d is not in the cluster", id)
	}
	for _, l := range k.peers.links() {
		if l.node == id && !l.up && l.trouble != "" {
			return fmt.Errorf("node %d cannot become the leader: there is no connection to it: %s", id, l.trouble)
		}
	}
	return nil
}
