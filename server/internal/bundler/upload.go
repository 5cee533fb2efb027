package bundler

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// SlowAfter is the time after which an upload gets a second attempt.
	SlowAfter = 2 * time.Second
	// Timeout is the time after which an upload is cancelled.
	Timeout = 10 * time.Second
)

// upload is a bundle on its way to the bucket, in one or two attempts.
type upload struct {
	topic   uint32
	members []member
	bodies  [][]byte // of the members
	bytes   int
	ctx     context.Context
	cancel  context.CancelCauseFunc

	// The bundler's mutex guards these.
	attempts int  // in progress
	isSlow   bool // SlowAfter has passed
	finished bool // its requests have the result
}

// startUploads begins the uploads of due bundles while slots are free. The caller holds b.mu.
func (b *Bundler) startUploads() {
	for b.uploads < b.opts.Limits.Plan.Uploads && !b.due.empty() {
		u := b.seal(b.due.pop())
		if len(u.members) == 0 {
			continue
		}
		u.ctx, u.cancel = context.WithCancelCause(b.opts.Limits.Aborted)
		b.startAttempt(u, false)
		b.opts.Scheduler.Go(&b.tasks, func() { b.supervise(u) })
	}
}

// seal closes a bundle, and returns the upload for those of its batches whose requests still wait. It fails the others.
// The caller holds b.mu.
func (b *Bundler) seal(due *bundle) *upload {
	if b.open[due.topic] == due {
		delete(b.open, due.topic)
	}
	u, now := &upload{topic: due.topic}, b.opts.Scheduler.Now()
	// With the batches of each partition next to each other, a replay can download them with one request.
	slices.SortStableFunc(due.members, func(x, y member) int { return cmp.Compare(x.Partition, y.Partition) })
	for _, m := range due.members {
		m.request.hasBegun = true
		if now.After(m.request.deadline) {
			m.Body = nil
			m.request.finishBatch(context.DeadlineExceeded, b.opts.Scheduler.Now())
			b.releaseBatch(m.request)
			continue
		}
		u.members = append(u.members, m)
		u.bodies = append(u.bodies, m.Body)
		u.bytes += len(m.Body)
	}
	due.members = nil
	return u
}

// supervise gives a slow upload a second attempt, and cancels it after Timeout. It returns when the upload has ended.
func (b *Bundler) supervise(u *upload) {
	if b.opts.Scheduler.Sleep(u.ctx, SlowAfter) != nil || u.ctx.Err() != nil {
		return
	}
	b.mu.Lock()
	u.isSlow = true
	b.stats.Slow++
	if !u.finished && b.uploads < b.opts.Limits.Plan.Uploads && b.hedges.spend(u.bytes) {
		b.stats.Repeats++
		b.startAttempt(u, true)
	}
	b.mu.Unlock()
	_ = b.opts.Scheduler.Sleep(u.ctx, Timeout-SlowAfter)
	u.cancel(context.DeadlineExceeded)
}

// startAttempt takes a slot, and uploads a bundle under a new key. The caller holds b.mu.
func (b *Bundler) startAttempt(u *upload, isSecond bool) {
	b.uploads++
	u.attempts++
	b.opts.Scheduler.Go(&b.tasks, func() {
		id := b.opts.NewID(u.topic)
		err := b.opts.Upload(u.ctx, id, u.bodies)
		if err != nil {
			err = cmp.Or(context.Cause(u.ctx), err)
		}
		b.endAttempt(u, id, err, isSecond)
	})
}

// endAttempt frees the slot of an attempt. The upload's result is its first success, or else its last failure.
func (b *Bundler) endAttempt(u *upload, id batch.BundleID, err error, isSecond bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.uploads--
	u.attempts--
	if planted.Bug("failed attempt counts") {
		if u.attempts > 0 {
			err = nil
		}
	}
	if !u.finished && (err == nil || u.attempts == 0) {
		b.finish(u, id, err)
		switch {
		case err == nil && isSecond:
			b.hedges.refund(u.bytes)
		case err == nil && !u.isSlow:
			b.hedges.earn(u.bytes)
		}
	}
	if u.attempts == 0 {
		for _, m := range u.members {
			b.releaseBatch(m.request)
		}
	}
	b.startUploads()
}

// finish passes the result of an upload to its requests, and cancels its other attempt. The caller holds b.mu.
func (b *Bundler) finish(u *upload, id batch.BundleID, err error) {
	u.finished = true
	u.cancel(nil)
	if err != nil {
		b.stats.Failures++
	} else {
		b.stats.Bundles++
		b.stats.Bytes += uint64(u.bytes)
	}
	now := b.opts.Scheduler.Now()
	stub := batch.Stub{Bundle: id, BundleSize: uint32(u.bytes)}
	for _, m := range u.members {
		stub.Position += stub.Length
		stub.Length, stub.Checksum = uint32(len(m.Body)), m.Checksum
		m.Body = stub.AppendTo(make([]byte, 0, batch.StubSize), m.Body)
		m.request.finishBatch(err, now)
	}
}

// finishBatch records the result for one batch, and completes the request if that was its last one.
func (r *Request) finishBatch(err error, now time.Time) {
	r.err = cmp.Or(r.err, err)
	r.pending--
	if r.pending == 0 {
		r.endedAt = now
		close(r.done)
	}
}

// releaseBatch records that no upload needs a batch any more, and releases the memory of its request if that was the
// last one. The caller holds b.mu.
func (b *Bundler) releaseBatch(r *Request) {
	r.held--
	if r.held == 0 {
		b.release(r.memory)
	}
}

const (
	// requestBytes is what an upload counts in a hedgeBudget besides its batches, so that small ones are limited too.
	requestBytes = 64 << 10
	// hedgeBurstBytes is the debt at which a hedgeBudget is used up.
	hedgeBurstBytes = 16 * requestBytes
	// uploadsPerHedge is how many fast uploads pay for one second attempt that was of no use.
	uploadsPerHedge = 10
)

// hedgeBudget limits the second attempts that do not help, because they would double the traffic on a slow link. The
// zero value allows one of any size.
type hedgeBudget struct{ debtBytes int }

// spend reports whether a bundle of this size may get a second attempt, and charges it if so.
func (h *hedgeBudget) spend(bytes int) bool {
	if h.debtBytes >= hedgeBurstBytes {
		return false
	}
	h.debtBytes += bytes + requestBytes
	return true
}

// refund undoes spend, for a second attempt that has overtaken the first.
func (h *hedgeBudget) refund(bytes int) { h.debtBytes = max(h.debtBytes-bytes-requestBytes, 0) }

// earn credits an upload that was fast.
func (h *hedgeBudget) earn(bytes int) {
	h.debtBytes = max(h.debtBytes-(bytes+requestBytes)/uploadsPerHedge, 0)
}
