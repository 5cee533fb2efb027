// Command libzue is the storage engine as a C library: libzue.a with -buildmode=c-archive, or libzue.so with
// -buildmode=c-shared. The hand-written header zue.h defines and documents its interface. zue.c implements it, and
// calls the functions that this package exports.
//
// The package passes the C program's memory to the engine as slices. This is safe, because the engine does not keep
// them after a call. C code never gets pointers to Go's memory.
//
// zue.c checks arguments and holds the error texts. The directory example has the program shown in README.md, bench
// measures the overhead compared with the Go library, and test has tests written in C.
//
// The tests named *_asan run with AddressSanitizer, in ".ci/run packaging". It detects invalid accesses by the tests
// and zue.c, use after free, and leaks, as test/sanitizer_test.c verifies. It does not see the Go code write past a
// caller's buffer, so the tests check the bytes after their buffers themselves.
package main

/*
#include "internal.h"
*/
import "C"

import (
	"log/slog"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This is a compile-time assertion that zue.h has the same version as the storage engine. If the versions differ, the
// map has the key false twice, which does not compile.
var _ = map[bool]struct{}{false: {}, C.ZUE_VERSION == storage.Version: {}}

// main is required, but never called in a library.
func main() {}

// openLog is the log that a zue_log handle refers to.
type openLog struct {
	*storage.Log
	closed atomic.Bool // set before the log's iterators and pending appends are closed
}

// logs maps the C API's zue_log handles to open logs. 1 is the type tag in these handles.
var logs = newTable[*openLog](1, maxHandles)

// empty represents a key or value of length zero. A nil slice would mean null instead.
var empty = []byte{}

// withLog looks up the open log for a C program's handle, and runs the callback on it. It returns the callback's result
// code, or ZUE_EBADF if the handle is invalid.
func withLog(handle C.zue_log, call func(*openLog) C.int) C.int {
	l, ok := logs.get(uint64(handle))
	if !ok {
		return failCode(C.ZUE_EBADF)
	}
	return call(l)
}

// zueGoOpen implements zue_open: it opens the log in dir, a path of size bytes, and stores its handle.
//
//export zueGoOpen
func zueGoOpen(dir *C.char, size C.size_t, in *C.zue_options, handle *C.zue_log) C.int {
	opts, code := goOptions(in)
	if code != C.ZUE_OK {
		return code
	}
	// Copy the name, because the engine keeps it.
	log, err := storage.Open(C.GoStringN(dir, C.int(size)), opts)
	if err != nil {
		return failOpen(err)
	}
	h, ok := logs.put(&openLog{Log: log})
	if !ok {
		_ = log.Close() // the log has no data to lose
		return failCode(C.ZUE_ELIMIT)
	}
	*handle = C.zue_log(h)
	return C.ZUE_OK
}

// goOptions converts the C options of zue_open to those of the storage engine, and validates them. Its second result
// is ZUE_OK or an error code.
func goOptions(in *C.zue_options) (storage.Options, C.int) {
	opts := storage.Options{
		ReadOnly:      in.flags&C.ZUE_READ_ONLY != 0,
		IndexInterval: int(in.index_interval),
		Compression:   batch.Codec(in.compression),
	}
	if in.flags&^(C.ZUE_READ_ONLY|C.ZUE_LOG_STDERR) != 0 {
		return opts, failText(C.ZUE_ENOTSUP,
			"options->flags has a flag that this version of the library does not support")
	}
	if in.compression > C.ZUE_COMPRESSION_ZSTD {
		return opts, failText(C.ZUE_ENOTSUP,
			"options->compression has a value that this version of the library does not support")
	}
	if in.flags&C.ZUE_LOG_STDERR != 0 {
		opts.Logger = slog.New(slog.NewTextHandler(standardError{}, nil))
	}
	const most = 1 << 53 // larger values are probably negative numbers
	if in.segment_bytes > most || in.retention_bytes > most {
		return opts, failText(C.ZUE_EINVAL, "options: a number of bytes is too large")
	}
	opts.SegmentBytes, opts.RetentionBytes = int64(in.segment_bytes), int64(in.retention_bytes)
	interval, ok1 := milliseconds(in.sync_interval_ms)
	segmentAge, ok2 := milliseconds(in.segment_age_ms)
	retentionAge, ok3 := milliseconds(in.retention_age_ms)
	if !ok1 || !ok2 || !ok3 {
		return opts, failText(C.ZUE_EINVAL, "options: a number of milliseconds is too large")
	}
	opts.SegmentAge, opts.RetentionAge = segmentAge, retentionAge
	switch {
	case in.sync > C.ZUE_SYNC_NEVER:
		return opts, failText(C.ZUE_ENOTSUP,
			"options->sync has a value that this version of the library does not support")
	case in.sync == C.ZUE_SYNC_INTERVAL && interval > 0:
		opts.Sync = storage.SyncInterval(interval)
	case in.sync == C.ZUE_SYNC_INTERVAL:
		return opts, failText(C.ZUE_EINVAL, "options->sync_interval_ms must be at least 1 with ZUE_SYNC_INTERVAL")
	case interval != 0:
		return opts, failText(C.ZUE_EINVAL,
			"options->sync_interval_ms is set, but options->sync is not ZUE_SYNC_INTERVAL")
	case in.sync == C.ZUE_SYNC_NEVER:
		opts.Sync = storage.SyncNever()
	}
	if err := opts.Validate(); err != nil {
		return opts, failText(C.ZUE_EINVAL, err.Error())
	}
	return opts, C.ZUE_OK
}

// standardError writes to the C program's standard error. Go's os.Stderr would end the process if the reader has gone,
// even if the process ignores SIGPIPE.
type standardError struct{}

// Write writes text to the C program's standard error. It ignores errors, because a lost diagnostic message must not
// make a storage operation fail.
func (standardError) Write(text []byte) (int, error) {
	C.zue_internal_write_stderr((*C.char)(unsafe.Pointer(unsafe.SliceData(text))), C.size_t(len(text)))
	return len(text), nil
}

// milliseconds converts n to a duration. It returns false if n is too large.
func milliseconds(n C.zue_u64) (time.Duration, bool) {
	return time.Duration(n) * time.Millisecond, uint64(n) <= maxMilliseconds
}

// maxMilliseconds is the longest time.Duration in milliseconds, about 292 years.
const maxMilliseconds = uint64(1<<63-1) / uint64(time.Millisecond)

// zueGoClose implements zue_close: it closes the log, and invalidates the handles of its iterators and pending appends.
//
//export zueGoClose
func zueGoClose(handle C.zue_log) C.int {
	l, ok := logs.take(uint64(handle))
	if !ok {
		return failCode(C.ZUE_EBADF)
	}
	l.closed.Store(true)
	for _, it := range iterators.takeAll(func(it *iterator) bool { return it.log == l }) {
		it.close()
	}
	err := l.Close()
	pendings.takeAll(func(p pending) bool { return p.log == l })
	return fail(err)
}

// zueGoRange implements zue_range: it stores the log's first offset and its end offset.
//
//export zueGoRange
func zueGoRange(handle C.zue_log, first, end *C.zue_u64) C.int {
	return withLog(handle, func(l *openLog) C.int {
		// Read the offsets in this order, so that *first <= *end even if both advance in between.
		*first = C.zue_u64(l.FirstOffset())
		*end = C.zue_u64(l.EndOffset())
		return C.ZUE_OK
	})
}

// zueGoOffsetForTime implements zue_offset_for_time: it stores in *out the first offset whose record has at least the
// given timestamp, or the end offset if there is none.
//
//export zueGoOffsetForTime
func zueGoOffsetForTime(handle C.zue_log, timestamp C.zue_i64, out *C.zue_u64) C.int {
	return withLog(handle, func(l *openLog) C.int {
		offset, err := l.OffsetForTime(int64(timestamp))
		return deliver(out, offset, err)
	})
}

//export zueGoSync
func zueGoSync(handle C.zue_log) C.int {
	return withLog(handle, func(l *openLog) C.int {
		return fail(l.Sync())
	})
}

// zueGoTruncatePrefix implements zue_truncate_prefix: it deletes the oldest segments whose records all precede offset.
//
//export zueGoTruncatePrefix
func zueGoTruncatePrefix(handle C.zue_log, offset C.zue_u64) C.int {
	return withLog(handle, func(l *openLog) C.int {
		// The engine truncates by entry index, not by record offset, so find the index of the first entry to keep.
		// s.Last.Offset is the offset after the segment's last record.
		index := uint64(0)
		sealed, open := l.Segments()
		for _, s := range append(sealed, open...) {
			if s.EndLogPos.Offset <= uint64(offset) {
				index = s.EndLogPos.Index + 1
			}
		}
		return fail(l.TruncatePrefix(index))
	})
}

// zueGoMetrics copies the log's counters to the C struct *out, whose fields zue.h documents.
//
//export zueGoMetrics
func zueGoMetrics(handle C.zue_log, out *C.zue_metrics) C.int {
	return withLog(handle, func(l *openLog) C.int {
		m, recovery := l.Metrics(), l.Recovery()
		*out = C.zue_metrics{
			first_offset:     C.zue_u64(m.FirstOffset),
			end_offset:       C.zue_u64(m.EndOffset),
			segments:         C.zue_u64(m.Segments),
			file_bytes:       C.zue_u64(m.FileBytes),
			queued_bytes:     C.zue_u64(m.QueuedBytes),
			groups:           C.zue_u64(m.Groups),
			entries:          C.zue_u64(m.Entries),
			records:          C.zue_u64(m.Records),
			bytes:            C.zue_u64(m.Bytes),
			syncs:            C.zue_u64(m.Syncs),
			sync_ns:          C.zue_u64(m.SyncTime),
			removed_segments: C.zue_u64(m.RemovedSegments),
			corruptions:      C.zue_u64(m.Corruptions),
			recovery_scanned: C.zue_u64(recovery.Scanned),
			recovery_torn:    C.zue_u64(recovery.Torn),
		}
		if m.Failed != nil {
			out.failed = 1
		}
		return C.ZUE_OK
	})
}

// zueGoNothing does nothing. zue.c calls it once on each thread, so that the Go runtime sets the thread up before the
// first real call. The benchmark uses it to measure the cost of calling Go from C.
//
//export zueGoNothing
func zueGoNothing() C.int { return C.ZUE_OK }

// view returns a slice of the C program's memory, or nil for a null pointer. The caller has checked the size.
func view(p unsafe.Pointer, size C.size_t) []byte {
	if p == nil {
		return nil
	}
	if size == 0 {
		return empty // p may point anywhere, even into Go's memory
	}
	return unsafe.Slice((*byte)(p), int(size))
}
