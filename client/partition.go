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
	index  int    // within the topic: 0, 1, 2, ...
	number uint32 // cluster-wide id, used in requests

	knownEnd atomic.Uint64 // the highest end offset that the client has seen
}

// defaultPartitionNumber is the cluster-wide id of partition 0 of the topic "default", which always exists.
const defaultPartitionNumber = 0

// Topic returns the name of the partition's topic. It is "" for a partition that [Log.Tail] encountered after the topic
// had been deleted.
func (p *Partition) Topic() string { return p.topic }

// Index returns the partition's index within its topic, starting at 0. Kafka calls this the partition number.
func (p *Partition) Index() int { return p.index }

// Number returns the partition's cluster-wide id, which is unique across all topics and is never reused.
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

// Via returns a handle for the same partition that sends its requests through c, another client of the same cluster.
// This lets a program with several clients look up each topic only once.
func (p *Partition) Via(c *Client) *Partition {
	return &Partition{client: c, topic: p.topic, index: p.index, number: p.number}
}

// Append appends a record and returns its offset. A nil key is null. The slices may be reused when Append returns.
// Concurrent appends share a connection; to append many records from one goroutine, use a [Producer].
//
// The client sends the record to the leader. It retries until ctx is done, as long as the record was definitely not
// appended: the connection broke before the request was sent, or the server refused it because it is not the leader,
// has too few in-sync replicas, is overloaded, or is shutting down.
//
// All errors are [*OpError]s. The error is [ErrMaybeApplied] if the request was sent, and then the context ended, or
// the connection or the leadership was lost. The record may still be appended later.
func (p *Partition) Append(ctx context.Context, key, value []byte) (uint64, error) {
	r, err := p.appendRequest(key, value)
	if err != nil {
		return 0, p.notAppendedError(err)
	}
	offset, err := doRequest(ctx, p.client.leaderLink, &r, parseOffset)
	if err == nil {
		p.observeEnd(offset + 1)
	}
	return offset, err
}

// notAppendedError returns the error for an append that was not sent.
func (p *Partition) notAppendedError(err error) error {
	return newOpError(errorContext{op: OpAppend, partition: p}, p.client.LeaderAddress(), ErrNotApplied, err)
}

// observeEnd records an end offset that a server has reported, if it is the highest so far. The client uses it to tell
// an offset that does not exist from one that a lagging follower does not have yet.
func (p *Partition) observeEnd(end uint64) {
	for {
		known := p.knownEnd.Load()
		if end <= known || p.knownEnd.CompareAndSwap(known, end) {
			return
		}
	}
}

// serverMayLag reports whether a read may have failed only because the server is a lagging follower. That is the case
// if the server rejected the offset, although the client has already seen an end offset of at least neededEnd. With
// Options.NoRetry, the result is always false.
func (p *Partition) serverMayLag(err error, neededEnd uint64) bool {
	return refusedWith(err, wire.CodeInvalidOffset) && neededEnd <= p.knownEnd.Load() && !p.client.opts.NoRetry
}

// appendRequest builds the request to append a single record. It returns the request by value to allocate less.
func (p *Partition) appendRequest(key, value []byte) (request, error) {
	if err := wire.CheckRecord(key, value); err != nil {
		return request{}, err
	}
	r := request{errorContext: errorContext{op: OpAppend, partition: p}, responseType: wire.TypeAppendResponse}
	if p.number == defaultPartitionNumber { // it has a shorter request
		m := wire.AppendRequest{Key: key, Value: value}
		r.size, r.encode = m.Size(), m.AppendTo
	} else {
		m := wire.PartitionAppendRequest{Partition: p.number, Key: key, Value: value}
		r.size, r.encode = m.Size(), m.AppendTo
	}
	return r, nil
}

// parseOffset returns the record's offset from the response to a single-record append.
func parseOffset(payload []byte) (uint64, error) {
	m, err := wire.Parse[wire.AppendResponse](payload)
	return m.Offset, err
}

// Read returns the key and value of the record at an offset. To get the timestamp and headers too, use
// [Partition.Fetch]. The caller owns the record's slices. ctx limits the total time of all attempts.
//
// If the client reads from a lagging follower, Read falls back to the leader for records that are known to exist: those
// appended through this Partition, and those below an offset that [Partition.EndOffset] has returned.
//
// All errors are [*OpError]s. If the offset is beyond the end of the partition, or before its first record, the cause
// is a *wire.Error of code [wire.CodeInvalidOffset]. If compaction has removed the record, or its transaction was
// aborted, the code is [wire.CodeRecordNotFound].
func (p *Partition) Read(ctx context.Context, offset uint64) (Record, error) {
	var m message = wire.ReadRequest{Offset: offset}
	if p.number != defaultPartitionNumber { // a ReadRequest cannot name a partition
		m = wire.PartitionReadRequest{Partition: p.number, Offset: offset}
	}
	r := newRequest(errorContext{op: OpRead, partition: p, offset: offset}, m, wire.TypeReadResponse)
	parse := func(payload []byte) (Record, error) {
		m, err := wire.Parse[wire.ReadResponse](payload)
		if err != nil {
			return Record{}, err
		}
		return newRecord(offset, m.Key, m.Value), nil
	}
	rec, err := doWithCatchUp(ctx, p.client.readLink, r, parse)
	if err != nil && p.serverMayLag(err, offset+1) {
		return doRequest(ctx, p.client.leaderLink, r, parse)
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
	return p.offsetForTime(ctx, p.client.readLink, t)
}

// offsetForTime asks the server of l for the first offset with a timestamp of t or later. It rounds t up to a whole
// millisecond.
func (p *Partition) offsetForTime(ctx context.Context, l *link, t time.Time) (uint64, error) {
	ms := t.UnixMilli()
	if time.UnixMilli(ms).Before(t) {
		ms++
	}
	s := errorContext{op: opOffsetForTime, partition: p}
	r := newRequest(s, wire.OffsetForTimeRequest{Partition: p.number, Timestamp: ms}, wire.TypeOffsetForTimeResponse)
	m, err := doWithCatchUp(ctx, l, r, wire.Parse[wire.OffsetForTimeResponse])
	return m.Offset, err
}

// Trim deletes the records below beforeOffset, like Kafka's DeleteRecords. beforeOffset must not exceed the end offset.
// Trim returns the new log start offset: beforeOffset, or a higher one if more records had already been removed. All
// errors are [*OpError]s. After [ErrMaybeApplied], the deletion may still take effect.
func (p *Partition) Trim(ctx context.Context, beforeOffset uint64) (first uint64, err error) {
	s := errorContext{op: OpTrim, partition: p, offset: beforeOffset}
	trim := api.Trim{
		TopicName: api.TopicName{Topic: p.topic},
		Partition: int32(p.index),
		Before:    beforeOffset,
		Number:    &p.number,
	}
	trimmed, err := callAs(ctx, p.client, s, api.TrimPartition, trim)
	return trimmed.LogStartOffset, err
}

// EndOffset returns the partition's up-to-date end offset, which is above every record that was acknowledged to any
// client before the call. This also holds on a follower, which asks the leader and responds once it has caught up
// (Raft's read index). While a transaction is open, EndOffset returns the last stable offset instead: the offset of the
// transaction's first record. All errors are [*OpError]s.
func (p *Partition) EndOffset(ctx context.Context) (uint64, error) {
	m, err := doWithCatchUp(ctx, p.client.readLink, p.readIndexRequest(), wire.Parse[wire.ReadIndexResponse])
	if err == nil {
		p.observeEnd(m.End)
	}
	return m.End, err
}

// readIndexRequest builds a request that makes a server catch up with the leader and return the partition's end offset.
func (p *Partition) readIndexRequest() *request {
	s := errorContext{op: opEndOffset, partition: p}
	return newRequest(s, wire.ReadIndexRequest{Partition: p.number}, wire.TypeReadIndexResponse)
}

// doWithCatchUp sends a request like doRequest. If the server does not know the topic, it may be a lagging follower, so
// doWithCatchUp waits for it to catch up with the leader and then tries once more.
func doWithCatchUp[T any](ctx context.Context, l *link, r *request, parse func([]byte) (T, error)) (T, error) {
	v, err := doRequest(ctx, l, r, parse)
	if refusedWith(err, wire.CodeUnknownTopic) && l.catchUp(ctx) == nil {
		return doRequest(ctx, l, r, parse)
	}
	return v, err
}

// catchUp waits until the link's server has everything that was committed before the call, including new topics.
func (l *link) catchUp(ctx context.Context) error {
	_, err := doRequest(ctx, l, l.client.Log().all.readIndexRequest(), wire.Parse[wire.ReadIndexResponse])
	return err
}
