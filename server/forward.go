package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// forwardTimeout limits how long a node waits for the leader's answer to a client's request.
const forwardTimeout = 10 * time.Second

// producerID creates a producer id. If this node does not lead, it asks the leader.
func (s *service) producerID() (int64, error) {
	err := s.checkLeader()
	if err == nil {
		return s.newProducerID()
	}
	answer, err := s.askLeader(err, wire.ProducerRequest{}.AppendTo(nil), wire.TypeProducerResponse)
	if err != nil {
		return 0, err
	}
	m, err := wire.ParseProducerResponse(answer)
	return m.ID, err
}

// changeOnLeader changes topics. If this node does not lead, it asks the leader, and returns when this node has the changes,
// too. The result has nil or an error for each change.
func (s *service) changeOnLeader(m wire.TopicChangeRequest) ([]*wire.Error, error) {
	err := s.checkLeader()
	if err == nil {
		return s.changeTopics(m)
	}
	answer, err := s.askLeader(err, m.AppendTo(nil), wire.TypeTopicChangeResponse)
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

// askLeader sends a request to the leader that a refusal names, and returns the payload of the answer.
func (s *service) askLeader(refusal error, request []byte, want wire.Type) (payload []byte, err error) {
	e := (*wire.Error)(nil)
	if !errors.As(refusal, &e) || e.Leader == "" {
		return nil, refusal
	}
	ctx, cancel := context.WithTimeout(s.waits, forwardTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", e.Leader)
	if err != nil {
		return nil, refusal
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })()
	hello := wire.HelloRequest{Version: wire.ProtocolVersion, Client: "zue-server/" + Version}
	if _, err := conn.Write(append(hello.AppendTo(nil), request...)); err != nil {
		return nil, fmt.Errorf("ask the leader at %s: %w", e.Leader, err)
	}
	for in := wire.NewDecoder(conn, wire.MaxLargeFrame); ; {
		f, ok, err := in.Next()
		switch {
		case err != nil:
		case !ok:
			err = in.Fill()
		case f.Type == want:
			return f.Payload, nil
		case f.Type == wire.TypeRefusal:
			var r wire.Refusal
			if r, err = wire.ParseRefusal(f.Payload); err == nil {
				err = (*wire.Error)(&r)
			}
		case f.Type != wire.TypeHelloResponse:
			err = fmt.Errorf("unexpected %s", f.Type)
		}
		if err != nil {
			return nil, fmt.Errorf("ask the leader at %s: %w", e.Leader, err)
		}
	}
}
