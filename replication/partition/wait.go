package partition

import (
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
)

const (
	// maxDownloadWait is how long a reader waits for one download. It is shorter than the 30 s after which most clients
	// drop a silent connection, so that they still receive the error. briefDownloadWait replaces it for a reader from
	// [Reader.WithBriefWait].
	maxDownloadWait   = 20 * time.Second
	briefDownloadWait = 2 * time.Second
	// minDownloadWait applies while the bucket is unresponsive or failing, so that a request for many partitions ends
	// soon. The bucket counts as failing for failingPeriod after an error, unless a download succeeds.
	minDownloadWait = 20 * time.Millisecond
	failingPeriod   = 5 * time.Second
)

// ErrSlow is the error of a reader that has stopped waiting for a bucket that seems to work. The download continues. It
// wraps [ErrBucket].
var ErrSlow = fmt.Errorf("%w: it responds slowly: retry", ErrBucket)

var errNoBucket = fmt.Errorf("%w: this node has none: start it with --bucket", ErrBucket)

var errSilent = fmt.Errorf("%w: it has not responded for %v: check the bucket and the network",
	ErrBucket, maxDownloadWait)

// Waiter waits for downloads on behalf of a client.
type Waiter interface {
	// AwaitDownload returns nil when done is closed or the timeout has passed. An error, as for a client that has gone,
	// ends the read.
	AwaitDownload(done <-chan struct{}, timeout time.Duration) error
}

// WithWaiter returns a reader that calls w to wait for downloads.
func (r Reader) WithWaiter(w Waiter) Reader {
	r.waiter = w
	return r
}

// WithBriefWait returns a reader that waits only briefly for a download. It is for a caller that has other records to
// deliver.
func (r Reader) WithBriefWait() Reader {
	r.waitBriefly = true
	return r
}

// WithoutWaiting returns a reader that never waits for the bucket. If tiered records are not cached, it starts their
// download and returns storage.ErrBeyondLimit.
func (r Reader) WithoutWaiting() Reader {
	r.neverWait = true
	return r
}

// getOrDownload returns the first part of a tiered object that req asks for, from the cache or by downloading it.
func (r Reader) getOrDownload(req downloadRequest) (*cacheEntry, error) {
	if r.Cache == nil {
		return nil, errNoBucket
	}
	if r.lookup != nil {
		// Inside Reader.Each, a call that needs a download is postponed instead of blocking.
		return r.lookup.get(r, req)
	}
	for {
		p, ready, err := r.Cache.findOrDownload(req)
		if err != nil {
			return nil, err
		}
		if err := r.await(ready); err != nil {
			return nil, err
		}
		// If p is nil, the wait was only for a free download slot, so try again.
		if p != nil {
			return p, p.err
		}
	}
}

// await waits until ready is closed. It returns an error if the reader's time limit for downloads passes first, or its
// Waiter gives up.
func (r Reader) await(ready <-chan struct{}) error {
	if isClosed(ready) {
		return nil
	}
	if r.neverWait {
		return storage.ErrBeyondLimit
	}
	limit := maxDownloadWait
	if r.waitBriefly {
		limit = briefDownloadWait
	}
	timeout := r.Cache.timeLeft(limit)
	if r.waiter == nil {
		select {
		case <-ready:
		case <-time.After(timeout):
		}
	} else if err := r.waiter.AwaitDownload(ready, timeout); err != nil {
		return err
	}
	if isClosed(ready) {
		return nil
	}
	return r.Cache.timeoutError()
}

// timeoutError explains why a wait for a download has timed out: the bucket is failing, unresponsive, or merely slow.
func (c *Cache) timeoutError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.failing():
		return c.status.Err
	case time.Since(c.silentSince) >= maxDownloadWait:
		return errSilent
	}
	return ErrSlow
}

// failing reports whether the last download has just failed, for a reason that applies to all objects. The caller holds
// c.mu.
func (c *Cache) failing() bool {
	return c.status.Err != nil && !affectsOneObject(c.status.Err) && time.Since(c.failedAt) < failingPeriod
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// timeLeft returns how long a reader should wait for a download: limit, minus the time for which the bucket has already
// been unresponsive. If downloads are failing, or no time is left, it returns minDownloadWait.
func (c *Cache) timeLeft(limit time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.failing() {
		return minDownloadWait
	}
	return max(limit-time.Since(c.silentSince), minDownloadWait)
}

// Each calls fn for each i from 0 to n-1, so that the calls download their tiered records in parallel. It returns the
// first error.
//
// All calls run on the caller's goroutine, in any order. When a call needs a download, its Reader starts the download
// and returns an error. That result is ignored, and the call is repeated when the download has ended. So fn must be
// repeatable, and only its last call for each i counts.
func (r Reader) Each(n int, fn func(r Reader, i int) error) error {
	nested := r.lookup != nil // then the outer Each repeats all calls
	if r.Cache == nil || nested {
		for i := range n {
			if err := fn(r, i); err != nil {
				return err
			}
		}
		return nil
	}
	group := &lookupGroup{}
	var waiting []*lookup
	for next := 0; next < n || len(waiting) > 0; {
		if next < n && len(waiting) < maxRequests {
			// Begin a new call. Through r.lookup, it reports whether it needs a download.
			r.lookup = &lookup{group: group, i: next}
			next++
		} else {
			// Wait for the download of the oldest postponed call, and repeat that call.
			r.lookup, waiting = waiting[0], waiting[1:]
			r.lookup.resume(r)
		}
		err := fn(r, r.lookup.i)
		if r.lookup.postponed {
			waiting = append(waiting, r.lookup)
		} else if err != nil {
			return err
		}
	}
	return nil
}

// lookupGroup is shared by several reads (lookups) whose downloads from tiered storage [Reader.Each] runs in parallel.
type lookupGroup struct {
	memory int   // bytes of the cache that their current downloads take together
	err    error // set if waiting for a download has failed; reads that need a download then fail with it
}

// lookup is the state of one of the reads that [Reader.Each] runs by calling its callback. A call that needs a download
// from tiered storage is postponed, and repeated when the download has ended.
type lookup struct {
	group     *lookupGroup    // shared by all reads of this Each
	i         int             // the callback's argument
	postponed bool            // the current call must be repeated
	ready     <-chan struct{} // closed when repeating is worthwhile; nil: repeat after the other lookups
	part      *cacheEntry     // the last download for which the lookup has waited
	memory    int             // bytes of the cache that it counts in group.memory
	requested []cacheKey      // all downloads for which it has waited
}

// errPostponed aborts a call in [Reader.Each] that needs a download. Each repeats the call later.
var errPostponed = fmt.Errorf("%w: the download has not ended yet", ErrBucket)

// resume waits for the download from tiered storage for which a read was postponed, so that the read can be retried.
// If the wait fails, the other reads of the group no longer wait.
func (l *lookup) resume(r Reader) {
	if l.ready != nil && l.group.err == nil {
		l.group.err = r.await(l.ready)
	}
	l.group.memory -= l.memory
	l.memory = 0
	l.postponed = false
	l.ready = nil
}

// get returns the requested part of a tiered object if it is cached. Otherwise it starts the download, if memory
// allows, and returns errPostponed, so that [Reader.Each] repeats the lookup later.
func (l *lookup) get(r Reader, req downloadRequest) (*cacheEntry, error) {
	key := req.key()
	if p := r.Cache.peek(key); p != nil {
		return p, nil
	}
	switch {
	case l.postponed: // this attempt will be repeated anyway
		return nil, errPostponed
	case l.part != nil && l.part.key == key && isClosed(l.part.done):
		// This lookup's last download has ended, but is not cached: it has failed, or was evicted already.
		return l.part, l.part.err
	case l.group.err != nil:
		return nil, l.group.err
	case slices.Contains(l.requested, key):
		// This lookup has downloaded the part before, and the cache has evicted it. More attempts might never end, so
		// download it with an ordinary, blocking read.
		r.lookup = nil
		return r.getOrDownload(req)
	}
	_, memory := req.memory()
	// Parallel lookups may fill half of the cache together. More downloads could evict parts before they are used.
	if l.group.memory > 0 && l.group.memory+memory > r.Cache.opts.Bytes/2 {
		l.postponed = true
		return nil, errPostponed
	}
	p, ready, err := r.Cache.findOrDownload(req) // starts the download; p is nil if too many are running
	if err != nil {
		return nil, err
	}
	if p != nil {
		l.part = p
		l.memory = memory
		l.requested = append(l.requested, key)
		l.group.memory += memory
	}
	l.postponed = true
	l.ready = ready
	return nil, errPostponed
}
