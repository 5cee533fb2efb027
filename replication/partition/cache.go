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
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// errorPause is how long a failed download waits before it reports its error, because clients retry immediately.
	errorPause = 200 * time.Millisecond
	// errorLifetime is how long CacheStatus continues to report a failed download.
	errorLifetime = 5 * time.Minute

	// maxRequests bounds the requests in flight. Reading ahead uses at most maxRequestsAhead of them.
	maxRequests      = 64
	maxRequestsAhead = 24
	// A sequential reader prefetches at least minPrefetchBytes bytes, split into about requestsAhead requests. The
	// cache forgets the reader after streamIdleTimeout without a read.
	minPrefetchBytes  = 1 << 20
	requestsAhead     = 16
	streamIdleTimeout = 10 * time.Second

	// The approximate overhead in bytes of a cache entry (cacheEntryMemory), and of each block or batch that it lists
	// (listItemMemory).
	cacheEntryMemory = 1024
	listItemMemory   = 64
)

// ErrBucket is wrapped by the error of a read of tiered records. A later read may succeed.
var ErrBucket = errors.New("cannot read the records in the bucket")

// CacheOptions configure the [Cache] of blocks downloaded from tiered storage. Bucket, Bytes and Logger are required.
type CacheOptions struct {
	Bucket bucket.Bucket
	// Bytes bounds the memory. Only a single block can exceed it.
	Bytes int
	// Serial makes each reader download its own blocks, and nothing else. It is for simulations.
	Serial bool
	Logger *slog.Logger
}

// Cache keeps data from tiered storage in memory. It downloads objects from the bucket in parts: a part is a block of
// record batches, a shorter range of batches, or an object's index of blocks. When the cache is full, it evicts the
// least recently used parts. It is safe for concurrent use.
type Cache struct {
	opts      CacheOptions
	ctx       context.Context
	cancel    context.CancelFunc
	downloads sync.WaitGroup

	mu           sync.Mutex
	parts        map[cacheKey]*cacheEntry
	lru          list.List     // the downloaded parts, most recently used first
	usedBytes    int           // memory of all parts
	loadingBytes int           // memory of the parts that are still being downloaded
	requests     int           // the number of requests to the bucket that are in flight
	slotFreed    chan struct{} // closed when a request ends, so that a waiting one can start
	// streams tracks sequential readers, to decide how far to prefetch. The key is the block that a reader needs next.
	streams map[cacheKey]sequentialReader
	// silentSince is when the current wait for a response from the bucket began. It detects an unresponsive bucket.
	silentSince time.Time
	// objects lists what is cached of each object.
	objects map[repository.TieredID]*cachedObject
	// bookmarks holds the headers of the batches at which readers have stopped, most recently used first. They let a
	// reader resume with a small download after its block has been evicted.
	bookmarks list.List
	bundleCache
	failedAt time.Time // when status.Err was set
	status   CacheStatus
}

// bundleCache is the part of a [Cache] that is about the bundles of direct topics.
type bundleCache struct {
	// recent has the whole bundles, newest first. They are not in Cache.lru, so that replays cannot evict them.
	recent         list.List
	recentBytes    int
	evictedBundles evictedBundles
	// unreadBytes is the memory of the batches that were downloaded ahead, and have not been read yet.
	unreadBytes int
	unreadable  chan batch.Stub // see [Cache.Unreadable]
}

// CacheStatus describes the downloads of tiered records since the cache was created.
type CacheStatus struct {
	Bytes    int64
	Failures uint64
	// Err is the error of the last download. It is nil if that download succeeded, or was more than five minutes ago.
	Err error
}

// cacheKey is the cache key of a part of a tiered object: one block, the index, or a window (a range of a few batches).
type cacheKey struct {
	object repository.TieredID
	bundle batch.BundleID // instead of object, for a direct topic
	block  int            // a block number, or one of the negative constants below
	// For a window or a bundledBatch, batchBytePos is the position in the object of the batch for which it was
	// downloaded.
	batchBytePos int
}

// The cache identifies each downloaded piece of a tiered object by its block number. Pieces that are not blocks use
// these numbers instead.
const (
	indexBlock   = -1 // the object's index
	windowBlock  = -2 // a range of just a few batches
	bundledBatch = -3 // one batch of a bundle
	wholeBundle  = -4
)

// cacheEntry is a cached download from an object in tiered storage. It holds one of three things: a block of batches, a
// shorter range of a few batches, or the object's index of blocks. done is closed when the download ends, and the
// fields after it do not change from then on.
type cacheEntry struct {
	key        cacheKey
	memory     int
	lruElement *list.Element // in Cache.lru; nil until the part is downloaded

	unread bool // it counts towards Cache.unreadBytes

	done       chan struct{}
	data       []byte    // of a bundle
	lostAt     time.Time // set instead of data, if the batch is lost and readers may skip it
	blockIndex []repository.Block
	repository.Extent
	err error
}

// downloaded reports whether the entry's download has succeeded, which puts it into the LRU list. The caller holds
// Cache.mu.
func (p *cacheEntry) downloaded() bool { return p.lruElement != nil }

// holdsBatches reports whether the entry holds batches of a tiered object, rather than its index or bytes of a bundle.
func (p *cacheEntry) holdsBatches() bool { return p.key.block >= 0 || p.key.block == windowBlock }

// sequentialReader tracks a sequential reader of tiered blocks, in order to size its read-ahead.
type sequentialReader struct {
	bytes      int       // how much it has read
	lastReadAt time.Time // when it last read
}

// downloadRequest describes one download from a tiered object: consecutive blocks, the object's index, or a window (a
// range of a few batches).
type downloadRequest struct {
	object     *catalog.Object
	firstBlock int                // the first block's number, or the negative constant indexBlock or windowBlock
	blocks     []repository.Block // set for a download of blocks
	window     window             // set for windowBlock
	stubs      []batch.Stub       // set, instead of object, for bundledBatch and wholeBundle
}

// indexRequest returns the request to download a tiered object's index, which lists its blocks.
func indexRequest(object *catalog.Object) downloadRequest {
	return downloadRequest{object: object, firstBlock: indexBlock}
}

// blockRequest returns the request to download one block of a tiered object. index lists all blocks of the object.
func blockRequest(object *catalog.Object, index []repository.Block, block int) downloadRequest {
	return downloadRequest{object: object, firstBlock: block, blocks: index[block : block+1]}
}

// key returns the cache key of the first piece of the tiered object that r downloads.
func (r *downloadRequest) key() cacheKey { return r.keyOf(0) }

// keyOf returns the cache key of the i-th piece that r downloads.
func (r *downloadRequest) keyOf(i int) cacheKey {
	switch r.firstBlock {
	case bundledBatch:
		return cacheKey{bundle: r.stubs[i].Bundle, block: bundledBatch, batchBytePos: int(r.stubs[i].Position)}
	case wholeBundle:
		return cacheKey{bundle: r.stubs[i].Bundle, block: wholeBundle}
	}
	return cacheKey{object: r.object.TieredID, block: r.firstBlock + i, batchBytePos: r.window.batchBytePos}
}

// memory estimates the memory for r, a download from a tiered object: for each cache entry that r creates, and in
// total. An entry costs its data, a fixed overhead (cacheEntryMemory), and listItemMemory for each block or batch
// that it lists.
func (r *downloadRequest) memory() (entryBytes []int, totalBytes int) {
	if r.firstBlock == indexBlock { // r downloads the object's index of blocks
		totalBytes = cacheEntryMemory + int(r.object.Blocks)*listItemMemory
		return []int{totalBytes}, totalBytes
	}
	if r.firstBlock == windowBlock {
		// r downloads a byte range with an unknown number of batches. Assume the worst case, tiny batches, for which
		// listItemMemory adds 50 %.
		totalBytes = cacheEntryMemory + (r.window.bytesBefore+r.window.bytesAfter)*3/2
		return []int{totalBytes}, totalBytes
	}
	for _, s := range r.stubs {
		n := cacheEntryMemory + int(s.Length)
		if r.firstBlock == wholeBundle {
			n = cacheEntryMemory + int(s.BundleSize)
		}
		entryBytes = append(entryBytes, n)
		totalBytes += n
	}
	for _, k := range r.blocks {
		n := cacheEntryMemory + k.Bytes + k.Batches*listItemMemory
		entryBytes = append(entryBytes, n)
		totalBytes += n
	}
	return entryBytes, totalBytes
}

// NewCache returns an empty cache. The caller must close it.
func NewCache(o CacheOptions) *Cache {
	c := &Cache{
		opts:      o,
		parts:     map[cacheKey]*cacheEntry{},
		slotFreed: make(chan struct{}),
		streams:   map[cacheKey]sequentialReader{},
		objects:   map[repository.TieredID]*cachedObject{},
	}
	if !o.Serial {
		c.unreadable = make(chan batch.Stub, maxUnreadable)
	}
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

// Status returns the download statistics. It forgets an error that is older than errorLifetime.
func (c *Cache) Status() CacheStatus {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.failedAt) > errorLifetime {
		c.status.Err = nil
	}
	return c.status
}

// peek returns the cache entry with this key if its download is complete, and otherwise nil. It never starts a
// download.
func (c *Cache) peek(key cacheKey) *cacheEntry {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p := c.touch(key); p != nil && p.downloaded() {
		return p
	}
	return nil
}

// findOrDownload returns the cache entry for the download r, and starts that download if necessary. The channel is
// closed when the download ends. If too much is being downloaded already, the entry is nil, and the caller should try
// again when the channel is closed.
func (c *Cache) findOrDownload(r downloadRequest) (p *cacheEntry, ready <-chan struct{}, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p = c.touch(r.key()); p != nil {
		return p, p.done, nil
	}
	if c.ctx.Err() != nil {
		return nil, nil, storage.ErrClosed
	}
	_, memory := r.memory()
	overLimit := c.requests >= maxRequests || c.loadingBytes+memory > c.opts.Bytes
	if overLimit && c.requests > 0 { // a single download may always run
		return nil, c.slotFreed, nil
	}
	p = c.startDownload(r)
	return p, p.done, nil
}

// affectsOneObject reports whether a download failed because its object is missing or damaged, rather than because the
// whole bucket is unavailable.
func affectsOneObject(err error) bool {
	return errors.Is(err, repository.ErrMissing) || errors.Is(err, repository.ErrDamaged)
}

// touch returns the cache entry with this key, or nil. If its download is complete, touch marks it as recently used.
// The caller holds c.mu.
func (c *Cache) touch(key cacheKey) *cacheEntry {
	p := c.parts[key]
	if p != nil {
		c.markRead(p)
	}
	if p != nil && p.downloaded() && key.block != wholeBundle {
		c.lru.MoveToFront(p.lruElement)
	}
	return p
}

// evictFor evicts the least recently used parts until the given number of additional bytes fits. The caller holds c.mu.
func (c *Cache) evictFor(bytes int) {
	c.evictRecent()
	for c.usedBytes+c.bookmarks.Len()*bookmarkMemory+bytes > c.opts.Bytes && c.lru.Len() > 0 {
		c.evict(c.lru.Back().Value.(*cacheEntry))
	}
}

// evict removes a part that is in the LRU list. The caller holds c.mu.
func (c *Cache) evict(old *cacheEntry) {
	c.lru.Remove(old.lruElement)
	delete(c.parts, old.key)
	c.usedBytes -= old.memory
	c.markRead(old)
	if old.holdsBatches() {
		o := c.objects[old.key.object]
		o.parts = slices.DeleteFunc(o.parts, func(p *cacheEntry) bool { return p == old })
		o.bytes -= old.Bytes()
		c.dropIfEmpty(o)
	}
}

// startDownload starts to download the pieces of a tiered object that r asks for, such as several blocks. It creates a
// cache entry for each piece, and returns the first one. The caller holds c.mu.
func (c *Cache) startDownload(r downloadRequest) *cacheEntry {
	entryBytes, totalBytes := r.memory()
	c.evictFor(totalBytes)
	if c.requests == 0 {
		// The bucket was idle, so only now begin to measure for how long it has not responded.
		c.silentSince = time.Now()
	}
	parts := make([]*cacheEntry, len(entryBytes))
	for i, memory := range entryBytes {
		parts[i] = &cacheEntry{key: r.keyOf(i), memory: memory, done: make(chan struct{})}
		c.parts[parts[i].key] = parts[i]
	}
	c.usedBytes += totalBytes
	c.loadingBytes += totalBytes
	c.requests++
	if c.opts.Serial {
		// A simulation downloads on the caller's goroutine, and download takes the lock itself.
		c.mu.Unlock()
		defer c.mu.Lock()
		c.download(r, parts)
	} else {
		c.downloads.Go(func() { c.download(r, parts) })
	}
	return parts[0]
}

// download performs r, and fills in the given cache entries as their bytes arrive from the bucket. Each completed entry
// is removed from the slice, so that only the failed ones remain at the end.
func (c *Cache) download(r downloadRequest, parts []*cacheEntry) {
	var err error
	switch r.firstBlock {
	case indexBlock: // the tiered object's index of blocks
		if parts[0].blockIndex, err = r.object.ReadIndex(c.ctx, c.opts.Bucket); err == nil {
			c.markDownloaded(parts[0], int(r.object.IndexBytes()))
			parts = nil
		}
	case windowBlock: // a byte range around one batch
		w := r.window
		parts[0].Extent, err = r.object.ReadAround(c.ctx, c.opts.Bucket, w.knownHeader, w.bytesBefore, w.bytesAfter)
		if err == nil {
			c.markDownloaded(parts[0], parts[0].Bytes())
			parts = nil
		}
	case bundledBatch, wholeBundle:
		parts, err = c.downloadBatches(r, parts)
	default: // consecutive blocks, with one cache entry each
		err = r.object.ReadBlocks(c.ctx, c.opts.Bucket, r.blocks, func(e repository.Extent) {
			parts[0].Extent = e
			c.markDownloaded(parts[0], e.Bytes())
			parts = parts[1:]
		})
	}
	if err != nil {
		err = fmt.Errorf("%w: %w", ErrBucket, err)
	}
	// Delay the error, because clients retry immediately.
	if err != nil && !c.opts.Serial {
		select {
		case <-time.After(errorPause):
		case <-c.ctx.Done():
		}
	}
	c.finishDownload(parts, err)
}

// markDownloaded marks p, a part of a tiered object, as downloaded, and wakes the readers that wait for it. bytes is
// the size of the download.
func (c *Cache) markDownloaded(p *cacheEntry, bytes int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p.key.block == wholeBundle {
		c.addRecent(p)
	} else {
		p.lruElement = c.lru.PushFront(p)
	}
	c.silentSince = time.Now() // the bucket has responded, so restart the clock that detects an unresponsive one
	c.status.Err = nil
	if p.holdsBatches() {
		o := c.object(p.key.object)
		o.parts = append(o.parts, p)
		o.bytes += bytes
	}
	c.loadingBytes -= p.memory
	c.status.Bytes += int64(bytes)
	close(p.done)
}

// finishDownload frees a download's request slot. It removes the parts that did not arrive from the cache, and passes
// err to their readers.
func (c *Cache) finishDownload(failed []*cacheEntry, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range failed {
		delete(c.parts, p.key)
		c.usedBytes -= p.memory
		c.loadingBytes -= p.memory
		c.markRead(p)
		p.err = err
		close(p.done)
	}
	if err != nil && c.ctx.Err() == nil {
		if c.status.Err == nil {
			c.opts.Logger.Warn("cannot read records from the bucket", "bucket", c.opts.Bucket.String(), "err", err)
		}
		c.status.Failures++
		c.failedAt = time.Now()
	}
	// Wake the readers that wait for a free request slot.
	close(c.slotFreed)
	c.requests--
	c.slotFreed = make(chan struct{})
	c.status.Err = err
}

// readAhead prefetches the next blocks from tiered storage for a consumer that has just read block number finishedBlock
// of objects[0]. The objects are consecutive, and belong to one partition. numPartitions says how many partitions the
// consumer is reading. Each of them gets an equal share of the memory for prefetching.
func (c *Cache) readAhead(objects catalog.Objects, finishedBlock, numPartitions int) {
	index := c.peek(cacheKey{object: objects[0].TieredID, block: indexBlock})
	c.mu.Lock()
	defer c.mu.Unlock()
	if index == nil || c.opts.Serial || c.ctx.Err() != nil {
		return
	}
	wantedBytes := c.trackSequentialRead(objects, index.blockIndex, finishedBlock)
	budgetBytes := min(wantedBytes, c.opts.Bytes/2/numPartitions) // prefetching may use half of the cache
	requestBytes := budgetBytes / requestsAhead
	budgetBytes = c.prefetchBlocks(&objects[0], index.blockIndex, finishedBlock+1, budgetBytes, requestBytes)
	// Spend the remaining budget on the next objects. Their blocks can be requested only once their index is cached.
	for i := 1; i < len(objects) && budgetBytes > 0; i++ {
		r := indexRequest(&objects[i])
		p := c.touch(r.key())
		if p != nil && p.downloaded() {
			budgetBytes = c.prefetchBlocks(r.object, p.blockIndex, 0, budgetBytes, requestBytes)
		} else if p != nil || c.startPrefetch(r) {
			// The index is on its way. Reserve budget for the object's blocks, which a later call requests.
			budgetBytes -= int(r.object.Size)
		} else {
			return
		}
	}
}

// trackSequentialRead records that a sequential reader has finished a block of the tiered object objects[0], and
// returns how many bytes to prefetch for it. The caller holds c.mu.
//
// Readers have no ids, so c.streams stores each reader under the key of the block that it will read next.
func (c *Cache) trackSequentialRead(objects catalog.Objects, blocks []repository.Block, finishedBlock int) int {
	now := time.Now()
	finishedKey := cacheKey{object: objects[0].TieredID, block: finishedBlock}
	bytesRead := c.streams[finishedKey].bytes + blocks[finishedBlock].Bytes
	delete(c.streams, finishedKey)
	maps.DeleteFunc(c.streams, func(_ cacheKey, reader sequentialReader) bool {
		return now.Sub(reader.lastReadAt) > streamIdleTimeout
	})

	var nextKey cacheKey
	switch {
	case finishedBlock+1 < len(blocks):
		nextKey = cacheKey{object: objects[0].TieredID, block: finishedBlock + 1}
	case len(objects) > 1:
		nextKey = cacheKey{object: objects[1].TieredID, block: 0}
	default:
		return 0
	}
	// A reader that has read the same block twice is stored under nextKey already.
	bytesRead = min(max(bytesRead, c.streams[nextKey].bytes), c.opts.Bytes)
	c.streams[nextKey] = sequentialReader{bytes: bytesRead, lastReadAt: now}
	// Prefetch twice what the reader has read so far. All readers share half of the cache.
	return min(max(2*bytesRead, minPrefetchBytes), c.opts.Bytes/2/len(c.streams))
}

// prefetchBlocks prefetches the uncached blocks of a tiered object from firstBlock on, as far as budgetBytes reaches.
// It combines adjacent blocks into requests of about requestBytes. It returns the remaining budget if it has reached
// the end of the object, and otherwise 0. The caller holds c.mu.
func (c *Cache) prefetchBlocks(
	object *catalog.Object, blocks []repository.Block, firstBlock, budgetBytes, requestBytes int,
) int {
	request := downloadRequest{object: object, firstBlock: firstBlock}
	collectedBytes := 0
	for i := firstBlock; i < len(blocks); i++ {
		budgetBytes -= blocks[i].Bytes + blocks[i].Batches*listItemMemory // data and bookkeeping
		if budgetBytes < 0 {
			return 0 // the blocks collected so far do not fill a request, so leave them to a later call
		}
		cached := c.touch(cacheKey{object: object.TieredID, block: i}) != nil
		if !cached {
			request.blocks = blocks[request.firstBlock : i+1]
			collectedBytes += blocks[i].Bytes
		}
		requestComplete := cached || collectedBytes >= requestBytes || i == len(blocks)-1
		if !requestComplete {
			continue
		}
		if len(request.blocks) > 0 && !c.startPrefetch(request) {
			return 0
		}
		request = downloadRequest{object: object, firstBlock: i + 1}
		collectedBytes = 0
	}
	return budgetBytes
}

// startPrefetch starts a download for read-ahead, unless it would take requests or memory that waiting readers need. It
// reports whether it did. The caller holds c.mu.
func (c *Cache) startPrefetch(r downloadRequest) bool {
	if _, memory := r.memory(); c.requests >= maxRequestsAhead || c.loadingBytes+memory > c.opts.Bytes/2 {
		return false
	}
	c.startDownload(r)
	return true
}
