// Package bundler collects the batches of direct topics in bundles, and uploads those to the bucket. It also limits the
// memory of the batches that are waiting for an upload. docs/internals/direct-topics.md has the design.
//
// The simulator runs this package, so only Options.Scheduler may start a task, sleep, or tell the time.
package bundler

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/scheduler"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// A bundle is due for its upload Delay after its first batch, but no sooner than Period after the topic's previous
	// one. So Period bounds the cost of a steady stream, and a producer that waits for each response waits less.
	Delay  = 150 * time.Millisecond
	Period = 250 * time.Millisecond
	// FullBytes is the size at which a bundle is due at once, and takes no more batches. Its last batch can take it
	// beyond this size.
	FullBytes = 8 << 20
	// Hurry makes at most hurriedBundles due in each hurryInterval, because each upload costs money.
	hurriedBundles = 4
	hurryInterval  = 100 * time.Millisecond
)

// Options configure a [Bundler]. All fields are required.
type Options struct {
	// NewID returns a unique id for a bundle of a topic, in the current generation.
	NewID func(topic uint32) batch.BundleID
	// Upload writes a bundle to the bucket. Up to Limits.Plan.Uploads calls run at a time.
	Upload func(ctx context.Context, id batch.BundleID, batches [][]byte) error
	// Limits has the memory for batches, and the contexts that end with the server.
	Limits    *limit.Limits
	Scheduler scheduler.Scheduler
}

// Bundler has at most one open bundle for each topic. Its methods may be called concurrently.
type Bundler struct {
	opts  Options
	tasks sync.WaitGroup

	mu   sync.Mutex
	open map[uint32]*bundle // by topic
	// A task runs for each of these two lists while it is not empty. Their bundles may have become due in another way.
	timed   []*bundle // wait for their time, oldest first
	hurried []*bundle // the first ones are due already, and stay until the end of their hurryInterval
	due     dueBundles
	recent  recentlyDue
	uploads int           // number of attempts in progress
	hedges  hedgeBudget   // limits second attempts
	freed   chan struct{} // is closed and replaced when memory is released
	stats   Stats
}

// Stats counts the uploads since the bundler was created.
type Stats struct {
	Bundles, Bytes uint64 // of the uploads that have succeeded
	Failures       uint64
	// Slow counts the uploads that have taken longer than SlowAfter, and Repeats those that got a second attempt.
	Slow, Repeats uint64
}

// New returns a bundler. The caller must call Wait.
func New(o Options) *Bundler {
	return &Bundler{opts: o, open: map[uint32]*bundle{}, freed: make(chan struct{})}
}

// Wait waits for all uploads, which are cancelled when Limits.Aborted ends. No call of Add may follow.
func (b *Bundler) Wait() { b.tasks.Wait() }

// Stats returns the current counts.
func (b *Bundler) Stats() Stats {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stats
}

// Batch is a valid batch for a partition of a direct topic.
type Batch struct {
	Topic, Partition uint32 // a topic is identified by the number of its first partition
	Body             []byte // from the attributes on
	Checksum         uint32 // of Body
}

// Request is the batches of one call of [Bundler.Add], on their way to the bucket.
type Request struct {
	done     chan struct{}
	memory   Memory
	deadline time.Time

	// The bundler's mutex guards these until done is closed.
	batches []Batch // the upload replaces each body with its stub
	pending int     // number of batches whose upload has no result yet
	err     error
	endedAt time.Time

	// The mutex always guards these.
	held     int  // number of batches that an upload may still read
	hasBegun bool // a bundle with one of the batches has left the queue
}

// Done returns a channel that is closed when the uploads of all batches have ended. That can take much longer than
// Timeout, because a write to a hung directory cannot be cancelled.
func (r *Request) Done() <-chan struct{} { return r.done }

// Err returns the error of an upload, or nil. Done must have been closed.
func (r *Request) Err() error { return r.err }

// EndedAt returns when the last upload has ended. Done must have been closed.
func (r *Request) EndedAt() time.Time { return r.endedAt }

// Stub returns the encoded stub of the batch with this index. Err must have returned nil.
func (r *Request) Stub(index int) []byte { return r.batches[index].Body }

// bundle holds the batches of one topic that will share an object.
type bundle struct {
	topic     uint32
	dueAt     time.Time
	members   []member // nil once the upload has taken them
	bytes     int
	isHurried bool
	isDue     bool
}

// member is a batch in a bundle.
type member struct {
	*Batch
	request *Request
}

// Add copies one or more batches into the open bundles of their topics. It takes ownership of the slice, and releases
// the memory when all uploads have ended. If an upload cannot begin before the deadline, the request fails with
// [context.DeadlineExceeded].
func (b *Bundler) Add(batches []Batch, m Memory, deadline time.Time) *Request {
	r := &Request{
		done: make(chan struct{}), memory: m, deadline: deadline,
		batches: batches, pending: len(batches), held: len(batches),
	}
	for i := range batches {
		batches[i].Body = bytes.Clone(batches[i].Body)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range batches {
		in := &batches[i]
		open := b.openBundle(in.Topic)
		open.members = append(open.members, member{in, r})
		open.bytes += len(in.Body)
		if open.bytes >= FullBytes {
			delete(b.open, in.Topic)
			b.makeDue(open)
		}
	}
	return r
}

// openBundle returns the open bundle of a topic, and begins one if there is none. The caller holds b.mu.
func (b *Bundler) openBundle(topic uint32) *bundle {
	if open := b.open[topic]; open != nil {
		return open
	}
	now := b.opts.Scheduler.Now()
	open := &bundle{topic: topic, dueAt: now.Add(max(Delay, b.recent.at[topic].Add(Period).Sub(now)))}
	b.open[topic] = open
	b.timed = append(b.timed, open)
	if len(b.timed) == 1 {
		b.opts.Scheduler.Go(&b.tasks, b.runTimer)
	}
	return open
}

// runTimer makes each bundle due at its time, or at once if the server is stopping. It takes them in the order of their
// first batches, which delays none beyond Period.
func (b *Bundler) runTimer() {
	for more := true; more; {
		b.mu.Lock()
		first := b.timed[0]
		b.mu.Unlock()
		if wait := first.dueAt.Sub(b.opts.Scheduler.Now()); wait > 0 {
			_ = b.opts.Scheduler.Sleep(b.opts.Limits.Stopping, wait)
		}
		b.mu.Lock()
		b.makeDue(first)
		b.timed[0] = nil
		b.timed = b.timed[1:]
		more = len(b.timed) > 0
		b.mu.Unlock()
	}
}

// Hurry asks that the bundles of a producer's requests not wait for their time, because the producer can send nothing
// more until it has a response. It does nothing if one of the uploads has begun, because that response is on its way.
func (b *Bundler) Hurry(requests []*Request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if slices.ContainsFunc(requests, func(r *Request) bool { return r.hasBegun }) {
		return
	}
	for _, r := range requests {
		for i := range r.batches {
			open := b.open[r.batches[i].Topic]
			if open == nil || open.isHurried {
				continue
			}
			open.isHurried = true
			b.hurried = append(b.hurried, open)
			if len(b.hurried) == 1 {
				b.opts.Scheduler.Go(&b.tasks, b.runHurried)
			}
		}
	}
}

// runHurried makes the hurried bundles due, a few in each hurryInterval.
func (b *Bundler) runHurried() {
	for more := true; more; {
		b.mu.Lock()
		for _, hurried := range b.hurried[:min(len(b.hurried), hurriedBundles)] {
			b.makeDue(hurried)
		}
		b.mu.Unlock()
		_ = b.opts.Scheduler.Sleep(b.opts.Limits.Stopping, hurryInterval)
		b.mu.Lock()
		b.hurried = slices.DeleteFunc(b.hurried, func(hurried *bundle) bool { return hurried.isDue })
		more = len(b.hurried) > 0
		b.mu.Unlock()
	}
}

// makeDue lets a bundle wait for a free slot for its upload. The caller holds b.mu.
func (b *Bundler) makeDue(due *bundle) {
	if due.isDue {
		return
	}
	due.isDue = true
	b.recent.add(due.topic, b.opts.Scheduler.Now())
	b.due.push(due.members[0].request.memory.owner, due)
	b.startUploads()
}

// recentlyDue knows when the last bundle of a topic became due, if that was within the last Period. The zero value is
// empty.
type recentlyDue struct {
	at       map[uint32]time.Time
	prunedAt time.Time
}

func (r *recentlyDue) add(topic uint32, now time.Time) {
	if r.at == nil {
		r.at = map[uint32]time.Time{}
	}
	if now.Sub(r.prunedAt) > Period {
		maps.DeleteFunc(r.at, func(_ uint32, at time.Time) bool { return now.Sub(at) > Period })
		r.prunedAt = now
	}
	r.at[topic] = now
}

// dueBundles has the bundles that wait for an upload. Their owners take turns, so that a user who writes to thousands
// of topics does not hold up the others. The zero value is empty.
type dueBundles struct {
	owners  []string // whose turn is next comes first
	byOwner map[string][]*bundle
}

func (d *dueBundles) push(owner string, due *bundle) {
	if d.byOwner == nil {
		d.byOwner = map[string][]*bundle{}
	}
	if d.byOwner[owner] == nil {
		d.owners = append(d.owners, owner)
	}
	d.byOwner[owner] = append(d.byOwner[owner], due)
}

func (d *dueBundles) empty() bool { return len(d.owners) == 0 }

// pop removes the oldest bundle of the owner whose turn it is. There must be one.
func (d *dueBundles) pop() *bundle {
	owner := d.owners[0]
	d.owners = d.owners[1:]
	waiting := d.byOwner[owner]
	if len(waiting) == 1 {
		delete(d.byOwner, owner)
	} else {
		d.byOwner[owner] = waiting[1:]
		d.owners = append(d.owners, owner)
	}
	return waiting[0]
}
