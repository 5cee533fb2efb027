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
	// p is a cached piece of the object: either a whole block, or a "window" of just a few batches.
	p, err := r.partWith(&objects[0], offset, limit)
	if err != nil {
		return dst, err
	}
	all, from := p.Batches, p.search(searchOffsets{offset: offset})
	// A bookmark remembers where a batch is in the object, even after the cache has evicted p.
	r.Cache.setBookmark(p, from)
	// Take as many batches as fit the limit. The first batch may exceed it, unless it is strict.
	to := from
	for bytesLeft := limit.Bytes; to < len(all) && all[to].Offset < end; to++ {
		if bytesLeft -= batch.FrameSize + len(all[to].Body); bytesLeft < 0 && to == from && limit.Strict {
			return dst, storage.ErrBeyondLimit
		} else if bytesLeft < 0 && to > from {
			break
		}
	}
	for _, b := range all[from:to] {
		if to-from < len(all) { // otherwise a few bytes would keep the whole block in memory
			b.Body = bytes.Clone(b.Body)
		}
		dst = append(dst, b.Framed)
	}
	if !r.backward {
		// The next read will continue at the batch all[to].
		r.Cache.setBookmark(p, to)
	}
	finishedBlock := to == len(all) && p.key.block != windowBlock
	if finishedBlock && limit.Bytes > 0 && all[to-1].Summary().End < end {
		// The reader has used up a whole block and wants more, so prefetch the next ones. If it alternates between
		// several partitions (r.mergedPartitions of them), they share the memory for that.
		r.Cache.readAhead(objects, p.key.block, max(r.mergedPartitions, 1))
	}
	return dst, nil
}

// findTieredBatch returns the first batch in the tiered objects that ends after fromOffset and satisfies predicate, or
// nil.
//
// predicate gets a BatchSummary: the end offsets, last term and greatest timestamp of some batches. To avoid downloads,
// it tests a whole object first, then each of its blocks, and only then single batches. So a predicate that accepts a
// batch must also accept its block and its object, as "MaxTime >= t" does.
func (r Reader) findTieredBatch(
	objects catalog.Objects, fromOffset uint64, predicate func(repository.BatchSummary) bool,
) (*repository.TieredBatch, error) {
	wanted := func(reach repository.BatchSummary) bool { return reach.End > fromOffset && predicate(reach) }
	for i := range objects {
		if !wanted(objects[i].BatchSummary) {
			continue
		}
		// Download the object's index, which lists its blocks.
		head, err := r.getOrDownload(downloadRequest{object: &objects[i], firstBlock: indexBlock})
		if err != nil {
			return nil, err
		}
		for k := range head.blockIndex {
			if !wanted(head.blockIndex[k].BatchSummary) {
				continue
			}
			block, err := r.getOrDownload(downloadRequest{object: &objects[i], firstBlock: k, blocks: head.blockIndex[k : k+1]})
			if err != nil {
				return nil, err
			}
			for n := block.search(searchOffsets{offset: fromOffset}); n < len(block.Batches); n++ {
				if wanted(block.Batches[n].Summary()) {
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
			body, stored := next.Body[:0], true
			if err == nil {
				next.Framed = *b.PartitionBatch
				next.Body, err = b.lease.Append(body, b.Body)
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
