package main

/*
#include "internal.h"
*/
import "C"

import (
	"fmt"
	"slices"
	"sync"
	"time"
	"unsafe"

	"github.com/zue-log/zue/storage"
)

// minRecordBytes and minHeaderBytes are the smallest encoded sizes of a record and of a record header. They are used to
// reject a C array with more elements than could fit into a batch, before its elements are read.
const (
	minRecordBytes = 7
	minHeaderBytes = 2
)

// tooLarge is a rough upper limit for the size of a key or value; the storage engine checks the exact limit. Callers
// test keySize|valueSize >= tooLarge to check both sizes at once. The factor 2 ensures that the bitwise OR of two valid
// sizes stays below the limit.
const tooLarge = 2 * C.ZUE_MAX_BYTES

// keptRecords and keptHeaders are the largest capacities of record and header slices that are pooled for reuse.
const (
	keptRecords = 4096
	keptHeaders = 4096
)

// zueGoAppend implements zue_append: it appends one record, and stores its offset in *offset.
//
//export zueGoAppend
func zueGoAppend(
	handle C.zue_log, key unsafe.Pointer, keySize C.size_t, value unsafe.Pointer, valueSize C.size_t, offset *C.zue_u64,
) C.int {
	return withLog(handle, func(l *openLog) C.int {
		// Reject a huge size (the bitwise OR tests both at once), and a NULL pointer with a nonzero size.
		if keySize|valueSize >= tooLarge || key == nil && keySize != 0 || value == nil && valueSize != 0 {
			return badField(0, key, keySize, value, valueSize)
		}
		first, err := l.Append(storage.Record{Key: view(key, keySize), Value: view(value, valueSize)})
		return deliver(offset, first, err)
	})
}

// badField returns the error code for the n-th record, whose key or value is too large, or is NULL with a nonzero size.
func badField(n int, key unsafe.Pointer, keySize C.size_t, value unsafe.Pointer, valueSize C.size_t) C.int {
	switch {
	case key == nil && keySize != 0:
		return failText(C.ZUE_EINVAL, fmt.Sprintf("record %d: key is NULL, but its size is %d", n, keySize))
	case value == nil && valueSize != 0:
		return failText(C.ZUE_EINVAL, fmt.Sprintf("record %d: value is NULL, but its size is %d", n, valueSize))
	}
	return failText(C.ZUE_ETOOLARGE, fmt.Sprintf("record %d: key has %d bytes and value %d, together more than %d",
		n, keySize, valueSize, C.ZUE_MAX_BYTES))
}

// records holds the records of one append call as Go values that point into the C program's memory. It is pooled.
type records struct {
	list    []storage.Record
	headers []storage.RecordHeader // of all records
	size    uint64                 // the least number of bytes that the records take in a batch
}

// lists pools the buffers in which an append converts the C program's records to Go values.
var lists = sync.Pool{New: func() any { return new(records) }}

// recycle clears r and returns it to the pool. A pooled value must not point to the C program's memory, because the
// program may free it, and Go may then allocate the same addresses.
func (r *records) recycle() {
	clear(r.list)
	clear(r.headers)
	if cap(r.list) <= keptRecords && cap(r.headers) <= keptHeaders {
		lists.Put(r)
	}
}

// fill validates a C array of count records, and converts it into r.list without copying keys or values. It returns
// ZUE_OK or an error code.
func (r *records) fill(first *C.zue_record, count C.size_t) C.int {
	if count == 0 {
		return failText(C.ZUE_EINVAL, "count is 0")
	}
	if count > C.ZUE_MAX_BYTES/minRecordBytes {
		return failText(C.ZUE_ETOOLARGE, fmt.Sprintf("%d records are too many for one batch", count))
	}
	views := unsafe.Slice(first, int(count))
	if cap(r.list) < len(views) {
		r.list = make([]storage.Record, len(views))
	}
	list := r.list[:len(views)]
	r.list, r.headers, r.size = list, r.headers[:0], 0
	headers := 0
	for i := range views {
		v, rec := &views[i], &list[i]
		// Reject a huge size (the bitwise OR tests both at once), and a NULL pointer with a nonzero size.
		if uint64(v.key_size|v.value_size) >= tooLarge ||
			v.key == nil && v.key_size != 0 ||
			v.value == nil && v.value_size != 0 {
			return badField(i, v.key, v.key_size, v.value, v.value_size)
		}
		r.size += minRecordBytes + uint64(v.key_size+v.value_size)
		rec.Timestamp = int64(v.timestamp)
		rec.Key, rec.Value, rec.Headers = view(v.key, v.key_size), view(v.value, v.value_size), nil
		if v.header_count != 0 {
			if code := r.countHeaders(i, v); code != C.ZUE_OK {
				return code
			}
			headers += int(v.header_count)
		}
		if r.size > C.ZUE_MAX_BYTES {
			return r.refuseSize(i)
		}
	}
	if headers == 0 {
		return C.ZUE_OK
	}
	// Convert the headers in a second pass, now that their total count is known to be reasonable. An unchecked count
	// could cause a huge allocation.
	r.headers = slices.Grow(r.headers, headers)
	for i := range views {
		if code := r.fillHeaders(i, &views[i]); code != C.ZUE_OK {
			return code
		}
	}
	return C.ZUE_OK
}

// refuseSize returns the error for a batch whose records up to number n are too large.
func (r *records) refuseSize(n int) C.int {
	return failText(C.ZUE_ETOOLARGE,
		fmt.Sprintf("the first %d records have %d bytes, more than %d", n+1, r.size, C.ZUE_MAX_BYTES))
}

// countHeaders validates the header count of v, the n-th record, and adds the headers' minimum encoded size to r.size.
func (r *records) countHeaders(n int, v *C.zue_record) C.int {
	if v.headers == nil {
		return failText(C.ZUE_EINVAL,
			fmt.Sprintf("record %d: headers is NULL, but header_count is %d", n, v.header_count))
	}
	if uint64(v.header_count) > C.ZUE_MAX_BYTES/minHeaderBytes {
		return failText(C.ZUE_ETOOLARGE, fmt.Sprintf("record %d: %d headers are too many", n, v.header_count))
	}
	r.size += uint64(v.header_count) * minHeaderBytes
	return C.ZUE_OK
}

// fillHeaders validates the headers of v, the n-th record, and sets r.list[n].Headers without copying their bytes.
// It also adds their sizes to the batch's total, r.size.
func (r *records) fillHeaders(n int, v *C.zue_record) C.int {
	if v.header_count == 0 {
		return C.ZUE_OK
	}
	begin := len(r.headers)
	for i, h := range unsafe.Slice(v.headers, int(v.header_count)) {
		if h.name == nil && h.name_size != 0 || h.value == nil && h.value_size != 0 {
			return failText(C.ZUE_EINVAL,
				fmt.Sprintf("record %d, header %d: name or value is NULL, but its size is not 0", n, i))
		}
		if h.name_size > C.ZUE_MAX_BYTES || h.value_size > C.ZUE_MAX_BYTES {
			return failText(C.ZUE_ETOOLARGE, fmt.Sprintf("record %d, header %d: too large", n, i))
		}
		if r.size += uint64(h.name_size + h.value_size); r.size > C.ZUE_MAX_BYTES {
			return r.refuseSize(n)
		}
		header := storage.RecordHeader{Key: view(h.name, h.name_size), Value: view(h.value, h.value_size)}
		r.headers = append(r.headers, header)
	}
	r.list[n].Headers = r.headers[begin:len(r.headers):len(r.headers)]
	return C.ZUE_OK
}

// zueGoAppendBatch implements zue_append_batch: it appends count records atomically, and stores the first offset.
//
//export zueGoAppendBatch
func zueGoAppendBatch(handle C.zue_log, first *C.zue_record, count C.size_t, offset *C.zue_u64) C.int {
	return withLog(handle, func(l *openLog) C.int {
		r := lists.Get().(*records)
		defer r.recycle()
		if code := r.fill(first, count); code != C.ZUE_OK {
			return code
		}
		n, err := l.Append(r.list...)
		return deliver(offset, n, err)
	})
}

// pending is an asynchronous append in progress. The C program refers to it by a zue_pending handle.
type pending struct {
	log *openLog
	storage.Pending
}

// pendings maps the C API's zue_pending handles to asynchronous appends. 3 is the type tag in these handles.
var pendings = newTable[pending](3, maxHandles)

// zueGoAppendAsync implements zue_append_async: it starts an append, and stores a handle for awaiting it in *out.
//
//export zueGoAppendAsync
func zueGoAppendAsync(handle C.zue_log, first *C.zue_record, count C.size_t, out *C.zue_pending) C.int {
	return withLog(handle, func(l *openLog) C.int {
		r := lists.Get().(*records)
		defer r.recycle()
		if code := r.fill(first, count); code != C.ZUE_OK {
			return code
		}
		// Reserve the handle first, because the append cannot be undone if it then turns out that no handle is left.
		h, ok := pendings.put(pending{log: l})
		if !ok {
			return failCode(C.ZUE_ELIMIT)
		}
		p := l.AppendAsync(r.list...)
		if err := p.Refused(); err != nil {
			pendings.take(h)
			return fail(err)
		}
		// Attach the append to the reserved handle. This does nothing if zue_close has released the handle in the
		// meantime. To the caller, that looks as if the log had been closed just after this call.
		pendings.replace(h, pending{l, p})
		*out = C.zue_pending(h)
		return C.ZUE_OK
	})
}

// zueGoWait implements zue_wait: it waits for an asynchronous append for timeout milliseconds, or indefinitely if
// timeout is negative. Once the append is done, it releases the handle and stores the first record's offset.
//
//export zueGoWait
func zueGoWait(handle C.zue_pending, timeout C.zue_i64, first *C.zue_u64) C.int {
	p, ok := pendings.get(uint64(handle))
	// A zero Pending means that the caller guessed a handle that zueGoAppendAsync has not returned yet.
	if !ok || p.Pending == (storage.Pending{}) {
		return failCode(C.ZUE_EBADF)
	}
	if timeout >= 0 && !p.within(timeout) {
		return failCode(C.ZUE_ETIMEDOUT)
	}
	n, err := p.Wait()
	pendings.take(uint64(handle))
	return deliver(first, n, err)
}

// within waits up to timeout milliseconds, and reports whether the append is done.
func (p *pending) within(timeout C.zue_i64) bool {
	select {
	case <-p.Done():
		return true
	default:
	}
	if timeout == 0 {
		return false
	}
	d := time.Duration(min(uint64(timeout), maxMilliseconds)) * time.Millisecond
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-p.Done():
		return true
	case <-timer.C:
		return false
	}
}

// zueGoDrop implements zue_drop: it releases the handle of an asynchronous append, without cancelling the append.
//
//export zueGoDrop
func zueGoDrop(handle C.zue_pending) C.int {
	if _, ok := pendings.take(uint64(handle)); !ok {
		return failCode(C.ZUE_EBADF)
	}
	return C.ZUE_OK
}
