package partition

import (
	"container/list"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/repository"
)

// A reader that alternates between many partitions may return to one only after the cache has evicted its block.
// Downloading that block again for each batch would multiply the traffic. So the cache keeps bookmarks: the
// headers of the batches that were read or looked up last. A bookmark tells where its batch is in the order of the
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
	parts     []*cacheEntry // the downloaded ranges of batches
	bytes     int           // the total size of parts
	bookmarks []*bookmark   // the cached batch headers, sorted by offset
}

// bookmark is the cached header of a tiered batch at which a reader has stopped. It outlives the batch's block in the
// cache, so that the reader can continue with a small download.
type bookmark struct {
	repository.TieredHeader
	object     *cachedObject
	lruElement *list.Element // in Cache.bookmarks
}

// searchOffsets identifies a record to look for in a tiered object: by its offset in the partition, by its global
// offset across all partitions, or by both. An unused field is 0. A search finds the first batch that ends after both.
type searchOffsets struct{ offset, globalOffset uint64 }

// isBefore reports whether t lies before the given end offsets of a batch or a block.
func (t searchOffsets) isBefore(end, globalEnd uint64) bool {
	return t.offset < end && t.globalOffset < globalEnd
}

// inOrBeforeBatch reports whether the wanted record is in the batch with this header, or before it.
func (t searchOffsets) inOrBeforeBatch(header repository.TieredHeader) bool {
	return t.isBefore(header.End(), header.GlobalEnd())
}

// inEarlierBatch reports whether the wanted record belongs to a batch before the one with this header. Each header
// records where the previous batch ends.
func (t searchOffsets) inEarlierBatch(header repository.TieredHeader) bool {
	return t.isBefore(header.PreviousEndOffset, header.PreviousGlobalEnd)
}

// object returns the entry for an object, and creates it if necessary. The caller holds c.mu.
func (c *Cache) object(id repository.TieredID) *cachedObject {
	if c.objects[id] == nil {
		c.objects[id] = &cachedObject{id: id}
	}
	return c.objects[id]
}

// dropIfEmpty forgets a tiered object if none of its batches or batch headers are cached any more. The caller holds
// c.mu.
func (c *Cache) dropIfEmpty(o *cachedObject) {
	if len(o.parts) == 0 && len(o.bookmarks) == 0 {
		delete(c.objects, o.id)
	}
}

// search returns the index of the first cached batch header (bookmark) whose batch ends after the target offset, or
// len(o.bookmarks) if there is none.
func (o *cachedObject) search(target searchOffsets) int {
	return sort.Search(len(o.bookmarks), func(i int) bool {
		return target.inOrBeforeBatch(o.bookmarks[i].TieredHeader)
	})
}

// setBookmark caches the header of the i-th batch in p, a downloaded range of a tiered object. With this bookmark, a
// reader can continue at that batch after p is evicted. It does nothing if p has no such header.
func (c *Cache) setBookmark(p *cacheEntry, i int) {
	if i >= p.HeaderCount() {
		return
	}
	header := p.Header(i)
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.object(p.key.object)
	n := o.search(searchOffsets{offset: header.Offset})
	if n < len(o.bookmarks) && o.bookmarks[n].BytePos == header.BytePos {
		c.bookmarks.MoveToFront(o.bookmarks[n].lruElement)
		return
	}
	b := &bookmark{TieredHeader: header, object: o}
	b.lruElement = c.bookmarks.PushFront(b)
	o.bookmarks = slices.Insert(o.bookmarks, n, b)
	if c.bookmarks.Len()*bookmarkMemory > c.opts.Bytes/bookmarkShare {
		c.evictBookmark()
	}
	// Evict blocks until the cache is within its limit again. A single block is allowed to exceed the limit.
	if c.lru.Len() > 1 {
		c.evictFor(0)
	}
}

// evictBookmark removes the least recently used bookmark (the cached header of a tiered batch). The caller holds c.mu.
func (c *Cache) evictBookmark() {
	old := c.bookmarks.Remove(c.bookmarks.Back()).(*bookmark)
	o := old.object
	n := slices.Index(o.bookmarks, old)
	o.bookmarks = slices.Delete(o.bookmarks, n, n+1)
	if len(o.bookmarks) < cap(o.bookmarks)/4 { // shrink a mostly empty slice, or the cache would undercount its memory
		o.bookmarks = slices.Clone(o.bookmarks)
	}
	c.dropIfEmpty(o)
}

// bookmarkAt returns the header of the first batch in a tiered object that ends after the target offset, if that header
// is cached as a bookmark. c may be nil.
func (c *Cache) bookmarkAt(
	object *catalog.Object, target searchOffsets,
) (header repository.TieredHeader, found bool) {
	if c == nil {
		return header, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.objects[object.TieredID]
	if o == nil {
		return header, false
	}
	n := o.search(target)
	// Only some batches have bookmarks, so the one found may lie beyond the wanted batch.
	if n == len(o.bookmarks) || target.inEarlierBatch(o.bookmarks[n].TieredHeader) {
		return header, false
	}
	c.bookmarks.MoveToFront(o.bookmarks[n].lruElement)
	return o.bookmarks[n].TieredHeader, true
}

// bookmarkAfter returns the cached header of the tiered batch that follows lastOffset. found is false if that header is
// not cached, or if lastOffset is not the last offset of a batch.
func (c *Cache) bookmarkAfter(object *catalog.Object, lastOffset uint64) (header repository.TieredHeader, found bool) {
	header, found = c.bookmarkAt(object, searchOffsets{offset: lastOffset + 1})
	return header, found && header.PreviousEndOffset == lastOffset+1
}

// loadedPart returns the cached range of a tiered object that contains the first batch ending after the target offset.
// On a cache miss, it returns nil and how many bytes of the object are cached, from which the caller sizes its
// download.
func (c *Cache) loadedPart(object *catalog.Object, target searchOffsets) (p *cacheEntry, cachedBytes int) {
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
		if p.has(target) {
			return c.touch(p.key), 0
		}
	}
	return nil, o.bytes
}

// has reports whether p, a downloaded range of a tiered object, contains the batch at which a read from target begins.
func (p *cacheEntry) has(target searchOffsets) bool {
	first, last := p.Header(0), p.Header(len(p.Batches)-1)
	return !target.inEarlierBatch(first) && target.inOrBeforeBatch(last)
}

// search returns the index of the first batch in p that ends after the target offset. p must contain that batch.
func (p *cacheEntry) search(target searchOffsets) int {
	return sort.Search(len(p.Batches), func(i int) bool { return target.inOrBeforeBatch(p.Header(i)) })
}
