package partition

import (
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// A read that merges many tiered partitions begins by downloading a small range of bytes from each partition. One such
// range has at most maxFirstWindowBytes bytes, and all of them together may fill 1/windowShare of the cache.
const (
	windowShare         = 16
	maxFirstWindowBytes = 64 << 10
)

// Backward returns a reader for a caller that moves backwards through this many partitions at once. The reader's
// results are the same, but it downloads the batches before the requested one, instead of those after it.
func (r Reader) Backward(partitions int) Reader {
	r.backward = true
	r.mergedPartitions = partitions
	return r
}

// tieredBatchHeader returns the header of the first batch in the tiered object o that ends after the offset t. t can be
// an offset in the partition, an offset counted across all partitions, or both. There must be such a batch.
// tieredBatchHeader tries the cached headers (bookmarks), then the cached pieces of o, and finally downloads the
// batch's block.
func (r Reader) tieredBatchHeader(o *catalog.Object, t searchOffsets) (f repository.TieredHeader, err error) {
	if f, found := r.Cache.bookmarkAt(o, t); found {
		return f, nil
	}
	p, _ := r.Cache.loadedPart(o, t)
	if p == nil {
		if p, err = r.blockWith(o, t); err != nil {
			return f, err
		}
	}
	i := p.search(t)
	r.Cache.setBookmark(p, i)
	return p.Header(i), nil
}

// blockWith returns the block of the tiered object o in which a read at t begins: the first block that ends after t. t
// is an offset in the partition, an offset counted across all partitions (global), or both. The block must exist.
// blockWith downloads the object's index and the block, unless they are cached.
func (r Reader) blockWith(o *catalog.Object, t searchOffsets) (*cacheEntry, error) {
	head, err := r.getOrDownload(downloadRequest{object: o, firstBlock: indexBlock})
	if err != nil {
		return nil, err
	}
	k := sort.Search(len(head.blockIndex), func(k int) bool {
		return t.isBefore(head.blockIndex[k].End, head.blockIndex[k].GlobalEnd)
	})
	return r.getOrDownload(downloadRequest{object: o, firstBlock: k, blocks: head.blockIndex[k : k+1]})
}

// partWith returns a cached or downloaded range of the tiered object o that contains the first batch ending after
// offset. Objects are divided into blocks, and a cache miss normally downloads a whole block. But if the cache would
// evict the block before the reader has finished it, partWith downloads only a few batches (a window).
func (r Reader) partWith(o *catalog.Object, offset uint64, limit storage.Limit) (*cacheEntry, error) {
	t := searchOffsets{offset: offset}
	p, cachedBytes := r.Cache.loadedPart(o, t)
	if p != nil {
		return p, nil
	}
	// A window needs the batch's position. The cache may still have the batch's header (a bookmark), which gives it.
	f, found := r.Cache.bookmarkAt(o, t)
	if found && limit.Strict && batch.FrameSize+f.BatchBytes() > limit.Bytes {
		return nil, storage.ErrBeyondLimit
	}
	if !found && r.backward {
		// A reader that moves backwards has just read the following batch, whose header also gives the position.
		f, found = r.Cache.bookmarkAfter(o, offset)
	}
	blockBytes := int(o.Size-o.IndexBytes()) / int(o.Blocks)
	if !found || max(limit.Bytes, cachedBytes) >= blockBytes {
		return r.blockWith(o, t)
	}
	// cachedBytes, the amount of o in the cache, shows how much the reader gets through before an eviction. Download
	// half as much, so that little is wasted if the window is evicted unread.
	bytes := max(limit.Bytes, cachedBytes/2)
	if r.mergedPartitions > 0 {
		// The read alternates between this many partitions, so give each a share of the cache.
		bytes = max(bytes, min(r.Cache.o.Bytes/windowShare/r.mergedPartitions, maxFirstWindowBytes))
	}
	return r.getOrDownload(downloadRequest{object: o, firstBlock: windowBlock, window: r.windowAt(f, offset, bytes)})
}

// window is a small byte range to download from a tiered object. If an earlier read has shown where a nearby batch
// header is, a reader fetches only the bytes around that header, instead of a whole block of many batches.
type window struct {
	knownHeader             repository.TieredHeader // the known header
	bytesBefore, bytesAfter int                     // how many bytes to download on each side of the header
	batchBytePos            int                     // the position in the object of the batch for which the window is downloaded
}

// windowAt chooses which bytes of a tiered object to download in order to read the batch at offset. f is a known batch
// header: that of the wanted batch, or of the one after it. The result says how many bytes to fetch before and after
// f's position. It has about the given size, and extends in the direction in which the reader moves.
func (r Reader) windowAt(f repository.TieredHeader, offset uint64, bytes int) window {
	// A partly downloaded batch is useless. Neighbouring batches often have the same length, so fetch a multiple of it.
	wholeBatches := func(each int) int { return max(bytes/each, 1) * each }
	switch {
	case offset < f.PreviousEndOffset:
		// The wanted batch is the one before f.
		return window{knownHeader: f, bytesBefore: wholeBatches(max(f.PreviousBytes, 1)), batchBytePos: f.BytePos - f.PreviousBytes}
	case r.backward:
		// Fetch f's own batch, and spend the remaining bytes on earlier batches.
		return window{knownHeader: f, bytesBefore: wholeBatches(f.Bytes) - f.Bytes, bytesAfter: f.BatchBytes(), batchBytePos: f.BytePos}
	}
	return window{knownHeader: f, bytesAfter: wholeBatches(f.Bytes), batchBytePos: f.BytePos}
}
