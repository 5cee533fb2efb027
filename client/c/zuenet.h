/*
 * zuenet.h: a C client for zue-server. It consists of this header and zuenet.c, and needs only libc. (To use the log
 * without a server, see storage/libzue.)
 *
 *     zuenet *c;
 *     zuenet_u64 offset;
 *     if (zuenet_connect("127.0.0.1", 9000, NULL, &c) == ZUENET_OK) {
 *         if (zuenet_append(c, "key", 3, "value", 5, &offset) == ZUENET_OK) {
 *             ... the record is durable ...
 *         }
 *         zuenet_close(c);
 *     }
 *
 * The header compiles without warnings as C89, C99, C11, C++98 and C++17. zuenet.c needs C99 and POSIX sockets.
 * README.md has a complete program, and the command that builds it.
 *
 * RECORDS. A record has a key, a value, headers and a timestamp. Its offset is its number in its partition: 0, 1, ...
 *
 * TOPICS. A topic is a named set of partitions. zuenet_find_topic returns the numbers of its partitions, and
 * zuenet_set_partition selects one of them for the calls that append or read records. Before that, these calls use
 * partition 0: the first partition of the topic "default", which always exists.
 *
 * SECURITY. zuenet_login logs in. For TLS, set a zuenet_transport in the options; example/tls.c has one for OpenSSL.
 *
 * RESULTS. Functions return ZUENET_OK, which is 0, or a negative error code. zuenet_strerror returns a text for a code.
 * zuenet_message, zuenet_errno, zuenet_server_code and zuenet_outcome describe the last call of a connection in more
 * detail. Pointers for results must not be NULL, and after an error the results are unchanged, unless stated otherwise.
 *
 * ERRORS THAT CLOSE THE CONNECTION. ZUENET_ETIMEDOUT, ZUENET_ECLOSED, ZUENET_ESYSTEM, ZUENET_EPROTOCOL and
 * ZUENET_ENOMEM close the connection, because a late response could be taken for the response to the next request.
 * So does ZUENET_ETRANSPORT, which any call that talks to the server through a transport can return.
 * Later calls fail with ZUENET_EBROKEN; call zuenet_close. ZUENET_ESERVER may also close it: see zuenet_usable. After
 * the other errors the connection can be used. The library never reconnects, and never sends a request again.
 *
 * TIMEOUTS. Each call ends after the connection's timeout, whatever the server does: see zuenet_options. Only the
 * lookup of a host name may take longer; numeric addresses need none. Signals do not interrupt calls.
 *
 * MEMORY. The library does not keep pointers to a caller's data after a call. Returned pointers refer to the
 * connection's memory. They are valid until the next call on this connection that talks to the server, or zuenet_close.
 * A connection uses 2 KiB, plus the size of its largest batch and of its largest response so far, at most 10 MiB each.
 * While a program lists topics, the connection also keeps the list's last response.
 * A NULL key or value with size 0 is null. Any other pointer with size 0 is empty, which differs from null. NULL with
 * another size is an error, ZUENET_EINVAL.
 *
 * THREADS. Only one thread at a time may use a connection. Different connections are independent. The library has no
 * threads and no global state. It does not change signal handling, and does not cause SIGPIPE. Sockets are
 * close-on-exec. After a fork, the child must not use its parent's connections.
 */
#ifndef ZUENET_H
#define ZUENET_H

#include <stddef.h>

/* Fixed-width types. C89 has no 64-bit integer, but its compilers do. */
#if (defined(__STDC_VERSION__) && __STDC_VERSION__ >= 199901L) || \
    (defined(__cplusplus) && __cplusplus >= 201103L)
#include <stdint.h>
typedef uint32_t zuenet_u32;
typedef int64_t zuenet_i64;
typedef uint64_t zuenet_u64;
#elif defined(__UINT64_TYPE__)
__extension__ typedef __UINT32_TYPE__ zuenet_u32;
__extension__ typedef __INT64_TYPE__ zuenet_i64;
__extension__ typedef __UINT64_TYPE__ zuenet_u64;
#else
#error "zuenet.h needs C99, C++11, or a compiler that defines __UINT64_TYPE__"
#endif

#ifdef __cplusplus
extern "C" {
#endif

#define ZUENET_VERSION "0.2.0"

/* Result codes. They differ from errno values and from the codes of zue.h, and never change. */
enum {
    ZUENET_OK = 0,
    ZUENET_EINVAL = -2001,      /* invalid argument */
    ZUENET_ENOTSUP = -2002,     /* options that this version does not support */
    ZUENET_ENOMEM = -2003,      /* out of memory */
    ZUENET_ERESOLVE = -2004,    /* cannot resolve the host name */
    ZUENET_ESYSTEM = -2005,     /* system error; see zuenet_errno */
    ZUENET_ETIMEDOUT = -2006,   /* timed out */
    ZUENET_ECLOSED = -2007,     /* the server closed the connection */
    ZUENET_EBROKEN = -2008,     /* closed after an earlier error */
    ZUENET_EPROTOCOL = -2009,   /* invalid response */
    ZUENET_ESERVER = -2010,     /* refused by the server; see zuenet_server_code */
    ZUENET_ETOOLARGE = -2011,   /* larger than ZUENET_MAX_RECORD, ZUENET_MAX_BATCH, or the caller's array */
    ZUENET_EEND = -2012,        /* no more fetched records, headers, or topics */
    ZUENET_ECORRUPT = -2013,    /* fetched data is damaged */
    ZUENET_ECOMPRESSED = -2014, /* compressed records; see zuenet_next */
    ZUENET_EVERSION = -2015,    /* fetched data has an unknown format */
    ZUENET_ETRANSPORT = -2016   /* the transport failed, for example because of a certificate */
};

/* Reasons of the server, returned by zuenet_server_code. Newer servers may have more. */
enum {
    ZUENET_SERVER_NONE = -1, /* the server did not refuse the last call */
    ZUENET_SERVER_UNKNOWN = 0x00,
    ZUENET_SERVER_INVALID_OFFSET = 0x01,      /* beyond the end, or removed by retention */
    ZUENET_SERVER_RECORD_NOT_FOUND = 0x02,    /* compaction has removed the record */
    ZUENET_SERVER_IO_ERROR = 0x03,            /* disk error on the server */
    ZUENET_SERVER_SERIALIZATION_ERROR = 0x04, /* invalid or too large */
    ZUENET_SERVER_INVALID_MESSAGE = 0x05,     /* unknown or invalid request */
    ZUENET_SERVER_LOG_FULL = 0x06,
    ZUENET_SERVER_UNKNOWN_LOG = 0x07,
    ZUENET_SERVER_OVERLOADED = 0x08, /* too many connections: retry later */
    ZUENET_SERVER_PRODUCER_FENCED = 0x09,
    ZUENET_SERVER_SEQUENCE_GAP = 0x0A,
    ZUENET_SERVER_DUPLICATE_FORGOTTEN = 0x0B,
    ZUENET_SERVER_UNKNOWN_PRODUCER = 0x0C,
    ZUENET_SERVER_NOT_LEADER = 0x10, /* zuenet_leader returns the leader, if it is known */
    ZUENET_SERVER_QUORUM_FAILED = 0x11,
    ZUENET_SERVER_REPLICATION_TIMEOUT = 0x12,
    ZUENET_SERVER_OFFSET_MISMATCH = 0x13, /* the partition does not end at expected_end */
    ZUENET_SERVER_INSUFFICIENT_ISR = 0x14,
    ZUENET_SERVER_CHANGE_REFUSED = 0x15, /* change of leader or members; not for requests of this library */
    ZUENET_SERVER_UNKNOWN_TOPIC = 0x16,  /* the topic or the partition does not exist, or was deleted */
    ZUENET_SERVER_TOPIC_EXISTS = 0x17,
    ZUENET_SERVER_INVALID_TOPIC = 0x18, /* invalid name, number of partitions or setting, or too many partitions in the log */
    ZUENET_SERVER_UNAUTHENTICATED = 0x19, /* the login failed, or the call needs one */
    ZUENET_SERVER_FORBIDDEN = 0x1A,       /* the user lacks a right */
    ZUENET_SERVER_TLS_REQUIRED = 0x1B,
    ZUENET_SERVER_INVALID_USER = 0x1C, /* changes of users; not for requests of this library */
    ZUENET_SERVER_UNKNOWN_USER = 0x1D
};

/* Outcome of an append, or of a change of a topic, returned by zuenet_outcome. */
enum {
    ZUENET_NOT_APPLIED = 0, /* surely not in the log: you can append it again */
    ZUENET_MAYBE = 1,       /* may be in the log, now or later: appending it again may duplicate it */
    ZUENET_APPLIED = 2      /* in the log */
};

#define ZUENET_MAX_RECORD 10485751  /* key and value together */
#define ZUENET_MAX_BATCH 10485760   /* 40 bytes, the records, and 7 to 30 bytes for each record */
#define ZUENET_MAX_BATCHES 1000     /* for zuenet_append_atomic */
#define ZUENET_MAX_PARTITIONS 10000 /* of a topic */
#define ZUENET_MAX_SETTINGS 32      /* for zuenet_alter_topic */
#define ZUENET_TOPIC_SIZE 250       /* size of the longest name of a topic, with the 0 byte at its end */
#define ZUENET_MESSAGE_SIZE 512     /* size of the longest message, with the 0 byte at its end */

typedef struct zuenet zuenet; /* a connection */

/* A record that was read or fetched. The pointers refer to the connection's memory. */
typedef struct zuenet_record {
    zuenet_u64 offset;
    zuenet_i64 timestamp; /* ms since the Unix epoch; zuenet_read sets 0 */
    const void *key;      /* may be null */
    size_t key_size;
    const void *value; /* may be null, but zuenet_read returns it as empty */
    size_t value_size;
    size_t header_count;       /* headers left for zuenet_next_header; zuenet_read sets 0 */
    const void *header_bytes;  /* for zuenet_next_header */
    size_t header_bytes_size;
} zuenet_record;

/* A header of a record. */
typedef struct zuenet_header {
    const void *name; /* never null */
    size_t name_size;
    const void *value; /* may be null */
    size_t value_size;
} zuenet_header;

/* A record for zuenet_append_batch. Set unused fields to zero. */
typedef struct zuenet_pair {
    const void *key; /* may be null */
    size_t key_size;
    const void *value; /* may be null */
    size_t value_size;
    zuenet_i64 timestamp; /* ms since the Unix epoch; 0: current time of the client */
} zuenet_pair;

/* A batch for zuenet_append_atomic. */
typedef struct zuenet_batch {
    zuenet_u32 partition; /* its number; each batch is for another partition */
    const zuenet_pair *pairs;
    size_t count;                   /* number of pairs, at least 1 */
    const zuenet_u64 *expected_end; /* as for zuenet_append_batch; may be NULL */
} zuenet_batch;

/* Describes a batch that was appended. */
typedef struct zuenet_receipt {
    zuenet_u64 first_offset; /* offset of the first record; the others follow */
    zuenet_u64 term;         /* term of the batch; 1 without replication */
    zuenet_u32 count;        /* number of offsets that the batch occupies */
    zuenet_u32 copies;       /* number of disks that have the batch; 0 if the server does not wait for any */
    zuenet_u32 duplicate;    /* 1 if the batch was in the log already */
} zuenet_receipt;

/* Results of a transport's send and receive, other than a number of bytes. */
enum {
    ZUENET_IO_CLOSED = 0,     /* the server closed the connection */
    ZUENET_IO_FAILED = -1,    /* the call fails with ZUENET_ETRANSPORT */
    ZUENET_IO_WANT_READ = -2, /* no progress is possible until the socket is readable */
    ZUENET_IO_WANT_WRITE = -3 /* no progress is possible until the socket is writable */
};

/* A layer between the library and its socket, such as TLS. The library connects the socket, waits for it, and closes
 * it. The socket is non-blocking, and the functions must not block, so that timeouts apply. All of them are required.
 * The transport or the program must prevent SIGPIPE. */
typedef struct zuenet_transport {
    /* Returns a new session for a connected socket, or NULL after an error. context is transport_context of the options,
     * and host is that of zuenet_connect. A handshake belongs in the first calls of send and receive. */
    void *(*start)(void *context, int fd, const char *host);

    /* Both transfer 1 to size bytes and return their number, or return a ZUENET_IO_ code. With ZUENET_IO_FAILED, they
     * can write the reason to message, which has ZUENET_MESSAGE_SIZE bytes. Bytes count as sent when the socket has
     * them. If send wants to wait, the library repeats the call with the same arguments. */
    long (*send)(void *session, const void *data, size_t size, char *message);
    long (*receive)(void *session, void *data, size_t size, char *message);

    /* Frees a session. The library calls it once, before it closes the socket. */
    void (*end)(void *session);
} zuenet_transport;

/* Options of a connection. 0 selects the default of a field. Initialise them like this:
 *
 *     zuenet_options options;
 *     memset(&options, 0, sizeof options);
 *     options.size = sizeof options;
 *
 * Options of older headers are shorter, and remain valid. Options of newer headers are valid if the fields that this
 * version does not know are 0; otherwise the result is ZUENET_ENOTSUP. */
typedef struct zuenet_options {
    size_t size;           /* sizeof(zuenet_options) */
    zuenet_i64 timeout_ms; /* for connecting, and for each call; 0: 10000; negative: no timeout */

    const zuenet_transport *transport; /* NULL: plain TCP */
    void *transport_context;           /* for its function start */
    char *message; /* NULL, or ZUENET_MESSAGE_SIZE bytes for the details of an error of zuenet_connect; "": none */
} zuenet_options;

/* Connects to a server. host is a name, or an IPv4 or IPv6 address; port is 1 to 65535. If the name has several
 * addresses, they are tried in order, and share the timeout. options may be NULL. After an error *connection is
 * NULL.
 *
 * Errors: ZUENET_EINVAL, ZUENET_ENOTSUP, ZUENET_ENOMEM, ZUENET_ERESOLVE, ZUENET_ETIMEDOUT; ZUENET_ESYSTEM with errno
 * set, for example to ECONNREFUSED; ZUENET_ECLOSED or ZUENET_EPROTOCOL if the port belongs to another program;
 * ZUENET_ESERVER if the server has too many connections, or requires TLS; ZUENET_ETRANSPORT. */
int zuenet_connect(const char *host, unsigned port, const zuenet_options *options,
                   zuenet **connection);

/* Logs in with SCRAM-SHA-256, which does not send the password. If the server has users, call it right after
 * zuenet_connect. user has 1 to 64 bytes. The call reads /dev/urandom, and computes for some milliseconds.
 *
 * Errors: ZUENET_ESERVER with ZUENET_SERVER_UNAUTHENTICATED if the name or the password is wrong, or the server has no
 * users. ZUENET_EPROTOCOL if the server cannot prove that it knows the password. Other errors: as for zuenet_append.
 * All errors except ZUENET_EINVAL close the connection. */
int zuenet_login(zuenet *c, const char *user, const char *password);

/* Closes a connection and frees its memory. c may be NULL. */
void zuenet_close(zuenet *c);

/* Sets the timeout for later calls, like timeout_ms of the options. Error: ZUENET_EINVAL if c is NULL. */
int zuenet_set_timeout(zuenet *c, zuenet_i64 timeout_ms);

/* Selects a partition for later calls, until the next selection. partition is a number from zuenet_find_topic. If the
 * partition does not exist, these calls fail with ZUENET_SERVER_UNKNOWN_TOPIC. Error: ZUENET_EINVAL if c is NULL, or
 * for 0xffffffff, which no partition has. */
int zuenet_set_partition(zuenet *c, zuenet_u32 partition);

/* Appends a record, with the server's time as timestamp. Returns when the record is as durable as the server is
 * configured to make it. *offset is set to the record's offset; offset may be NULL. A null value is stored as an
 * empty one; zuenet_append_batch keeps it null.
 *
 * Errors: ZUENET_EINVAL, ZUENET_ETOOLARGE, ZUENET_EBROKEN, ZUENET_ETIMEDOUT, ZUENET_ECLOSED, ZUENET_ESYSTEM,
 * ZUENET_ENOMEM, ZUENET_EPROTOCOL, ZUENET_ESERVER. zuenet_outcome returns whether the record may be in the log. */
int zuenet_append(zuenet *c, const void *key, size_t key_size, const void *value,
                  size_t value_size, zuenet_u64 *offset);

/* Appends count records as one batch, all or nothing. For small records this is many times as fast as zuenet_append.
 * count must be at least 1. If expected_end is not NULL, the batch is appended only if the partition ends at this
 * offset; otherwise the server refuses it with ZUENET_SERVER_OFFSET_MISMATCH. receipt may be NULL. Errors: as for
 * zuenet_append. */
int zuenet_append_batch(zuenet *c, const zuenet_pair *pairs, size_t count,
                        const zuenet_u64 *expected_end, zuenet_receipt *receipt);

/* Like zuenet_append_batch, for an encoded batch, which may have headers and be compressed. body is a Kafka record
 * batch with magic 2, starting with its attributes (see storage/FORMAT.md). */
int zuenet_append_encoded(zuenet *c, const void *body, size_t size,
                          const zuenet_u64 *expected_end, zuenet_receipt *receipt);

/* Appends batches to several partitions, all or nothing. The selected partition does not matter. count is 1 to
 * ZUENET_MAX_BATCHES, and all batches together have at most ZUENET_MAX_BATCH bytes. If a partition does not end at its
 * expected_end, nothing is appended. receipts has room for count elements, or is NULL. Errors: as for
 * zuenet_append. */
int zuenet_append_atomic(zuenet *c, const zuenet_batch *batches, size_t count,
                         zuenet_receipt *receipts);

/* Reads the record at offset. If the partition does not have it, the server refuses with ZUENET_SERVER_INVALID_OFFSET.
 * Other errors: as for zuenet_append. */
int zuenet_read(zuenet *c, zuenet_u64 offset, zuenet_record *record);

/* Fetches records for zuenet_next, from offset on. offset may be the end offset. The server returns whole entries,
 * up to most_bytes, but at least one if there is any. If it has less than least_bytes, it waits up to wait_ms for
 * more, and at most 60 s; the call's timeout is extended by wait_ms. The result may be empty. *first and *end are
 * set to the first offset of the partition and its end offset; both pointers may be NULL.
 *
 * Errors: ZUENET_ESERVER with ZUENET_SERVER_INVALID_OFFSET if offset is before the first or beyond the end; with
 * ZUENET_SERVER_SERIALIZATION_ERROR if the entry is too large for a response: use zuenet_read. Other errors: as for
 * zuenet_append. */
int zuenet_fetch(zuenet *c, zuenet_u64 offset, zuenet_u32 most_bytes, zuenet_u32 least_bytes,
                 zuenet_u32 wait_ms, zuenet_u64 *first, zuenet_u64 *end);

/* Returns the next fetched record in *record. It does not talk to the server, so earlier records stay valid. It
 * verifies the checksums that are stored on the server's disk.
 *
 * ZUENET_EEND: all records were returned; fetch again from zuenet_next_offset. ZUENET_EINVAL: no records were
 * fetched, or a later call has replaced them. The other errors are final for this fetch: ZUENET_ECORRUPT,
 * ZUENET_EVERSION, and ZUENET_ECOMPRESSED, because this library does not decompress. Then read the record at
 * zuenet_next_offset with zuenet_read, and fetch again after it. */
int zuenet_next(zuenet *c, zuenet_record *record);

/* Returns the offset of the next record, from which to fetch again. Returns 0 if no records were fetched, or a later
 * call has replaced them. */
zuenet_u64 zuenet_next_offset(const zuenet *c);

/* Returns the next header of a record in *header, and removes it from *record. ZUENET_EEND: there are no more
 * headers. ZUENET_EINVAL: an argument is NULL. ZUENET_ECORRUPT: the program has changed *record. */
int zuenet_next_header(zuenet_record *record, zuenet_header *header);

/* Sets *end to the current end offset: it is above every record that was acknowledged to any client before the call.
 * Errors: as for zuenet_append. */
int zuenet_end_offset(zuenet *c, zuenet_u64 *end);

/* Sets *offset to the lowest offset whose record has this timestamp or a later one, in ms since the Unix epoch. If
 * there is none, sets it to the end offset. Errors: as for zuenet_append. */
int zuenet_offset_for_time(zuenet *c, zuenet_i64 timestamp, zuenet_u64 *offset);

/* Looks up a topic. partitions[0], partitions[1], ... are set to the numbers of its partitions, for
 * zuenet_set_partition, and *count to the number of partitions. The array has room for capacity elements;
 * ZUENET_MAX_PARTITIONS are always enough. The numbers stay valid until the topic is deleted. If partitions are added,
 * their numbers follow the others.
 *
 * Errors: ZUENET_ESERVER with ZUENET_SERVER_UNKNOWN_TOPIC if the topic does not exist. ZUENET_ETOOLARGE if the topic
 * has more partitions than capacity; then only *count is set. Other errors: as for zuenet_append. */
int zuenet_find_topic(zuenet *c, const char *name, zuenet_u32 *partitions, size_t capacity,
                      size_t *count);

/* Returns the index of the partition for a key, from 0 to count - 1. count is the number of partitions of the topic, at
 * least 1. Kafka's clients choose the same partition. For a null key, the index is random. */
size_t zuenet_partition_for(const void *key, size_t key_size, size_t count);

/* Lists topics: replaces name, an array of ZUENET_TOPIC_SIZE bytes, with the name of the next topic, in the order of
 * their bytes. To start, set name to "". Other calls in between do not disturb the list. One response of the server has
 * the names for many calls, so a list can lack topics that were created since the first call.
 *
 * ZUENET_EEND: there are no more topics. Other errors: as for zuenet_append. */
int zuenet_next_topic(zuenet *c, char *name);

/* Creates a topic with 1 to ZUENET_MAX_PARTITIONS partitions. name has 1 to 249 characters of a-z, A-Z, 0-9, ".", "_"
 * and "-". Errors: ZUENET_ESERVER with ZUENET_SERVER_TOPIC_EXISTS or ZUENET_SERVER_INVALID_TOPIC. Other errors: as for
 * zuenet_append. */
int zuenet_create_topic(zuenet *c, const char *name, zuenet_u32 partitions);

/* Deletes a topic with all its records. Errors: ZUENET_ESERVER with ZUENET_SERVER_UNKNOWN_TOPIC if it does not exist,
 * and with ZUENET_SERVER_INVALID_TOPIC for "default". Other errors: as for zuenet_append. */
int zuenet_delete_topic(zuenet *c, const char *name);

/* A setting of a topic. net/PROTOCOL.md lists all settings. */
typedef struct {
    const char *name;  /* Kafka's name, such as "retention.ms" */
    const char *value; /* NULL or "": the server's default */
} zuenet_setting;

/* Changes up to ZUENET_MAX_SETTINGS settings of a topic. Others keep their values. Errors: ZUENET_ESERVER with
 * ZUENET_SERVER_UNKNOWN_TOPIC or ZUENET_SERVER_INVALID_TOPIC. Other errors: as for zuenet_append. */
int zuenet_alter_topic(zuenet *c, const char *name, const zuenet_setting *settings, size_t count);

/* Removes the records of the selected partition before an offset, which is at most the end offset. Sets *first to the
 * first offset that the partition has then; first may be NULL. Errors: ZUENET_ESERVER with
 * ZUENET_SERVER_INVALID_OFFSET if the offset is beyond the end. Other errors: as for zuenet_append. */
int zuenet_trim(zuenet *c, zuenet_u64 before, zuenet_u64 *first);

/* Sets *json to the server's status, a JSON object that ends with a 0 byte (see net/PROTOCOL.md for its fields), and
 * *size to its length without the 0. size may be NULL. The text is in the connection's memory. Errors: as for
 * zuenet_append. */
int zuenet_status(zuenet *c, const char **json, size_t *size);

/* Returns 1 while the connection can be used, and 0 after an error that has closed it. */
int zuenet_usable(const zuenet *c);

/* Returns a message about the last call that talked to the server: the server's own, or a local one. It is "" if the
 * call succeeded, never NULL, valid until the next call, and cut off after 511 bytes. The encoding is the server's. */
const char *zuenet_message(const zuenet *c);

/* Returns the server's reason after ZUENET_ESERVER, and ZUENET_SERVER_NONE otherwise. */
int zuenet_server_code(const zuenet *c);

/* Returns 1 after ZUENET_SERVER_NOT_LEADER, and sets *host and *port to the leader's address, for zuenet_connect.
 * Returns 0 if the leader is not known, and sets nothing. *host is valid until the next call or zuenet_close. */
int zuenet_leader(const zuenet *c, const char **host, unsigned *port);

/* Returns the errno of ZUENET_ESYSTEM or ZUENET_ECLOSED, or 0. */
int zuenet_errno(const zuenet *c);

/* Returns the outcome of the last call, if it was an append, or has changed a topic: ZUENET_NOT_APPLIED,
 * ZUENET_MAYBE or ZUENET_APPLIED. */
int zuenet_outcome(const zuenet *c);

/* Returns a static text for a result code. It is never NULL, also for an unknown code. */
const char *zuenet_strerror(int code);

#ifdef __cplusplus
}
#endif

#endif
