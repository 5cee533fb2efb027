package broker

import (
	"bytes"
	"context"
	"encoding"
	"encoding/json"
	"fmt"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/fault"
)

// Clients may send some requests to any node, although only the leader can fulfil them. Such an operation is one function that
// onLeader wraps. Its argument and its result pass between the nodes as JSON. An argument with a binary form follows the
// request's JSON instead, after a line feed.

type forwardedRequest struct {
	Operation string          `json:"operation"`
	Argument  json.RawMessage `json:"argument,omitempty"`
	// By is the client, who may be anonymous. It is nil for the server itself, and for a key, which only the node that has it can check.
	By    *auth.Identity `json:"by,omitempty"`
	Owner string         `json:"owner,omitempty"` // see [limit.Meter.Owner]
}

type forwardedAnswer struct {
	Result json.RawMessage `json:"result,omitempty"`
	Fault  *fault.Error    `json:"fault,omitempty"`
}

// maxAnswer is the length, in bytes, of the longest answer that surely fits into a frame.
const maxAnswer = wire.MaxFrame - 1<<10

// operation runs on the leader. It gets an encoded argument, and a caller with the permissions that the leader knows.
type operation func(c *Caller, argument []byte) (result any, err error)

// operations has all functions that onLeader has wrapped. It does not change after the start of the program.
var operations = map[string]operation{}

// onLeader returns a function that calls run on the leader: directly, or by forwarding. The function's caller must
// check the permissions first. Because a follower may have outdated users, the leader checks again that the client of a forwarded
// request is authenticated, and calls authorize unless it is nil. forwarded reports that this node may not have the operation's entries yet.
func onLeader[A, R any](
	name string, authorize func(*Caller, A) error, run func(*Broker, A) (R, error),
) func(*Caller, A) (result R, forwarded bool, err error) {
	operations[name] = newOperation(func(c *Caller, argument A) (result R, err error) {
		if authorize != nil {
			if err := authorize(c, argument); err != nil {
				return result, err
			}
		}
		return run(c.broker, argument)
	})
	return func(c *Caller, argument A) (result R, forwarded bool, err error) {
		if forwarded, err = c.forward(name, argument, &result); !forwarded && err == nil {
			result, err = run(c.broker, argument)
		}
		return result, forwarded, c.broker.Fault(err)
	}
}

func newOperation[A, R any](run func(*Caller, A) (R, error)) operation {
	return func(c *Caller, encoded []byte) (_ any, err error) {
		var argument A
		if binary, ok := any(&argument).(encoding.BinaryUnmarshaler); ok {
			err = binary.UnmarshalBinary(encoded)
		} else {
			err = decode(encoded, &argument)
		}
		if err != nil {
			return nil, err
		}
		return run(c, argument)
	}
}

// delegation is the argument of an operation of [Delegate].
type delegation[A any] struct {
	Argument A
	Origin   Origin
}

// Delegate returns a function that calls run on the leader. run gets a caller with the client's identity, and must check the rights.
// The argument and the result pass between the nodes as JSON. The function waits for an election like [Caller.AwaitLeader].
// Each node must call Delegate before it accepts connections.
func Delegate[A, R any](b *Broker, name string, run func(*Caller, A) (R, error)) func(*Caller, A) (R, error) {
	b.delegated[name] = newOperation(func(c *Caller, d delegation[A]) (R, error) {
		c.origin = &d.Origin
		return run(c, d.Argument)
	})
	return func(c *Caller, argument A) (result R, err error) {
		if c.Err != nil {
			return result, c.Err
		}
		err = c.AwaitLeader(func() error {
			forwarded, err := c.forward(name, delegation[A]{argument, c.Origin()}, &result)
			if !forwarded && err == nil {
				result, err = run(c, argument)
			}
			return b.Fault(err)
		})
		return result, err
	}
}

// forward runs an operation on the leader, unless this node leads, or knows no leader.
func (c *Caller) forward(name string, argument, result any) (forwarded bool, err error) {
	if notLeader := c.CheckLeader(); notLeader == nil || fault.Of(notLeader).Leader == "" {
		return false, notLeader
	}
	request, err := c.encodeRequest(name, argument)
	if err != nil {
		return false, err
	}
	limits := c.broker.Limits
	ctx, cancel := context.WithTimeout(limits.Stopping, limits.Timeouts.Frame)
	defer cancel()
	leave, err := limits.Enter(ctx, limits.Forwarded, c.Meter.Owner())
	if err != nil {
		return false, err
	}
	defer leave()
	encoded, err := c.broker.Cluster.Forward(limits.Aborted, c.broker.Cluster.Leader(), request)
	if err != nil {
		return true, err
	}
	var answer forwardedAnswer
	if err := decode(encoded, &answer); err != nil {
		return true, err
	}
	if answer.Fault != nil {
		return true, answer.Fault
	}
	return true, decode(answer.Result, result)
}

func (c *Caller) encodeRequest(name string, argument any) (encoded []byte, err error) {
	request := forwardedRequest{Operation: name, Owner: c.Meter.Owner()}
	if c.id != nil && (c.id.IsUser() || c.id.Name == "") {
		request.By = new(c.id.Author())
	}
	if binary, ok := argument.(encoding.BinaryAppender); ok {
		encoded, err = json.Marshal(request)
		if err != nil {
			return nil, err
		}
		return binary.AppendBinary(append(encoded, '\n'))
	}
	request.Argument, err = json.Marshal(argument)
	if err != nil {
		return nil, err
	}
	return json.Marshal(request)
}

// Answer answers a request that another node has forwarded.
func (b *Broker) Answer(request []byte) []byte {
	var answer forwardedAnswer
	result, err := b.runForwarded(request)
	if err == nil {
		answer.Result, err = json.Marshal(result)
	}
	if len(answer.Result) > maxAnswer {
		err = fault.New(fault.IO, "the leader's answer of %d bytes is too large for another node: ask the leader", len(answer.Result))
	}
	if err != nil {
		answer = forwardedAnswer{Fault: fault.Of(b.Fault(err))}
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
	encoded, argument, binary := bytes.Cut(encoded, []byte("\n"))
	if err := decode(encoded, &request); err != nil {
		return nil, err
	}
	if !binary {
		argument = request.Argument
	}
	run := operations[request.Operation]
	if run == nil {
		run = b.delegated[request.Operation]
	}
	if run == nil {
		return nil, fault.New(fault.InvalidRequest, "the leader does not know the operation %q: upgrade all nodes", request.Operation)
	}
	if err := b.Cluster.CheckLeader(); err != nil {
		return nil, err
	}
	c := Caller{Rights: auth.All, Meter: b.Limits.NewMeter(request.Owner), broker: b, id: request.By}
	defer c.Meter.Close()
	c.refresh()
	if c.Err != nil {
		return nil, c.Err
	}
	return run(&c, argument)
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
