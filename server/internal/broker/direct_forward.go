package broker

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// This file passes the stubs of a connection's requests to the leader, once their batches are in the bucket.

const (
	// maxForwardedStubs limits the stubs that one forward carries, so that it and its response fit into a frame.
	maxForwardedStubs = 1024
	// maxStubsAtLeader limits the stubs in all of a node's forwards, each of which counts at least minStubsPerForward.
	// If the leader is slow, they would otherwise take its memory, and all its slots for forwarded requests.
	maxStubsAtLeader   = 4 * maxForwardedStubs
	minStubsPerForward = 16
)

// retriedKinds lists the errors after which producers send a batch again.
var retriedKinds = []errcode.Kind{
	errcode.IO, errcode.QuorumFailed, errcode.Timeout, errcode.NotLeader, errcode.NotEnoughReplicas,
	errcode.Overloaded, errcode.DiskFull, errcode.BucketUnavailable,
}

// IsRetried reports whether a batch has failed with an error after which its producer sends it again.
func (b *Batch) IsRetried() bool {
	return b.Err != nil && slices.Contains(retriedKinds, errcode.Of(b.Err).Kind)
}

// forwardQueue finishes the requests of the queue in order, until it is empty.
func (w *DirectWriter) forwardQueue() {
	for more := true; more; {
		w.mu.Lock()
		queue, failure := w.queue, w.failure
		w.mu.Unlock()
		group := queue[:1]
		if failure != nil {
			group[0].fail(failure)
		} else if w.awaitUpload(group[0]) {
			w.mu.Lock()
			queue = w.queue // it may have grown during the wait
			w.mu.Unlock()
			// A leader of an earlier release refuses a second stub for a partition.
			mayRepeat := w.broker.catalog.Level() >= catalog.SafeDefaultsLevel
			group = queue[:countCombinable(queue, mayRepeat)]
			w.broker.forwardStubs(group)
		}
		failure = cmp.Or(failure, retriedError(group))

		w.mu.Lock()
		w.failure = failure
		w.queue = w.queue[len(group):]
		more = len(w.queue) > 0
		if !more {
			w.queue = nil
		}
		w.mu.Unlock()
		for _, r := range group {
			w.broker.bundler.Release(r.memory)
			r.Done()
		}
		if failure != nil && !more {
			w.hangUp()
		}
	}
}

// awaitUpload waits until a request's batches are in the bucket, and reports whether they are. Otherwise it fails them.
func (w *DirectWriter) awaitUpload(r *directAppend) bool {
	if r.upload == nil || r.isUploaded() { // the bucket is not to blame if the deadline has passed in the queue
		return r.upload != nil
	}
	ctx, cancel := context.WithDeadline(w.broker.Limits.Aborted, r.deadline)
	defer cancel()
	failure := errBucketSlow
	select {
	case <-r.upload.Done():
		err := r.upload.Err()
		if err == nil {
			return true
		}
		if !errors.Is(err, context.DeadlineExceeded) {
			failure = w.broker.bucketError(err)
		}
	case <-ctx.Done():
	}
	w.broker.noteFailure(failure)
	r.fail(failure)
	return false
}

// isUploaded reports whether all batches of a request are in the bucket by now.
func (r *directAppend) isUploaded() bool {
	if r.upload == nil {
		return false
	}
	select {
	case <-r.upload.Done():
		return r.upload.Err() == nil
	default:
		return false
	}
}

// stubConditions is what decides whether the leader refuses one stub of a partition but not the next.
type stubConditions struct {
	settings   uint32
	generation uint64
}

// conditions returns the conditions of the valid batch with this index, which must be in the bucket.
func (r *directAppend) conditions(index int) stubConditions {
	stub, _ := batch.ParseStub(r.upload.Stub(index)) // the bundler has encoded it
	return stubConditions{r.settings[index], stub.Bundle.Generation}
}

// countCombinable returns how many requests at the front of a queue can share a forward: at least one. librdkafka sends
// a request for each partition every few milliseconds, and cannot wait for as many commits. With mayRepeat, a partition
// may occur again under the same conditions, so that the leader cannot refuse its first batch and accept the second.
func countCombinable(queue []*directAppend, mayRepeat bool) int {
	partitions, stubs := map[uint32]stubConditions{}, 0
	for i, r := range queue {
		stubs += len(r.valid)
		sameSender := r.sender == queue[0].sender && r.producer == queue[0].producer
		if i > 0 && (!sameSender || stubs > maxForwardedStubs || !r.isUploaded()) {
			return i
		}
		for j, b := range r.valid {
			conditions := r.conditions(j)
			if earlier, repeated := partitions[b.To.number]; repeated && (!mayRepeat || earlier != conditions) {
				return i
			}
			partitions[b.To.number] = conditions
		}
	}
	return len(queue)
}

// retriedError returns an error if a batch has failed that its producer will send again, or nil. It gives this error to
// the later batches that the leader has refused for their sequence numbers, which is only a consequence.
func retriedError(requests []*directAppend) (failure error) {
	for _, r := range requests {
		for i := range r.Batches {
			switch b := &r.Batches[i]; {
			case failure != nil && errors.Is(b.Err, errcode.SequenceGap):
				b.Err = failure
			case failure == nil && b.IsRetried():
				failure = errcode.New(errcode.NotLeader,
					"an earlier request of this connection has failed, so nothing was appended: %v", b.Err)
			}
		}
	}
	return failure
}

// forwardStubs asks the leader to append the stubs of uploaded requests, and stores the results in their batches.
func (b *Broker) forwardStubs(requests []*directAppend) {
	var batches []*Batch
	var stubs []forwardedStub
	for _, r := range requests {
		for i, in := range r.valid {
			batches = append(batches, in)
			stubs = append(stubs, forwardedStub{Partition: in.To.number, Settings: r.settings[i], Stub: r.upload.Stub(i)})
		}
	}
	// The client cannot authenticate again while it has requests in flight, so the first one speaks for all.
	first := requests[0]
	for part := range slices.Chunk(stubs, maxForwardedStubs) {
		results, err := b.askLeader(first, part)
		for i, in := range batches[:len(part)] {
			switch {
			case err != nil:
				in.Err = err
			case results[i].Err != nil:
				in.Err = results[i].Err
			default:
				in.First, in.Duplicate = results[i].First, results[i].Duplicate
			}
		}
		batches = batches[len(part):]
	}
}

// askLeader runs appendStubs on the leader, which may be this node, for the client of a request. It does not take one
// of the user's slots for forwarded requests, because a connection has only one such request at a time.
func (b *Broker) askLeader(r *directAppend, stubs []forwardedStub) (results []stubResult, err error) {
	ctx, cancel := context.WithDeadline(b.Limits.Aborted, r.deadline)
	defer cancel()
	weight := int64(max(len(stubs), minStubsPerForward))
	if b.stubsAtLeader.Acquire(ctx, weight) != nil {
		b.noteFailure(errLeaderSlow)
		return nil, errLeaderSlow
	}
	defer b.stubsAtLeader.Release(weight)
	a := stubAppend{Process: b.process, Sender: r.sender, TimeLeft: time.Until(r.deadline), Stubs: stubs}
	request, err := r.from.encode(a)
	if err != nil {
		return nil, b.Error(err)
	}
	var response []byte
	if b.Node.Term() != 0 || b.Cluster.Alone() {
		response = b.ServeForwarded(request)
	} else if response, err = b.Cluster.Forward(b.Limits.Aborted, b.Cluster.Leader(), request); err != nil {
		b.noteFailure(errcode.Of(err))
		return nil, err
	}
	if err := decodeResult(response, &results); err != nil {
		return nil, b.Error(err)
	}
	if len(results) != len(a.Stubs) {
		return nil, errcode.New(errcode.IO, "the leader returned %d results for %d stubs", len(results), len(a.Stubs))
	}
	return results, nil
}

// bucketError converts a failure of a direct write's bucket to the error for the producer, and logs the details that
// the producer may not see.
func (b *Broker) bucketError(err error) *errcode.Error {
	if now := time.Now().Unix(); b.refusals.bucketLoggedAt.Swap(now) != now {
		b.Logger.Warn("cannot write to a direct topic", "err", err)
	}
	if b.Users.AuthRequired() { // the bucket's own error reveals its location
		return errcode.New(errcode.BucketUnavailable,
			"the bucket cannot take the batch, so nothing was appended; the server's log has the reason")
	}
	return errcode.New(errcode.BucketUnavailable, "the bucket cannot take the batch, so nothing was appended: %w", err)
}
