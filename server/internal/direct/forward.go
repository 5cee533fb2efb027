package direct

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/slow"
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

// forwardQueue finishes the requests of the queue in order, until it is empty.
func (w *Writer) forwardQueue() {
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
			mayRepeat := w.service.broker.Catalog.Level() >= catalog.SafeDefaultsLevel
			group = queue[:countCombinable(queue, mayRepeat)]
			w.service.reportUploads(group)
			w.service.forwardStubs(group)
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
			w.service.bundler.Release(r.memory)
			r.Done()
		}
		if failure != nil && !more {
			w.hangUp()
		}
	}
}

// awaitUpload waits until a request's batches are in the bucket, and reports whether they are. Otherwise it fails them.
func (w *Writer) awaitUpload(r *request) bool {
	if r.upload == nil || r.isUploaded() { // the bucket is not to blame if the deadline has passed in the queue
		return r.upload != nil
	}
	ctx, cancel := context.WithDeadline(w.service.broker.Limits.Aborted, r.timing.deadline)
	defer cancel()
	failure := errBucketSlow
	select {
	case <-r.upload.Done():
		err := r.upload.Err()
		if err == nil {
			return true
		}
		if !errors.Is(err, context.DeadlineExceeded) {
			failure = w.service.bucketError(err)
		}
	case <-ctx.Done():
	}
	w.service.broker.Outages.NoteFailure(failure)
	r.fail(failure)
	return false
}

// isUploaded reports whether all batches of a request are in the bucket by now.
func (r *request) isUploaded() bool {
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
func (r *request) conditions(index int) stubConditions {
	stub, _ := batch.ParseStub(r.upload.Stub(index)) // the bundler has encoded it
	return stubConditions{r.settings[index], stub.Bundle.Generation}
}

// countCombinable returns how many requests at the front of a queue can share a forward: at least one. librdkafka sends
// a request for each partition every few milliseconds, and cannot wait for as many commits. With mayRepeat, a partition
// may occur again under the same conditions, so that the leader cannot refuse its first batch and accept the second.
func countCombinable(queue []*request, mayRepeat bool) int {
	partitions, stubs := map[uint32]stubConditions{}, 0
	for i, r := range queue {
		stubs += len(r.valid)
		sameSender := r.sender == queue[0].sender && r.producer == queue[0].producer
		if i > 0 && (!sameSender || stubs > maxForwardedStubs || !r.isUploaded()) {
			return i
		}
		for j, b := range r.valid {
			conditions := r.conditions(j)
			if earlier, repeated := partitions[b.To.Number()]; repeated && (!mayRepeat || earlier != conditions) {
				return i
			}
			partitions[b.To.Number()] = conditions
		}
	}
	return len(queue)
}

// retriedError returns an error if a batch has failed that its producer will send again, or nil. It gives this error to
// the later batches that the leader has refused for their sequence numbers, which is only a consequence.
func retriedError(requests []*request) (failure error) {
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

// reportUploads tells the timers of uploaded requests since when they have been waiting for the commit of their stubs.
func (s *Service) reportUploads(requests []*request) {
	next := slow.Leader
	if s.node.Term() != 0 {
		next = slow.Commit
	}
	for _, r := range requests {
		r.timing.uploaded(r.upload.EndedAt(), next)
	}
}

// forwardStubs asks the leader to append the stubs of uploaded requests, and stores the results in their batches.
func (s *Service) forwardStubs(requests []*request) {
	var batches []*broker.Batch
	var stubs []forwardedStub
	for _, r := range requests {
		for i, in := range r.valid {
			batches = append(batches, in)
			stubs = append(stubs, forwardedStub{
				Partition: in.To.Number(), Settings: r.settings[i], Stub: r.upload.Stub(i),
			})
		}
	}
	// The client cannot authenticate again while it has requests in flight, so the first one speaks for all.
	first := requests[0]
	for part := range slices.Chunk(stubs, maxForwardedStubs) {
		results, err := s.askLeader(first, part)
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
func (s *Service) askLeader(r *request, stubs []forwardedStub) (results []stubResult, err error) {
	ctx, cancel := context.WithDeadline(s.broker.Limits.Aborted, r.timing.deadline)
	defer cancel()
	weight := int64(max(len(stubs), minStubsPerForward))
	if s.stubsAtLeader.Acquire(ctx, weight) != nil {
		s.broker.Outages.NoteFailure(broker.ErrLeaderSlow)
		return nil, broker.ErrLeaderSlow
	}
	defer s.stubsAtLeader.Release(weight)
	a := stubAppend{Process: s.process, Sender: r.sender, TimeLeft: time.Until(r.timing.deadline), Stubs: stubs}
	if err := s.broker.ForwardAppend(r.from, a, &results); err != nil {
		return nil, err
	}
	if len(results) != len(a.Stubs) {
		return nil, errcode.New(errcode.IO, "the leader returned %d results for %d stubs", len(results), len(a.Stubs))
	}
	return results, nil
}

// bucketError converts a failure of a direct write's bucket to the error for the producer, and logs the details that
// the producer may not see.
func (s *Service) bucketError(err error) *errcode.Error {
	if now := time.Now().Unix(); s.bucket.loggedAt.Swap(now) != now {
		s.broker.Logger.Warn("cannot write to a direct topic", "err", err)
	}
	if s.broker.Users.AuthRequired() { // the bucket's own error reveals its location
		return errcode.New(errcode.BucketUnavailable,
			"the bucket cannot take the batch, so nothing was appended; the server's log has the reason")
	}
	return errcode.New(errcode.BucketUnavailable, "the bucket cannot take the batch, so nothing was appended: %w", err)
}
