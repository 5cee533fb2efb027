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

// tieredBatchHeader returns the header of the first batch in the tiered object o that ends after the target offset.
// There must be such a batch. It tries the cached headers (bookmarks), then the cached pieces of o, and finally
// downloads the batch's block.
func (r Reader) tieredBatchHeader(o *catalog.Object, target searchOffsets) (header repository.TieredHeader, err error) {
	if header, found := r.Cache.bookmarkAt(o, target); found {
		return header, nil
	}
	part, _ := r.Cache.loadedPart(o, target)
	if part == nil {
		if part, err = r.blockWith(o, target); err != nil {
			return header, err
		}
	}
	i := part.search(target)
	r.Cache.setBookmark(part, i)
	return part.Header(i), nil
}

// blockWith returns the first block of the tiered object o that ends after the target offset. The block must exist.
// blockWith downloads the object's index and the block, unless they are cached.
func (r Reader) blockWith(o *catalog.Object, target searchOffsets) (*cacheEntry, error) {
	index, err := r.getOrDownload(indexRequest(o))
	if err != nil {
		return nil, err
	}
	k := sort.Search(len(index.blockIndex), func(k int) bool {
		return target.isBefore(index.blockIndex[k].End, index.blockIndex[k].GlobalEnd)
	})
	return r.getOrDownload(blockRequest(o, index.blockIndex, k))
}

// partWith returns a cached or downloaded range of the tiered object o that contains the first batch ending after
// offset. Objects are divided into blocks, and a cache miss normally downloads a whole block. But if the cache would
// evict the block before the reader has finished it, partWith downloads only a few batches (a window).
func (r Reader) partWith(o *catalog.Object, offset uint64, limit storage.Limit) (*cacheEntry, error) {
	target := searchOffsets{offset: offset}
	part, cachedBytes := r.Cache.loadedPart(o, target)
	if part != nil {
		return part, nil
	}
	// A window needs the batch's position. The cache may still have the batch's header (a bookmark), which gives it.
	header, found := r.Cache.bookmarkAt(o, target)
	if found && limit.Strict && batch.FrameSize+header.BatchBytes() > limit.Bytes {
		return nil, storage.ErrBeyondLimit
	}
	if !found && r.backward {
		// A reader that moves backwards has just read the following batch, whose header also gives the position.
		header, found = r.Cache.bookmarkAfter(o, offset)
	}
	averageBlockBytes := int(o.Size-o.IndexBytes()) / int(o.Blocks)
	canUseWholeBlock := max(limit.Bytes, cachedBytes) >= averageBlockBytes
	if !found || canUseWholeBlock {
		return r.blockWith(o, target)
	}
	byteRange := r.windowAt(header, offset, r.windowBytes(limit.Bytes, cachedBytes))
	return r.getOrDownload(downloadRequest{object: o, firstBlock: windowBlock, window: byteRange})
}

// windowBytes returns how much of a tiered object to download for a read of wantedBytes, when a whole block might be
// evicted unread. cachedBytes is how much of the object the cache now holds.
func (r Reader) windowBytes(wantedBytes, cachedBytes int) int {
	// cachedBytes shows how much the reader gets through before an eviction. Download half of that, to waste little.
	bytes := max(wantedBytes, cachedBytes/2)
	if r.mergedPartitions > 0 {
		// The read alternates between this many partitions, so give each a share of the cache.
		bytesPerPartition := r.Cache.opts.Bytes / windowShare / r.mergedPartitions
		bytes = max(bytes, min(bytesPerPartition, maxFirstWindowBytes))
	}
	return bytes
}

// window is a small byte range to download from a tiered object. If an earlier read has shown where a nearby batch
// header is, a reader fetches only the bytes around that header, instead of a whole block of many batches.
type window struct {
	knownHeader             repository.TieredHeader
	bytesBefore, bytesAfter int // how many bytes to download on each side of the header
	batchBytePos            int // the position of the wanted batch in the object
}

// windowAt chooses which bytes of a tiered object to download in order to read the batch at offset. known is the header
// of that batch, or of the one after it. The range has about the given size, and extends from that header in the
// direction in which the reader moves.
func (r Reader) windowAt(known repository.TieredHeader, offset uint64, bytes int) window {
	// A partly downloaded batch is useless. Neighbouring batches often have the same length, so fetch a multiple of it.
	roundedTo := func(batchBytes int) int { return max(bytes/batchBytes, 1) * batchBytes }
	w := window{knownHeader: known, batchBytePos: known.BytePos}
	switch {
	case offset < known.PreviousEndOffset:
		// The wanted batch is the one before the known one.
		w.batchBytePos -= known.PreviousBytes
		w.bytesBefore = roundedTo(max(known.PreviousBytes, 1))
	case r.backward:
		// Fetch the known batch, and spend the remaining bytes on earlier ones.
		w.bytesBefore = roundedTo(known.Bytes) - known.Bytes
		w.bytesAfter = known.BatchBytes()
	default:
		w.bytesAfter = roundedTo(known.Bytes)
	}
	return w
}
