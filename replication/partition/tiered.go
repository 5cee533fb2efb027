package partition

import (
	"bytes"
	"context"
	"iter"
	"sort"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// Before its local start, a partition is in the bucket: see TIERING.md in package replication. The local start can move during a read
// of the log, and the cleaner can then remove the batches. So each such read is followed by a call of isLocal.

// objectsFrom returns the live objects of a partition that end after an offset. Without any, the log has the records from there on.
func (r Reader) objectsFrom(partition uint32, offset uint64) (catalog.Objects, error) {
	objects, err := r.Catalog.Objects(partition)
	return objects.From(offset), err
}

// isLocal reports whether the log has the records of a partition from an offset on.
func (r Reader) isLocal(partition uint32, offset uint64) bool {
	objects, err := r.objectsFrom(partition, offset)
	return len(objects) == 0 && err == nil
}

// Impatient returns a reader whose [Reader.Batches] never waits for a download, as with a strict limit.
func (r Reader) Impatient() Reader {
	r.impatient = true
	return r
}

// tieredBatches implements [Reader.Batches] for objects that end after offset.
func (r Reader) tieredBatches(dst []storage.PartitionBatch, objects catalog.Objects, offset, end uint64, limit storage.Limit) ([]storage.PartitionBatch, error) {
	if offset >= end {
		return dst, nil
	}
	o, wait := &objects[0], !limit.Strict && !r.impatient
	head, err := r.Cache.get(request{object: o, first: indexBlock}, wait)
	if err != nil {
		return dst, err
	}
	k := sort.Search(len(head.index), func(k int) bool { return head.index[k].End > offset })
	block, err := r.Cache.get(request{o, k, head.index[k : k+1]}, wait)
	if err != nil {
		return dst, err
	}
	all := block.batches
	from := sort.Search(len(all), func(i int) bool { return all[i].Reach().End > offset })
	to := from
	for room := limit.Bytes; to < len(all) && all[to].Offset < end; to++ {
		if room -= batch.FrameSize + len(all[to].Body); room < 0 && to == from && limit.Strict {
			return dst, storage.ErrBeyondLimit
		} else if room < 0 && to > from {
			break
		}
	}
	for _, b := range all[from:to] {
		if to-from < len(all) { // otherwise a few bytes would keep the whole block in memory
			b.Body = bytes.Clone(b.Body)
		}
		dst = append(dst, b.Framed)
	}
	if to == len(all) && limit.Bytes > 0 {
		r.Cache.readAhead(objects, head.index, k)
	}
	return dst, nil
}

// hit is the result of a search in objects.
type hit struct {
	*repository.TieredBatch        // nil: no batch matches
	after                   uint64 // the end of the batch before it; 0 if that is not in the objects
}

// search returns the first batch of objects that ends after offset from, and matches. If a batch matches, so must each reach that includes
// it. search downloads only blocks that match.
func (r Reader) search(objects catalog.Objects, from uint64, matches func(repository.Reach) bool) (hit, error) {
	var h hit
	wanted := func(reach repository.Reach) bool {
		if reach.End > from && matches(reach) {
			return true
		}
		h.after = reach.End
		return false
	}
	for i := range objects {
		if !wanted(objects[i].Reach) {
			continue
		}
		head, err := r.Cache.get(request{object: &objects[i], first: indexBlock}, true)
		if err != nil {
			return h, err
		}
		for k := range head.index {
			if !wanted(head.index[k].Reach) {
				continue
			}
			block, err := r.Cache.get(request{&objects[i], k, head.index[k : k+1]}, true)
			if err != nil {
				return h, err
			}
			// Skip the early batches, because an ordered read searches for each batch. One before offset from stays, to set h.after.
			n := max(sort.Search(len(block.batches), func(n int) bool { return block.batches[n].Offset > from })-2, 0)
			for ; n < len(block.batches); n++ {
				if wanted(block.batches[n].Reach()) {
					h.TieredBatch = &block.batches[n]
					return h, nil
				}
			}
		}
	}
	return h, nil
}

// Copies returns copies of the batches of a partition from offset to end, for an object. A batch is valid until the next one. An error is
// the last value; it may be that of ctx.
func (r Reader) Copies(ctx context.Context, partition uint32, offset, end uint64) iter.Seq2[*repository.TieredBatch, error] {
	return func(yield func(*repository.TieredBatch, error) bool) {
		var next repository.TieredBatch
		for b, err := range r.scan(ctx, partition, offset, end) {
			body, stored := next.Body[:0], true
			if err == nil {
				next.Framed = *b.PartitionBatch
				next.Body, err = b.lease.Append(body, b.Body)
			}
			if err == nil {
				next.Global, stored, err = r.GlobalOffset(partition, b.Offset)
			}
			if err != nil {
				yield(nil, err)
				return
			}
			if stored && !yield(&next, nil) { // otherwise a trim has removed it
				return
			}
		}
	}
}
