package broker

import (
	"cmp"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"sync"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/argument"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/server/internal/slow"
)

// docs/internals/operations.md has the design of the table of operations.

// Operation is an administrative operation, such as creating a topic, that [Handle] has registered with its handler. It
// is immutable.
type Operation struct {
	api.Spec
	// Argument and Result are the types of the [api.Op].
	Argument, Result reflect.Type
	// Schema returns the schema of Argument.
	Schema func() *argument.Schema

	handler any // a func(*Caller, A) (R, error)
	// fromClient and fromNode decode an argument, and run the operation.
	fromClient, fromNode func(c *Caller, encoded []byte) (result any, err error)
}

// Handle registers the handler of an administrative operation. It must be called before the node accepts connections.
//
// The handler receives a caller with the client's identity, even if another node has forwarded the request. It must
// check the client's permissions, and reserve the memory for a large result.
func Handle[A, R any](b *Broker, op api.Op[A, R], handler func(*Caller, A) (R, error)) {
	if b.operations[op.Name] != nil {
		panic("two handlers for the operation " + op.Name)
	}
	if op.OnLeader && !api.Spec(op).Public() {
		// Internal operations are the part of a request that needs the leader's log.
		untimed := handler
		handler = func(c *Caller, a A) (R, error) {
			defer c.Meter.Timer.Begin(slow.Commit).End()
			return untimed(c, a)
		}
	}
	operation := &Operation{
		Spec:     api.Spec(op),
		Argument: reflect.TypeFor[A](),
		Result:   reflect.TypeFor[R](),
		handler:  handler,
	}
	operation.Schema = sync.OnceValue(func() *argument.Schema { return argument.SchemaOf(operation.Argument) })
	operation.fromClient = func(c *Caller, encoded []byte) (any, error) {
		// Decoding needs temporary memory. Reserve it here, and release it with Keep below.
		taken := c.Meter.Taken()
		if err := c.Meter.Take(argument.Memory(encoded)); err != nil {
			return nil, err
		}
		var a A
		if err := operation.Schema().Decode(encoded, &a); err != nil {
			return nil, err
		}
		c.Meter.Keep(taken) // the protocol has reserved memory for the decoded argument
		return Call(c, op, a)
	}
	operation.fromNode = func(c *Caller, encoded []byte) (any, error) {
		var a A
		if err := decodeRequest(encoded, &a); err != nil {
			return nil, err
		}
		return handler(c, a)
	}
	b.operations[op.Name] = operation
}

// Operations returns the operations that clients can call, sorted by name.
func (b *Broker) Operations() []*Operation {
	all := slices.SortedFunc(maps.Values(b.operations),
		func(x, y *Operation) int { return cmp.Compare(x.Name, y.Name) })
	return slices.DeleteFunc(all, func(op *Operation) bool { return !op.Public() })
}

// Operation returns an operation that clients can call.
func (c *Caller) Operation(name string) (*Operation, error) {
	op := c.broker.operations[name]
	if op == nil || !op.Public() {
		return nil, errcode.New(errcode.InvalidRequest, "this server has no operation %q", name)
	}
	return op, nil
}

// Invoke validates and decodes a client's JSON argument, runs the operation like [Call], and returns the result as
// JSON. It charges the memory for decoding to the caller.
func (op *Operation) Invoke(c *Caller, encoded []byte) ([]byte, error) {
	// A node that was removed from the cluster, or cannot check permissions, serves only operations about itself.
	if !op.AboutNode {
		if err := cmp.Or(c.CheckMember(), c.Err); err != nil {
			return nil, err
		}
	}
	if err := c.CheckNotDrill(); err != nil && op.Changes() && !isDryRun(encoded) {
		return nil, err
	}
	result, err := op.fromClient(c, encoded)
	if err != nil {
		return nil, err
	}
	encoded, err = EncodeJSON(result)
	if err != nil {
		return encoded, err
	}
	if ranOnThisNode := !op.OnLeader || c.Leads(); ranOnThisNode {
		return encoded, nil
	}
	// Only the leader has reserved memory for the result. Reserve it here too, without waiting, because the result is
	// already in memory. If that fails, refuse only a read, because a change has already been applied.
	reserved := c.Meter.TryTake(limit.GrowthFactor * len(encoded))
	if !reserved && !op.Changes() {
		return nil, limit.ErrExhausted
	}
	return encoded, nil
}

// isDryRun reports whether a JSON argument asks to change nothing. An operation without dry runs rejects that member.
func isDryRun(encoded []byte) bool {
	var members map[string]json.RawMessage
	return json.Unmarshal(encoded, &members) == nil && string(members["dry_run"]) == "true"
}

// Call runs an operation: on the leader if the operation says so, and otherwise on this node. It waits for an election
// like [Caller.AwaitLeader], and never repeats an attempt that may have been applied.
func Call[A, R any](c *Caller, op api.Op[A, R], a A) (result R, err error) {
	if op.AboutNode {
		result, _, err = CallOnce(c, op, a)
		return result, err
	}
	var forwarded bool
	err = c.AwaitLeader(func() (err error) {
		result, forwarded, err = CallOnce(c, op, a)
		return err
	})
	if err == nil && forwarded && api.Spec(op).Changes() {
		// Catch up with the leader, so that the client's next request to this node sees the change. Ignore a failure,
		// because the change is committed anyway.
		_, _ = c.ReadIndex(outage.LeaderlessAfter)
	}
	return result, err
}

// CallOnce runs an operation once, on the leader if the operation requires it. Unlike [Call], it does not retry during
// an election. If forwarded is true, the operation was sent to another node, and this node may not see its effects yet.
func CallOnce[A, R any](c *Caller, op api.Op[A, R], a A) (result R, forwarded bool, err error) {
	b := c.broker
	if op.OnLeader {
		err = cmp.Or(c.Err, c.CheckLeader())
	}
	switch {
	case err == nil:
		handler := b.operations[op.Name].handler.(func(*Caller, A) (R, error))
		result, err = handler(c, a)
	case errcode.Of(err).Leader != "":
		// The error names another node as the leader.
		forwarded = true
		err = c.forward(b.Limits.Aborted, b.Cluster.Leader(), op.Name, a, &result)
	}
	return result, forwarded, b.Error(err)
}
