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
	sentAt   time.Time
	response <-chan result[wire.FetchResponse]
}

// awaitFetch waits for the next fetch response, sending the request and retrying as needed. On failure, it records the
// error for Tail.Err and returns false.
func (t *Tail) awaitFetch(ctx context.Context) bool {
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
		if !t.ensureFetchSent(ctx) {
			return false
		}
		select {
		case response := <-t.pending.response:
			fetch := t.pending
			t.pending = nil
			if response.err != nil {
				if !t.prepareRetry(ctx, fetch.conn, t.requestedPosition(0), response.err) {
					return false
				}
				continue
			}
			if !t.handleFetch(ctx, fetch, response.value.Partitions) {
				return false
			}
			onlyRetriableError := len(t.fetched) == 0 && t.retries.lastErr != nil
			if !onlyRetriableError {
				return true
			}
			// Retry here rather than in the caller, so that TailOptions.Waiting is not called twice.
		case <-ctx.Done():
			t.fail(ctx, withLastError(ctx.Err(), t.retries.lastErr))
			return false
		}
	}
}

// ensureFetchSent sends a fetch unless one is in flight, connecting and retrying as needed. On failure, it records the
// error for Tail.Err and returns false.
func (t *Tail) ensureFetchSent(ctx context.Context) bool {
	for t.pending == nil {
		conn, err := t.link.get(ctx)
		if err != nil {
			t.fail(ctx, newOpError(t.errorContext(), t.link.address(), nil, err))
			return false
		}
		if err := t.sendFetch(ctx, conn); err != nil {
			fatal := t.err != nil
			if fatal || !t.prepareRetry(ctx, conn, t.requestedPosition(0), err) {
				return false
			}
		}
	}
	return true
}

// requestedPosition returns the read position of the i-th partition of a fetch request. The order of the partitions
// rotates between requests, so that the first ones cannot starve the others.
func (t *Tail) requestedPosition(i int) *position {
	return &t.positions[(t.rotation+i)%len(t.positions)]
}

// errorContext describes the last request for error messages. If it concerns several partitions, it names the first
// one.
func (t *Tail) errorContext() errorContext { return t.requestedPosition(0).errorContext() }

func (p *position) errorContext() errorContext {
	return errorContext{op: OpFetch, partition: p.partition, offset: p.fetchOffset}
}

// sendFetch sends a fetch for all unfinished partitions on c and stores it in t.pending, without waiting for the
// result.
func (t *Tail) sendFetch(ctx context.Context, c *conn) error {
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
		if p := t.requestedPosition(i); p.fetchOffset < p.stopOffset {
			partitions = append(partitions, wire.FetchPartition{Partition: p.partition.number, Offset: p.fetchOffset})
		}
	}
	o := FetchOptions{inOrder: t.inOrder, MaxBytes: t.opts.MaxBytes, MinBytes: t.opts.MinBytes, Wait: t.opts.Wait}
	response, err := send(ctx, c, t.client.fetchRequest(t.errorContext(), o, partitions), parseFetches)
	if err != nil {
		return err
	}
	t.pending = &pendingFetch{c, time.Now(), response}
	return nil
}

// checkCluster verifies, once per connection, that the node's cluster id matches [TailOptions.Cluster]. On a mismatch,
// it sets t.err to end the tail.
func (t *Tail) checkCluster(ctx context.Context, c *conn) error {
	if t.opts.Cluster == "" || c == t.checkedConn {
		return nil
	}
	st, err := roundTrip(ctx, c, statusRequest(), parseStatus)
	if err != nil {
		return err
	}
	hasID := st.Cluster != nil && st.Cluster.ID != "" // a node that is waiting to join has none
	if hasID && st.Cluster.ID != t.opts.Cluster {
		t.err = newOpError(t.errorContext(), c.address, nil, ErrOtherCluster)
	}
	t.checkedConn = c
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
			t.add(position{partition: p, stopOffset: math.MaxUint64, fromEarliest: true})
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

// handleFetch queues the records of a fetch response for Next, and sends the next fetch. On failure, it records the
// error for Tail.Err and returns false.
func (t *Tail) handleFetch(ctx context.Context, fetch *pendingFetch, response []wire.FetchedPartition) bool {
	// The next fetch begins after the last partition in this response, so that no partition starves.
	nextRotation := t.rotation
	progressed := false
	for i := range response {
		fetched := &response[i]
		index, requested := t.indexes[fetched.Partition]
		if !requested {
			err := fmt.Errorf("%w: records of a partition that was not requested", ErrProtocol)
			t.err = newOpError(t.errorContext(), fetch.conn.address, nil, err)
			return false
		}
		p := &t.positions[index]
		nextRotation = index + 1
		switch logStart := fetched.First; {
		case fetched.Error == nil:
			t.queueRecords(p, fetched)
			progressed = progressed || len(fetched.Data) > 0
		case fetched.Error.Code == wire.CodeInvalidOffset && p.fetchOffset < logStart:
			t.skipToLogStart(p, logStart)
			progressed = true
		default:
			err := newOpError(p.errorContext(), fetch.conn.address, nil, fetched.Error)
			return t.prepareRetry(ctx, fetch.conn, p, err)
		}
	}
	t.retries = fetchRetries{}
	t.rotation = nextRotation % len(t.positions)
	if err := t.avoidBusyLoop(ctx, fetch, progressed); err != nil {
		t.fail(ctx, err)
		return false
	}
	if c := t.link.current(); c != nil && !t.ended() {
		// This does not block, because no other request is in flight. After an error, Next sends the fetch again.
		_ = t.sendFetch(context.Background(), c)
	}
	return true
}

// queueRecords keeps one partition's fetched records for Next, and advances the partition's fetch offset past them.
func (t *Tail) queueRecords(p *position, fetched *wire.FetchedPartition) {
	records := newFetched(p.fetchOffset, fetched)
	t.fetched = append(t.fetched, fetchedPartition{p.partition, p.stopOffset, records})
	p.fetchOffset = records.Next()
	if len(fetched.Data) > 0 {
		p.fromEarliest = false // the earliest record has been found
	}
	p.partition.observeEnd(fetched.End)
}

// skipToLogStart continues at a partition's log start offset, because the records before it have been removed. It
// reports the skipped offsets to the application, unless that only asked to start at the earliest record.
func (t *Tail) skipToLogStart(p *position, logStart uint64) {
	if !p.fromEarliest && t.opts.Skipped != nil {
		t.opts.Skipped(p.partition, p.fetchOffset, min(logStart, p.stopOffset))
	}
	p.fetchOffset = logStart
}

// avoidBusyLoop backs off if the server has returned an empty fetch response at once, instead of waiting for records.
func (t *Tail) avoidBusyLoop(ctx context.Context, fetch *pendingFetch, progressed bool) error {
	if progressed || time.Since(fetch.sentAt) >= minWait {
		t.emptySince = time.Time{}
		return nil
	}
	if t.emptySince.IsZero() {
		t.emptySince = time.Now()
	}
	return t.client.sleepBeforeRetry(ctx, t.emptySince)
}

// prepareRetry handles a failed fetch at p by switching servers and backing off as appropriate. If the fetch should not
// be retried, it records the error for Tail.Err and returns false.
func (t *Tail) prepareRetry(ctx context.Context, c *conn, p *position, err error) bool {
	if refusedWith(err, wire.CodeUnknownTopic) && !t.retries.caughtUp {
		// A lagging follower may not know the topic yet.
		if t.link.catchUp(ctx) == nil {
			t.retries.caughtUp = true
			return true
		}
	}
	retriable := ctx.Err() == nil && (t.client.worthRetrying(err) || t.shouldWaitForLag(p, err))
	if !retriable {
		t.fail(ctx, err)
		return false
	}
	t.retries.lastErr = cause(err)
	retryNow := t.link.switchServer(c, err)
	if interrupted := t.retries.backoff.wait(ctx, t.client, retryNow); interrupted != nil {
		t.fail(ctx, newOpError(p.errorContext(), c.address, nil, withLastError(interrupted, t.retries.lastErr)))
		return false
	}
	return true
}

// maxLag is how long a tail waits for a lagging follower.
const maxLag = 3 * time.Second

// shouldWaitForLag reports whether to retry a fetch whose offset may have been rejected only because the server is a
// lagging follower. Such retries continue for up to maxLag.
func (t *Tail) shouldWaitForLag(p *position, err error) bool {
	firstFailure := t.retries.backoff.firstFailure
	return p.partition.serverMayLag(err, p.fetchOffset) && (firstFailure.IsZero() || time.Since(firstFailure) < maxLag)
}
