package partition

import (
	"bytes"
	"context"
	"iter"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// The records before a partition's local log start offset are in the bucket: see docs/internals/tiered-storage.md. That
// offset can advance during a read of the log, and the cleaner can then remove the batches. Each read of the log is
// therefore followed by a call of isLocal.

// tieredObjectsFrom returns the tiered objects of a partition that end after offset. If there are none, the records
// from offset on are in the local log.
func (r Reader) tieredObjectsFrom(partition uint32, offset uint64) (catalog.Objects, error) {
	objects, err := r.Catalog.Objects().Live(partition)
	return objects.From(offset), err
}

// isLocal reports whether the records of a partition from offset on are in the local log, rather than tiered.
func (r Reader) isLocal(partition uint32, offset uint64) bool {
	objects, err := r.tieredObjectsFrom(partition, offset)
	return len(objects) == 0 && err == nil
}

// tieredBatches appends tiered batches in the offset range [offset, end) to dst. It reads at most one block of
// objects[0], which must be the first object that ends after offset. The other objects are only used for prefetching.
func (r Reader) tieredBatches(
	dst []storage.PartitionBatch, objects catalog.Objects, offset, end uint64, limit storage.Limit,
) ([]storage.PartitionBatch, error) {
	if offset >= end {
		return dst, nil
	}
	// With a strict limit, start a download but do not wait for it.
	r.neverWait = r.neverWait || limit.Strict
	// A part is either a whole block of the object, or a "window" of just a few batches.
	part, err := r.partWith(&objects[0], offset, limit)
	if err != nil {
		return dst, err
	}
	all := part.Batches
	from := part.search(searchOffsets{offset: offset})
	// A bookmark remembers where a batch is in the object, even after the cache has evicted the part.
	r.Cache.setBookmark(part, from)
	count, err := countWithinLimit(all[from:], end, limit)
	if err != nil {
		return dst, err
	}
	to := from + count
	for _, b := range all[from:to] {
		if count < len(all) { // copy, so that a few batches do not keep the whole block in memory
			b.Body = bytes.Clone(b.Body)
		}
		dst = append(dst, b.Framed)
	}
	if !r.backward {
		// The next read will continue at the batch all[to].
		r.Cache.setBookmark(part, to)
	}
	finishedBlock := to == len(all) && part.key.block != windowBlock
	if finishedBlock && limit.Bytes > 0 && all[to-1].Bounds().End < end {
		// The reader wants more, so prefetch the next blocks.
		r.Cache.readAhead(objects, part.key.block, max(r.mergedPartitions, 1))
	}
	return dst, nil
}

// countWithinLimit returns how many of the leading batches begin before endOffset and fit into limit. As in a Kafka
// fetch, the first batch may exceed the limit, unless the limit is strict.
func countWithinLimit(batches []repository.TieredBatch, endOffset uint64, limit storage.Limit) (count int, err error) {
	bytesLeft := limit.Bytes
	for ; count < len(batches) && batches[count].Offset < endOffset; count++ {
		bytesLeft -= batch.FrameSize + len(batches[count].Body)
		if bytesLeft < 0 && count > 0 {
			break
		}
		if bytesLeft < 0 && limit.Strict {
			return 0, storage.ErrBeyondLimit
		}
	}
	return count, nil
}

// findTieredBatch returns the first batch in the tiered objects that ends after fromOffset and satisfies predicate, or
// nil.
//
// predicate gets a BatchBounds: the end offsets, last term and greatest timestamp of some batches. To avoid downloads,
// it tests a whole object first, then each of its blocks, and only then single batches. So a predicate that accepts a
// batch must also accept its block and its object, as "MaxTime >= t" does.
func (r Reader) findTieredBatch(
	objects catalog.Objects, fromOffset uint64, predicate func(repository.BatchBounds) bool,
) (*repository.TieredBatch, error) {
	wanted := func(reach repository.BatchBounds) bool { return reach.End > fromOffset && predicate(reach) }
	for i := range objects {
		if !wanted(objects[i].BatchBounds) {
			continue
		}
		index, err := r.getOrDownload(indexRequest(&objects[i]))
		if err != nil {
			return nil, err
		}
		for k := range index.blockIndex {
			if !wanted(index.blockIndex[k].BatchBounds) {
				continue
			}
			block, err := r.getOrDownload(blockRequest(&objects[i], index.blockIndex, k))
			if err != nil {
				return nil, err
			}
			for n := block.search(searchOffsets{offset: fromOffset}); n < len(block.Batches); n++ {
				if wanted(block.Batches[n].Bounds()) {
					return &block.Batches[n], nil
				}
			}
		}
	}
	return nil, nil
}

// BatchesForTiering yields a partition's batches from offset to end, for an upload to tiered storage. It copies each
// batch out of the memory-mapped segment, and adds its global offset, which counts the records of all partitions. A
// batch is valid until the next one is yielded. An error, which may be that of ctx, ends the sequence.
func (r Reader) BatchesForTiering(
	ctx context.Context, partition uint32, offset, end uint64,
) iter.Seq2[*repository.TieredBatch, error] {
	return func(yield func(*repository.TieredBatch, error) bool) {
		var next repository.TieredBatch
		for b, err := range r.scan(ctx, partition, offset, end) {
			var stored bool
			if err == nil {
				buffer := next.Body[:0]
				next.Framed = *b.PartitionBatch
				next.Body, err = b.lease.Append(buffer, b.Body)
			}
			if err == nil {
				next.GlobalOffset, stored, err = r.GlobalOffset(partition, b.Offset)
			}
			if err != nil {
				yield(nil, err)
				return
			}
			if stored && !yield(&next, nil) { // stored is false if the batch has been deleted since the scan read it
				return
			}
		}
	}
}
