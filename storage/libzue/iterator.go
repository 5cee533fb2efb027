package main

/*
#include <stdlib.h>
#include "internal.h"
*/
import "C"

import (
	"context"
	"fmt"
	"runtime/debug"
	"sync"
	"time"
	"unsafe"

	"github.com/zue-log/zue/storage"
)

// iteratorBytes is the initial size of the C buffer into which an iterator copies records. It grows for larger records.
const iteratorBytes = 256 << 10

// iterator reads a log's records in order for a C program, which refers to it by a zue_iter handle.
type iterator struct {
	log    *openLog
	ctx    context.Context // canceled when the iterator is closed
	cancel context.CancelFunc

	// mu guards the fields below. A call holds it while it uses the iterator.
	mu         sync.Mutex
	it         *storage.Iterator
	unreturned bool // it.Record() has been read from the log, but not yet returned to C
	closed     bool
	// memory is allocated by the C library, and has the records that were returned last.
	memory unsafe.Pointer
	size   uintptr
}

// maxIterators is how many iterators a C program may have open. It is lower than the limit for other kinds of handles,
// because each iterator may allocate a buffer for records.
const maxIterators = 1 << 16

// iterators maps the C API's zue_iter handles to iterators. 2 is the type tag in these handles.
var iterators = newTable[*iterator](2, maxIterators)

// zueGoIterOpen implements zue_iter_open: it creates an iterator at the given offset, and stores its handle in *out.
//
//export zueGoIterOpen
func zueGoIterOpen(handle C.zue_log, from C.zue_u64, out *C.zue_iter) C.int {
	return withLog(handle, func(l *openLog) C.int {
		it, err := l.Iterate(uint64(from))
		if err != nil {
			return fail(err)
		}
		i := &iterator{log: l, it: it}
		i.ctx, i.cancel = context.WithCancel(context.Background())
		h, ok := iterators.put(i)
		if !ok {
			i.close()
			return failCode(C.ZUE_ELIMIT)
		}
		// zue_close may have closed the log's iterators before this one was added.
		if l.closed.Load() {
			if _, ok := iterators.take(h); ok {
				i.close()
			}
			return failCode(C.ZUE_ECLOSED)
		}
		*out = C.zue_iter(h)
		return C.ZUE_OK
	})
}

// withIterator looks up the iterator for handle, and runs call with its mutex held. It returns ZUE_EBADF for an invalid
// handle, and ZUE_EBUSY if another thread is using the iterator.
func withIterator(handle C.zue_iter, call func(*iterator) C.int) C.int {
	i, ok := iterators.get(uint64(handle))
	if !ok {
		return failCode(C.ZUE_EBADF)
	}
	if !i.mu.TryLock() {
		return failCode(C.ZUE_EBUSY)
	}
	defer i.mu.Unlock()
	if i.closed {
		return failCode(C.ZUE_EBADF)
	}
	return call(i)
}

// close interrupts a blocked zue_iter_wait, waits until no call is using the iterator, and frees its buffer.
func (i *iterator) close() {
	i.cancel()
	i.mu.Lock()
	defer i.mu.Unlock()
	i.closed = true
	i.it.Close()
	C.free(i.memory)
	i.memory, i.size = nil, 0
}

// zueGoIterClose closes an iterator for a C caller, and invalidates its handle. An unknown handle gives ZUE_EBADF.
//
//export zueGoIterClose
func zueGoIterClose(handle C.zue_iter) C.int {
	i, ok := iterators.take(uint64(handle))
	if !ok {
		return failCode(C.ZUE_EBADF)
	}
	i.close()
	return C.ZUE_OK
}

// zueGoIterNext implements zue_iter_next: it reads up to capacity records into the array out, and sets *count.
//
//export zueGoIterNext
func zueGoIterNext(handle C.zue_iter, out *C.zue_record, capacity C.size_t, count *C.size_t) C.int {
	return withIterator(handle, func(i *iterator) C.int {
		// A huge capacity would make unsafe.Slice panic, so cap it. The iterator's buffer normally has iteratorBytes
		// bytes, so one call would not return more records than that anyway.
		views := unsafe.Slice((*C.zue_internal_record)(unsafe.Pointer(out)), int(min(capacity, iteratorBytes)))
		n, code := i.next(views)
		*count = C.size_t(n)
		return code
	})
}

// next copies as many records as are available and fit into the iterator's buffer, and points the C structs in views
// at the copies. It returns the number of records, or 0 and an error code.
func (i *iterator) next(views []C.zue_internal_record) (int, C.int) {
	for {
		n, fault := i.copyOut(views)
		switch {
		case n > 0:
			return n, C.ZUE_OK // the next call returns the error, if there was one
		case fault: // a memory-mapped segment could not be read
			return 0, failCode(C.ZUE_EFAULT)
		case !i.unreturned && i.it.Err() == nil: // no record is left over, so this is the end of the log
			return 0, failCode(C.ZUE_EEND)
		case !i.unreturned:
			return 0, fail(i.it.Err())
		}
		// A record was read but not copied, because the buffer is missing or too small. Enlarge it, and try again.
		rec := i.it.Record()
		if size := packedSize(rec); !i.grow(size) {
			return 0, failText(C.ZUE_ENOMEM, fmt.Sprintf("cannot allocate %d bytes for record %d", size, rec.Offset))
		}
	}
}

// copyOut copies the next records into the iterator's C buffer, and points the C structs in views at the copies. It
// returns the number of records. It stops early if a record does not fit, or if reading its memory-mapped segment
// causes a fault. In both cases i.unreturned stays set, so that the next call begins with that record.
func (i *iterator) copyOut(views []C.zue_internal_record) (n int, fault bool) {
	defer catchFault(&fault, debug.SetPanicOnFault(true))
	used := uintptr(0)
	for n < len(views) {
		if !i.unreturned && !i.it.Next() {
			break
		}
		i.unreturned = true
		rec := i.it.Record()
		size := packedSize(rec)
		if size > i.size-used || i.memory == nil {
			break // memory cannot be extended now, because records point into it
		}
		pack(rec, unsafe.Add(i.memory, used), &views[n])
		i.unreturned = false
		used += size
		n++
	}
	return n, false
}

// grow replaces the iterator's C buffer by one of at least size bytes, without copying. It returns false if malloc
// fails.
func (i *iterator) grow(size uintptr) bool {
	size = max(size, iteratorBytes)
	p := C.zue_internal_alloc(C.size_t(size))
	if p == nil {
		return false
	}
	C.free(i.memory)
	i.memory, i.size = p, size
	return true
}

// zueGoIterWait implements zue_iter_wait: it waits for the next record for timeout milliseconds, or indefinitely if
// timeout is negative.
//
//export zueGoIterWait
func zueGoIterWait(handle C.zue_iter, timeout C.zue_i64) C.int {
	return withIterator(handle, func(i *iterator) C.int {
		if i.unreturned {
			return C.ZUE_OK // a record is left over from the last zue_iter_next
		}
		ctx := i.ctx
		if timeout >= 0 && uint64(timeout) <= maxMilliseconds {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, time.Duration(timeout)*time.Millisecond)
			defer cancel()
		}
		return fail(i.it.Wait(ctx))
	})
}

// zueGoIterOffset implements zue_iter_offset: it stores the offset of the next record that the iterator will return.
//
//export zueGoIterOffset
func zueGoIterOffset(handle C.zue_iter, offset *C.zue_u64) C.int {
	return withIterator(handle, func(i *iterator) C.int {
		*offset = C.zue_u64(i.it.Offset())
		if i.unreturned {
			// The Go iterator is one record ahead: it has read a record that the C program has not received yet.
			*offset = C.zue_u64(i.it.Record().Offset)
		}
		return C.ZUE_OK
	})
}
