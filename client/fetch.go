package client

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"math"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// FetchOptions limits a [Partition.Fetch]. The zero value selects the defaults.
type FetchOptions struct {
	// MaxBytes is the maximum size of the returned batches; 0 means 1 MiB. The first batch is returned even if it is
	// larger.
	MaxBytes int
	// MinBytes is the number of bytes that the server waits for before it responds; 0 means 1.
	MinBytes int
	// Wait is how long the server waits for MinBytes; 0 means not at all. The server limits it to 60 s, the client to
	// half of Options.StallTimeout.
	Wait time.Duration

	inOrder bool // return the batches of different partitions in the order in which they were appended
}

const defaultFetchBytes = 1 << 20

// Fetched is the result of a [Partition.Fetch].
type Fetched struct {
	Offset uint64 // the requested offset
	First  uint64 // the log start offset of the partition
	End    uint64 // the end offset of the partition
	// Batches has Kafka record batches as the server sent them, and is empty if there are no records up to End. The
	// first batch may start before Offset. Records that compaction has removed are missing.
	Batches []byte

	wholeLog bool // all partitions were fetched, so each batch is preceded by a wire.BatchPosition
}

// Next returns the offset after the fetched records, or End if there are none. Fetch from there to continue.
func (f *Fetched) Next() uint64 {
	if len(f.Batches) == 0 {
		return max(f.Offset, f.End)
	}
	next := f.Offset
	for rest := f.Batches; len(rest) > 0; {
		var b fetchedBatch
		var err error
		if b, rest, err = parseFetchedBatch(rest, f.wholeLog); err != nil {
			break // Records reports it
		}
		next = b.end
	}
	return next
}

// Records returns the records from Offset on. It verifies all checksums, and the order of the records. After an error
// there are no further records. The error wraps [ErrCorrupt].
// Unless they were compressed, the records are slices of Batches.
func (f *Fetched) Records() iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		cur := newCursor(f)
		var rec Record
		for {
			ok, err := cur.next(&rec)
			if err != nil {
				yield(Record{}, err)
				return
			}
			if !ok || !yield(rec, nil) {
				return
			}
		}
	}
}

// Fetch returns records from an offset on, up to [FetchOptions.MaxBytes]. It returns whole batches, as the server
// stores them. With [FetchOptions.Wait], it uses its own connection, so that it delays no other request. If the
// client's server is a lagging follower, the client may fetch from the leader, as described for [Partition.Read].
//
// All errors are [*OpError]s. If the offset is beyond the end of the partition, or before its first record, the cause
// is a *wire.Error of code [wire.CodeInvalidOffset]. [Topic.Usage] returns the first offsets.
func (p *Partition) Fetch(ctx context.Context, offset uint64, o FetchOptions) (*Fetched, error) {
	f, err := p.fetchHere(ctx, offset, o)
	if err != nil && p.serverMayLag(err, offset) {
		o.Wait = 0 // do not delay appends; the leader has records to return
		f, err = doRequest(ctx, p.client.leaderLink, p.fetchRequest(offset, o), parseFetched(offset))
	}
	if err == nil {
		p.observeEnd(f.End)
	}
	return f, err
}

// fetchHere fetches from the server that the client reads from, without falling back to the leader. A fetch that may
// wait for records uses a dedicated connection.
func (p *Partition) fetchHere(ctx context.Context, offset uint64, o FetchOptions) (*Fetched, error) {
	r := p.fetchRequest(offset, o)
	if o.Wait <= 0 {
		return doWithCatchUp(ctx, p.client.readLink, r, parseFetched(offset))
	}
	l := p.client.borrowLink()
	f, err := doWithCatchUp(ctx, l, r, parseFetched(offset))
	p.client.returnLink(l, err)
	return f, err
}

func (p *Partition) fetchRequest(offset uint64, o FetchOptions) *request {
	s := errorContext{op: OpFetch, partition: p, offset: offset}
	return p.client.fetchRequest(s, o, []wire.FetchPartition{{Partition: p.number, Offset: offset}})
}

// fetchRequest builds a request to fetch from the given partitions, applying the defaults and limits of FetchOptions.
func (c *Client) fetchRequest(s errorContext, o FetchOptions, partitions []wire.FetchPartition) *request {
	// The server must respond before the connection counts as stalled.
	wait := max(0, min(o.Wait, c.opts.StallTimeout/2, math.MaxUint32*time.Millisecond))
	m := wire.FetchRequest{
		MaxBytes:   clampUint32(cmp.Or(o.MaxBytes, defaultFetchBytes)),
		MinBytes:   clampUint32(cmp.Or(o.MinBytes, 1)),
		WaitMillis: uint32(wait.Milliseconds()),
		InOrder:    o.inOrder,
		Partitions: partitions,
	}
	return newRequest(s, m, wire.TypeFetchResponse)
}

func clampUint32(n int) uint32 { return uint32(max(0, min(n, math.MaxUint32))) }

// parseFetched returns a parser of the response to a fetch of one partition from offset.
func parseFetched(offset uint64) func([]byte) (*Fetched, error) {
	return func(payload []byte) (*Fetched, error) {
		m, err := wire.Parse[wire.FetchResponse](payload)
		if err != nil {
			return nil, err
		}
		p := &m.Partitions[0]
		if p.Error != nil {
			return nil, p.Error
		}
		p.Data = bytes.Clone(p.Data)
		return newFetched(offset, p), nil
	}
}

// newFetched converts one partition of the response to a fetch from offset. The result shares p.Data.
func newFetched(offset uint64, p *wire.FetchedPartition) *Fetched {
	return &Fetched{Offset: offset, First: p.First, End: p.End, Batches: p.Data, wholeLog: p.Partition == wire.WholeLog}
}
