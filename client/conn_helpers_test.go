package client

import (
	"context"

	"github.com/zue-log/zue/net/wire"
)

// Requests for the tests of conn.

var anywhere = new(Partition)

func (c *conn) AppendAsync(ctx context.Context, key, value []byte, done func(uint64, error)) error {
	r, err := anywhere.appendRequest(key, value)
	if err != nil {
		return newOpError(errorContext{op: OpAppend}, c.address, ErrNotApplied, err)
	}
	return c.start(ctx, &r, &parsingWaiter[uint64]{parseOffset, done})
}

func (c *conn) Append(ctx context.Context, key, value []byte) (uint64, error) {
	r, err := anywhere.appendRequest(key, value)
	if err != nil {
		return 0, newOpError(errorContext{op: OpAppend}, c.address, ErrNotApplied, err)
	}
	return roundTrip(ctx, c, &r, parseOffset)
}

func (c *conn) Read(ctx context.Context, offset uint64) (Record, error) {
	r := newRequest(errorContext{op: OpRead, offset: offset}, wire.ReadRequest{Offset: offset}, wire.TypeReadResponse)
	return roundTrip(ctx, c, r, func(payload []byte) (Record, error) {
		m, err := wire.Parse[wire.ReadResponse](payload)
		return newRecord(offset, m.Key, m.Value), err
	})
}
