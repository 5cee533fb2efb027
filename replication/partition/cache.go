package partition

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// errorPause delays the error of a download, because clients repeat their request at once.
	errorPause = 200 * time.Millisecond
	// errorMemory is how long the status has the error of the last download.
	errorMemory = 5 * time.Minute

	// maxRequests bounds the requests in flight. Reading ahead uses at most maxRequestsAhead of them.
	maxRequests      = 64
	maxRequestsAhead = 24
	// A stream reads at least minAhead bytes ahead, in about requestsAhead requests. It ends after streamMemory without a read.
	minAhead      = 1 << 20
	requestsAhead = 16
	streamMemory  = 10 * time.Second

	// Approximate memory, in bytes, for a part, and for each of its blocks or batches.
	partMemory = 512
	rowMemory  = 64
)

// ErrBucket is wrapped by the error of a read of tiered records. A later read may succeed.
var ErrBucket = errors.New("cannot read the records in the bucket")

// CacheOptions configure a [Cache]. Bucket, Bytes and Logger are required.
type CacheOptions struct {
	Bucket bucket.Bucket
	// Bytes bounds the memory. Only a single block can exceed it.
	Bytes int
	// Serial makes each reader download its own blocks, and nothing else. It is for simulations.
	Serial bool
	Logger *slog.Logger
}

// Cache downloads the indexes and blocks of tiered objects, and evicts the least recently used. It may be used concurrently.
type Cache struct {
	o         CacheOptions
	ctx       context.Context
	cancel    context.CancelFunc
	downloads sync.WaitGroup

	mu          sync.Mutex
	parts       map[partKey]*part
	order       list.List // of the loaded parts; the first one was used last
	used        int       // memory of all parts
	loading     int       // memory of the parts that are not loaded
	requests    int
	freed       chan struct{}      // closed when a request ends
	streams     map[partKey]stream // by the block that they read next
	silentSince time.Time          // since when requests have been in flight without a success
	objects     map[repository.TieredID]*cachedObject
	bookmarks   list.List // the first one was used last
	failed      time.Time // when status.Err was set
	status      CacheStatus
}

// CacheStatus describes the downloads since the start.
type CacheStatus struct {
	Bytes    int64
	Failures uint64
	// Err is the error of the last download, unless that has succeeded, or was more than five minutes ago.
	Err error
}

// partKey identifies a block of an object, its index, or a window.
type partKey struct {
	object repository.TieredID
	block  int
	wanted int // see window.wanted
}

// indexBlock and windowBlock stand for the index and for a window, in place of the number of a block.
const (
	indexBlock  = -1
	windowBlock = -2
)

// part is a block, an index or a window. The fields after done do not change once it is closed.
type part struct {
	key    partKey
	memory int
	at     *list.Element // in Cache.order; nil until it is loaded

	done  chan struct{}
	index []repository.Block
	repository.Extent
	err error
}

// stream is a reader that goes from block to block.
type stream struct {
	bytes int // that it has read
	last  time.Time
}

// request asks for the blocks of an object from position first on. Without blocks, first is indexBlock or windowBlock.
type request struct {
	object *catalog.Object
	first  int
	blocks []repository.Block
	window window
}

func (r *request) key() partKey { return partKey{r.object.TieredID, r.first, r.window.wanted} }

// memory returns the memory of each part.
func (r *request) memory() (each []int, all int) {
	if r.first == indexBlock {
		all = partMemory + int(r.object.Blocks)*rowMemory
		return []int{all}, all
	}
	if r.first == windowBlock {
		all = partMemory + (r.window.before+r.window.after)*3/2 // the rows of the shortest batches take half as much as their bytes
		return []int{all}, all
	}
	for _, k := range r.blocks {
		n := partMemory + k.Bytes + k.Batches*rowMemory
		each, all = append(each, n), all+n
	}
	return each, all
}

// NewCache returns an empty cache. The caller must close it.
func NewCache(o CacheOptions) *Cache {
	c := &Cache{o: o, parts: map[partKey]*part{}, freed: make(chan struct{}), streams: map[partKey]stream{}}
	c.objects = map[repository.TieredID]*cachedObject{}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Close ends the downloads. Later ones fail.
func (c *Cache) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.downloads.Wait()
}

// Status returns the present status.
func (c *Cache) Status() CacheStatus {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.failed) > errorMemory {
		c.status.Err = nil
	}
	return c.status
}

// peek returns a part if it is loaded, and otherwise nil.
func (c *Cache) peek(key partKey) *part {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p := c.touch(key); p != nil && p.at != nil {
		return p
	}
	return nil
}

// find returns a part, and begins its download if necessary. The part is nil if there is no room for that before ready is closed.
func (c *Cache) find(r request) (p *part, ready <-chan struct{}, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p = c.touch(r.key()); p != nil {
		return p, p.done, nil
	}
	if c.ctx.Err() != nil {
		return nil, nil, storage.ErrClosed
	}
	if _, memory := r.memory(); c.requests > 0 && (c.requests >= maxRequests || c.loading+memory > c.o.Bytes) {
		return nil, c.freed, nil
	}
	p = c.begin(r)
	return p, p.done, nil
}

// ofOneObject reports whether the error of a download says nothing about other objects.
func ofOneObject(err error) bool {
	return errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrChanged)
}

// touch returns a part, or nil, and counts that as its use. The caller holds c.mu.
func (c *Cache) touch(key partKey) *part {
	p := c.parts[key]
	if p != nil && p.at != nil {
		c.order.MoveToFront(p.at)
	}
	return p
}

// makeRoom evicts parts until this many further bytes fit. The caller holds c.mu.
func (c *Cache) makeRoom(bytes int) {
	for c.used+c.bookmarks.Len()*bookmarkMemory+bytes > c.o.Bytes && c.order.Len() > 0 {
		old := c.order.Remove(c.order.Back()).(*part)
		delete(c.parts, old.key)
		c.used -= old.memory
		if old.key.block != indexBlock {
			o := c.objects[old.key.object]
			o.parts = slices.DeleteFunc(o.parts, func(p *part) bool { return p == old })
			o.bytes -= old.Bytes()
			c.dropIfEmpty(o)
		}
	}
}

// begin makes room for the parts of a request, starts it, and returns its first part. The caller holds c.mu.
func (c *Cache) begin(r request) *part {
	each, all := r.memory()
	c.makeRoom(all)
	if c.requests == 0 {
		c.silentSince = time.Now()
	}
	parts := make([]*part, len(each))
	for i, memory := range each {
		parts[i] = &part{key: partKey{r.object.TieredID, r.first + i, r.window.wanted}, memory: memory, done: make(chan struct{})}
		c.parts[parts[i].key] = parts[i]
	}
	c.used, c.loading, c.requests = c.used+all, c.loading+all, c.requests+1
	if c.o.Serial {
		c.mu.Unlock()
		defer c.mu.Lock()
		c.download(r, parts)
	} else {
		c.downloads.Go(func() { c.download(r, parts) })
	}
	return parts[0]
}

// download loads the parts of a request.
func (c *Cache) download(r request, parts []*part) {
	var err error
	switch r.first {
	case indexBlock:
		if parts[0].index, err = r.object.ReadIndex(c.ctx, c.o.Bucket); err == nil {
			c.loaded(parts[0], int(r.object.IndexBytes()))
			parts = nil
		}
	case windowBlock:
		if parts[0].Extent, err = r.object.ReadAround(c.ctx, c.o.Bucket, r.window.frame, r.window.before, r.window.after); err == nil {
			c.loaded(parts[0], parts[0].Bytes())
			parts = nil
		}
	default:
		err = r.object.ReadBlocks(c.ctx, c.o.Bucket, r.blocks, func(e repository.Extent) {
			parts[0].Extent = e
			c.loaded(parts[0], e.Bytes())
			parts = parts[1:]
		})
	}
	if err != nil {
		err = fmt.Errorf("%w: %w", ErrBucket, err)
	}
	if err != nil && !c.o.Serial {
		select {
		case <-time.After(errorPause):
		case <-c.ctx.Done():
		}
	}
	c.end(parts, err)
}

// loaded hands a part to its readers, after a download of this many bytes.
func (c *Cache) loaded(p *part, bytes int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p.at = c.order.PushFront(p)
	c.silentSince = time.Now()
	c.status.Err = nil
	if p.key.block != indexBlock {
		o := c.object(p.key.object)
		o.parts = append(o.parts, p)
		o.bytes += bytes
	}
	c.loading, c.status.Bytes = c.loading-p.memory, c.status.Bytes+int64(bytes)
	close(p.done)
}

// end ends a request, which has failed for these parts.
func (c *Cache) end(failed []*part, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range failed {
		delete(c.parts, p.key)
		c.used, c.loading, p.err = c.used-p.memory, c.loading-p.memory, err
		close(p.done)
	}
	if err != nil && c.ctx.Err() == nil {
		if c.status.Err == nil {
			c.o.Logger.Warn("cannot read tiered records", "bucket", c.o.Bucket.String(), "err", err)
		}
		c.status.Failures, c.failed = c.status.Failures+1, time.Now()
	}
	close(c.freed)
	c.requests, c.freed, c.status.Err = c.requests-1, make(chan struct{}), err
}

// readAhead is called when a reader has reached the end of block k, in the first of objects. The reader alternates between
// this many partitions, which share the memory for reading ahead.
func (c *Cache) readAhead(objects catalog.Objects, k, partitions int) {
	head := c.peek(partKey{object: objects[0].TieredID, block: indexBlock})
	c.mu.Lock()
	defer c.mu.Unlock()
	if head == nil || c.o.Serial || c.ctx.Err() != nil {
		return
	}
	left := min(c.advance(objects, head.index, k), c.o.Bytes/2/partitions)
	requestBytes := left / requestsAhead
	left = c.loadBlocks(&objects[0], head.index, k+1, left, requestBytes)
	for i := 1; i < len(objects) && left > 0; i++ {
		r := request{object: &objects[i], first: indexBlock}
		p := c.touch(r.key())
		if p != nil && p.at != nil {
			left = c.loadBlocks(r.object, p.index, 0, left, requestBytes)
		} else if p != nil || c.beginAhead(r) {
			left -= int(r.object.Size)
		} else {
			return
		}
	}
}

// advance moves a stream past a block, and returns how many bytes it may read ahead. The caller holds c.mu.
func (c *Cache) advance(objects catalog.Objects, index []repository.Block, k int) int {
	now, key := time.Now(), partKey{object: objects[0].TieredID, block: k}
	bytes := c.streams[key].bytes + index[k].Bytes
	maps.DeleteFunc(c.streams, func(at partKey, s stream) bool { return at == key || now.Sub(s.last) > streamMemory })
	switch {
	case k+1 < len(index):
		key.block++
	case len(objects) > 1:
		key = partKey{object: objects[1].TieredID}
	default:
		return 0
	}
	bytes = min(max(bytes, c.streams[key].bytes), c.o.Bytes) // a reader may read a block twice
	c.streams[key] = stream{bytes, now}
	return min(max(2*bytes, minAhead), c.o.Bytes/2/len(c.streams))
}

// loadBlocks starts requests for the missing blocks within left bytes from block k on. It returns the remaining bytes
// if it has reached the end of the object, and otherwise 0. The caller holds c.mu.
func (c *Cache) loadBlocks(o *catalog.Object, index []repository.Block, k, left, requestBytes int) int {
	for first, bytes := k, 0; k < len(index); k++ {
		if left -= index[k].Bytes + index[k].Batches*rowMemory; left < 0 {
			return 0 // the blocks from first on wait until they fill a request
		}
		end, present := k, c.touch(partKey{object: o.TieredID, block: k}) != nil
		if !present {
			end, bytes = k+1, bytes+index[k].Bytes
		}
		if !present && bytes < requestBytes && end < len(index) {
			continue
		}
		if first < end && !c.beginAhead(request{object: o, first: first, blocks: index[first:end]}) {
			return 0
		}
		first, bytes = k+1, 0
	}
	return left
}

// beginAhead starts a request unless that would delay readers. The caller holds c.mu.
func (c *Cache) beginAhead(r request) bool {
	if _, memory := r.memory(); c.requests >= maxRequestsAhead || c.loading+memory > c.o.Bytes/2 {
		return false
	}
	c.begin(r)
	return true
}
