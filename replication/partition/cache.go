package partition

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// patience is how long a reader waits for a download. While none ends in that time, readers wait only for shortPatience, so that a
	// request for many partitions ends soon. They are patient again after stallMemory without a read.
	patience      = 2 * time.Second
	shortPatience = 20 * time.Millisecond
	stallMemory   = 5 * time.Second
	// errorPause delays the error of a download, because clients repeat their request at once.
	errorPause = 200 * time.Millisecond
	// errorMemory is how long the status has the error of the last download.
	errorMemory = 5 * time.Minute

	// maxRequests bounds the requests in flight. Reading ahead uses at most maxRequestsAhead of them.
	maxRequests      = 32
	maxRequestsAhead = 24
	// A stream reads at least minAhead bytes ahead, in about requestsAhead requests. It ends after streamMemory without a read.
	minAhead      = 1 << 20
	requestsAhead = 16
	streamMemory  = 10 * time.Second

	// Approximate memory, in bytes, for a part, and for each of its blocks or batches.
	partMemory = 256
	rowMemory  = 64
)

// ErrBucket is wrapped by the error of a read of tiered records. A later read may succeed.
var ErrBucket = errors.New("cannot read the records in the bucket")

var errSlow = errors.New("it answers too slowly, or not at all: retry")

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

	mu       sync.Mutex
	parts    map[partKey]*part
	order    list.List // of the loaded parts; the first one was used last
	used     int       // memory of all parts
	loading  int       // memory of the parts that are not loaded
	requests int
	freed    chan struct{}      // closed when a request ends
	streams  map[partKey]stream // by the block that they read next
	stalled  time.Time          // when a reader last gave up, or the bucket failed; zero if a download has succeeded since
	failed   time.Time          // when status.Err was set
	status   CacheStatus
}

// CacheStatus describes the downloads since the start.
type CacheStatus struct {
	Bytes    int64
	Failures uint64
	// Err is the error of the last download, unless that has succeeded, or was more than five minutes ago.
	Err error
}

// partKey identifies a block of an object, or its index.
type partKey struct {
	object repository.TieredID
	block  int
}

// indexBlock stands for the index in a partKey.
const indexBlock = -1

// part is a block or an index. The fields after done do not change once it is closed.
type part struct {
	key    partKey
	memory int
	at     *list.Element // in Cache.order; nil until it is loaded

	done    chan struct{}
	index   []repository.Block
	batches []repository.TieredBatch
	err     error
}

// stream is a reader that goes from block to block.
type stream struct {
	bytes int // that it has read
	last  time.Time
}

// request asks for the blocks of an object from position first on. Without blocks, first is indexBlock.
type request struct {
	object *catalog.Object
	first  int
	blocks []repository.Block
}

func (r *request) key() partKey { return partKey{r.object.TieredID, r.first} }

// memory returns the memory of each part.
func (r *request) memory() (each []int, all int) {
	if r.first == indexBlock {
		all = partMemory + int(r.object.Blocks)*rowMemory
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

// get returns an index, or one block. Unless it may wait, it only begins the download, and returns storage.ErrBeyondLimit.
func (c *Cache) get(r request, wait bool) (*part, error) {
	if c == nil {
		return nil, fmt.Errorf("%w: this node has none: start it with --bucket", ErrBucket)
	}
	var timeout <-chan time.Time
	for {
		p, ready, err := c.find(r)
		if err != nil {
			return nil, err
		}
		select {
		case <-ready:
		default:
			if !wait {
				return nil, storage.ErrBeyondLimit
			}
			if timeout == nil {
				timeout = time.After(c.patience())
			}
			select {
			case <-ready:
			case <-timeout:
				return nil, c.giveUp()
			}
		}
		if p != nil {
			return p, p.err
		}
	}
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

func (c *Cache) patience() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.stalled) < stallMemory {
		return shortPatience
	}
	return patience
}

// giveUp returns the error for a reader that has waited in vain.
func (c *Cache) giveUp() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stalled = time.Now()
	if c.status.Err != nil && !ofOneObject(c.status.Err) {
		return c.status.Err
	}
	return fmt.Errorf("%w: %w", ErrBucket, errSlow)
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

// begin makes room for the parts of a request, starts it, and returns its first part. The caller holds c.mu.
func (c *Cache) begin(r request) *part {
	each, all := r.memory()
	for c.used+all > c.o.Bytes && c.order.Len() > 0 {
		old := c.order.Remove(c.order.Back()).(*part)
		delete(c.parts, old.key)
		c.used -= old.memory
	}
	parts := make([]*part, len(each))
	for i, memory := range each {
		parts[i] = &part{key: partKey{r.object.TieredID, r.first + i}, memory: memory, done: make(chan struct{})}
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
	if r.first == indexBlock {
		if parts[0].index, err = r.object.ReadIndex(c.ctx, c.o.Bucket); err == nil {
			c.loaded(parts[0], r.object.IndexBytes())
			parts = nil
		}
	} else {
		err = r.object.ReadBlocks(c.ctx, c.o.Bucket, r.blocks, func(batches []repository.TieredBatch) {
			parts[0].batches = batches
			c.loaded(parts[0], int64(r.blocks[parts[0].key.block-r.first].Bytes))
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
func (c *Cache) loaded(p *part, bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p.at, c.stalled = c.order.PushFront(p), time.Time{}
	c.loading, c.status.Bytes = c.loading-p.memory, c.status.Bytes+bytes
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
		if !ofOneObject(err) {
			c.stalled = c.failed
		}
	}
	close(c.freed)
	c.requests, c.freed, c.status.Err = c.requests-1, make(chan struct{}), err
}

// readAhead is called when a reader has reached the end of block k, in the first of objects.
func (c *Cache) readAhead(objects catalog.Objects, index []repository.Block, k int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.o.Serial || c.ctx.Err() != nil {
		return
	}
	left := c.advance(objects, index, k)
	requestBytes := left / requestsAhead
	left = c.loadBlocks(&objects[0], index, k+1, left, requestBytes)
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
	now, key := time.Now(), partKey{objects[0].TieredID, k}
	bytes := c.streams[key].bytes + index[k].Bytes
	maps.DeleteFunc(c.streams, func(at partKey, s stream) bool { return at == key || now.Sub(s.last) > streamMemory })
	switch {
	case k+1 < len(index):
		key.block++
	case len(objects) > 1:
		key = partKey{objects[1].TieredID, 0}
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
		end, present := k, c.touch(partKey{o.TieredID, k}) != nil
		if !present {
			end, bytes = k+1, bytes+index[k].Bytes
		}
		if !present && bytes < requestBytes && end < len(index) {
			continue
		}
		if first < end && !c.beginAhead(request{o, first, index[first:end]}) {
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
