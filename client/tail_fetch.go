package client

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// This file fetches the records of a Tail.

// pendingFetch is a fetch that waits for its response.
type pendingFetch struct {
	conn     *conn
	since    time.Time
	response <-chan result[wire.FetchResponse]
}

// refill waits for the next fetch response, sending the request and retrying as needed. On failure, it sets t.err or
// t.ctxErr and returns false.
func (t *Tail) refill(ctx context.Context) bool {
	if t.opts.Waiting != nil {
		if t.err = t.opts.Waiting(); t.err != nil {
			return false
		}
	}
	// Close also ends the waits for a connection and for a retry.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.ctx, cancel)()
	for {
		if t.pending == nil {
			conn, err := t.link.get(ctx)
			if err != nil {
				t.fail(ctx, newOpError(t.subject(), t.link.address(), nil, err))
				return false
			}
			if err := t.request(ctx, conn); err != nil {
				if t.err != nil || !t.prepareRetry(ctx, conn, t.position(0), err) {
					return false
				}
				continue
			}
		}
		select {
		case a := <-t.pending.response:
			fetch := t.pending
			t.pending = nil
			if a.err == nil {
				ok := t.handleFetch(ctx, fetch, a.value.Partitions)
				// If the response had a retriable error and no records, fetch again. Returning to Next would do that
				// too, but would call TailOptions.Waiting a second time.
				if retry := ok && len(t.fetched) == 0 && t.lastErr != nil; !retry {
					return ok
				}
			} else if !t.prepareRetry(ctx, fetch.conn, t.position(0), a.err) {
				return false
			}
		case <-ctx.Done():
			t.fail(ctx, withLastError(ctx.Err(), t.lastErr))
			return false
		}
	}
}

// position returns the read position of the i-th partition of a fetch request. The order of the partitions rotates
// between requests, so that the first ones cannot starve the others.
func (t *Tail) position(i int) *position { return &t.positions[(t.rotation+i)%len(t.positions)] }

// subject describes the last request for error messages. If it concerns several partitions, it names the first one.
func (t *Tail) subject() subject { return t.position(0).subject() }

func (p *position) subject() subject {
	return subject{op: OpFetch, partition: p.partition, offset: p.from}
}

// request sends a fetch for all unfinished partitions on c and stores it in t.pending, without waiting for the result.
func (t *Tail) request(ctx context.Context, c *conn) error {
	if err := t.checkCluster(ctx, c); err != nil {
		return err
	}
	if t.opts.To == nil {
		t.addNewPartitions()
		if t.err != nil {
			return t.err
		}
	}
	partitions := make([]wire.FetchPartition, 0, len(t.positions))
	for i := range t.positions {
		if p := t.position(i); p.from < p.to {
			partitions = append(partitions, wire.FetchPartition{Partition: p.partition.number, Offset: p.from})
		}
	}
	o := FetchOptions{inOrder: t.inOrder, MaxBytes: t.opts.MaxBytes, MinBytes: t.opts.MinBytes, Wait: t.opts.Wait}
	response, err := send(ctx, c, t.client.fetchRequest(t.subject(), o, partitions), parseFetches)
	if err != nil {
		return err
	}
	t.pending = &pendingFetch{c, time.Now(), response}
	return nil
}

// checkCluster verifies, once per connection, that the node's cluster id matches [TailOptions.Cluster]. On a mismatch,
// it sets t.err to end the tail.
func (t *Tail) checkCluster(ctx context.Context, c *conn) error {
	if t.opts.Cluster == "" || c == t.checked {
		return nil
	}
	st, err := roundTrip(ctx, c, statusRequest(), parseStatus)
	if err != nil {
		return err
	}
	hasID := st.Cluster != nil && st.Cluster.ID != "" // a node that is waiting to join has none
	if hasID && st.Cluster.ID != t.opts.Cluster {
		t.err = newOpError(t.subject(), c.address, nil, ErrOtherCluster)
	}
	t.checked = c
	return t.err
}

// addNewPartitions starts reading any partitions that have been added to the tail's topics.
func (t *Tail) addNewPartitions() {
	for _, topic := range t.topics {
		// New partitions are at the end of the list, so go backwards until a known one.
		for _, p := range slices.Backward(topic.current(tailRefresh)) {
			if _, known := t.indexes[p.number]; known {
				break
			}
			t.add(position{partition: p, to: math.MaxUint64, atStart: true})
		}
	}
}

// parseFetches parses a copy of the response to a fetch.
func parseFetches(payload []byte) (wire.FetchResponse, error) {
	return wire.Parse[wire.FetchResponse](bytes.Clone(payload))
}

// minWait keeps a Tail from polling in a busy loop: if an empty fetch response arrives sooner than this, the server did
// not wait for records, and the tail backs off.
const minWait = 5 * time.Millisecond

// handleFetch queues the records of a fetch response for Next, and sends the next fetch. On failure, it sets t.err or
// t.ctxErr and returns false.
func (t *Tail) handleFetch(ctx context.Context, fetch *pendingFetch, response []wire.FetchedPartition) bool {
	// next becomes the index of the partition after the last one in this response. The next fetch lists it first.
	next, empty := t.rotation, true
	for i := range response {
		f := &response[i]
		at, requested := t.indexes[f.Partition]
		if !requested {
			err := fmt.Errorf("%w: records of a partition that was not requested", ErrProtocol)
			t.err = newOpError(t.subject(), fetch.conn.address, nil, err)
			return false
		}
		p := &t.positions[at]
		next = at + 1
		if f.Error != nil {
			if f.Error.Code != wire.CodeInvalidOffset || f.First <= p.from {
				return t.prepareRetry(ctx, fetch.conn, p, newOpError(p.subject(), fetch.conn.address, nil, f.Error))
			}
			// The offset is below the log start offset, f.First, so continue there.
			if !p.atStart && t.opts.Skipped != nil { // the tail should have read these records, but they were removed
				t.opts.Skipped(p.partition, p.from, min(f.First, p.to))
			}
			p.from, empty = f.First, false
			continue
		}
		got := newFetched(p.from, f)
		t.fetched = append(t.fetched, fetchedPartition{p.partition, p.to, got})
		// atStart means "begin at the oldest record, whatever its offset is". It applies until the first records
		// arrive.
		p.from, p.atStart = got.Next(), p.atStart && len(f.Data) == 0
		p.partition.observeEnd(f.End)
		empty = empty && len(f.Data) == 0
	}
	t.backoff, t.lastErr, t.caughtUp = backoff{}, nil, false
	t.rotation = next % len(t.positions) // so that the first partitions cannot starve the others
	if empty && time.Since(fetch.since) < minWait {
		// The server did not wait for records. Back off, to avoid a busy loop.
		if t.emptySince.IsZero() {
			t.emptySince = time.Now()
		}
		if err := t.client.pause(ctx, t.emptySince); err != nil {
			t.fail(ctx, err)
			return false
		}
	} else {
		t.emptySince = time.Time{}
	}
	if c := t.link.current(); c != nil && !t.ended() {
		// This does not wait, because no other request is in flight. After an error, the next refill retries.
		_ = t.request(context.Background(), c)
	}
	return true
}

// prepareRetry handles a failed fetch at p by switching servers and backing off as appropriate. If the fetch should not
// be retried, it sets t.err or t.ctxErr and returns false.
func (t *Tail) prepareRetry(ctx context.Context, c *conn, p *position, err error) bool {
	if refusedWith(err, wire.CodeUnknownTopic) && !t.caughtUp {
		// A lagging follower may not know the topic yet.
		t.caughtUp = t.link.catchUp(ctx) == nil
		if t.caughtUp {
			return true
		}
	}
	// Retry a temporary error. For a while, also retry an offset that a lagging follower may not have yet.
	if ctx.Err() != nil || !t.client.worthRetrying(err) && !t.waitForLag(p, err) {
		t.fail(ctx, err)
		return false
	}
	t.lastErr = cause(err)
	if stop := t.backoff.wait(ctx, t.client, t.link.switchServer(c, err)); stop != nil {
		t.fail(ctx, newOpError(p.subject(), c.address, nil, withLastError(stop, t.lastErr)))
		return false
	}
	return true
}

// maxLag is how long a tail waits for a lagging follower.
const maxLag = 3 * time.Second

// waitForLag reports whether to retry a fetch whose offset may have been rejected only because the server is a lagging
// follower. Such retries continue for up to maxLag.
func (t *Tail) waitForLag(p *position, err error) bool {
	return p.partition.mayLag(err, p.from) && (t.backoff.since.IsZero() || time.Since(t.backoff.since) < maxLag)
}
