package partition

import (
	"container/list"
	"slices"
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/repository"
)

// A reader of many partitions returns to each of them only after the cache has evicted its block. Downloading that block again for
// each batch would multiply the traffic. So the cache keeps bookmarks: the frames of the batches that were read or looked up last.
// A bookmark says where its batch is in the order of the log, and lets the reader download just the next few batches.

const (
	// bookmarkMemory is the approximate memory of a bookmark in bytes. Bookmarks take at most one part in bookmarkShare of the cache,
	// so the smallest cache of a server holds 16,384, which is more than an ordered read has partitions.
	bookmarkMemory = 256
	bookmarkShare  = 4
)

// cachedObject is what the cache has of the batches of one object.
type cachedObject struct {
	id        repository.TieredID
	parts     []*part     // the loaded ones with batches
	bytes     int         // downloaded for parts
	bookmarks []*bookmark // in the order of the object
}

type bookmark struct {
	repository.Frame
	object *cachedObject
	at     *list.Element // in Cache.bookmarks
}

// target selects the first batch that ends after both an offset and a global offset.
type target struct{ offset, global uint64 }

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

// search returns the position in o.bookmarks of the target, or of the first bookmark after it.
func (o *cachedObject) search(t target) int {
	return sort.Search(len(o.bookmarks), func(i int) bool { return t.isBefore(o.bookmarks[i].End(), o.bookmarks[i].GlobalEnd()) })
}

// remember sets a bookmark at frame i of a part, if the part has that frame.
func (c *Cache) remember(p *part, i int) {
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
	if c.order.Len() > 1 { // a single block may exceed the cache
		c.makeRoom(0)
	}
}

// evictBookmark removes the least recently used bookmark. The caller holds c.mu.
func (c *Cache) evictBookmark() {
	old := c.bookmarks.Remove(c.bookmarks.Back()).(*bookmark)
	o := old.object
	n := slices.Index(o.bookmarks, old)
	o.bookmarks = slices.Delete(o.bookmarks, n, n+1)
	if len(o.bookmarks) < cap(o.bookmarks)/4 { // bookmarkMemory does not cover an array that was long once
		o.bookmarks = slices.Clone(o.bookmarks)
	}
	c.dropIfEmpty(o)
}

// bookmarkAt returns the frame of the target, if that has a bookmark.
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

// bookmarkAfter returns the frame that follows the batch whose last offset is given, if that frame has a bookmark.
func (c *Cache) bookmarkAfter(object *catalog.Object, last uint64) (f repository.Frame, found bool) {
	f, found = c.bookmarkAt(object, target{offset: last + 1})
	return f, found && f.PreviousEnd == last+1
}

// loadedPart returns a loaded part with the target. Otherwise it returns nil, and how many bytes of the object the cache has.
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

// has reports whether a loaded part with batches has the target.
func (p *part) has(t target) bool {
	first, last := p.Frame(0), p.Frame(len(p.Batches)-1)
	return !t.isBefore(first.PreviousEnd, first.PreviousGlobalEnd) && t.isBefore(last.End(), last.GlobalEnd())
}

// search returns the position of the target among the batches of a part that has it.
func (p *part) search(t target) int {
	return sort.Search(len(p.Batches), func(i int) bool {
		f := p.Frame(i)
		return t.isBefore(f.End(), f.GlobalEnd())
	})
}
