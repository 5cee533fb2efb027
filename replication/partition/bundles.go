package partition

import (
	"crypto/rand"
	"encoding/binary"
	"slices"
	"time"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// This file has the part of the [Cache] that holds the batches of direct topics.

const (
	// recentAge is the age up to which a bundle is downloaded whole, because consumers at the tail will soon want its
	// other partitions. Such bundles have half of the cache for themselves, for at most recentLifetime.
	recentAge      = 10 * time.Second
	recentLifetime = 3 * recentAge
	// maxRangeBytes limits a request for adjacent batches, so that several requests run in parallel.
	maxRangeBytes = 1 << 20
)

// NewBundleName returns a unique name for a bundle that is being written now. It consists of the time in 48 bits, from
// which readers tell whether it is recent, and 80 random bits.
func NewBundleName() (name [16]byte) {
	binary.BigEndian.PutUint64(name[:], uint64(time.Now().UnixMilli())<<16)
	_, _ = rand.Read(name[6:]) // never fails
	return name
}

// ageOf returns how long ago a bundle was written. A wrong clock affects only the speed of reads.
func ageOf(id batch.BundleID) time.Duration {
	return time.Since(time.UnixMilli(int64(binary.BigEndian.Uint64(id.Name[:]) >> 16))).Abs()
}

// requestFor returns the download that has a stub's batch: the whole bundle, or only the batch.
func (c *Cache) requestFor(s batch.Stub) downloadRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.requestForLocked(s)
}

func (c *Cache) requestForLocked(s batch.Stub) downloadRequest {
	whole := downloadRequest{firstBlock: wholeBundle, stubs: []batch.Stub{s}}
	alone := downloadRequest{firstBlock: bundledBatch, stubs: whole.stubs}
	c.forgetIfLongLost(alone.key())
	switch {
	case c.parts[whole.key()] != nil:
		return whole
	case c.parts[alone.key()] != nil:
		return alone
	case c.opts.Serial || ageOf(s.Bundle) > recentAge || int(s.BundleSize) > c.opts.Bytes/4:
		return alone
	case c.evictedBundles.ids[s.Bundle]:
		// More is written than the cache can keep. Downloading the bundle again for each partition would multiply that.
		return alone
	}
	return whole
}

// prefetchBatches starts the downloads for the first stubs among the batches, up to the given number of bytes. Batches
// that are adjacent in their bundle share a request.
func (c *Cache) prefetchBatches(batches []storage.PartitionBatch, bytes int) {
	// Parse the stubs before taking the lock, because reading them may have to wait for the disk.
	var stubs []batch.Stub
	for i := 0; i < len(batches) && bytes > 0; i++ {
		if s, err := batch.ParseStub(batches[i].Body); err == nil {
			stubs = append(stubs, s)
			bytes -= int(s.Length)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(stubs) > 0 && !c.opts.Serial && c.ctx.Err() == nil {
		r := c.requestForLocked(stubs[0])
		if c.parts[r.key()] != nil {
			stubs = stubs[1:]
			continue
		}
		if r.firstBlock == bundledBatch {
			r.stubs = stubs[:c.adjacent(stubs)]
		}
		// Batches that nobody has read yet may fill only a part of the cache, or they would evict each other.
		_, memory := r.memory()
		tooMuchUnread := r.firstBlock == bundledBatch && c.unreadBytes+memory > c.opts.Bytes/3
		if tooMuchUnread || !c.startPrefetch(r) {
			return
		}
		for i := range r.stubs {
			p := c.parts[r.keyOf(i)]
			p.unread = r.firstBlock == bundledBatch
			if p.unread {
				c.unreadBytes += p.memory
			}
		}
		stubs = stubs[len(r.stubs):]
	}
}

// adjacent returns how many of the first stubs one request can download: at least one. The caller holds c.mu.
func (c *Cache) adjacent(stubs []batch.Stub) int {
	all := downloadRequest{firstBlock: bundledBatch, stubs: stubs}
	for n := 1; n < len(stubs); n++ {
		previous, s := stubs[n-1], stubs[n]
		follows := s.Bundle == previous.Bundle && s.Position == previous.Position+previous.Length
		if !follows || s.Position+s.Length-stubs[0].Position > maxRangeBytes || c.parts[all.keyOf(n)] != nil {
			return n
		}
	}
	return len(stubs)
}

// markRead records that a part is no longer waiting for its first reader. The caller holds c.mu.
func (c *Cache) markRead(p *cacheEntry) {
	if p.unread {
		p.unread = false
		c.unreadBytes -= p.memory
	}
}

// downloadBatches performs a request for batches of a bundle, or for a whole one, and returns the parts that have
// failed.
func (c *Cache) downloadBatches(r downloadRequest, parts []*cacheEntry) ([]*cacheEntry, error) {
	deliver := func(data []byte) {
		parts[0].data = data
		c.markDownloaded(parts[0], len(data))
		parts = parts[1:]
	}
	if r.firstBlock == bundledBatch {
		for len(parts) > 0 {
			err := repository.ReadBatches(c.ctx, c.opts.Bucket, r.stubs[len(r.stubs)-len(parts):], deliver)
			skipped := c.skipLost(parts, err)
			if err != nil && skipped == 0 {
				c.noteFailure(r.stubs[len(r.stubs)-len(parts)], err)
				return parts, err
			}
			parts = parts[skipped:]
		}
		return nil, nil
	}
	data, err := repository.ReadBundle(c.ctx, c.opts.Bucket, r.stubs[0])
	if err == nil {
		deliver(data)
	}
	c.noteFailure(r.stubs[0], err)
	return parts, err
}

// AddBundle puts a bundle that this node has just uploaded into the cache, for its own consumers. It copies the
// batches.
func (c *Cache) AddBundle(id batch.BundleID, batches [][]byte) {
	key := cacheKey{bundle: id, block: wholeBundle}
	p := &cacheEntry{key: key, data: slices.Concat(batches...), done: make(chan struct{})}
	p.memory = cacheEntryMemory + len(p.data)
	close(p.done)
	c.mu.Lock()
	defer c.mu.Unlock()
	if p.memory > c.opts.Bytes/4 || c.parts[p.key] != nil {
		return
	}
	c.evictFor(p.memory)
	c.parts[p.key] = p
	c.usedBytes += p.memory
	c.addRecent(p)
}

// addRecent adds a whole bundle to the recent ones. The caller holds c.mu.
func (c *Cache) addRecent(p *cacheEntry) {
	p.lruElement = c.recent.PushFront(p)
	c.recentBytes += p.memory
	c.evictRecent()
}

// evictRecent evicts the oldest whole bundles while they are too old, or take more than their share. The caller holds
// c.mu.
func (c *Cache) evictRecent() {
	for c.recent.Len() > 0 {
		oldest := c.recent.Back().Value.(*cacheEntry)
		if c.recentBytes <= c.opts.Bytes/2 && ageOf(oldest.key.bundle) < recentLifetime {
			return
		}
		c.recent.Remove(oldest.lruElement)
		delete(c.parts, oldest.key)
		c.usedBytes -= oldest.memory
		c.recentBytes -= oldest.memory
		c.evictedBundles.add(oldest.key.bundle)
	}
}

// evictedBundles remembers the bundles that were evicted while they were recent. The zero value is empty.
type evictedBundles struct {
	ids   map[batch.BundleID]bool
	order []batch.BundleID // of their eviction, which is about that of their age
}

// add remembers a bundle, and forgets those that are no longer recent.
func (e *evictedBundles) add(id batch.BundleID) {
	if e.ids == nil {
		e.ids = map[batch.BundleID]bool{}
	}
	e.ids[id] = true
	e.order = append(e.order, id)
	for len(e.order) > 0 && ageOf(e.order[0]) > recentAge {
		delete(e.ids, e.order[0])
		e.order = e.order[1:]
	}
}
