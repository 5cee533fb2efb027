package partition

import (
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// A read that merges many tiered partitions downloads a small range (a window) of each. Together the first windows may
// fill 1/windowShare of the cache, and each has at most maxFirstWindow bytes.
const (
	windowShare    = 16
	maxFirstWindow = 64 << 10
)

// Backward returns a reader for a caller that moves backwards through this many partitions at once. The reader's
// results are the same, but it downloads the batches before the requested one, instead of those after it.
func (r Reader) Backward(partitions int) Reader {
	r.backward = true
	r.interleaved = partitions
	return r
}

// frameOf returns the header of the first batch in the tiered object o that ends after the offsets in t. There must be
// such a batch. frameOf downloads the batch's block if necessary, and caches the header.
func (r Reader) frameOf(o *catalog.Object, t target) (f repository.Frame, err error) {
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
	return p.Frame(i), nil
}

// blockWith returns the first block of the tiered object o that ends after the offsets in t. There must be such a
// block. blockWith downloads the object's index and the block, unless they are cached.
func (r Reader) blockWith(o *catalog.Object, t target) (*part, error) {
	head, err := r.get(request{object: o, first: indexBlock})
	if err != nil {
		return nil, err
	}
	k := sort.Search(len(head.index), func(k int) bool {
		return t.isBefore(head.index[k].End, head.index[k].GlobalEnd)
	})
	return r.get(request{object: o, first: k, blocks: head.index[k : k+1]})
}

// partWith returns a part of the tiered object o that contains the first batch ending after offset. On a cache miss it
// normally downloads a whole block. It downloads a smaller range if it still knows the batch's position from an earlier
// read, and the reader would not finish a block before the cache evicts it.
func (r Reader) partWith(o *catalog.Object, offset uint64, limit storage.Limit) (*part, error) {
	t := target{offset: offset}
	p, cachedBytes := r.Cache.loadedPart(o, t)
	if p != nil {
		return p, nil
	}
	// A bookmark is the cached header of a batch, which has its position and size.
	f, found := r.Cache.bookmarkAt(o, t)
	if found && limit.Strict && batch.FrameSize+f.BatchBytes() > limit.Bytes {
		return nil, storage.ErrBeyondLimit
	}
	if !found && r.backward {
		f, found = r.Cache.bookmarkAfter(o, offset)
	}
	blockBytes := int(o.Size-o.IndexBytes()) / int(o.Blocks)
	if !found || max(limit.Bytes, cachedBytes) >= blockBytes {
		return r.blockWith(o, t)
	}
	// The cached bytes show how much of the object the reader uses before the cache evicts it. If a window of half as
	// many bytes is evicted unread, that wastes at most half a byte for each byte that was read.
	bytes := max(limit.Bytes, cachedBytes/2)
	if r.interleaved > 0 {
		// The read alternates between this many partitions, so give each a share of the cache.
		bytes = max(bytes, min(r.Cache.o.Bytes/windowShare/r.interleaved, maxFirstWindow))
	}
	return r.get(request{object: o, first: windowBlock, window: r.windowAt(f, offset, bytes)})
}

// window is a byte range of a tiered object around a known batch header. It is downloaded instead of a whole block: see
// [repository.Tiered.ReadAround].
type window struct {
	frame         repository.Frame // the known header
	before, after int              // how many bytes to download on each side of the header
	wanted        int              // the position in the object of the batch for which the window is downloaded
}

// windowAt returns a range of about the given size to download, extending in the reader's direction. The range contains
// the batch at offset, which must be the batch with the header f or the one before it.
func (r Reader) windowAt(f repository.Frame, offset uint64, bytes int) window {
	// Neighbouring batches often have the same length, and an incomplete batch is useless.
	wholeBatches := func(each int) int { return max(bytes/each, 1) * each }
	switch {
	case offset < f.PreviousEnd:
		// The wanted batch is the one before f.
		return window{frame: f, before: wholeBatches(max(f.PreviousBytes, 1)), wanted: f.Position - f.PreviousBytes}
	case r.backward:
		return window{frame: f, before: wholeBatches(f.Bytes) - f.Bytes, after: f.BatchBytes(), wanted: f.Position}
	}
	return window{frame: f, after: wholeBatches(f.Bytes), wanted: f.Position}
}
