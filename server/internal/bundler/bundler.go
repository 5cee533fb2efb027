// Package bundler collects the batches of direct topics in bundles, and uploads those to the bucket. It also limits the
// memory of the batches that are waiting for an upload. docs/internals/direct-topics.md has the design.
package bundler

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// Delay is how long a bundle stays open for further batches after its first one.
	Delay = 250 * time.Millisecond
	// FullBytes is the size at which a bundle is closed at once. Its last batch can take it beyond this size.
	FullBytes = 8 << 20
	// Timeout is the time after which an upload is cancelled.
	Timeout = 10 * time.Second
)

// Options configure a [Bundler]. All fields are required.
type Options struct {
	// NewID returns a unique id for a bundle of a topic, in the current generation.
	NewID func(topic uint32) batch.BundleID
	// Upload writes a bundle to the bucket. Calls are concurrent.
	Upload func(ctx context.Context, id batch.BundleID, batches [][]byte) error
	// Limits has the memory for batches, and the contexts that end with the server.
	Limits *limit.Limits
}

// Bundler has at most one open bundle for each topic. Its methods may be called concurrently.
type Bundler struct {
	opts    Options
	uploads sync.WaitGroup

	mu    sync.Mutex
	open  map[uint32]*bundle // by topic
	freed chan struct{}      // is closed and replaced when memory is released
	stats Stats
}

// Stats counts the uploads since the bundler was created.
type Stats struct {
	Bundles, Bytes uint64 // of the uploads that have succeeded
	Failures       uint64
}

// New returns a bundler. The caller must call Wait.
func New(o Options) *Bundler {
	return &Bundler{opts: o, open: map[uint32]*bundle{}, freed: make(chan struct{})}
}

// Wait waits for all uploads, which are cancelled when Limits.Aborted ends. No call of Add may follow.
func (b *Bundler) Wait() { b.uploads.Wait() }

// Stats returns the current counts.
func (b *Bundler) Stats() Stats {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stats
}

// Memory is a reservation for the batches of one request. The zero value reserves nothing.
type Memory struct {
	owner string
	bytes int64
}

// Reserve reserves memory for n bytes of batches from the share of a user or client address. If none is free, it waits
// until ctx ends, and then returns its error. The result must be passed to Add or to Release.
func (b *Bundler) Reserve(ctx context.Context, owner string, n int) (Memory, error) {
	limits := b.opts.Limits
	// A request that is larger than any share would otherwise wait forever.
	m := Memory{owner, min(int64(n), limits.Plan.Direct/2)}
	for {
		b.mu.Lock()
		freed := b.freed
		b.mu.Unlock()
		if limits.Direct.Take(m.owner, m.bytes) {
			return m, nil
		}
		select {
		case <-freed:
		case <-ctx.Done():
			return Memory{}, ctx.Err()
		}
	}
}

// Release gives back memory that was not passed to Add.
func (b *Bundler) Release(m Memory) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.release(m)
}

// release gives back memory, and wakes the callers of Reserve. The caller holds b.mu.
func (b *Bundler) release(m Memory) {
	b.opts.Limits.Direct.Add(m.owner, -m.bytes)
	close(b.freed)
	b.freed = make(chan struct{})
}

// Batch is a valid batch for a partition of a direct topic.
type Batch struct {
	Topic, Partition uint32 // a topic is identified by the number of its first partition
	Body             []byte // from the attributes on
	Checksum         uint32 // of Body
}

// Request is the batches of one call of [Bundler.Add], on their way to the bucket.
type Request struct {
	done   chan struct{}
	memory Memory

	// The bundler's mutex guards these until done is closed.
	batches []Batch // the upload replaces each body with its stub
	pending int     // number of batches whose upload has not ended
	err     error
}

// Done returns a channel that is closed when the uploads of all batches have ended. That can take much longer than
// Timeout, because a write to a hung directory cannot be cancelled.
func (r *Request) Done() <-chan struct{} { return r.done }

// Stubs returns the encoded stub of each batch, or the error of an upload. Done must have been closed.
func (r *Request) Stubs() (stubs [][]byte, err error) {
	if r.err != nil {
		return nil, r.err
	}
	for _, b := range r.batches {
		stubs = append(stubs, b.Body)
	}
	return stubs, nil
}

// bundle is a bundle that is open, or is being uploaded.
type bundle struct {
	topic   uint32
	members []member
	bytes   int
	full    chan struct{}
}

// member is a batch in a bundle.
type member struct {
	*Batch
	request *Request
}

// Add copies one or more batches into the open bundles of their topics. It takes ownership of the slice, and releases
// the memory when all uploads have ended.
func (b *Bundler) Add(batches []Batch, m Memory) *Request {
	r := &Request{done: make(chan struct{}), memory: m, batches: batches, pending: len(batches)}
	for i := range batches {
		batches[i].Body = bytes.Clone(batches[i].Body)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range batches {
		in := &batches[i]
		open := b.open[in.Topic]
		if open == nil {
			open = &bundle{topic: in.Topic, full: make(chan struct{})}
			b.open[in.Topic] = open
			due := time.After(Delay)
			b.uploads.Go(func() { b.uploadWhenClosed(open, due) })
		}
		open.members = append(open.members, member{in, r})
		open.bytes += len(in.Body)
		if open.bytes >= FullBytes {
			delete(b.open, in.Topic)
			close(open.full)
		}
	}
	return r
}

// uploadWhenClosed waits until a bundle is full or due, uploads it, and passes the result to its requests.
func (b *Bundler) uploadWhenClosed(u *bundle, due <-chan time.Time) {
	select {
	case <-u.full:
	case <-due:
	case <-b.opts.Limits.Stopping.Done():
	}
	b.mu.Lock()
	if b.open[u.topic] == u {
		delete(b.open, u.topic)
	}
	b.mu.Unlock()

	// With the batches of each partition next to each other, a replay can download them with one request.
	slices.SortStableFunc(u.members, func(x, y member) int { return cmp.Compare(x.Partition, y.Partition) })
	bodies := make([][]byte, len(u.members))
	for i, m := range u.members {
		bodies[i] = m.Body
	}
	ctx, cancel := context.WithTimeout(b.opts.Limits.Aborted, Timeout)
	defer cancel()
	id := b.opts.NewID(u.topic)
	b.finish(u, id, b.opts.Upload(ctx, id, bodies))
}

// finish records the result of a bundle's upload, and completes the requests that have waited only for this bundle.
func (b *Bundler) finish(u *bundle, id batch.BundleID, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err != nil {
		b.stats.Failures++
	} else {
		b.stats.Bundles++
		b.stats.Bytes += uint64(u.bytes)
	}
	stub := batch.Stub{Bundle: id, BundleSize: uint32(u.bytes)}
	for _, m := range u.members {
		stub.Position += stub.Length
		stub.Length, stub.Checksum = uint32(len(m.Body)), m.Checksum
		m.Body = stub.AppendTo(make([]byte, 0, batch.StubSize), m.Body)
		r := m.request
		r.err = cmp.Or(r.err, err)
		r.pending--
		if r.pending == 0 {
			b.release(r.memory)
			close(r.done)
		}
	}
}
