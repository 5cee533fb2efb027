package client

import (
	"bytes"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// Partition is a sequence of records with their own offsets: 0, 1, 2, ... Its methods append and read records. It is
// safe for concurrent use, and need not be closed. [Topic.Partition] returns the partitions of a topic.
//
// If the topic is deleted, the methods return errors with [ErrUnknownTopic].
type Partition struct {
	client *Client
	topic  string // "" if the topic was deleted before the client learned its name
	index  int    // in the topic
	number uint32 // in messages

	knownEnd atomic.Uint64 // the highest end offset that the client has seen
}

// Topic returns the name of the partition's topic. [Log.Tail] returns "" if the topic was deleted.
func (p *Partition) Topic() string { return p.topic }

// Index returns the place of the partition in its topic, from 0 on.
func (p *Partition) Index() int { return p.index }

// Number returns the number that identifies the partition in the log. It is never used again.
func (p *Partition) Number() uint32 { return p.number }

// String returns the topic and the index, such as "orders/2".
func (p *Partition) String() string {
	switch {
	case p.number == wire.WholeLog:
		return "the whole log"
	case p.topic == "":
		return "a partition of a deleted topic"
	}
	return fmt.Sprintf("%s/%d", p.topic, p.index)
}

// Via returns the same partition for requests through another client of the same cluster. So a program with several
// clients needs to look up each topic only once.
func (p *Partition) Via(c *Client) *Partition {
	return &Partition{client: c, topic: p.topic, index: p.index, number: p.number}
}

// Append appends a record and returns its offset. A nil key is null. The slices may be reused when Append returns.
// Concurrent appends share a connection; to append many records from one goroutine, use a [Producer].
//
// The client sends the record to the leader. It retries until the context ends, as long as the record was surely not
// appended: the connection broke before the request was sent, or the server refused it because it does not lead, lacks
// in-sync replicas, is overloaded, or is shutting down.
//
// All errors are [*OpError]s. The error is [ErrMaybeApplied] if the request was sent, and then the context ended, or
// the connection or the leadership was lost. The record may still be appended later.
func (p *Partition) Append(ctx context.Context, key, value []byte) (uint64, error) {
	r, err := p.appendRequest(key, value)
	if err != nil {
		return 0, p.notAppended(err)
	}
	offset, err := do(ctx, p.client.lead, &r, parseOffset)
	if err == nil {
		p.learnEnd(offset + 1)
	}
	return offset, err
}

// notAppended returns the error for an append that was not sent.
func (p *Partition) notAppended(err error) error {
	return newOpError(subject{op: OpAppend, partition: p}, p.client.LeaderAddress(), ErrNotApplied, err)
}

// learnEnd records an end offset that a server has returned.
func (p *Partition) learnEnd(end uint64) {
	for known := p.knownEnd.Load(); end > known && !p.knownEnd.CompareAndSwap(known, end); known = p.knownEnd.Load() {
	}
}

// mayLag returns whether a server may have refused an offset only because it is a lagging follower. This is possible if
// the client knows that the partition reaches end.
func (p *Partition) mayLag(err error, end uint64) bool {
	return refusedWith(err, wire.CodeInvalidOffset) && end <= p.knownEnd.Load() && !p.client.opts.NoRetry
}

// appendRequest returns a value, because that needs less memory.
func (p *Partition) appendRequest(key, value []byte) (request, error) {
	if err := wire.CheckRecord(key, value); err != nil {
		return request{}, err
	}
	r := request{subject: subject{op: OpAppend, partition: p}, want: wire.TypeAppendResponse}
	if p.number == 0 {
		m := wire.AppendRequest{Key: key, Value: value}
		r.size, r.encode = m.Size(), m.AppendTo
	} else {
		m := wire.PartitionAppendRequest{Partition: p.number, Key: key, Value: value}
		r.size, r.encode = m.Size(), m.AppendTo
	}
	return r, nil
}

func parseOffset(payload []byte) (uint64, error) {
	m, err := wire.Parse[wire.AppendResponse](payload)
	return m.Offset, err
}

// Read reads the record at an offset. It does not return the timestamp and the headers; [Partition.Fetch] does. The
// caller owns the record's slices. The context limits all attempts together. If the client's server is a follower that
// lacks a record which was appended through this Partition, or which is below an offset that [Partition.ReadIndex] has
// returned, the client reads it from the leader.
//
// All errors are [*OpError]s. If the offset is beyond the end of the partition, or before its first record, the cause
// is a *wire.Error of code [wire.CodeInvalidOffset]. If compaction has removed the record, or its transaction was
// aborted, the code is [wire.CodeRecordNotFound].
func (p *Partition) Read(ctx context.Context, offset uint64) (Record, error) {
	var m message = wire.ReadRequest{Offset: offset}
	if p.number != 0 {
		m = wire.PartitionReadRequest{Partition: p.number, Offset: offset}
	}
	r := newRequest(subject{op: OpRead, partition: p, offset: offset}, m, wire.TypeReadResponse)
	parse := func(payload []byte) (Record, error) {
		m, err := wire.Parse[wire.ReadResponse](payload)
		if err != nil {
			return Record{}, err
		}
		return newRecord(offset, m.Key, m.Value), nil
	}
	rec, err := ask(ctx, p.client.main, r, parse)
	if err != nil && p.mayLag(err, offset+1) {
		return do(ctx, p.client.lead, r, parse)
	}
	return rec, err
}

// newRecord copies a record from the receiver's buffer, with one allocation.
func newRecord(offset uint64, key, value []byte) Record {
	r := Record{Offset: offset}
	both := bytes.Join([][]byte{key, value}, nil)
	if key != nil {
		r.Key = both[:len(key):len(key)]
	}
	r.Value = both[len(key):]
	return r
}

// OffsetForTime returns the lowest offset whose record has a timestamp of t or later. If there is none, it returns the
// end offset. Timestamps are in milliseconds; t is rounded up. All errors are [*OpError]s.
func (p *Partition) OffsetForTime(ctx context.Context, t time.Time) (uint64, error) {
	return p.offsetForTime(ctx, p.client.main, t)
}

func (p *Partition) offsetForTime(ctx context.Context, l *link, t time.Time) (uint64, error) {
	ms := t.UnixMilli()
	if time.UnixMilli(ms).Before(t) {
		ms++
	}
	s := subject{op: OpOffsetForTime, partition: p}
	r := newRequest(s, wire.OffsetForTimeRequest{Partition: p.number, Timestamp: ms}, wire.TypeOffsetForTimeResponse)
	m, err := ask(ctx, l, r, wire.Parse[wire.OffsetForTimeResponse])
	return m.Offset, err
}

// Trim removes the records before an offset, which must be at most the end offset. It returns the first offset that the
// partition has then. That is above the given one if the records after it had been removed already. All errors are
// [*OpError]s; with [ErrMaybeApplied], the records may be removed nevertheless.
func (p *Partition) Trim(ctx context.Context, before uint64) (first uint64, err error) {
	s := subject{op: OpTrim, partition: p, offset: before}
	trim := api.Trim{TopicName: api.TopicName{Topic: p.topic}, Partition: int32(p.index), Before: before, Number: &p.number}
	trimmed, err := callAs(ctx, p.client, s, api.TrimPartition, trim)
	return trimmed.LogStartOffset, err
}

// ReadIndex returns the current end offset of the partition: it is above every record that was acknowledged to any client
// before the call. A follower asks the leader for it, and answers when it has all these records itself. While a
// transaction is open, the end is the offset of its first record. All errors are [*OpError]s.
func (p *Partition) ReadIndex(ctx context.Context) (uint64, error) {
	m, err := ask(ctx, p.client.main, p.readIndexRequest(), wire.Parse[wire.ReadIndexResponse])
	if err == nil {
		p.learnEnd(m.End)
	}
	return m.End, err
}

func (p *Partition) readIndexRequest() *request {
	return newRequest(subject{op: OpReadIndex, partition: p}, wire.ReadIndexRequest{Partition: p.number}, wire.TypeReadIndexResponse)
}

// ask is like do, but tries again if the server does not know the partition: it may be a lagging follower, and learns
// of all existing topics by a barrier.
func ask[T any](ctx context.Context, l *link, r *request, parse func([]byte) (T, error)) (T, error) {
	v, err := do(ctx, l, r, parse)
	if refusedWith(err, wire.CodeUnknownTopic) && l.catchUp(ctx) == nil {
		return do(ctx, l, r, parse)
	}
	return v, err
}

// catchUp waits until the server knows all topics that exist now.
func (l *link) catchUp(ctx context.Context) error {
	_, err := do(ctx, l, l.client.Log().all.readIndexRequest(), wire.Parse[wire.ReadIndexResponse])
	return err
}
