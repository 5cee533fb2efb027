package partition

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"slices"

	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// The log of a direct topic has stubs, which this file replaces with the batches from the bucket. See
// docs/internals/direct-topics.md.

const (
	// stubScanBytes is how much of a direct partition's log one read looks at: about 150 stubs.
	stubScanBytes = 16 << 10
	// A reader of a direct partition downloads up to readAheadFactor times its limit, and at least minPrefetchBytes.
	readAheadFactor = 4
)

// KeepingStubs returns a reader that returns the stubs of direct topics as they are, and so downloads nothing for them.
// It is for callers that need only the headers of batches.
func (r Reader) KeepingStubs() Reader {
	r.keepsStubs = true
	return r
}

func isStub(b storage.PartitionBatch) bool { return batch.IsStub(b.Body) }

// isDirect reports whether the reader has to replace stubs in a partition.
func (r Reader) isDirect(partition uint32) bool {
	_, direct := r.Catalog.Objects().DirectTopicOf(partition)
	return direct && !r.keepsStubs
}

// resolve replaces the stubs among the first batches with their batches, and copies the others to the heap, so that
// none needs the lease any more. It returns how many batches it has resolved: at least one, unless there is an error.
// A batch whose loss was accepted counts as resolved, and the caller must drop it: see isLost.
//
// It stops at the limit, which counts the real lengths. It waits only for the first download, but starts those of the
// batches that the reader will want next.
func (r Reader) resolve(batches []storage.PartitionBatch, lease storage.Lease, limit storage.Limit) (int, error) {
	count, bytesLeft := 0, limit.Bytes
	for ; count < len(batches); count++ {
		bytesLeft -= batch.FrameSize + batch.Length(batches[count].Body)
		if bytesLeft < 0 && (count > 0 || limit.Strict) {
			break
		}
	}
	if count == 0 {
		return 0, storage.ErrBeyondLimit
	}
	if r.Cache != nil && !r.backward {
		r.Cache.prefetchBatches(batches, r.readAheadBytes(limit))
	}
	for i := range batches[:count] {
		// With a strict limit, the caller has other batches already.
		err := r.resolveOne(&batches[i], lease, i > 0 || limit.Strict)
		if err != nil && i == 0 {
			return 0, err
		}
		if err != nil {
			return i, nil // the next read gets the error
		}
	}
	return count, nil
}

// readAheadBytes returns how many bytes of batches to download for a read with the given limit.
func (r Reader) readAheadBytes(limit storage.Limit) int {
	if limit.Bytes <= 1 && r.mergedPartitions == 0 {
		return 0 // the caller wants a single batch
	}
	return max(readAheadFactor*min(limit.Bytes, r.Cache.opts.Bytes), minPrefetchBytes)
}

// resolveOne replaces a stub with its batch, or copies another batch to the heap. With onlyCached, it fails with
// storage.ErrBeyondLimit instead of starting a download.
func (r Reader) resolveOne(b *storage.PartitionBatch, lease storage.Lease, onlyCached bool) error {
	encoded, err := lease.Append(nil, b.Body)
	if err != nil {
		return err
	}
	if !batch.IsStub(encoded) {
		b.Body = encoded
		return nil
	}
	stub, err := batch.ParseStub(encoded)
	if err != nil {
		return err
	}
	if r.Cache == nil {
		return errNoBucket
	}
	request := r.Cache.requestFor(stub)
	part := r.Cache.peek(request.key())
	if part == nil && onlyCached {
		return storage.ErrBeyondLimit
	}
	if part == nil {
		part, err = r.getOrDownload(request)
	}
	if affectsOneObject(err) && request.firstBlock == wholeBundle {
		// The damage may be in another batch, or the loss may have been accepted.
		request.firstBlock = bundledBatch
		part, err = r.getOrDownload(request)
	}
	if err != nil {
		return err
	}
	if part.lost() {
		b.Body = nil
		return nil
	}
	body, err := repository.BatchAt(part.data, stub, uint32(part.key.batchBytePos))
	if err == nil && !batch.SameHeader(encoded, body) {
		err = fmt.Errorf("%w: %s: a batch differs from its stub", repository.ErrDamaged,
			repository.BundleKey(stub.Bundle))
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBucket, err)
	}
	if len(body) < len(part.data) {
		body = bytes.Clone(body) // so that one batch does not keep the whole bundle in memory
	}
	b.Body, b.Checksum = body, stub.Checksum
	return nil
}

// resolveVisible resolves the batches of [Reader.Visible] from index from on, and releases the lease. next is the
// offset after the last batch that was read, which it lowers if it leaves batches out.
func (r Reader) resolveVisible(
	partition uint32, batches []storage.PartitionBatch, from int, next uint64, lease storage.Lease, limit storage.Limit,
) ([]storage.PartitionBatch, uint64, error) {
	defer lease.Release()
	if len(batches) == from {
		return batches, next, nil
	}
	count, err := r.resolve(batches[from:], lease, limit)
	if planted.Bug("missing bundle skipped") {
		if err != nil {
			return batches[:from], next, nil
		}
	}
	// The folder of an aborted batch can be deleted before this node has cleaned its stub. Damage must not stop a
	// reader there either, because the leader ignores aborted batches when it looks for losses.
	if affectsOneObject(err) && r.isAborted(partition, &batches[from]) {
		return batches[:from], OffsetAfter(&batches[from]), nil
	}
	if end := from + count; end < len(batches) {
		next = batches[end].Offset
	}
	kept := slices.DeleteFunc(batches[from:from+count], isLost)
	return batches[:from+len(kept)], next, err
}

// endOfStub returns the offset after the stub that contains an offset. If no stub does, it returns the next offset.
func (r Reader) endOfStub(partition uint32, offset uint64) uint64 {
	batches, lease, _ := r.Batches(nil, partition, offset, offset+1, storage.Limit{})
	defer lease.Release()
	if len(batches) == 0 || !isStub(batches[0]) {
		return offset + 1
	}
	return OffsetAfter(&batches[0])
}

// isAborted reports whether a batch is known to belong to an aborted transaction.
func (r Reader) isAborted(partition uint32, b *storage.PartitionBatch) bool {
	view, err := r.Catalog.View(partition)
	if err != nil {
		return false
	}
	aborted, err := view.Aborted(partition, b.Offset, b.Body)
	return aborted && err == nil
}

// Stub is a stub in a partition, which stands for the offsets [Offset, End).
type Stub struct {
	batch.Stub
	Offset, End uint64
}

// Stubs yields the stubs of a partition in the offset range [offset, end), including those of open transactions, but
// not of aborted ones. An error, which may be that of ctx, ends the sequence.
func (r Reader) Stubs(ctx context.Context, partition uint32, offset, end uint64) iter.Seq2[Stub, error] {
	return func(yield func(Stub, error) bool) {
		for b, err := range r.With(ReadAll).KeepingStubs().scan(ctx, partition, offset, end) {
			if err != nil {
				yield(Stub{}, err)
				return
			}
			if !batch.IsStub(b.Body) || r.isAborted(partition, b.PartitionBatch) {
				continue
			}
			stub, err := batch.ParseStub(b.Body)
			if !yield(Stub{stub, b.Offset, OffsetAfter(b.PartitionBatch)}, err) || err != nil {
				return
			}
		}
	}
}

// OffsetForTimeInLog returns the lowest global offset with a timestamp of at least ms, or else the end of the log.
func (r Reader) OffsetForTimeInLog(ms int64, reserve Reserve) (uint64, error) {
	offset, err := r.Log.OffsetForTimeReserving(ms, reserve)
	if err != nil || !r.Catalog.Objects().HasDirectTopics() || offset >= r.Log.EndOffset() {
		return offset, err
	}
	// If the log has found a stub, it knows only that the record is somewhere in its batch.
	batches, _, lease, err := r.With(ReadCommitted).LogBatches(r.Catalog.LogView(), offset, offset+1, 1)
	defer lease.Release()
	if len(batches) == 0 || batches[0].GlobalOffset != offset {
		return offset, err
	}
	b := &batches[0].PartitionBatch
	exact, _, found, err := findTime(b, b.Offset, ms, reserve)
	if !found {
		return offset, err
	}
	return offset + exact - b.Offset, nil
}
