package client

import (
	"context"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Call runs one of the administrative operations that package api declares, on the leader if the operation needs it.
// Many operations also have a method of [Client].
//
// Call retries until ctx is done, even after a lost response, unless the argument is an [api.Repeater] that forbids it.
// All errors are [*OpError]s. For an operation that changes something, the error wraps [ErrMaybeApplied] if any attempt
// may have been processed.
func Call[A, R any](ctx context.Context, c *Client, op api.Op[A, R], argument A) (R, error) {
	return callAs(ctx, c, errorContext{op: Op(op.Name)}, op, argument)
}

// callAs runs an administrative operation like [Call]. s supplies the operation's name for error messages.
func callAs[A, R any](
	ctx context.Context, c *Client, s errorContext, op api.Op[A, R], argument A,
) (result R, err error) {
	l := c.readLink
	if op.OnLeader {
		l = c.leaderLink
	}
	r, err := newCall(l, s, op, argument)
	if err != nil {
		return result, err
	}
	if api.Spec(op).Changes() {
		// Some changes are not idempotent, and must not be retried after a lost response. Their argument says so.
		if a, ok := any(argument).(api.Repeater); ok {
			r.atMostOnce = !a.Repeatable()
		}
		return doChange(ctx, l, r, op.Result)
	}
	return doRequest(ctx, l, r, op.Result)
}

// newCall encodes the request for an operation. The error is an [*OpError].
func newCall[A, R any](l *link, s errorContext, op api.Op[A, R], argument A) (*request, error) {
	m, err := op.Request(argument)
	if err != nil {
		return nil, newOpError(s, l.address(), nil, err)
	}
	return newRequest(s, m, wire.TypeCallResponse), nil
}

// apply runs an administrative operation that has no result. opName is what error messages call the operation.
func apply[A any](ctx context.Context, c *Client, opName Op, op api.Op[A, api.None], argument A) error {
	_, err := callAs(ctx, c, errorContext{op: opName}, op, argument)
	return err
}
