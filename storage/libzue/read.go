package main

/*
#include "internal.h"
*/
import "C"

import (
	"runtime"
	"runtime/debug"
	"unsafe"

	"github.com/zue-log/zue/storage"
)

const (
	// headerSize is the size of the C struct for one record header.
	headerSize = unsafe.Sizeof(C.zue_internal_header{})
	// headerSlack is the maximum number of bytes that are lost to align the headers in a buffer.
	headerSlack = uintptr(unsafe.Alignof(C.zue_internal_header{}) - 1)
)

// zueGoRead implements zue_read: it copies the record at offset into the caller's buffer, and points *record at the
// copy. It stores the required buffer size in *needed, even if the buffer is too small.
//
//export zueGoRead
func zueGoRead(
	handle C.zue_log, offset C.zue_u64, buffer unsafe.Pointer, capacity C.size_t,
	record *C.zue_record, needed *C.size_t,
) C.int {
	out := (*C.zue_internal_record)(unsafe.Pointer(record))
	return withLog(handle, func(l *openLog) C.int {
		rec, lease, err := l.Read(uint64(offset))
		if err != nil {
			return fail(err)
		}
		defer lease.Release() // until then, the segment that rec points into stays mapped
		size := packedSize(&rec)
		if C.size_t(size) > capacity {
			*needed = C.size_t(size)
			describe(&rec, out) // only the offset, the timestamp and the sizes
			return failCode(C.ZUE_ESMALL)
		}
		if faulted := packOne(&rec, buffer, out); faulted {
			return failCode(C.ZUE_EFAULT)
		}
		*needed = C.size_t(size)
		return C.ZUE_OK
	})
}

// packOne copies rec into a C buffer and points *out at the copy. It returns true, instead of crashing, if reading the
// record from its memory-mapped file causes a fault.
func packOne(rec *storage.Record, buffer unsafe.Pointer, out *C.zue_internal_record) (fault bool) {
	defer catchFault(&fault, debug.SetPanicOnFault(true))
	pack(rec, buffer, out)
	return false
}

// packedSize returns the size of a C buffer that can hold the key, value and headers of rec, whatever its alignment.
func packedSize(rec *storage.Record) uintptr {
	size := uintptr(len(rec.Key) + len(rec.Value))
	if len(rec.Headers) != 0 {
		size += headersSize(rec.Headers)
	}
	return size
}

// headersSize returns the bytes that record headers need in a C buffer: alignment, structs, keys and values.
func headersSize(headers []storage.RecordHeader) uintptr {
	size := headerSlack
	for i := range headers {
		size += headerSize + uintptr(len(headers[i].Key)+len(headers[i].Value))
	}
	return size
}

// pack copies the key, value and headers of rec to a C buffer, which must be large enough, and points *out at the copy.
//
// rec may point into a memory-mapped file, so a disk error can cause a memory fault. The caller must recover from that
// fault. *out is written last, so it is unchanged in that case.
func pack(rec *storage.Record, buffer unsafe.Pointer, out *C.zue_internal_record) {
	p := packer{memory: buffer}
	var headers C.uintptr_t
	if len(rec.Headers) != 0 {
		headers = p.headers(rec.Headers)
	}
	key, value := p.bytes(rec.Key), p.bytes(rec.Value)
	describe(rec, out)
	out.key, out.value, out.headers = key, value, headers
}

// describe copies the offset, timestamp and sizes of rec to *out, and sets its pointers to NULL.
func describe(rec *storage.Record, out *C.zue_internal_record) {
	out.offset, out.timestamp = C.zue_u64(rec.Offset), C.zue_i64(rec.Timestamp)
	out.key, out.key_size = 0, C.size_t(len(rec.Key))
	out.value, out.value_size = 0, C.size_t(len(rec.Value))
	out.headers, out.header_count = 0, C.size_t(len(rec.Headers))
}

// packer appends data to a C buffer. It never computes a pointer to the end of the buffer, because that may point into
// another allocation.
type packer struct {
	memory unsafe.Pointer
	used   uintptr
}

// headers writes one or more record headers to the buffer, as an aligned array of C structs followed by the keys and
// values. It returns the address of the array.
func (p *packer) headers(list []storage.RecordHeader) C.uintptr_t {
	// Skip ahead to the next aligned address. headerSlack is the alignment minus 1, so with an alignment of 8, the
	// address 13 advances by -13 & 7 = 3 bytes.
	p.used += -(uintptr(p.memory) + p.used) & headerSlack
	at := unsafe.Add(p.memory, p.used)
	headers := unsafe.Slice((*C.zue_internal_header)(at), len(list))
	p.used += uintptr(len(list)) * headerSize
	for i := range headers {
		h := &headers[i]
		h.name_size, h.value_size = C.size_t(len(list[i].Key)), C.size_t(len(list[i].Value))
		h.name, h.value = p.bytes(list[i].Key), p.bytes(list[i].Value)
	}
	return C.uintptr_t(uintptr(at))
}

// bytes appends b to the C buffer, and returns the address of the copy. It returns NULL for a nil slice, and a static
// address for an empty one, so that the C program can tell null from empty.
func (p *packer) bytes(b []byte) C.uintptr_t {
	if len(b) == 0 {
		if b == nil {
			return 0
		}
		return C.uintptr_t(uintptr(unsafe.Pointer(&C.zue_internal_empty)))
	}
	at := unsafe.Add(p.memory, p.used)
	copy(unsafe.Slice((*byte)(at), len(b)), b)
	p.used += uintptr(len(b))
	return C.uintptr_t(uintptr(at))
}

// catchFault recovers from the panic that an unreadable memory-mapped file causes, and sets *fault. Other panics
// continue. It also restores the previous setting of SetPanicOnFault, so use it like this:
//
//	defer catchFault(&fault, debug.SetPanicOnFault(true))
func catchFault(fault *bool, old bool) {
	debug.SetPanicOnFault(old)
	r := recover()
	if r == nil {
		return
	}
	// Only faults have the method Addr.
	if _, ok := r.(interface {
		runtime.Error
		Addr() uintptr
	}); !ok {
		panic(r)
	}
	*fault = true
}
