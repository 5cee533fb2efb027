package partition

import (
	"container/list"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/repository"
)

// A reader that alternates between many partitions may return to one only after the cache has evicted its block.
// Downloading that block again for each batch would multiply the traffic. So the cache keeps bookmarks: the frames
// (headers) of the batches that were read or looked up last. A bookmark tells where its batch is in the order of the
// log, and lets the reader download just the next few batches.

const (
	// bookmarkMemory is the approximate size in bytes of a bookmark, the cached header of a tiered batch.
	bookmarkMemory = 256
	// Bookmarks may use 1/bookmarkShare of the cache. A server's smallest cache then holds 16,384 of them, more than
	// the number of partitions that one read can merge.
	bookmarkShare = 4
)

// cachedObject holds the cached batches and batch headers of one tiered object.
type cachedObject struct {
	id        repository.TieredID
	parts     []*part     // the loaded ones with batches
	bytes     int         // downloaded for parts
	bookmarks []*bookmark // in the order of the object
}

// bookmark is the cached header of a tiered batch at which a reader has stopped. It outlives the batch's block in the
// cache, so that the reader can continue with a small download.
type bookmark struct {
	repository.Frame
	object *cachedObject
	at     *list.Element // in Cache.bookmarks
}

// target is a search key within a tiered object. It selects the first batch that ends after both the partition offset
// and the log-wide global offset. A zero field does not restrict the search.
type target struct{ offset, global uint64 }

// isBefore reports whether t lies before the given end offsets of a batch or a block.
func (t target) isBefore(end, globalEnd uint64) bool { return t.offset < end && t.global < globalEnd }

// object returns the entry for an object, and creates it if necessary. The caller holds c.mu.
func (c *Cache) object(id repository.TieredID) *cachedObject {
	if c.objects[id] == nil {
		c.objects[id] = &cachedObject{id: id}
	}
	return c.objects[id]
}

// dropIfEmpty removes the entry of an object without parts and bookmarks. The caller holds c.mu.
func (c *Cache) dropIfEmpty(o *cachedObject) {
	if len(o.parts) == 0 && len(o.bookmarks) == 0 {
		delete(c.objects, o.id)
	}
}

// search returns the index of the first bookmark whose batch ends after t.
func (o *cachedObject) search(t target) int {
	return sort.Search(len(o.bookmarks), func(i int) bool {
		return t.isBefore(o.bookmarks[i].End(), o.bookmarks[i].GlobalEnd())
	})
}

// setBookmark caches the header of batch i of p, if p contains it, so that a reader can continue there after p is
// evicted.
func (c *Cache) setBookmark(p *part, i int) {
	if i >= p.Frames() {
		return
	}
	f := p.Frame(i)
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.object(p.key.object)
	n := o.search(target{offset: f.Offset})
	if n < len(o.bookmarks) && o.bookmarks[n].Position == f.Position {
		c.bookmarks.MoveToFront(o.bookmarks[n].at)
		return
	}
	b := &bookmark{Frame: f, object: o}
	b.at = c.bookmarks.PushFront(b)
	o.bookmarks = slices.Insert(o.bookmarks, n, b)
	if c.bookmarks.Len()*bookmarkMemory > c.o.Bytes/bookmarkShare {
		c.evictBookmark()
	}
	if c.lru.Len() > 1 { // a single block may exceed the cache
		c.evictFor(0)
	}
}

// evictBookmark removes the least recently used bookmark. The caller holds c.mu.
func (c *Cache) evictBookmark() {
	old := c.bookmarks.Remove(c.bookmarks.Back()).(*bookmark)
	o := old.object
	n := slices.Index(o.bookmarks, old)
	o.bookmarks = slices.Delete(o.bookmarks, n, n+1)
	if len(o.bookmarks) < cap(o.bookmarks)/4 { // bookmarkMemory does not account for so much unused capacity
		o.bookmarks = slices.Clone(o.bookmarks)
	}
	c.dropIfEmpty(o)
}

// bookmarkAt returns the header of the batch that t selects in a tiered object, if that header is cached.
func (c *Cache) bookmarkAt(object *catalog.Object, t target) (f repository.Frame, found bool) {
	if c == nil {
		return f, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.objects[object.TieredID]
	if o == nil {
		return f, false
	}
	n := o.search(t)
	if n == len(o.bookmarks) || t.isBefore(o.bookmarks[n].PreviousEnd, o.bookmarks[n].PreviousGlobalEnd) {
		return f, false
	}
	c.bookmarks.MoveToFront(o.bookmarks[n].at)
	return o.bookmarks[n].Frame, true
}

// bookmarkAfter returns the cached header, if any, of the batch that follows the one whose last offset is last.
func (c *Cache) bookmarkAfter(object *catalog.Object, last uint64) (f repository.Frame, found bool) {
	f, found = c.bookmarkAt(object, target{offset: last + 1})
	return f, found && f.PreviousEnd == last+1
}

// loadedPart returns a cached part of a tiered object that contains the batch selected by t. If there is none, it
// returns nil and the number of the object's bytes that are cached.
func (c *Cache) loadedPart(object *catalog.Object, t target) (p *part, cachedBytes int) {
	if c == nil {
		return nil, 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.objects[object.TieredID]
	if o == nil {
		return nil, 0
	}
	for _, p := range slices.Backward(o.parts) {
		if p.has(t) {
			return c.touch(p.key), 0
		}
	}
	return nil, o.bytes
}

// has reports whether p contains the batch that t selects. p must be downloaded, and must not be an index.
func (p *part) has(t target) bool {
	first, last := p.Frame(0), p.Frame(len(p.Batches)-1)
	return !t.isBefore(first.PreviousEnd, first.PreviousGlobalEnd) && t.isBefore(last.End(), last.GlobalEnd())
}

// search returns the index in p.Batches of the batch that t selects, which p must contain.
func (p *part) search(t target) int {
	return sort.Search(len(p.Batches), func(i int) bool {
		f := p.Frame(i)
		return t.isBefore(f.End(), f.GlobalEnd())
	})
}
