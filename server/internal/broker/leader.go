package broker

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"

	"github.com/zue-log/zue/server/internal/fault"
)

// Clients may send some requests to any node, although only the leader can fulfil them. Such an operation is one function that
// onLeader wraps. Its argument and its result pass between the nodes as JSON.

type forwardedRequest struct {
	Operation string          `json:"operation"`
	Argument  json.RawMessage `json:"argument"`
}

type forwardedAnswer struct {
	Result json.RawMessage `json:"result,omitempty"`
	Fault  *fault.Error    `json:"fault,omitempty"`
}

// operations has all functions that onLeader has wrapped. It does not change after the start of the program.
var operations = map[string]func(b *Broker, argument []byte) (result any, err error){}

// onLeader returns a function that calls run on the leader: directly, or by forwarding. The leader trusts the argument, so the
// function's caller must check rights first. forwarded reports that this node may not have the operation's entries yet.
func onLeader[A, R any](name string, run func(*Broker, A) (R, error)) func(*Caller, A) (result R, forwarded bool, err error) {
	operations[name] = func(b *Broker, encoded []byte) (any, error) {
		var argument A
		if err := decode(encoded, &argument); err != nil {
			return nil, err
		}
		return run(b, argument)
	}
	return func(c *Caller, argument A) (result R, forwarded bool, err error) {
		notLeader := c.CheckLeader()
		if notLeader == nil {
			result, err = run(c.broker, argument)
			return result, false, c.broker.Fault(err)
		}
		if fault.Of(notLeader).Leader == "" {
			return result, false, notLeader
		}
		return result, true, c.broker.Fault(c.forward(name, argument, &result))
	}
}

// forward runs an operation on the leader.
func (c *Caller) forward(name string, argument, result any) error {
	limits := c.broker.Limits
	encoded, err := json.Marshal(argument)
	if err != nil {
		return err
	}
	request, err := json.Marshal(forwardedRequest{name, encoded})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(limits.Stopping, limits.Timeouts.Frame)
	defer cancel()
	leave, err := limits.Enter(ctx, limits.Forwarded, c.Meter.Owner())
	if err != nil {
		return err
	}
	defer leave()
	if encoded, err = c.broker.Cluster.Forward(limits.Stopping, c.broker.Cluster.Leader(), request); err != nil {
		return err
	}
	var answer forwardedAnswer
	if err := decode(encoded, &answer); err != nil {
		return err
	}
	if answer.Fault != nil {
		return answer.Fault
	}
	return decode(answer.Result, result)
}

// Answer answers a request that another node has forwarded.
func (b *Broker) Answer(request []byte) []byte {
	var answer forwardedAnswer
	result, err := b.runForwarded(request)
	if err == nil {
		answer.Result, err = json.Marshal(result)
	}
	if err != nil {
		answer.Fault = fault.Of(b.Fault(err))
	}
	encoded, _ := json.Marshal(answer) // it has only strings, and valid JSON
	return encoded
}

func (b *Broker) runForwarded(encoded []byte) (result any, err error) {
	defer func() {
		if value := recover(); value != nil {
			b.Limits.Survive(value, b.Logger, "another node")
			err = fault.New(fault.IO, "the request has ended with a panic on the leader")
		}
	}()
	var request forwardedRequest
	if err := decode(encoded, &request); err != nil {
		return nil, err
	}
	run := operations[request.Operation]
	if run == nil {
		return nil, fault.New(fault.InvalidRequest, "the leader does not know the operation %q: upgrade all nodes", request.Operation)
	}
	if err := b.Cluster.CheckLeader(); err != nil {
		return nil, err
	}
	return run(b, request.Argument)
}

// decode refuses fields that this program does not know, because it would do something else than the other node has asked for.
func decode(encoded []byte, to any) error {
	d := json.NewDecoder(bytes.NewReader(encoded))
	d.DisallowUnknownFields()
	if err := d.Decode(to); err != nil {
		return fmt.Errorf("decode a message of another node: %w", err)
	}
	return nil
}
