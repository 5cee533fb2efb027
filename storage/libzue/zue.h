/*
 * zue.h: Zue's storage engine as a C library. It stores an append-only log of records in a
 * directory. Records are durable, protected by checksums, and read by offset.
 *
 *     zue_log log;
 *     zue_u64 offset;
 *     if (zue_open("data", NULL, &log) == ZUE_OK) {
 *         if (zue_append(log, "key", 3, "value", 5, &offset) == ZUE_OK) {
 *             ... the record is on disk ...
 *         }
 *         zue_close(log);
 *     }
 *
 * The header compiles without warnings as C89, C99, C11, C++98 and C++17. README.md has a complete
 * program, and shows how to build and link.
 *
 * RECORDS. A record has a key, a value, headers and a timestamp. Its offset is its number in the
 * log: 0, 1, 2, and so on. zue-server can take over a log that the library has closed, with the
 * same offsets (docs/guides/library-log.md). The library can read the log of a stopped server, but
 * appends fail with ZUE_ETOPICS. The offsets are then global: they number the records of all topics
 * together. If the server's cluster has several members, zue_open fails with ZUE_ESHARED.
 *
 * RESULTS. Functions that can fail return ZUE_OK, which is 0, or a negative code. zue_strerror
 * describes a code, and zue_last_error gives the details of the last failure. Other results are
 * written through pointers, which must not be NULL unless the function's documentation permits it.
 * After a failure they are unchanged, except where documented. Any function that uses files can
 * return ZUE_EIO, and any function that can fail can return ZUE_EFORKED, so the lists of errors
 * below omit these two. errno has no meaning after a call.
 *
 * HANDLES. A zue_log, zue_iter or zue_pending is a number, never 0. A call with a handle that is
 * closed, of another kind or invalid fails with ZUE_EBADF. Numbers are not used again.
 *
 * MEMORY. The library keeps no pointer to the caller's memory after a call. Functions that return
 * pointers document how long they are valid. A null pointer with size 0 is a null key or value; any
 * other pointer with size 0 is an empty one. A null pointer with another size is ZUE_EINVAL.
 *
 * THREADS. Any thread may call any function at any time, also with the same handle. The exception
 * is an iterator: while one call uses it, others fail with ZUE_EBUSY. Reads wait only for the disk.
 * Concurrent appends share a sync, so they are faster than appends in sequence. A handle may be
 * closed while other threads use it: their calls end normally or fail with ZUE_ECLOSED, and later
 * calls fail with ZUE_EBADF.
 *
 * THE GO RUNTIME. The library is written in Go, and adds Go's runtime to the process:
 *
 *   - It starts before main, or when libzue.so is loaded. It runs a few threads, and has its own
 *     heap.
 *   - A process can have only one Go runtime, so a program can link only one library that Go built.
 *     The library cannot be unloaded: dlclose has no effect.
 *   - Fork: the child may only call exec or _exit, because Go's threads do not exist in it.
 *     Functions that can fail return ZUE_EFORKED at once. This includes children of _Fork and clone
 *     (since Linux 4.14), but not of vfork, which share the parent's memory. posix_spawn, system
 *     and popen work. Files are close-on-exec; until exec, a child holds the locks of its parent's
 *     open logs. A program that becomes a daemon with daemon() or fork must exec itself, or load
 *     libzue.so with dlopen afterwards. The library never uses the descriptors 0, 1 and 2, even if
 *     they are closed.
 *   - Signals: the runtime handles SIGSEGV, SIGBUS, SIGFPE, SIGPIPE and SIGURG. Except for SIGURG,
 *     it passes a signal that Go code did not cause to the previous handler, or applies the default
 *     action. If you later install a handler for one of these signals, it replaces Go's, and must
 *     pass on signals that it does not expect.
 *   - The runtime sends SIGURG to its threads, and to threads in a call, to switch between
 *     goroutines. GODEBUG=asyncpreemptoff=1 disables this.
 *   - A file that would exceed RLIMIT_FSIZE raises SIGXFSZ, as in any program. Ignore the signal to
 *     get an error instead.
 *   - Your signal handlers may run on Go's threads, and on threads that are in a call. Install them
 *     with SA_ONSTACK, because Go's stacks are small, and with SA_RESTART. They must not call this
 *     library. The runtime adds SA_ONSTACK to handlers that exist when it starts.
 *   - Signals that were not blocked when the runtime started are not blocked in Go's threads. If
 *     main blocks a signal later, for sigwait or signalfd, the signal's default action may still
 *     happen. Use a handler that writes to a pipe instead, or block the signal and then load
 *     libzue.so with dlopen.
 *   - The runtime does not use SIGPROF, so profilers work if their handlers follow the rules above.
 *   - A thread that has called the library uses a few KiB until it exits. Every call must return
 *     normally: do not leave it by longjmp or pthread_exit in a signal handler, or by asynchronous
 *     cancellation. It needs a stack of at least 64 KiB. Calls must run on the thread's own stack,
 *     not on a coroutine's.
 *   - A thread's first call installs an alternate signal stack (sigaltstack), unless there is one.
 *     An existing one must have at least 16 KiB and exist until the thread ends.
 *   - A thread's first call unblocks SIGSEGV, SIGBUS, SIGFPE and SIGURG in it. Do not block them
 *     again: an unreadable file would end the process instead of causing ZUE_EFAULT. During the
 *     first call, most other signals are unblocked for some microseconds. So a thread that uses
 *     sigwait should make a call before the signals can arrive.
 *   - Environment: GOMAXPROCS, GOGC, GOMEMLIMIT, GODEBUG and GOTRACEBACK work as in a Go program.
 *     They must be set when the program starts.
 *   - If Go's heap runs out of memory, or the library has a bug that Go detects, the process ends
 *     with a report on standard error.
 *   - The C library must be glibc.
 */
#ifndef ZUE_H
#define ZUE_H

#include <stddef.h>

/* Types with fixed widths. C89 has no 64-bit integer, but its compilers do. */
#if (defined(__STDC_VERSION__) && __STDC_VERSION__ >= 199901L) || \
    (defined(__cplusplus) && __cplusplus >= 201103L)
#include <stdint.h>
typedef uint32_t zue_u32;
typedef int64_t zue_i64;
typedef uint64_t zue_u64;
#elif defined(__UINT64_TYPE__)
__extension__ typedef __UINT32_TYPE__ zue_u32;
__extension__ typedef __INT64_TYPE__ zue_i64;
__extension__ typedef __UINT64_TYPE__ zue_u64;
#else
#error "zue.h needs C99, C++11, or a compiler that defines __UINT64_TYPE__"
#endif

#ifdef __cplusplus
extern "C" {
#endif

/*
 * VERSIONS. A program works with any library whose ABI version equals that of the header it was
 * compiled with. Within an ABI version, error codes and constants never change, but structs that
 * have a size field may gain members.
 */
#define ZUE_VERSION "0.9.0" /* version of the library */
#define ZUE_ABI_VERSION 1

/* Returns the ZUE_VERSION of the linked library, as static text. */
const char *zue_version(void);

/* Returns the ZUE_ABI_VERSION of the linked library. It must equal the header's. */
int zue_abi_version(void);

/* Results of functions. The numbers never change, and differ from errno's. */
enum {
    ZUE_OK = 0,
    ZUE_EINVAL = -1001,    /* an argument is invalid */
    ZUE_EBADF = -1002,     /* the handle is invalid: closed, or of another kind */
    ZUE_EBUSY = -1003,     /* another thread is using the iterator */
    ZUE_ELIMIT = -1004,    /* too many open handles (2^20 of each kind, 2^16 iterators) */
    ZUE_ENOMEM = -1005,    /* out of memory */
    ZUE_ENOTSUP = -1006,   /* this version does not support an option */
    ZUE_EFORKED = -1007,   /* called in the child of a fork */
    ZUE_ESMALL = -1008,    /* the buffer is too small */
    ZUE_EEND = -1009,      /* the iterator is at the end of the log; more records may follow */
    ZUE_ETIMEDOUT = -1010, /* the timeout has expired */
    ZUE_EOFFSET = -1011,   /* the log does not have the offset */
    ZUE_ETOOLARGE = -1012, /* the records exceed ZUE_MAX_BYTES */
    ZUE_ELOCKED = -1013,   /* this process or another one has the log open */
    ZUE_EREADONLY = -1014, /* the log is open read-only */
    ZUE_ECLOSED = -1015,   /* the log was closed during the call */
    ZUE_EFULL = -1016,     /* the disk or a quota is full; nothing was appended */
    ZUE_EFAILED = -1017,   /* a write or sync failed; close the log and open it again */
    ZUE_ECORRUPT = -1018,  /* the log is damaged */
    ZUE_EVERSION = -1019,  /* the files have an unknown format version */
    ZUE_EFAULT = -1020,    /* a file cannot be read: I/O error, or truncated by another program */
    ZUE_ENOENT = -1021,    /* a file or directory does not exist */
    ZUE_EACCES = -1022,    /* no permission for a file or directory */
    ZUE_EIO = -1023,       /* another error of the operating system */
    ZUE_ESHARED = -1024,   /* the log belongs to a node of a cluster with several members */
    ZUE_ETOPICS = -1025,   /* a server has used the log, so only zue-server can append */
    ZUE_EREMOVED = -1026   /* the record was removed, although the log has earlier ones */
};

/* Returns a static text for a code. It is never NULL, even if the code is unknown. */
const char *zue_strerror(int code);

/*
 * Returns details of the last failed call in this thread, such as the file, the offset, and the
 * operating system's error. The result is "" if no call has failed, and never NULL. It is valid
 * until the next failed call in this thread. Successful calls do not change it. Texts are cut off
 * after 511 bytes.
 */
const char *zue_last_error(void);

/*
 * The maximum size of a batch in bytes. It includes about 40 bytes for the batch, and 7 to 30 bytes
 * for each record. Larger batches fail with ZUE_ETOOLARGE.
 */
#define ZUE_MAX_BYTES 10485760

typedef zue_u64 zue_log;     /* an open log */
typedef zue_u64 zue_iter;    /* a position in a log, for reading records in order */
typedef zue_u64 zue_pending; /* an append in progress */

/* A header of a record: metadata next to key and value. */
typedef struct zue_header {
    const void *name; /* never null when read; when appended, null with size 0 means empty */
    size_t name_size;
    const void *value; /* may be null */
    size_t value_size;
} zue_header;

/*
 * A record. It does not contain its bytes, but points to them. Set unused fields to zero, with an
 * initialiser or memset. This struct does not grow within an ABI version.
 */
typedef struct zue_record {
    zue_u64 offset;    /* number in the log; ignored by appends */
    zue_i64 timestamp; /* milliseconds since the Unix epoch; when appended, 0 means now */
    const void *key;   /* may be null */
    size_t key_size;
    const void *value; /* may be null */
    size_t value_size;
    const zue_header *headers; /* null if there are none */
    size_t header_count;
} zue_record;

/* When appended records become durable. */
enum {
    ZUE_SYNC_ALWAYS = 0,   /* before the append returns; readers see only durable records */
    ZUE_SYNC_INTERVAL = 1, /* within sync_interval_ms. A crash of the machine can lose the
                              records appended in this time; a crash of the process loses nothing */
    ZUE_SYNC_NEVER = 2     /* at zue_sync, zue_close, or when the operating system writes them */
};

/*
 * Codecs for compressing the records of one append call together. Records are stored uncompressed
 * if the codec would not make them smaller. Reads decompress them automatically.
 */
enum {
    ZUE_COMPRESSION_NONE = 0,
    ZUE_COMPRESSION_GZIP = 1,
    ZUE_COMPRESSION_SNAPPY = 2,
    ZUE_COMPRESSION_LZ4 = 3,
    ZUE_COMPRESSION_ZSTD = 4
};

/* Flags of zue_options. */
enum {
    ZUE_READ_ONLY = 1, /* change no files. Any number of processes may open a log read-only, if
                          none has it open for writing */
    ZUE_LOG_STDERR = 2 /* write messages for operators to standard error. Errors there are
                          ignored, and cause no SIGPIPE. If standard error is a full pipe,
                          appends wait until it is read */
};

/*
 * Options of zue_open. Zero selects the default of each field. This selects all defaults:
 *
 *     zue_options options;
 *     memset(&options, 0, sizeof options);
 *     options.size = sizeof options;
 *
 * A library accepts the shorter options of an older header. It also accepts the longer options of a
 * newer header, if the fields that it does not support are zero. Otherwise zue_open fails with
 * ZUE_ENOTSUP, as it does for unknown flags and values. Structs that contain their size grow by
 * multiples of 8 bytes.
 */
typedef struct zue_options {
    size_t size;              /* sizeof(zue_options) */
    zue_u32 flags;            /* ZUE_READ_ONLY, ZUE_LOG_STDERR, or both */
    zue_u32 sync;             /* ZUE_SYNC_ALWAYS, ... */
    zue_u64 sync_interval_ms; /* with ZUE_SYNC_INTERVAL only: at least 1 */
    zue_u64 segment_bytes;    /* size of a segment file: 16384 to 2^30, default 2^26 */
    zue_u32 index_interval;   /* bytes of log for each index entry: 64 to 2^20, default 4096 */
    zue_u32 compression;      /* ZUE_COMPRESSION_NONE, ... */
    zue_u64 segment_age_ms;   /* start a new segment after this long; 0: only when it is full */
    zue_u64 retention_bytes;  /* remove the oldest segments when the log is larger; 0: never */
    zue_u64 retention_age_ms; /* remove segments whose records are all older; 0: never */
} zue_options;

/*
 * Opens the log in the directory dir, and creates both if necessary. After a crash, it recovers the
 * log, which can take as long as reading the last segment. options may be NULL, which selects all
 * defaults. After a failure, *log is 0.
 *
 * Errors:
 *   - ZUE_ELOCKED: the log is already open.
 *   - ZUE_ESHARED: the log belongs to a node of a cluster with several members. It cannot be opened
 *     read-only either.
 *   - ZUE_ECORRUPT, ZUE_EVERSION: no file was changed.
 *   - ZUE_EINVAL: dir is NULL, empty or longer than 4096 bytes, or an option is out of range.
 *   - ZUE_ENOENT: the parent directory does not exist, or with ZUE_READ_ONLY, the log does not
 *     exist.
 *   - ZUE_ENOTSUP, ZUE_ELIMIT, ZUE_EACCES, ZUE_ENOMEM, ZUE_EFAULT, ZUE_EFULL.
 */
int zue_open(const char *dir, const zue_options *options, zue_log *log);

/*
 * Waits for appends in progress, makes all records durable, and closes the log. This also closes
 * its iterators and pending appends. The handles are invalid afterwards, even if the call fails.
 *
 * Errors: ZUE_EBADF. After ZUE_EFAILED, ZUE_EFULL or ZUE_EIO, the log is closed, but records that
 * were not durable before may be lost.
 */
int zue_close(zue_log log);

/*
 * Appends one record with the current time. It returns when the record is as durable as
 * options.sync requires. *offset is set to the record's offset; offset may be NULL.
 *
 * Errors:
 *   - ZUE_EINVAL, ZUE_EBADF, ZUE_ETOOLARGE, ZUE_EREADONLY, ZUE_ETOPICS, ZUE_EFULL, ZUE_ECLOSED:
 *     nothing was appended.
 *   - ZUE_EIO: a new file could not be created. Nothing was appended.
 *   - ZUE_EFAILED: the record may or may not be in the log. All appends fail until the log is
 *     closed and opened again, which also shows whether it has the record.
 */
int zue_append(zue_log log, const void *key, size_t key_size, const void *value,
               size_t value_size, zue_u64 *offset);

/*
 * Appends count records, at least one, as one entry: after a crash, the log has either all of them
 * or none. *first is set to the offset of the first record; first may be NULL. For many small
 * records this is several times as fast as zue_append. The errors are the same.
 */
int zue_append_batch(zue_log log, const zue_record *records, size_t count, zue_u64 *first);

/*
 * Like zue_append_batch, but does not wait until the records are durable. Their order in the log is
 * fixed when the call returns, and they become durable in that order. *pending is set to a handle
 * for zue_wait or zue_drop. The call blocks while 16 MiB of appends are pending.
 *
 * The errors are those of zue_append_batch, and ZUE_ELIMIT: nothing was appended.
 */
int zue_append_async(zue_log log, const zue_record *records, size_t count,
                     zue_pending *pending);

/*
 * Waits until a pending append is as durable as options.sync requires, for at most timeout_ms
 * milliseconds, or without limit if timeout_ms is negative. *first is set to the offset of its
 * first record; first may be NULL.
 *
 * Errors:
 *   - ZUE_ETIMEDOUT: the append is still in progress, and the handle stays valid.
 *   - ZUE_EBADF: the handle is invalid, its result was already returned, or the log was closed.
 *     zue_close waits for pending appends, and its result says whether they are durable.
 *   - The errors of zue_append_batch. The handle is invalid afterwards, as after ZUE_OK.
 */
int zue_wait(zue_pending pending, zue_i64 timeout_ms, zue_u64 *first);

/* Releases the handle of a pending append. The append continues. Errors: ZUE_EBADF. */
int zue_drop(zue_pending pending);

/*
 * Reads the record at offset. Its key, value and headers are copied to buffer, without terminating
 * zeros, and *record points to them. *needed is set to the size that the buffer must have, also if
 * it is too small; needed may be NULL. For a record without headers, this is key_size + value_size.
 * buffer may be NULL if capacity is 0.
 *
 * Errors:
 *   - ZUE_ESMALL: the buffer is too small. *needed is set, and so is *record, except its pointers,
 *     which are null. Call again with a larger buffer.
 *   - ZUE_EOFFSET: the offset is before the first record of the log, or after the last.
 *   - ZUE_EREMOVED: a server has removed the record by retention or compaction. Iterators skip it.
 *   - ZUE_EINVAL, ZUE_EBADF, ZUE_ECORRUPT, ZUE_EFAULT, ZUE_ECLOSED.
 */
int zue_read(zue_log log, zue_u64 offset, void *buffer, size_t capacity, zue_record *record,
             size_t *needed);

/*
 * Creates an iterator that starts at offset from, which may be the end offset.
 *
 * Errors: ZUE_EOFFSET if from is before the first offset or after the end, ZUE_EINVAL, ZUE_EBADF,
 * ZUE_ELIMIT.
 */
int zue_iter_open(zue_log log, zue_u64 from, zue_iter *iter);

/*
 * Reads the next records: at least one, and at most capacity, which must be at least 1. *count is
 * set to their number, which may be less than capacity even if more records follow. records[0] to
 * records[*count-1] point into the iterator's buffer, and are valid until the next zue_iter_next or
 * zue_iter_close with this handle, or zue_close of the log. The buffer has 256 KiB, and grows to
 * fit larger records. Reading many records in one call is several times as fast as reading one at a
 * time.
 *
 * Errors, after which *count is 0:
 *   - ZUE_EEND: there are no more records yet. See zue_iter_wait.
 *   - ZUE_ENOMEM: no record was skipped. The call can be repeated.
 *   - ZUE_EBUSY, ZUE_EINVAL, ZUE_EBADF.
 *   - ZUE_ECORRUPT, ZUE_EFAULT, ZUE_ECLOSED, or ZUE_EOFFSET if the next record was removed: the
 *     iterator cannot continue. Close it.
 */
int zue_iter_next(zue_iter iter, zue_record *records, size_t capacity, size_t *count);

/*
 * Waits until zue_iter_next would return a record or an error other than ZUE_EEND, for at most
 * timeout_ms milliseconds, or without limit if timeout_ms is negative.
 *
 * Errors: ZUE_ETIMEDOUT if there is no record, ZUE_ECLOSED if the log or the iterator was closed
 * during the call, ZUE_EBUSY, ZUE_EBADF, or the error that has ended the iterator.
 */
int zue_iter_wait(zue_iter iter, zue_i64 timeout_ms);

/*
 * Sets *offset to the offset of the next record. A new iterator can continue from there. Errors:
 * ZUE_EBUSY, ZUE_EINVAL, ZUE_EBADF.
 */
int zue_iter_offset(zue_iter iter, zue_u64 *offset);

/*
 * Closes the iterator and frees its memory. If another thread is using the iterator, this call
 * interrupts a zue_iter_wait, and waits for a zue_iter_next to finish. Errors: ZUE_EBADF.
 */
int zue_iter_close(zue_iter iter);

/*
 * Sets *first to the offset of the first record, and *end to the offset after the last record that
 * can be read. They are equal if the log is empty. Either pointer may be NULL. Errors: ZUE_EBADF.
 */
int zue_range(zue_log log, zue_u64 *first, zue_u64 *end);

/*
 * Sets *offset to the lowest offset whose record has a timestamp of at least timestamp, in
 * milliseconds since the Unix epoch, or to the end offset if there is none. The timestamps in the
 * log need not be in order. Errors: ZUE_EINVAL, ZUE_EBADF, ZUE_ECORRUPT, ZUE_EFAULT, ZUE_ECLOSED.
 */
int zue_offset_for_time(zue_log log, zue_i64 timestamp, zue_u64 *offset);

/*
 * Makes all earlier appends durable, whatever options.sync is. Errors: ZUE_EBADF, ZUE_ECLOSED,
 * ZUE_EREADONLY, ZUE_EFAILED.
 */
int zue_sync(zue_log log);

/*
 * Removes the oldest segments whose records are all before offset. The active segment is never
 * removed, so some records before offset may remain.
 *
 * Errors: ZUE_EBADF, ZUE_ECLOSED, ZUE_EREADONLY, ZUE_EFAILED. After ZUE_EIO some files remain,
 * which the next zue_open removes.
 */
int zue_truncate_prefix(zue_log log, zue_u64 offset);

/*
 * Reads the whole log, and verifies the checksums and the order of all entries. Appends and reads
 * may continue; records that are appended during the call may not be checked. *damaged is set to
 * the number of damaged ranges; damaged may be NULL. A file that cannot be read or is too short
 * counts as damaged.
 *
 * Errors:
 *   - ZUE_ECORRUPT: the log is damaged. zue_last_error names the first damaged range.
 *   - ZUE_ECLOSED: the log was closed during the call. *damaged has the number up to then.
 *   - ZUE_EBADF.
 */
int zue_verify(zue_log log, zue_u64 *damaged);

/* Metrics of a log since it was opened. Like zue_options, the struct may grow in later versions. */
typedef struct zue_metrics {
    size_t size;              /* sizeof(zue_metrics); set by the caller */
    zue_u64 first_offset;     /* see zue_range */
    zue_u64 end_offset;       /* see zue_range */
    zue_u64 segments;         /* number of segments */
    zue_u64 file_bytes;       /* size of the segments' files, with free space */
    zue_u64 queued_bytes;     /* bytes that wait to be written */
    zue_u64 groups;           /* number of writes; concurrent appends share one */
    zue_u64 entries;          /* number of successful append calls */
    zue_u64 records;          /* number of appended records */
    zue_u64 bytes;            /* number of appended bytes, as stored */
    zue_u64 syncs;            /* number of syncs of segment files */
    zue_u64 sync_ns;          /* total duration of these syncs, in nanoseconds */
    zue_u64 removed_segments; /* number of segments removed by retention and zue_truncate_prefix */
    zue_u64 corruptions;      /* number of times that a read or zue_verify found a damaged range */
    zue_u64 failed;           /* 1 if the log must be closed and opened again, else 0 */
    zue_u64 recovery_scanned; /* bytes that zue_open had to check; 0 after a clean close */
    zue_u64 recovery_torn;    /* bytes that zue_open cut off and saved in cut-*.saved; they may
                                 have been acknowledged */
} zue_metrics;

/*
 * Fills in the first metrics->size bytes of *metrics. Fields that this library does not support
 * become zero. The function is cheap enough to call once a second. Errors: ZUE_EBADF, or ZUE_EINVAL
 * if metrics is NULL or its size is invalid.
 */
int zue_get_metrics(zue_log log, zue_metrics *metrics);

#ifdef __cplusplus
}
#endif

#endif
