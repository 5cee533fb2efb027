package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/net/wire"
)

const (
	// forwardTimeout limits how long a node waits for the leader's answer to a client's request.
	forwardTimeout = 10 * time.Second
	// maxForwarded is the number of an owner's requests that a node passes on at a time. Each one takes a connection of the
	// leader, and at first a place among its guests.
	maxForwarded = 16
)

// producerID creates a producer id. If this node does not lead, it asks the leader.
func (s *service) producerID(owner string) (int64, error) {
	err := s.checkLeader()
	if err == nil {
		return s.newProducerID()
	}
	answer, err := s.askLeader(owner, err, wire.ProducerRequest{}.AppendTo(nil), wire.TypeProducerResponse)
	if err != nil {
		return 0, err
	}
	m, err := wire.ParseProducerResponse(answer)
	return m.ID, err
}

// changeOnLeader changes topics. If this node does not lead, it asks the leader, and returns when this node has the changes,
// too. The result has nil or an error for each change.
func (c *session) changeOnLeader(m wire.TopicChangeRequest) ([]*wire.Error, error) {
	s := c.server
	err := s.checkLeader()
	if err == nil {
		return s.changeTopics(m)
	}
	answer, err := s.askLeader(c.owner(), err, m.AppendTo(nil), wire.TypeTopicChangeResponse)
	if err != nil {
		return nil, err
	}
	a, err := wire.ParseTopicChangeResponse(answer)
	if err == nil && len(a.Errors) != len(m.Changes) {
		err = fmt.Errorf("the leader has answered %d of %d changes", len(a.Errors), len(m.Changes))
	}
	if err == nil {
		_, err = s.node.Barrier(s.waits)
	}
	return a.Errors, err
}

// askLeader sends an owner's request to the leader that a refusal names, and returns the payload of the answer. The request has
// all rights there, so the caller must check its client's rights first.
func (s *service) askLeader(owner string, refusal error, request []byte, want wire.Type) (payload []byte, err error) {
	e := (*wire.Error)(nil)
	if !errors.As(refusal, &e) || e.Leader == "" {
		return nil, refusal
	}
	ctx, cancel := context.WithTimeout(s.waits, forwardTimeout)
	defer cancel()
	leave, err := s.limits.enter(ctx, s.limits.forwarded, owner)
	if err != nil {
		return nil, refusal
	}
	defer leave()
	conn, err := s.keys.dialNode(ctx, e.Leader)
	if err != nil {
		return nil, refusal
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })()
	if secrets := s.keys.secrets.Load(); secrets.strong && wire.Login(conn, wire.KeyUser(secrets.all[0]), secrets.all[0]) != nil {
		return nil, refusal
	}
	if payload, err = wire.Exchange(conn, request, want); err != nil {
		return nil, fmt.Errorf("ask the leader at %s: %w", e.Leader, err)
	}
	return payload, nil
}
