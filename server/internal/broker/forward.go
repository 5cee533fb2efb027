package broker

import (
	"bytes"
	"context"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
)

// The argument and the result of an operation pass between the nodes as JSON. An argument with a binary form follows
// the request's JSON instead, after a line feed.

// forwardedRequest asks another node, usually the leader, to run an operation on behalf of a client.
type forwardedRequest struct {
	Operation string          `json:"operation"`
	Argument  json.RawMessage `json:"argument,omitempty"`
	// By is the client, who may be anonymous. It is nil for the server itself, and for a client with an admin key,
	// because only the node that has the key can verify it.
	By        *auth.Identity `json:"by,omitempty"`
	Owner     string         `json:"owner,omitempty"` // the user or address whose resource limits apply
	Requester Requester      `json:"origin"`          // the client's user name and address, for the audit log
}

// forwardedResponse is the result or the error of a forwarded operation.
type forwardedResponse struct {
	Result json.RawMessage `json:"result,omitempty"`
	Error  *errcode.Error  `json:"error,omitempty"`
	// Idle is how long the operation has waited on purpose, which does not make the client's request slow.
	Idle time.Duration `json:"idle,omitempty"`
}

// forward runs an operation on another node, and waits for the result until ctx ends.
func (c *Caller) forward(ctx context.Context, node core.NodeID, name string, argument, result any) error {
	header, err := c.newRequest(name)
	if err != nil {
		return err
	}
	request, err := header.encode(argument)
	if err != nil {
		return err
	}
	// Wait for one of the user's slots for forwarded requests.
	limits := c.broker.Limits
	queued, cancel := context.WithTimeout(limits.Stopping, limits.Timeouts.Frame)
	defer cancel()
	timer := &c.Meter.Timer
	wait := timer.Begin(slow.Queue)
	leave, err := limits.Enter(queued, limits.Forwarded, c.Meter.Owner())
	wait.End()
	if err != nil {
		return err
	}
	defer leave()
	wait = timer.Begin(slow.Leader)
	encoded, err := c.broker.Cluster.Forward(ctx, node, request)
	wait.End()
	if err != nil {
		return err
	}
	idle, err := decodeResult(encoded, result)
	timer.LeaderWasIdle(idle)
	return err
}

// decodeResult decodes the result of a forwarded operation, or returns its error. idle is how long the operation has
// waited on purpose.
func decodeResult(encoded []byte, result any) (idle time.Duration, err error) {
	var response forwardedResponse
	if err := decodeResponse(encoded, &response); err != nil {
		return 0, err
	}
	if response.Error != nil {
		return response.Idle, response.Error
	}
	return response.Idle, decodeResponse(response.Result, result)
}

// newRequest returns a request for forwarding an operation, which has the client's identity but no argument yet.
func (c *Caller) newRequest(name string) (forwardedRequest, error) {
	request := forwardedRequest{Operation: name, Owner: c.Meter.Owner(), Requester: c.Requester()}
	isUserOrAnonymous := c.id != nil && (c.id.IsUser() || c.id.Name == "")
	if errors.Is(c.Err, auth.ErrAuthExpired) { // the other node does not check that again
		return request, c.Err
	}
	if isUserOrAnonymous {
		request.By = new(c.id.Author())
	} else if err := c.CheckAdministrator(); err != nil {
		// The server's own work and clients with an admin key are sent without an identity. The other node then allows
		// everything, so the check must happen here.
		return request, err
	}
	return request, nil
}

// encode encodes the request with an argument.
func (request forwardedRequest) encode(argument any) (encoded []byte, err error) {
	// An argument with a binary encoding follows the JSON, after a line feed.
	if binary, ok := argument.(encoding.BinaryAppender); ok {
		encoded, err = EncodeJSON(request)
		if err != nil {
			return nil, err
		}
		return binary.AppendBinary(append(encoded, '\n'))
	}
	request.Argument, err = EncodeJSON(argument)
	if err != nil {
		return nil, err
	}
	return EncodeJSON(request)
}

// ServeForwarded runs an operation that another node has forwarded, and returns the encoded response.
func (b *Broker) ServeForwarded(request []byte) []byte {
	return b.serveForwarded(request, b.Limits.Slow)
}

// serveForwarded is like ServeForwarded, and times the request for a log unless that is nil.
func (b *Broker) serveForwarded(request []byte, log *slow.Log) []byte {
	var response forwardedResponse
	result, err := b.runForwarded(request, log, &response.Idle)
	if err == nil {
		response.Result, err = EncodeJSON(result)
	}
	if len(response.Result) > wire.MaxCallJSON {
		err = errcode.New(errcode.IO, "the leader's response of %d bytes is too large for another node: ask the leader",
			len(response.Result))
	}
	if err != nil {
		response.Result, response.Error = nil, errcode.Of(b.Error(err))
	}
	encoded, _ := EncodeJSON(response) // it has only strings, a number, and valid JSON
	return encoded
}

// runForwarded decodes a forwarded request, and runs its operation with the permissions of the original client. It
// stores in idle how long the operation has waited on purpose.
func (b *Broker) runForwarded(encoded []byte, log *slow.Log, idle *time.Duration) (result any, err error) {
	defer func() {
		if value := recover(); value != nil {
			b.Limits.Survive(value, b.Logger, "another node")
			err = errcode.New(errcode.IO, "the request has ended with a panic on the leader")
		}
	}()
	var request forwardedRequest
	// A binary argument follows the JSON, after a line feed. Any other argument is inside the JSON.
	encoded, argument, binary := bytes.Cut(encoded, []byte("\n"))
	if err := decodeRequest(encoded, &request); err != nil {
		return nil, err
	}
	if !binary {
		argument = request.Argument
	}
	op := b.operations[request.Operation]
	if op == nil {
		return nil, errcode.New(errcode.InvalidRequest, "the leader does not know the operation %q: upgrade all nodes",
			request.Operation)
	}
	// Only operations about this node itself, such as its status, may run on a follower.
	if !op.AboutNode {
		if err := b.Cluster.CheckLeader(); err != nil {
			return nil, err
		}
	}
	// A request without an identity comes from an administrator or the other server, and keeps all permissions.
	// Otherwise, refreshPermissions replaces them with the client's.
	c := Caller{
		Authorizer:   auth.All,
		Meter:        b.Limits.NewMeter(request.Owner),
		broker:       b,
		id:           request.By,
		forwardedFor: &request.Requester,
	}
	defer c.Meter.Close()
	timer := &c.Meter.Timer
	timer.SetSender(log, &request.Requester)
	timer.Start()
	timer.SetType("forwarded", op.Name)
	defer func() {
		*idle = timer.IdleTime()
		timer.Finish()
	}()
	c.refreshPermissions()
	if c.Err != nil {
		return nil, c.Err
	}
	return op.fromNode(&c, argument)
}

// EncodeJSON is like json.Marshal, but does not spend six bytes on each "<", ">" and "&".
func EncodeJSON(value any) ([]byte, error) {
	var out bytes.Buffer
	e := json.NewEncoder(&out)
	e.SetEscapeHTML(false)
	err := e.Encode(value)
	return bytes.TrimSuffix(out.Bytes(), []byte("\n")), err
}

// decodeRequest decodes a request from another node. It rejects unknown JSON fields, because by ignoring them this node
// would do something other than what was requested.
func decodeRequest(encoded []byte, to any) error {
	if binary, ok := to.(encoding.BinaryUnmarshaler); ok {
		return binary.UnmarshalBinary(encoded)
	}
	d := json.NewDecoder(bytes.NewReader(encoded))
	d.DisallowUnknownFields()
	if err := d.Decode(to); err != nil {
		return errcode.New(errcode.InvalidRequest,
			"the leader cannot decode the request, and may be too old for it: upgrade all nodes: %w", err)
	}
	return nil
}

// decodeResponse decodes a response from another node. It ignores unknown JSON fields, which a newer version may add.
func decodeResponse(encoded []byte, to any) error {
	if err := json.Unmarshal(encoded, to); err != nil {
		return fmt.Errorf("decode the response of another node: %w", err)
	}
	return nil
}

// Ask runs an operation on another node as the server itself, and waits for the result until ctx ends.
func (b *Broker) Ask(ctx context.Context, node core.NodeID, name string, argument, result any) error {
	system := b.System()
	defer system.Meter.Close()
	return system.forward(ctx, node, name, argument, result)
}

// Deferred is an operation that will be sent to the leader on behalf of a client, after the client's [Caller] is gone.
type Deferred struct{ request forwardedRequest }

// Defer captures the identity of a caller for [Broker.ForwardAppend].
func (b *Broker) Defer(c *Caller, operation string) (Deferred, error) {
	request, err := c.newRequest(operation)
	return Deferred{request}, err
}

// ForwardAppend runs an operation that appends on the leader, which may be this node. It takes none of the user's slots
// for forwarded requests. If the leader cannot be reached, that counts as a failed append.
func (b *Broker) ForwardAppend(d Deferred, argument, result any) error {
	request, err := d.request.encode(argument)
	if err != nil {
		return b.Error(err)
	}
	var response []byte
	if b.Node.Term() != 0 || b.Cluster.Alone() {
		response = b.serveForwarded(request, nil) // the client's own request is timed
	} else if response, err = b.Cluster.Forward(b.Limits.Aborted, b.Cluster.Leader(), request); err != nil {
		b.Outages.NoteFailure(errcode.Of(err))
		return err
	}
	_, err = decodeResult(response, result)
	return b.Error(err)
}
