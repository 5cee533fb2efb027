/* zuenet.c: see zuenet.h. It has these parts: numbers and checksums, errors, time, the socket, frames, requests,
 * SHA-256, login, topics, fetched records.
 *
 * It does not trust the server: it checks lengths before it uses them, allocates memory only for data that has
 * arrived, and accepts entries and batches only with correct checksums and in order. */
#define _POSIX_C_SOURCE 200809L

#include "zuenet.h"

#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

typedef unsigned char byte;
typedef zuenet_u32 u32;
typedef zuenet_u64 u64;
typedef zuenet_i64 i64;

enum {
    /* net/PROTOCOL.md: maximum lengths, and message types */
    MAX_FRAME = 10485760,
    MAX_LARGE_FRAME = MAX_FRAME + 65536, /* for batch appends and fetches */
    HEAD = 5,                            /* length and type */

    APPEND = 0x01,
    READ = 0x03,
    HELLO = 0x30,
    BATCH_APPEND = 0x32,
    FETCH = 0x34,
    OFFSET_FOR_TIME = 0x36,
    STATUS = 0x38,
    BARRIER = 0x3a,
    PARTITION_APPEND = 0x46, /* the response is that to APPEND */
    PARTITION_READ = 0x47,   /* the response is that to an original read request */
    TOPIC_CHANGE = 0x48,
    TOPICS = 0x4a,
    LOGIN = 0x52,
    TRIM = 0x4c,             /* the response to each other request has the next number */
    REFUSAL = 0xfe, /* refusal after the hello */
    ERROR = 0xff,   /* refusal before the hello */

    /* sizes of parts of messages */
    BATCH_FIELDS = 21,    /* fields of a batch before its body, in a batch append request */
    RECEIPTS = 16,        /* fields before the receipts in the response to it */
    RECEIPT = 13,         /* a receipt */
    TOPIC_PARTITION = 28, /* a partition in a topics response */

    CREATE = 1, /* changes of topics */
    DELETE = 2,
    ALTER = 4,
    SETTING_TEXT = 100, /* longest name or value of a setting */

    ENTRIES = 1, /* formats of fetched records */
    BATCHES = 2,
    CLEANED = 3, /* entries of a segment that has lost some */
    FRAME_HEADER = 21, /* Kafka's header before the body of a batch */
    MAGIC = 2,

    /* storage/FORMAT.md */
    ENTRY_HEADER = 64,
    BATCH_HEADER = 40,
    KIND_DATA = 1,
    KIND_CONTROL = 2,

    DEFAULT_TIMEOUT_MS = 10000,
    FIRST_INPUT = 1024, /* initial buffer for a response */
    TLS_RECORD = 16384  /* most bytes for one call of a transport's send */
};

#define MAX_NUMBER ((u64)1 << 62) /* upper limit of indexes and offsets */

/* A range of bytes that is being decoded. bad is set by the first error, and stays set. */
typedef struct {
    const byte *at, *end;
    int bad;
} cursor;

/* Topics that the server has listed, for zuenet_next_topic. */
typedef struct {
    byte *response; /* NULL: none */
    cursor rest;    /* the topics that were not returned yet */
    u64 count;      /* their number */
    int more;       /* the server has further topics */
    char last[ZUENET_TOPIC_SIZE]; /* the last name that was returned; "": none */
} listed;

/* The fetched entries or batches, and the position in them. */
typedef struct {
    int state;            /* ZUENET_OK, or the result of all further calls of zuenet_next */
    int format;           /* ENTRIES, BATCHES or CLEANED */
    const byte *at, *end; /* entries or batches that were not decoded yet */
    u32 seed;             /* CRC of the seed, with which the CRCs of entry headers start */
    u64 from;             /* the requested offset */
    u64 limit;            /* the partition's end offset */
    u64 next;             /* offset of the next record */

    int started;            /* an entry or batch was decoded; these fields describe the last one: */
    u64 entry_end;          /* the offset after it */
    u64 index, term, chain; /* of an entry */

    const byte *record, *record_end; /* its records that were not decoded yet */
    u32 left;                        /* their number */
    u64 base_offset, base_time;
    i64 least_delta, last_delta; /* valid offsets of the next record, relative to base_offset */
} fetched;

struct zuenet {
    int fd;     /* -1: closed */
    int broken; /* the error that has closed the connection */
    i64 timeout_ms;
    u32 partition; /* number of the selected partition */

    zuenet_transport transport;
    void *session; /* of the transport; NULL: plain TCP, or closed */

    byte *in; /* the last response */
    size_t in_capacity, in_size;
    byte *out; /* the last batch */
    size_t out_capacity;

    int system_error, server_code, outcome; /* of the last call */
    char leader[256];                       /* the leader that a refusal has named */
    unsigned leader_port;                   /* 0: none */
    fetched fetched;
    listed listed;
    char message[ZUENET_MESSAGE_SIZE];
};

/* ---- Numbers and checksums ---- */

static byte *put(byte *at, u64 n, int bytes) {
    for (; bytes > 0; bytes--, n >>= 8) *at++ = (byte)n;
    return at;
}

static byte *put_big(byte *at, u64 n, int bytes) {
    while (bytes-- > 0) *at++ = (byte)(n >> (8 * bytes));
    return at;
}

static u64 get(const byte *at, int bytes) {
    u64 n = 0;
    while (bytes-- > 0) n = n << 8 | at[bytes];
    return n;
}

static u64 get_big(const byte *at, int bytes) {
    u64 n = 0;
    for (; bytes > 0; bytes--) n = n << 8 | *at++;
    return n;
}

static size_t left(const cursor *c) { return c->bad ? 0 : (size_t)(c->end - c->at); }

/* Returns the next n bytes. If there are fewer, it sets bad and returns NULL. */
static const byte *take(cursor *c, size_t n) {
    const byte *at = c->at;
    if (n > left(c)) {
        c->bad = 1;
        return NULL;
    }
    c->at += n;
    return at;
}

static u64 take_number(cursor *c, int bytes) {
    const byte *at = take(c, (size_t)bytes);
    return at ? get(at, bytes) : 0;
}

static u64 zigzag(i64 n) { return (u64)n << 1 ^ (n < 0 ? ~(u64)0 : 0); }

static i64 unzigzag(u64 u) {
    u64 n = u >> 1 ^ ((u & 1) ? ~(u64)0 : 0);
    i64 signed_n;
    memcpy(&signed_n, &n, sizeof n); /* converting a large u64 is implementation-defined */
    return signed_n;
}

static size_t varint_size(i64 n) {
    u64 u = zigzag(n);
    size_t size = 1;
    for (; u > 0x7f; u >>= 7) size++;
    return size;
}

static byte *put_varint(byte *at, i64 n) {
    u64 u = zigzag(n);
    for (; u > 0x7f; u >>= 7) *at++ = (byte)(u | 0x80);
    *at++ = (byte)u;
    return at;
}

static i64 take_varint(cursor *c) {
    u64 u = 0;
    int shift;
    for (shift = 0; shift < 70; shift += 7) {
        const byte *at = take(c, 1);
        if (at == NULL || (shift == 63 && *at > 1)) break; /* more than 64 bits */
        u |= (u64)(*at & 0x7f) << shift;
        if (*at < 0x80) return unzigzag(u);
    }
    c->bad = 1;
    return 0;
}

/* Returns the next field: a length, and this number of bytes. Returns NULL if the length is -1 or invalid. */
static const byte *take_field(cursor *c, size_t *size) {
    i64 n = take_varint(c);
    *size = 0;
    if (n == -1) return NULL;
    if (n < 0 || (u64)n > left(c)) {
        c->bad = 1;
        return NULL;
    }
    *size = (size_t)n;
    return take(c, *size);
}

static const u32 castagnoli[256] = {
    0x00000000u, 0xf26b8303u, 0xe13b70f7u, 0x1350f3f4u, 0xc79a971fu, 0x35f1141cu, 0x26a1e7e8u, 0xd4ca64ebu,
    0x8ad958cfu, 0x78b2dbccu, 0x6be22838u, 0x9989ab3bu, 0x4d43cfd0u, 0xbf284cd3u, 0xac78bf27u, 0x5e133c24u,
    0x105ec76fu, 0xe235446cu, 0xf165b798u, 0x030e349bu, 0xd7c45070u, 0x25afd373u, 0x36ff2087u, 0xc494a384u,
    0x9a879fa0u, 0x68ec1ca3u, 0x7bbcef57u, 0x89d76c54u, 0x5d1d08bfu, 0xaf768bbcu, 0xbc267848u, 0x4e4dfb4bu,
    0x20bd8edeu, 0xd2d60dddu, 0xc186fe29u, 0x33ed7d2au, 0xe72719c1u, 0x154c9ac2u, 0x061c6936u, 0xf477ea35u,
    0xaa64d611u, 0x580f5512u, 0x4b5fa6e6u, 0xb93425e5u, 0x6dfe410eu, 0x9f95c20du, 0x8cc531f9u, 0x7eaeb2fau,
    0x30e349b1u, 0xc288cab2u, 0xd1d83946u, 0x23b3ba45u, 0xf779deaeu, 0x05125dadu, 0x1642ae59u, 0xe4292d5au,
    0xba3a117eu, 0x4851927du, 0x5b016189u, 0xa96ae28au, 0x7da08661u, 0x8fcb0562u, 0x9c9bf696u, 0x6ef07595u,
    0x417b1dbcu, 0xb3109ebfu, 0xa0406d4bu, 0x522bee48u, 0x86e18aa3u, 0x748a09a0u, 0x67dafa54u, 0x95b17957u,
    0xcba24573u, 0x39c9c670u, 0x2a993584u, 0xd8f2b687u, 0x0c38d26cu, 0xfe53516fu, 0xed03a29bu, 0x1f682198u,
    0x5125dad3u, 0xa34e59d0u, 0xb01eaa24u, 0x42752927u, 0x96bf4dccu, 0x64d4cecfu, 0x77843d3bu, 0x85efbe38u,
    0xdbfc821cu, 0x2997011fu, 0x3ac7f2ebu, 0xc8ac71e8u, 0x1c661503u, 0xee0d9600u, 0xfd5d65f4u, 0x0f36e6f7u,
    0x61c69362u, 0x93ad1061u, 0x80fde395u, 0x72966096u, 0xa65c047du, 0x5437877eu, 0x4767748au, 0xb50cf789u,
    0xeb1fcbadu, 0x197448aeu, 0x0a24bb5au, 0xf84f3859u, 0x2c855cb2u, 0xdeeedfb1u, 0xcdbe2c45u, 0x3fd5af46u,
    0x7198540du, 0x83f3d70eu, 0x90a324fau, 0x62c8a7f9u, 0xb602c312u, 0x44694011u, 0x5739b3e5u, 0xa55230e6u,
    0xfb410cc2u, 0x092a8fc1u, 0x1a7a7c35u, 0xe811ff36u, 0x3cdb9bddu, 0xceb018deu, 0xdde0eb2au, 0x2f8b6829u,
    0x82f63b78u, 0x709db87bu, 0x63cd4b8fu, 0x91a6c88cu, 0x456cac67u, 0xb7072f64u, 0xa457dc90u, 0x563c5f93u,
    0x082f63b7u, 0xfa44e0b4u, 0xe9141340u, 0x1b7f9043u, 0xcfb5f4a8u, 0x3dde77abu, 0x2e8e845fu, 0xdce5075cu,
    0x92a8fc17u, 0x60c37f14u, 0x73938ce0u, 0x81f80fe3u, 0x55326b08u, 0xa759e80bu, 0xb4091bffu, 0x466298fcu,
    0x1871a4d8u, 0xea1a27dbu, 0xf94ad42fu, 0x0b21572cu, 0xdfeb33c7u, 0x2d80b0c4u, 0x3ed04330u, 0xccbbc033u,
    0xa24bb5a6u, 0x502036a5u, 0x4370c551u, 0xb11b4652u, 0x65d122b9u, 0x97baa1bau, 0x84ea524eu, 0x7681d14du,
    0x2892ed69u, 0xdaf96e6au, 0xc9a99d9eu, 0x3bc21e9du, 0xef087a76u, 0x1d63f975u, 0x0e330a81u, 0xfc588982u,
    0xb21572c9u, 0x407ef1cau, 0x532e023eu, 0xa145813du, 0x758fe5d6u, 0x87e466d5u, 0x94b49521u, 0x66df1622u,
    0x38cc2a06u, 0xcaa7a905u, 0xd9f75af1u, 0x2b9cd9f2u, 0xff56bd19u, 0x0d3d3e1au, 0x1e6dcdeeu, 0xec064eedu,
    0xc38d26c4u, 0x31e6a5c7u, 0x22b65633u, 0xd0ddd530u, 0x0417b1dbu, 0xf67c32d8u, 0xe52cc12cu, 0x1747422fu,
    0x49547e0bu, 0xbb3ffd08u, 0xa86f0efcu, 0x5a048dffu, 0x8ecee914u, 0x7ca56a17u, 0x6ff599e3u, 0x9d9e1ae0u,
    0xd3d3e1abu, 0x21b862a8u, 0x32e8915cu, 0xc083125fu, 0x144976b4u, 0xe622f5b7u, 0xf5720643u, 0x07198540u,
    0x590ab964u, 0xab613a67u, 0xb831c993u, 0x4a5a4a90u, 0x9e902e7bu, 0x6cfbad78u, 0x7fab5e8cu, 0x8dc0dd8fu,
    0xe330a81au, 0x115b2b19u, 0x020bd8edu, 0xf0605beeu, 0x24aa3f05u, 0xd6c1bc06u, 0xc5914ff2u, 0x37faccf1u,
    0x69e9f0d5u, 0x9b8273d6u, 0x88d28022u, 0x7ab90321u, 0xae7367cau, 0x5c18e4c9u, 0x4f48173du, 0xbd23943eu,
    0xf36e6f75u, 0x0105ec76u, 0x12551f82u, 0xe03e9c81u, 0x34f4f86au, 0xc69f7b69u, 0xd5cf889du, 0x27a40b9eu,
    0x79b737bau, 0x8bdcb4b9u, 0x988c474du, 0x6ae7c44eu, 0xbe2da0a5u, 0x4c4623a6u, 0x5f16d052u, 0xad7d5351u,};

/* Continues the CRC-32C crc with n bytes. */
static u32 crc32c(u32 crc, const byte *at, size_t n) {
    crc = ~crc;
    for (; n > 0; n--) crc = crc >> 8 ^ castagnoli[(crc ^ *at++) & 0xff];
    return ~crc;
}

#define XX1 0x9e3779b185ebca87u
#define XX2 0xc2b2ae3d27d4eb4fu
#define XX3 0x165667b19e3779f9u
#define XX4 0x85ebca77c2b2ae63u

static u64 rotate(u64 n, int by) { return n << by | n >> (64 - by); }
static u64 xx_round(u64 sum, u64 n) { return rotate(sum + n * XX2, 31) * XX1; }

/* Returns the XXH64 with seed 0 of 48 bytes, which is the chain of an entry. */
static u64 xxh64_48(const byte b[48]) {
    u64 sums[4] = {XX1 + XX2, XX2, 0, 0 - XX1}, h;
    int i;
    for (i = 0; i < 4; i++) sums[i] = xx_round(sums[i], get(b + 8 * i, 8));
    h = rotate(sums[0], 1) + rotate(sums[1], 7) + rotate(sums[2], 12) + rotate(sums[3], 18);
    for (i = 0; i < 4; i++) h = (h ^ xx_round(0, sums[i])) * XX1 + XX4;
    h += 48;
    for (i = 4; i < 6; i++) h = rotate(h ^ xx_round(0, get(b + 8 * i, 8)), 27) * XX1 + XX4;
    h = (h ^ h >> 33) * XX2;
    h = (h ^ h >> 29) * XX3;
    return h ^ h >> 32;
}

/* ---- Errors ---- */

#if defined(__GNUC__)
__attribute__((format(printf, 3, 4)))
#endif
static int
fail(zuenet *c, int code, const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(c->message, sizeof c->message, format, arguments);
    va_end(arguments);
    return code;
}

/* Closes the connection, after fail. A late response could otherwise be taken for the response to the next request. */
static int end_with(zuenet *c, int code) {
    if (c->session != NULL) c->transport.end(c->session);
    c->session = NULL;
    if (c->fd >= 0) close(c->fd);
    c->fd = -1;
    c->broken = code;
    return code;
}

static int bad_answer(zuenet *c, const char *what) {
    return end_with(c, fail(c, ZUENET_EPROTOCOL, "%s", what));
}

static int no_memory(zuenet *c) { return end_with(c, fail(c, ZUENET_ENOMEM, "out of memory")); }

static int system_failure(zuenet *c, const char *what) {
    int error = errno;
    int code = error == EPIPE || error == ECONNRESET ? ZUENET_ECLOSED : ZUENET_ESYSTEM;
    c->system_error = error;
    return end_with(c, fail(c, code, "could not %s: errno %d", what, error));
}

/* Starts a call that talks to the server, and resets the results of the last one. */
static int start_call(zuenet *c) {
    if (c == NULL) return ZUENET_EINVAL;
    c->system_error = 0;
    c->server_code = ZUENET_SERVER_NONE;
    c->outcome = ZUENET_NOT_APPLIED;
    c->leader_port = 0;
    c->message[0] = 0;
    memset(&c->fetched, 0, sizeof c->fetched);
    c->fetched.state = ZUENET_EINVAL;
    if (c->fd < 0) {
        return fail(c, ZUENET_EBROKEN, "the earlier error was: %s", zuenet_strerror(c->broken));
    }
    return ZUENET_OK;
}

static int invalid(zuenet *c, const char *what) { return fail(c, ZUENET_EINVAL, "%s", what); }

/* ---- Time ---- */

#define NEVER ((i64)-1)

static i64 now_ms(clockid_t clock) {
    struct timespec t;
    if (clock_gettime(clock, &t) != 0) return 0; /* cannot happen: both clocks exist */
    return (i64)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

/* Returns the deadline of a call that starts now. */
static i64 deadline_in(i64 timeout_ms) {
    const i64 longest = (i64)1 << 50; /* avoids overflows */
    if (timeout_ms < 0) return NEVER;
    if (timeout_ms == 0) timeout_ms = DEFAULT_TIMEOUT_MS;
    return now_ms(CLOCK_MONOTONIC) + (timeout_ms < longest ? timeout_ms : longest);
}

/* Waits until fd is ready. Returns 1, or 0 at the deadline, or -1 with errno set. */
static int wait_for(int fd, short events, i64 deadline) {
    struct pollfd p;
    p.fd = fd;
    p.events = events;
    for (;;) {
        int n, timeout = -1;
        if (deadline != NEVER) {
            i64 rest = deadline - now_ms(CLOCK_MONOTONIC);
            if (rest <= 0) return 0;
            timeout = rest < 1000000 ? (int)rest : 1000000;
        }
        p.revents = 0;
        n = poll(&p, 1, timeout);
        if (n > 0) return 1;
        if (n < 0 && errno != EINTR) return -1;
    }
}

/* ---- The socket ---- */

/* Waits until the connection is ready. Closes it after an error or at the deadline. */
static int await(zuenet *c, short events, i64 deadline, const char *what) {
    int n = wait_for(c->fd, events, deadline);
    if (n > 0) return ZUENET_OK;
    if (n < 0) return system_failure(c, what);
    return end_with(c, fail(c, ZUENET_ETIMEDOUT, "could not %s in time", what));
}

static int must_wait(long result) { return result == ZUENET_IO_WANT_READ || result == ZUENET_IO_WANT_WRITE; }

static short event_for(long result) { return result == ZUENET_IO_WANT_WRITE ? POLLOUT : POLLIN; }

/* Receives up to size bytes without waiting. Returns their number, or a ZUENET_IO_ code. */
static long receive_some(zuenet *c, byte *at, size_t size) {
    ssize_t n;
    if (c->session != NULL) return c->transport.receive(c->session, at, size, c->message);
    do n = recv(c->fd, at, size, 0);
    while (n < 0 && errno == EINTR);
    if (n >= 0) return (long)n;
    return errno == EAGAIN || errno == EWOULDBLOCK ? ZUENET_IO_WANT_READ : ZUENET_IO_FAILED;
}

/* Closes the connection after ZUENET_IO_FAILED. */
static int io_failure(zuenet *c, const char *what) {
    if (c->session == NULL) return system_failure(c, what);
    c->message[sizeof c->message - 1] = 0;
    if (c->message[0] == 0) fail(c, ZUENET_ETRANSPORT, "could not %s", what);
    return end_with(c, ZUENET_ETRANSPORT);
}

/* Makes fd close-on-exec and non-blocking. */
static int prepare(int fd) {
    int one = 1, flags = fcntl(fd, F_GETFL);
    if (flags < 0 || fcntl(fd, F_SETFL, flags | O_NONBLOCK) != 0) return -1;
    if (fcntl(fd, F_SETFD, FD_CLOEXEC) != 0) return -1;
    /* Requests are written completely, so waiting for more data would only delay them. */
    return setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
}

/* Connects to one address. Returns a socket, or -1 with errno set. */
static int connect_one(const struct addrinfo *a, i64 deadline) {
    int error = 0, n, fd = socket(a->ai_family, a->ai_socktype, a->ai_protocol);
    socklen_t size = sizeof error;
    if (fd < 0) return -1;
    if (prepare(fd) != 0) {
        error = errno;
    } else if (connect(fd, a->ai_addr, a->ai_addrlen) != 0) {
        error = errno;
        if (error == EINPROGRESS || error == EINTR) {
            n = wait_for(fd, POLLOUT, deadline);
            if (n == 0) {
                error = ETIMEDOUT;
            } else if (n < 0 || getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size) != 0) {
                error = errno;
            }
        }
    }
    if (error == 0) return fd;
    close(fd);
    errno = error;
    return -1;
}

/* Connects to the first address that responds. */
static int connect_any(const struct addrinfo *list, i64 deadline, int *fd) {
    const struct addrinfo *a;
    int count = 0, error = EADDRNOTAVAIL;
    *fd = -1;
    for (a = list; a != NULL; a = a->ai_next) count++;
    for (a = list; a != NULL; a = a->ai_next, count--) {
        i64 until = deadline;
        if (deadline != NEVER) {
            i64 now = now_ms(CLOCK_MONOTONIC);
            if (now >= deadline) {
                error = ETIMEDOUT;
                break;
            }
            until = now + (deadline - now) / count; /* the last one gets the remaining time */
        }
        *fd = connect_one(a, until);
        if (*fd >= 0) return ZUENET_OK;
        error = errno;
    }
    errno = error;
    return error == ETIMEDOUT ? ZUENET_ETIMEDOUT : ZUENET_ESYSTEM;
}

/* Copies options, which may have the size of another version. */
static int take_options(zuenet_options *to, const zuenet_options *from) {
    const byte *bytes = (const byte *)from;
    size_t i;
    memset(to, 0, sizeof *to);
    if (from == NULL) return ZUENET_OK;
    if (from->size < sizeof from->size || from->size > 4096) return ZUENET_EINVAL;
    for (i = sizeof *to; i < from->size; i++) {
        if (bytes[i] != 0) return ZUENET_ENOTSUP;
    }
    memcpy(to, from, from->size < sizeof *to ? from->size : sizeof *to);
    return ZUENET_OK;
}

static int valid_transport(const zuenet_transport *t) {
    return t == NULL || (t->start != NULL && t->send != NULL && t->receive != NULL && t->end != NULL);
}

static int start_transport(zuenet *c, const zuenet_options *o, const char *host) {
    if (o->transport == NULL) return ZUENET_OK;
    c->transport = *o->transport;
    c->session = c->transport.start(o->transport_context, c->fd, host);
    return c->session != NULL ? ZUENET_OK : fail(c, ZUENET_ETRANSPORT, "could not start a session");
}

/* ---- Frames ---- */

/* Grows the buffer for a response of size bytes and a 0 byte. It at most doubles the buffer, so that memory grows
 * only with data that has arrived. */
static int make_room(zuenet *c, size_t size) {
    size_t capacity = c->in_capacity < FIRST_INPUT ? FIRST_INPUT : 2 * c->in_capacity;
    byte *in;
    if (capacity > size + 1) capacity = size + 1;
    if (capacity < FIRST_INPUT) capacity = FIRST_INPUT;
    in = realloc(c->in, capacity);
    if (in == NULL) return no_memory(c);
    c->in = in;
    c->in_capacity = capacity;
    return ZUENET_OK;
}

static int is_refusal(int type) { return type == REFUSAL || type == ERROR; }

/* Checks the received part of the response's head. Sets *size to the size of the response, with its head, when the
 * length is complete. */
static int check_head(zuenet *c, int want, size_t *size) {
    u64 length;
    if (c->in_size < HEAD) return ZUENET_OK;
    length = get(c->in, 4);
    if (length < 1 || length > (want == FETCH + 1 ? MAX_LARGE_FRAME : MAX_FRAME)) {
        return bad_answer(c, "invalid frame length");
    }
    if (c->in[4] != want && !is_refusal(c->in[4])) return bad_answer(c, "unexpected type of response");
    if (is_refusal(c->in[4]) && length > MAX_FRAME) return bad_answer(c, "refusal too large");
    *size = (size_t)length + 4;
    if (c->in_size > *size) return bad_answer(c, "unexpected data after the response");
    return ZUENET_OK;
}

/* Receives a response of type want, or a refusal, into c->in, which has its first `received` bytes already. */
static int receive(zuenet *c, int want, size_t received, i64 deadline) {
    static const char what[] = "receive the response";
    size_t size = 0;
    long n = ZUENET_IO_WANT_READ;
    int code, ready = c->session != NULL; /* a transport may have data that the socket no longer has */
    c->in_size = received;
    while (size == 0 || c->in_size < size) {
        /* Leave one byte free for the 0 after a status. */
        if (c->in_size + 1 >= c->in_capacity &&
            (code = make_room(c, size ? size : FIRST_INPUT - 1)) != ZUENET_OK) {
            return code;
        }
        if (!ready && (code = await(c, event_for(n), deadline, what)) != ZUENET_OK) return code;
        n = receive_some(c, c->in + c->in_size, c->in_capacity - 1 - c->in_size);
        ready = n >= 0; /* more data may have arrived already */
        if (n < 0 && !must_wait(n)) return io_failure(c, what);
        if (n == 0) {
            return end_with(c, fail(c, ZUENET_ECLOSED, "the server closed the connection"));
        }
        if (n > 0) {
            c->in_size += (size_t)n;
            if ((code = check_head(c, want, &size)) != ZUENET_OK) return code;
        }
        /* Check the deadline, even if the server sends without a pause. */
        if (ready && deadline != NEVER && now_ms(CLOCK_MONOTONIC) >= deadline) ready = 0;
    }
    return ZUENET_OK;
}

/* Returns the outcome of an append that the server has refused. */
static int outcome_of(int server_code) {
    switch (server_code) {
    case ZUENET_SERVER_INVALID_OFFSET:
    case ZUENET_SERVER_RECORD_NOT_FOUND:
    case ZUENET_SERVER_SERIALIZATION_ERROR:
    case ZUENET_SERVER_INVALID_MESSAGE:
    case ZUENET_SERVER_LOG_FULL:
    case ZUENET_SERVER_UNKNOWN_LOG:
    case ZUENET_SERVER_OVERLOADED:
    case ZUENET_SERVER_PRODUCER_FENCED:
    case ZUENET_SERVER_SEQUENCE_GAP:
    case ZUENET_SERVER_UNKNOWN_PRODUCER:
    case ZUENET_SERVER_NOT_LEADER:
    case ZUENET_SERVER_OFFSET_MISMATCH:
    case ZUENET_SERVER_INSUFFICIENT_ISR:
    case ZUENET_SERVER_UNKNOWN_TOPIC:
    case ZUENET_SERVER_TOPIC_EXISTS:
    case ZUENET_SERVER_INVALID_TOPIC:
    case ZUENET_SERVER_UNAUTHENTICATED:
    case ZUENET_SERVER_FORBIDDEN:
    case ZUENET_SERVER_TLS_REQUIRED:
    case ZUENET_SERVER_INVALID_USER:
    case ZUENET_SERVER_UNKNOWN_USER:
        return ZUENET_NOT_APPLIED;
    default:
        return ZUENET_MAYBE;
    }
}

/* Stores the leader's address, "host:port" or "[host]:port". Ignores an invalid one. */
static void keep_leader(zuenet *c, const byte *at, size_t size) {
    char text[sizeof c->leader], *host = text, *colon;
    unsigned long port;
    if (at == NULL || size >= sizeof text) return;
    memcpy(text, at, size);
    text[size] = 0;
    colon = strrchr(text, ':');
    if (colon == NULL || strspn(colon + 1, "0123456789") != strlen(colon + 1)) return;
    port = strtoul(colon + 1, NULL, 10);
    *colon = 0;
    if (host[0] == '[' && colon[-1] == ']') {
        colon[-1] = 0;
        host++;
    }
    if (host[0] == 0 || port > 65535) return;
    strcpy(c->leader, host);
    c->leader_port = (unsigned)port;
}

/* Stores the code and the message of a refusal. */
static int refused(zuenet *c, int code, const byte *message, size_t size) {
    size_t i;
    c->server_code = code;
    c->outcome = outcome_of(code);
    if (size > sizeof c->message - 1) size = sizeof c->message - 1;
    for (i = 0; i < size; i++) c->message[i] = message[i] != 0 ? (char)message[i] : ' ';
    c->message[size] = 0;
    return ZUENET_ESERVER;
}

/* Decodes the received refusal. */
static int server_failure(zuenet *c) {
    cursor p = {NULL, NULL, 0};
    int code;
    u64 size;
    p.at = c->in + HEAD;
    p.end = c->in + c->in_size;
    code = (int)take_number(&p, 1);
    if (c->in[4] == REFUSAL) {
        size = take_number(&p, 4);
        keep_leader(c, take(&p, (size_t)size), (size_t)size);
    }
    size = take_number(&p, 4);
    if (p.bad || size != left(&p)) return bad_answer(c, "malformed refusal");
    refused(c, code, p.at, (size_t)size);
    if (code == ZUENET_SERVER_OVERLOADED) end_with(c, ZUENET_ESERVER); /* the server closes the connection */
    return ZUENET_ESERVER;
}

/* Called if the server has closed the connection before it got the whole request. It may have sent a refusal first. */
static int receive_refusal(zuenet *c, i64 deadline) {
    int error = errno;
    const i64 soon = now_ms(CLOCK_MONOTONIC) + 1000;
    if (deadline == NEVER || deadline > soon) deadline = soon;
    if (receive(c, ERROR, 0, deadline) == ZUENET_OK && server_failure(c) == ZUENET_ESERVER) {
        c->outcome = ZUENET_NOT_APPLIED; /* the server ignores incomplete frames */
        return end_with(c, ZUENET_ESERVER);
    }
    errno = error;
    return system_failure(c, "send the request");
}

/* Sends a frame that consists of several parts. */
static int send_parts(zuenet *c, struct iovec *parts, int count, i64 deadline) {
    while (count > 0) {
        struct msghdr m;
        ssize_t n;
        if (parts->iov_len == 0) {
            parts++, count--;
            continue;
        }
        memset(&m, 0, sizeof m);
        m.msg_iov = parts;
        m.msg_iovlen = (unsigned)count;
        n = sendmsg(c->fd, &m, MSG_NOSIGNAL);
        if (n < 0 && (errno == EAGAIN || errno == EWOULDBLOCK)) {
            int code = await(c, POLLOUT, deadline, "send the request");
            if (code != ZUENET_OK) return code;
        } else if (n < 0 && errno != EINTR) {
            if (errno == EPIPE || errno == ECONNRESET) return receive_refusal(c, deadline);
            return system_failure(c, "send the request");
        }
        for (; n > 0 && (size_t)n >= parts->iov_len; parts++, count--) n -= (ssize_t)parts->iov_len;
        if (n > 0) {
            parts->iov_base = (byte *)parts->iov_base + n;
            parts->iov_len -= (size_t)n;
        }
    }
    return ZUENET_OK;
}

/* Sends size bytes through the transport. */
static int send_buffer(zuenet *c, const byte *at, size_t size, i64 deadline) {
    static const char what[] = "send the request";
    int code = ZUENET_OK;
    while (size > 0 && code == ZUENET_OK) {
        long n = c->transport.send(c->session, at, size, c->message);
        if (n > 0) {
            at += n;
            size -= (size_t)n;
        } else if (n == ZUENET_IO_CLOSED) {
            errno = EPIPE;
            code = receive_refusal(c, deadline);
        } else {
            code = must_wait(n) ? await(c, event_for(n), deadline, what) : io_failure(c, what);
        }
    }
    return code;
}

/* Like send_parts, through the transport. It joins the parts, because each send costs a TLS record and a packet. */
static int send_joined(zuenet *c, const struct iovec *parts, int count, i64 deadline) {
    byte buffer[TLS_RECORD];
    size_t used = 0, at, n;
    for (; count > 0; parts++, count--) {
        for (at = 0; at < parts->iov_len; at += n, used += n) {
            if (used == sizeof buffer) {
                int code = send_buffer(c, buffer, used, deadline);
                if (code != ZUENET_OK) return code;
                used = 0;
            }
            n = parts->iov_len - at;
            if (n > sizeof buffer - used) n = sizeof buffer - used;
            memcpy(buffer + used, (const byte *)parts->iov_base + at, n);
        }
    }
    return used > 0 ? send_buffer(c, buffer, used, deadline) : ZUENET_OK;
}

/* Checks that the server has neither sent data nor closed the connection since the last response. Otherwise the
 * request is not sent. */
static int check_idle(zuenet *c, i64 deadline) {
    byte b;
    long n = receive_some(c, &b, 1);
    int code;
    if (must_wait(n)) return ZUENET_OK;
    if (n < 0) return io_failure(c, "send the request");
    if (n == 0) {
        errno = ECONNRESET;
        return system_failure(c, "send the request");
    }
    if (c->in == NULL && (code = make_room(c, FIRST_INPUT - 1)) != ZUENET_OK) return code;
    c->in[0] = b;
    if ((code = receive(c, ERROR, 1, deadline)) != ZUENET_OK) return code;
    if ((code = server_failure(c)) != ZUENET_ESERVER) return code;
    c->outcome = ZUENET_NOT_APPLIED;
    return end_with(c, ZUENET_ESERVER);
}

/* Sends a request, and receives the response. parts[0] starts with free space for the head, HEAD bytes. *payload is
 * set to the response without its head. */
static int exchange(zuenet *c, int type, struct iovec *parts, int count, i64 deadline,
                    cursor *payload) {
    size_t size = 0;
    int i, code, want = (type == PARTITION_APPEND ? APPEND : type == PARTITION_READ ? READ : type) + 1;
    for (i = 0; i < count; i++) size += parts[i].iov_len;
    put(parts[0].iov_base, size - 4, 4);
    ((byte *)parts[0].iov_base)[4] = (byte)type;
    if ((code = check_idle(c, deadline)) != ZUENET_OK) return code;
    code = c->session != NULL ? send_joined(c, parts, count, deadline) : send_parts(c, parts, count, deadline);
    if (code != ZUENET_OK) return code;
    c->outcome = ZUENET_MAYBE; /* the whole request was sent */
    if ((code = receive(c, want, 0, deadline)) != ZUENET_OK) return code;
    if (is_refusal(c->in[4])) return server_failure(c);
    payload->at = c->in + HEAD;
    payload->end = c->in + c->in_size;
    payload->bad = 0;
    return ZUENET_OK;
}

/* Like exchange, for a request in one part, with the connection's timeout. */
static int ask(zuenet *c, int type, byte *request, const byte *end, cursor *payload) {
    struct iovec part;
    part.iov_base = request;
    part.iov_len = (size_t)(end - request);
    return exchange(c, type, &part, 1, deadline_in(c->timeout_ms), payload);
}

/* Checks that the whole response was decoded. */
static int check_end(zuenet *c, const cursor *payload) {
    if (payload->bad) return bad_answer(c, "response too short");
    if (left(payload) > 0) return bad_answer(c, "response too long");
    return ZUENET_OK;
}

/* ---- Requests ---- */

/* Sends the hello, which must be the first request. After it, refusals name the leader. */
static int send_hello(zuenet *c, i64 deadline) {
    static const char name[] = "zuenet/" ZUENET_VERSION;
    const size_t size = sizeof name - 1;
    byte request[HEAD + 16 + sizeof name + 4], *at = request + HEAD;
    struct iovec part;
    cursor payload = {NULL, NULL, 0};
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    at = put(at, 1, 4); /* version */
    at = put(at, 0, 8); /* features */
    at = put(at, size, 4);
    memcpy(at, name, size);
    at = put(at + size, 0xffffffff, 4); /* no credentials */
    part.iov_base = request;
    part.iov_len = (size_t)(at - request);
    if ((code = exchange(c, HELLO, &part, 1, deadline, &payload)) != ZUENET_OK) return code;
    take(&payload, 12);
    take(&payload, (size_t)take_number(&payload, 4)); /* the server's name */
    take(&payload, 4);
    return check_end(c, &payload);
}

int zuenet_connect(const char *host, unsigned port, const zuenet_options *options,
                   zuenet **connection) {
    struct addrinfo hints, *list = NULL;
    zuenet_options o;
    zuenet *c;
    char service[16];
    i64 deadline;
    int code, error;
    if (connection == NULL) return ZUENET_EINVAL;
    *connection = NULL;
    if ((code = take_options(&o, options)) != ZUENET_OK) return code;
    if (o.message != NULL) o.message[0] = 0;
    if (host == NULL || host[0] == 0 || port < 1 || port > 65535 || !valid_transport(o.transport)) return ZUENET_EINVAL;
    deadline = deadline_in(o.timeout_ms);
    snprintf(service, sizeof service, "%u", port);
    memset(&hints, 0, sizeof hints);
    hints.ai_socktype = SOCK_STREAM;
    hints.ai_flags = AI_NUMERICSERV;
    code = getaddrinfo(host, service, &hints, &list);
    if (code == EAI_MEMORY) return ZUENET_ENOMEM;
    if (code != 0) return code == EAI_SYSTEM ? ZUENET_ESYSTEM : ZUENET_ERESOLVE;
    c = calloc(1, sizeof *c);
    code = c == NULL ? ZUENET_ENOMEM : connect_any(list, deadline, &c->fd);
    error = errno;
    freeaddrinfo(list);
    if (code == ZUENET_OK) code = start_transport(c, &o, host);
    if (code == ZUENET_OK) {
        code = send_hello(c, deadline);
        error = c->system_error;
    }
    if (code != ZUENET_OK) {
        if (o.message != NULL) strcpy(o.message, zuenet_message(c));
        zuenet_close(c);
        errno = error; /* for the caller */
        return code;
    }
    c->timeout_ms = o.timeout_ms;
    *connection = c;
    return ZUENET_OK;
}

void zuenet_close(zuenet *c) {
    if (c == NULL) return;
    end_with(c, ZUENET_OK);
    free(c->in);
    free(c->out);
    free(c->listed.response);
    free(c);
}

int zuenet_set_timeout(zuenet *c, zuenet_i64 timeout_ms) {
    if (c == NULL) return ZUENET_EINVAL;
    c->timeout_ms = timeout_ms;
    return ZUENET_OK;
}

int zuenet_set_partition(zuenet *c, zuenet_u32 partition) {
    if (c == NULL || partition == 0xffffffff) return ZUENET_EINVAL; /* for servers, this is the whole log */
    c->partition = partition;
    return ZUENET_OK;
}

static int batch_too_large(zuenet *c) {
    return fail(c, ZUENET_ETOOLARGE, "the batches are larger than %d bytes", ZUENET_MAX_BATCH);
}

/* Returns whether a pointer and a size are valid together. */
static int valid(const void *at, size_t size) { return at != NULL || size == 0; }

/* Returns a part of a request that refers to the caller's data. */
static struct iovec part_of(const void *at, size_t size) {
    struct iovec part;
    memset(&part, 0, sizeof part);
    memcpy(&part.iov_base, &at, sizeof at); /* iovec has no const pointer, but the data is only read */
    part.iov_len = size;
    return part;
}

int zuenet_append(zuenet *c, const void *key, size_t key_size, const void *value,
                  size_t value_size, zuenet_u64 *offset) {
    byte head[HEAD + 12], middle[4], *end = head + HEAD;
    struct iovec parts[4];
    cursor payload = {NULL, NULL, 0};
    u64 at;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (!valid(key, key_size)) return invalid(c, "the key is NULL, but its size is not 0");
    if (!valid(value, value_size)) return invalid(c, "the value is NULL, but its size is not 0");
    if (key_size > ZUENET_MAX_RECORD || value_size > ZUENET_MAX_RECORD - key_size) {
        return fail(c, ZUENET_ETOOLARGE, "the record is larger than %d bytes", ZUENET_MAX_RECORD);
    }
    if (c->partition != 0) end = put(put(end, 0, 4), c->partition, 4);
    end = put(end, key != NULL ? key_size : 0xffffffff, 4);
    put(middle, value_size, 4);
    parts[0] = part_of(head, (size_t)(end - head));
    parts[1] = part_of(key, key_size);
    parts[2] = part_of(middle, sizeof middle);
    parts[3] = part_of(value, value_size);
    code = exchange(c, c->partition != 0 ? PARTITION_APPEND : APPEND, parts, 4, deadline_in(c->timeout_ms), &payload);
    if (code != ZUENET_OK) return code;
    at = take_number(&payload, 8);
    if ((code = check_end(c, &payload)) != ZUENET_OK) return code;
    if (offset != NULL) *offset = at;
    c->outcome = ZUENET_APPLIED;
    return ZUENET_OK;
}

/* Adds the fields of a batch that come before its body. */
static byte *put_batch_head(byte *at, const zuenet_batch *b, const byte *body, size_t size) {
    at = put(at, b->partition, 4);
    at = put(at, b->expected_end != NULL, 1);
    at = put(at, b->expected_end != NULL ? *b->expected_end : 0, 8);
    at = put(at, crc32c(0, body, size), 4);
    return put(at, size, 4);
}

/* Decodes the response to an append of batches. receipts may be NULL. A batch with the count 0 has any number of
 * records. */
static int take_receipts(zuenet *c, const cursor *payload, const zuenet_batch *batches, size_t count,
                         zuenet_receipt *receipts) {
    const byte *at = payload->at, *r = at + RECEIPTS;
    size_t i;
    if (left(payload) != RECEIPTS + count * RECEIPT || get(at + 12, 4) != count) {
        return bad_answer(c, "malformed receipts");
    }
    for (i = 0; i < count; i++) {
        u64 records = get(r + i * RECEIPT + 8, 4);
        if (records == 0 || (batches[i].count != 0 && records != batches[i].count) || r[i * RECEIPT + 12] > 1) {
            return bad_answer(c, "receipt for another batch");
        }
    }
    for (i = 0; receipts != NULL && i < count; i++, r += RECEIPT) {
        receipts[i].first_offset = get(r, 8);
        receipts[i].term = get(at, 8);
        receipts[i].count = (u32)get(r + 8, 4);
        receipts[i].copies = (u32)get(at + 8, 4);
        receipts[i].duplicate = r[12];
    }
    c->outcome = ZUENET_APPLIED;
    return ZUENET_OK;
}

int zuenet_append_encoded(zuenet *c, const void *body, size_t size,
                          const zuenet_u64 *expected_end, zuenet_receipt *receipt) {
    byte head[HEAD + 8 + BATCH_FIELDS];
    struct iovec parts[2];
    cursor payload = {NULL, NULL, 0};
    zuenet_batch b = {0, NULL, 0, NULL};
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (body == NULL || size == 0) return invalid(c, "the body is empty");
    if (size > ZUENET_MAX_BATCH) return batch_too_large(c);
    b.partition = c->partition;
    b.expected_end = expected_end;
    put_batch_head(put(put(head + HEAD, 0, 4), 1, 4), &b, body, size);
    parts[0] = part_of(head, sizeof head);
    parts[1] = part_of(body, size);
    code = exchange(c, BATCH_APPEND, parts, 2, deadline_in(c->timeout_ms), &payload);
    return code == ZUENET_OK ? take_receipts(c, &payload, &b, 1, receipt) : code;
}

static size_t field_size(const void *at, size_t size) {
    return at != NULL ? varint_size((i64)size) + size : 1;
}

/* Returns the size of an encoded record, without the length before it. */
static size_t pair_size(const zuenet_pair *p, i64 time_delta, i64 delta) {
    return 1 + varint_size(time_delta) + varint_size(delta) + field_size(p->key, p->key_size) +
           field_size(p->value, p->value_size) + 1;
}

static i64 time_of(const zuenet_pair *p, i64 now) { return p->timestamp ? p->timestamp : now; }

/* Returns the difference between the timestamps of a record and the first one. */
static i64 time_delta(const zuenet_pair *p, i64 now, i64 base) {
    return (i64)((u64)time_of(p, now) - (u64)base);
}

/* Checks the records of a batch, and adds its size to *total. */
static int measure(zuenet *c, const zuenet_batch *b, i64 now, size_t *total) {
    i64 base;
    size_t i;
    if (b->pairs == NULL || b->count == 0) return invalid(c, "the batch has no records");
    base = time_of(&b->pairs[0], now);
    *total += BATCH_HEADER;
    for (i = 0; i < b->count; i++) {
        const zuenet_pair *p = &b->pairs[i];
        i64 delta = time_delta(p, now, base);
        size_t n;
        if (!valid(p->key, p->key_size)) return invalid(c, "the key is NULL, but its size is not 0");
        if (!valid(p->value, p->value_size)) return invalid(c, "the value is NULL, but its size is not 0");
        if ((delta < 0) != (time_of(p, now) < base)) return invalid(c, "the timestamps differ too much");
        /* Compare both before adding them, to avoid an overflow. */
        if (p->key_size > ZUENET_MAX_BATCH || p->value_size > ZUENET_MAX_BATCH) return batch_too_large(c);
        n = pair_size(p, delta, (i64)i);
        *total += varint_size((i64)n) + n;
        if (*total > ZUENET_MAX_BATCH) return batch_too_large(c);
    }
    return ZUENET_OK;
}

static byte *put_field(byte *at, const void *bytes, size_t size) {
    if (bytes == NULL) return put_varint(at, -1);
    at = put_varint(at, (i64)size);
    memcpy(at, bytes, size);
    return at + size;
}

/* Encodes a batch as described in storage/FORMAT.md. Returns its end. */
static byte *encode(byte *at, const zuenet_pair *pairs, size_t count, i64 now) {
    i64 base = time_of(&pairs[0], now), latest = base;
    byte *latest_at;
    size_t i;
    at = put_big(at, 0, 2); /* attributes: not compressed */
    at = put_big(at, count - 1, 4);
    latest_at = put_big(at, (u64)base, 8);
    at = put_big(latest_at + 8, ~(u64)0, 8); /* no producer: id, epoch and sequence are -1 */
    at = put_big(at, ~(u64)0, 2);
    at = put_big(at, ~(u64)0, 4);
    at = put_big(at, count, 4);
    for (i = 0; i < count; i++) {
        const zuenet_pair *p = &pairs[i];
        i64 delta = time_delta(p, now, base);
        if (time_of(p, now) > latest) latest = time_of(p, now);
        at = put_varint(at, (i64)pair_size(p, delta, (i64)i));
        *at++ = 0; /* attributes */
        at = put_varint(at, delta);
        at = put_varint(at, (i64)i);
        at = put_field(at, p->key, p->key_size);
        at = put_field(at, p->value, p->value_size);
        at = put_varint(at, 0); /* headers */
    }
    put_big(latest_at, (u64)latest, 8);
    return at;
}

/* Appends batches, after start_call. */
static int append_batches(zuenet *c, const zuenet_batch *batches, size_t count, zuenet_receipt *receipts) {
    i64 now = now_ms(CLOCK_REALTIME);
    cursor payload = {NULL, NULL, 0};
    size_t i, size = 0;
    byte *at;
    int code;
    for (i = 0; i < count; i++) {
        if ((code = measure(c, &batches[i], now, &size)) != ZUENET_OK) return code;
    }
    size += HEAD + 8 + count * BATCH_FIELDS;
    if (size > c->out_capacity) {
        byte *out = malloc(size);
        if (out == NULL) return no_memory(c);
        free(c->out);
        c->out = out;
        c->out_capacity = size;
    }
    at = put(put(c->out + HEAD, 0, 4), count, 4);
    for (i = 0; i < count; i++) {
        byte *body = at + BATCH_FIELDS, *end = encode(body, batches[i].pairs, batches[i].count, now);
        put_batch_head(at, &batches[i], body, (size_t)(end - body));
        at = end;
    }
    code = ask(c, BATCH_APPEND, c->out, at, &payload);
    return code == ZUENET_OK ? take_receipts(c, &payload, batches, count, receipts) : code;
}

int zuenet_append_batch(zuenet *c, const zuenet_pair *pairs, size_t count,
                        const zuenet_u64 *expected_end, zuenet_receipt *receipt) {
    zuenet_batch b;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    b.partition = c->partition;
    b.pairs = pairs;
    b.count = count;
    b.expected_end = expected_end;
    return append_batches(c, &b, 1, receipt);
}

int zuenet_append_atomic(zuenet *c, const zuenet_batch *batches, size_t count,
                         zuenet_receipt *receipts) {
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (batches == NULL || count == 0) return invalid(c, "there are no batches");
    if (count > ZUENET_MAX_BATCHES) return invalid(c, "there are too many batches");
    return append_batches(c, batches, count, receipts);
}

int zuenet_read(zuenet *c, zuenet_u64 offset, zuenet_record *record) {
    byte request[HEAD + 16], *at = request + HEAD;
    cursor payload = {NULL, NULL, 0};
    zuenet_record r;
    u64 size;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (record == NULL) return invalid(c, "record is NULL");
    if (c->partition != 0) at = put(put(at, 0, 4), c->partition, 4);
    code = ask(c, c->partition != 0 ? PARTITION_READ : READ, request, put(at, offset, 8), &payload);
    if (code != ZUENET_OK) return code;
    memset(&r, 0, sizeof r);
    r.offset = offset;
    if ((size = take_number(&payload, 4)) != 0xffffffff) {
        r.key_size = (size_t)size;
        r.key = take(&payload, r.key_size); /* a negative size is too large as an unsigned number */
    }
    r.value_size = (size_t)take_number(&payload, 4);
    r.value = take(&payload, r.value_size);
    if ((code = check_end(c, &payload)) != ZUENET_OK) return code;
    *record = r;
    return ZUENET_OK;
}

/* Sends a request whose response is a number of 8 bytes. */
static int ask_number(zuenet *c, int type, byte *request, const byte *end, u64 *number) {
    cursor payload = {NULL, NULL, 0};
    u64 n;
    int code = ask(c, type, request, end, &payload);
    if (code != ZUENET_OK) return code;
    n = take_number(&payload, 8);
    if ((code = check_end(c, &payload)) == ZUENET_OK) *number = n;
    return code;
}

int zuenet_end_offset(zuenet *c, zuenet_u64 *end) {
    byte request[HEAD + 8];
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (end == NULL) return invalid(c, "end is NULL");
    return ask_number(c, BARRIER, request, put(put(request + HEAD, 0, 4), c->partition, 4), end);
}

int zuenet_offset_for_time(zuenet *c, zuenet_i64 timestamp, zuenet_u64 *offset) {
    byte request[HEAD + 16], *at = request + HEAD;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (offset == NULL) return invalid(c, "offset is NULL");
    at = put(put(put(at, 0, 4), c->partition, 4), (u64)timestamp, 8);
    return ask_number(c, OFFSET_FOR_TIME, request, at, offset);
}

int zuenet_status(zuenet *c, const char **json, size_t *size) {
    byte request[HEAD + 4];
    cursor payload = {NULL, NULL, 0};
    size_t n;
    const byte *at;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (json == NULL) return invalid(c, "json is NULL");
    code = ask(c, STATUS, request, put(request + HEAD, 0, 4), &payload);
    if (code != ZUENET_OK) return code;
    n = (size_t)take_number(&payload, 4);
    at = take(&payload, n);
    if ((code = check_end(c, &payload)) != ZUENET_OK) return code;
    c->in[c->in_size] = 0; /* receive has left a byte free */
    *json = (const char *)at;
    if (size != NULL) *size = n;
    return ZUENET_OK;
}

/* ---- SHA-256 (FIPS 180-4), HMAC (RFC 2104) and PBKDF2 (RFC 8018) ---- */

enum { HASH = 32, BLOCK = 64 };

typedef struct {
    u32 state[8];
    u64 size;          /* number of bytes so far */
    byte block[BLOCK]; /* the last size % BLOCK of them */
} sha256;

static const sha256 sha_empty = {
    {0x6a09e667u, 0xbb67ae85u, 0x3c6ef372u, 0xa54ff53au, 0x510e527fu, 0x9b05688cu, 0x1f83d9abu, 0x5be0cd19u}, 0, {0}};

static const u32 sha_rounds[64] = {
    0x428a2f98u, 0x71374491u, 0xb5c0fbcfu, 0xe9b5dba5u, 0x3956c25bu, 0x59f111f1u, 0x923f82a4u, 0xab1c5ed5u,
    0xd807aa98u, 0x12835b01u, 0x243185beu, 0x550c7dc3u, 0x72be5d74u, 0x80deb1feu, 0x9bdc06a7u, 0xc19bf174u,
    0xe49b69c1u, 0xefbe4786u, 0x0fc19dc6u, 0x240ca1ccu, 0x2de92c6fu, 0x4a7484aau, 0x5cb0a9dcu, 0x76f988dau,
    0x983e5152u, 0xa831c66du, 0xb00327c8u, 0xbf597fc7u, 0xc6e00bf3u, 0xd5a79147u, 0x06ca6351u, 0x14292967u,
    0x27b70a85u, 0x2e1b2138u, 0x4d2c6dfcu, 0x53380d13u, 0x650a7354u, 0x766a0abbu, 0x81c2c92eu, 0x92722c85u,
    0xa2bfe8a1u, 0xa81a664bu, 0xc24b8b70u, 0xc76c51a3u, 0xd192e819u, 0xd6990624u, 0xf40e3585u, 0x106aa070u,
    0x19a4c116u, 0x1e376c08u, 0x2748774cu, 0x34b0bcb5u, 0x391c0cb3u, 0x4ed8aa4au, 0x5b9cca4fu, 0x682e6ff3u,
    0x748f82eeu, 0x78a5636fu, 0x84c87814u, 0x8cc70208u, 0x90befffau, 0xa4506cebu, 0xbef9a3f7u, 0xc67178f2u,
};

/* Erases a secret. A compiler could remove a memset. */
static void wipe(void *secret, size_t size) {
    volatile byte *at = secret;
    while (size-- > 0) *at++ = 0;
}

static u32 ror(u32 n, int by) { return n >> by | n << (32 - by); }

static void sha_block(u32 state[8], const byte block[BLOCK]) {
    u32 a = state[0], b = state[1], c = state[2], d = state[3], e = state[4], f = state[5], g = state[6], h = state[7];
    u32 w[64];
    int i;
    for (i = 0; i < 16; i++) w[i] = (u32)get_big(block + 4 * i, 4);
    for (; i < 64; i++) {
        u32 x = w[i - 15], y = w[i - 2];
        w[i] = w[i - 16] + (ror(x, 7) ^ ror(x, 18) ^ x >> 3) + w[i - 7] + (ror(y, 17) ^ ror(y, 19) ^ y >> 10);
    }
    for (i = 0; i < 64; i++) {
        u32 t1 = h + (ror(e, 6) ^ ror(e, 11) ^ ror(e, 25)) + ((e & f) ^ (~e & g)) + sha_rounds[i] + w[i];
        u32 t2 = (ror(a, 2) ^ ror(a, 13) ^ ror(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
        h = g, g = f, f = e, e = d + t1, d = c, c = b, b = a, a = t1 + t2;
    }
    state[0] += a, state[1] += b, state[2] += c, state[3] += d;
    state[4] += e, state[5] += f, state[6] += g, state[7] += h;
}

static void sha_add(sha256 *s, const void *data, size_t size) {
    const byte *at = data;
    while (size-- > 0) {
        s->block[s->size++ % BLOCK] = *at++;
        if (s->size % BLOCK == 0) sha_block(s->state, s->block);
    }
}

/* Computes the hash of the bytes in start, followed by data. data and sum may overlap. */
static void sha_sum(const sha256 *start, const void *data, size_t size, byte sum[HASH]) {
    static const byte padding[BLOCK] = {0x80};
    sha256 s = *start;
    byte bits[8];
    int i;
    sha_add(&s, data, size);
    put_big(bits, s.size * 8, 8);
    sha_add(&s, padding, BLOCK - (size_t)((s.size + sizeof bits) % BLOCK));
    sha_add(&s, bits, sizeof bits);
    for (i = 0; i < 8; i++) put_big(sum + 4 * i, s.state[i], 4);
    wipe(&s, sizeof s);
}

typedef struct {
    sha256 inner, outer;
} hmac_key;

static void hmac_start(hmac_key *k, const void *key, size_t size) {
    byte padded[BLOCK] = {0};
    int i;
    if (size > BLOCK) {
        sha_sum(&sha_empty, key, size, padded);
    } else {
        memcpy(padded, key, size);
    }
    k->inner = k->outer = sha_empty;
    for (i = 0; i < BLOCK; i++) padded[i] ^= 0x36;
    sha_add(&k->inner, padded, BLOCK);
    for (i = 0; i < BLOCK; i++) padded[i] ^= 0x36 ^ 0x5c;
    sha_add(&k->outer, padded, BLOCK);
    wipe(padded, sizeof padded);
}

static void hmac_sum(const hmac_key *k, const void *data, size_t size, byte sum[HASH]) {
    sha_sum(&k->inner, data, size, sum);
    sha_sum(&k->outer, sum, HASH, sum);
}

/* Computes the HMAC of a text. key and sum may overlap. */
static void hmac_text(const byte key[HASH], const char *text, byte sum[HASH]) {
    hmac_key k;
    hmac_start(&k, key, HASH);
    hmac_sum(&k, text, strlen(text), sum);
    wipe(&k, sizeof k);
}

/* Derives a key from a password. Returns 1, or 0 at the deadline: the server chooses the number of iterations. */
static int pbkdf2(const char *password, const byte *salt, size_t size, long iterations, i64 deadline, byte key[HASH]) {
    hmac_key k, salted;
    byte u[HASH];
    int i;
    hmac_start(&k, password, strlen(password));
    salted = k;
    sha_add(&salted.inner, salt, size);
    hmac_sum(&salted, "\0\0\0\1", 4, u);
    memcpy(key, u, HASH);
    while (--iterations > 0) {
        if (iterations % 1024 == 0 && deadline != NEVER && now_ms(CLOCK_MONOTONIC) >= deadline) break;
        hmac_sum(&k, u, HASH, u);
        for (i = 0; i < HASH; i++) key[i] ^= u[i];
    }
    wipe(&k, sizeof k);
    wipe(&salted, sizeof salted);
    wipe(u, sizeof u);
    return iterations == 0;
}

/* ---- Login: SCRAM-SHA-256 (RFC 5802 and 7677) ---- */

enum {
    MAX_USER = 64,
    MAX_LOGIN = 1024, /* length of a message */
    MAX_NONCE = 512,  /* of client and server together; it leaves room for the proof in the final message */
    /* Fewer iterations would help a false server to guess the password, and more would stall the client. */
    MIN_ITERATIONS = 4096,
    MAX_ITERATIONS = 1 << 17
};

/* The messages of a login, in their order. */
typedef struct {
    char first[MAX_LOGIN + 1], challenge[MAX_LOGIN + 1], final[MAX_LOGIN + 1];
    char verifier[MAX_LOGIN + 1]; /* as it must be */
} scram;

static const char base64_digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/* Writes bytes as base64, followed by a 0 byte. */
static void put_base64(char *to, const byte *at, size_t size) {
    int i, n;
    for (; size > 0; at += n, size -= (size_t)n) {
        u64 bits;
        n = size < 3 ? (int)size : 3;
        bits = get_big(at, n) << (24 - 8 * n);
        for (i = 0; i < 4; i++) *to++ = i <= n ? base64_digits[bits >> (18 - 6 * i) & 63] : '=';
    }
    *to = 0;
}

/* Decodes base64. Returns the number of bytes, or 0 if the text is invalid. */
static size_t get_base64(byte *to, const char *text) {
    size_t digits = strspn(text, base64_digits), padding = strspn(text + digits, "="), size = 0, i;
    u32 bits = 0;
    if (text[digits + padding] != 0 || padding > 2 || (digits + padding) % 4 != 0) return 0;
    for (i = 0; i < digits; i++) {
        bits = bits << 6 | (u32)(strchr(base64_digits, text[i]) - base64_digits);
        if (i % 4 != 0) to[size++] = (byte)(bits >> (6 - 2 * (i % 4)));
    }
    return size;
}

/* Copies the value of the next attribute of a message. The value is "" if the attribute has another name. */
static void take_attribute(const char **message, char name, char value[MAX_LOGIN]) {
    const char *at = *message;
    size_t size = 0;
    if (at[0] == name && at[1] == '=') {
        at += 2;
        size = strcspn(at, ",");
        memcpy(value, at, size);
        *message = at + size + (at[size] == ',');
    }
    value[size] = 0;
}

/* Sends a message of the login, and receives the server's. */
static int login_step(zuenet *c, const char *message, char answer[MAX_LOGIN + 1], i64 deadline) {
    byte head[HEAD + 4];
    struct iovec parts[2];
    cursor payload = {NULL, NULL, 0};
    const byte *at;
    size_t size = strlen(message);
    int code;
    put(head + HEAD, size, 4);
    parts[0] = part_of(head, sizeof head);
    parts[1] = part_of(message, size);
    if ((code = exchange(c, LOGIN, parts, 2, deadline, &payload)) != ZUENET_OK) return code;
    size = (size_t)take_number(&payload, 4);
    at = take(&payload, size);
    if ((code = check_end(c, &payload)) != ZUENET_OK) return code;
    if (size > MAX_LOGIN || memchr(at, 0, size) != NULL) return bad_answer(c, "malformed login response");
    memcpy(answer, at, size);
    answer[size] = 0;
    return ZUENET_OK;
}

/* Adds the proof to s->final, and sets s->verifier. */
static void sign_login(scram *s, const byte salted_password[HASH]) {
    char transcript[3 * (MAX_LOGIN + 1)];
    byte key[HASH], signature[HASH];
    int i;
    snprintf(transcript, sizeof transcript, "%s,%s,%s", s->first + strlen("n,,"), s->challenge, s->final);
    hmac_text(salted_password, "Client Key", key);
    sha_sum(&sha_empty, key, HASH, signature);
    hmac_text(signature, transcript, signature);
    for (i = 0; i < HASH; i++) signature[i] ^= key[i];
    put_base64(stpcpy(strchr(s->final, 0), ",p="), signature, HASH);
    hmac_text(salted_password, "Server Key", key);
    hmac_text(key, transcript, signature);
    put_base64(stpcpy(s->verifier, "v="), signature, HASH);
    wipe(key, sizeof key);
}

/* Checks s->challenge, and sets s->final and s->verifier. */
static int answer_challenge(zuenet *c, scram *s, const char *password, const char *nonce, i64 deadline) {
    const char *rest = s->challenge;
    char value[MAX_LOGIN];
    byte salt[MAX_LOGIN], key[HASH];
    size_t salt_size;
    long iterations;
    int in_time;
    take_attribute(&rest, 'r', value);
    if (strncmp(value, nonce, strlen(nonce)) != 0 || strlen(value) > MAX_NONCE) return bad_answer(c, "wrong nonce");
    strcpy(stpcpy(s->final, "c=biws,r="), value); /* biws is "n,," in base64 */
    take_attribute(&rest, 's', value);
    if ((salt_size = get_base64(salt, value)) == 0) return bad_answer(c, "invalid salt");
    take_attribute(&rest, 'i', value);
    iterations = strtol(value, NULL, 10);
    if (value[strspn(value, "0123456789")] != 0 || iterations < MIN_ITERATIONS || iterations > MAX_ITERATIONS) {
        return bad_answer(c, "invalid number of iterations");
    }
    in_time = pbkdf2(password, salt, salt_size, iterations, deadline, key);
    if (in_time) sign_login(s, key);
    wipe(key, sizeof key);
    return in_time ? ZUENET_OK : fail(c, ZUENET_ETIMEDOUT, "could not hash the password in time");
}

static int run_scram(zuenet *c, const char *user, const char *password, const char *nonce) {
    const i64 deadline = deadline_in(c->timeout_ms);
    scram s;
    char verifier[MAX_LOGIN + 1], *at = stpcpy(s.first, "n,,n=");
    int code;
    for (; *user != 0; user++) {
        if (*user == ',' || *user == '=') {
            at = stpcpy(at, *user == ',' ? "=2C" : "=3D");
        } else {
            *at++ = *user;
        }
    }
    strcpy(stpcpy(at, ",r="), nonce);
    if ((code = login_step(c, s.first, s.challenge, deadline)) != ZUENET_OK) return code;
    if ((code = answer_challenge(c, &s, password, nonce, deadline)) != ZUENET_OK) return code;
    if ((code = login_step(c, s.final, verifier, deadline)) != ZUENET_OK) return code;
    /* The time of the comparison reveals nothing of use: the next login has another verifier. */
    return strcmp(verifier, s.verifier) == 0 ? ZUENET_OK : bad_answer(c, "the server does not know the password");
}

static int read_random(zuenet *c, byte *at, size_t size) {
    int code = ZUENET_OK, fd = open("/dev/urandom", O_RDONLY | O_CLOEXEC);
    ssize_t n;
    if (fd < 0) return system_failure(c, "open /dev/urandom");
    do n = read(fd, at, size);
    while (n < 0 && errno == EINTR);
    if (n >= 0) errno = EIO;
    if (n != (ssize_t)size) code = system_failure(c, "read /dev/urandom");
    close(fd);
    return code;
}

int zuenet_login(zuenet *c, const char *user, const char *password) {
    byte bits[18];
    char nonce[sizeof bits / 3 * 4 + 1];
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (user == NULL || user[0] == 0 || strlen(user) > MAX_USER) return invalid(c, "user must have 1 to 64 bytes");
    if (password == NULL) return invalid(c, "password is NULL");
    if ((code = read_random(c, bits, sizeof bits)) != ZUENET_OK) return code;
    put_base64(nonce, bits, sizeof bits);
    code = run_scram(c, user, password, nonce);
    return code == ZUENET_OK ? code : end_with(c, code);
}

/* ---- Topics ---- */

/* Adds the name of a topic. A longer name than allowed is cut off, and remains too long. */
static byte *put_name(byte *at, const char *name) {
    size_t size = strnlen(name, ZUENET_TOPIC_SIZE);
    memcpy(put(at, size, 4), name, size);
    return at + 4 + size;
}

/* Adds a text. A longer one than allowed is cut off. */
static byte *put_setting_text(byte *at, const char *text) {
    size_t size = strnlen(text, SETTING_TEXT);
    memcpy(put(at, size, 4), text, size);
    return at + 4 + size;
}

/* Creates, deletes or alters a topic. */
static int change_topic(zuenet *c, int change, const char *name, u32 partitions,
                        const zuenet_setting *settings, size_t setting_count) {
    byte request[HEAD + 21 + ZUENET_TOPIC_SIZE + ZUENET_MAX_SETTINGS * 2 * (4 + SETTING_TEXT)];
    byte *at = request + HEAD;
    size_t i;
    cursor payload = {NULL, NULL, 0};
    const byte *message;
    u64 count, server_code, size;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (name == NULL) return invalid(c, "name is NULL");
    if (setting_count > ZUENET_MAX_SETTINGS) return invalid(c, "there are too many settings");
    at = put(put(put(put(at, 0, 4), 1, 4), (u64)change, 1), partitions, 4);
    at = put(put_name(at, name), setting_count, 4);
    for (i = 0; i < setting_count; i++) {
        const char *value = settings[i].value;
        if (settings[i].name == NULL) return invalid(c, "the name of a setting is NULL");
        at = put_setting_text(at, settings[i].name);
        at = value != NULL && value[0] != 0 ? put_setting_text(at, value) : put(at, 0xffffffff, 4);
    }
    code = ask(c, TOPIC_CHANGE, request, at, &payload);
    if (code != ZUENET_OK) return code;
    count = take_number(&payload, 4);
    server_code = take_number(&payload, 1);
    size = take_number(&payload, 4);
    message = size != 0xffffffff ? take(&payload, (size_t)size) : NULL;
    if ((code = check_end(c, &payload)) != ZUENET_OK) return code;
    if (count != 1 || (message == NULL && server_code != 0)) return bad_answer(c, "malformed result of a change");
    if (message != NULL) return refused(c, (int)server_code, message, (size_t)size);
    c->outcome = ZUENET_APPLIED;
    return ZUENET_OK;
}

int zuenet_create_topic(zuenet *c, const char *name, zuenet_u32 partitions) {
    return change_topic(c, CREATE, name, partitions, NULL, 0);
}

int zuenet_delete_topic(zuenet *c, const char *name) { return change_topic(c, DELETE, name, 0, NULL, 0); }

int zuenet_alter_topic(zuenet *c, const char *name, const zuenet_setting *settings, size_t count) {
    if (c != NULL && settings == NULL && count > 0) {
        int code = start_call(c);
        return code != ZUENET_OK ? code : invalid(c, "settings is NULL");
    }
    return change_topic(c, ALTER, name, 0, settings, count);
}

int zuenet_trim(zuenet *c, zuenet_u64 before, zuenet_u64 *first) {
    byte request[HEAD + 16];
    u64 start;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    code = ask_number(c, TRIM, request, put(put(put(request + HEAD, 0, 4), c->partition, 4), before, 8), &start);
    if (code == ZUENET_OK && first != NULL) *first = start;
    return code;
}

int zuenet_find_topic(zuenet *c, const char *name, zuenet_u32 *partitions, size_t capacity,
                      size_t *count) {
    static const char unknown[] = "the topic does not exist";
    byte request[HEAD + 17 + ZUENET_TOPIC_SIZE], *at = request + HEAD;
    cursor payload = {NULL, NULL, 0};
    const byte *numbers;
    size_t i, n;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (name == NULL || count == NULL) return invalid(c, "name or count is NULL");
    if (partitions == NULL && capacity > 0) return invalid(c, "partitions is NULL, but capacity is not 0");
    at = put_name(put(put(put(at, 0, 4), 0, 1), 1, 4), name); /* without usage, one name */
    code = ask(c, TOPICS, request, put(at, 0, 4), &payload);
    if (code != ZUENET_OK) return code;
    take(&payload, 1); /* more */
    if (take_number(&payload, 4) != 1) return bad_answer(c, "another number of topics");
    take(&payload, (size_t)take_number(&payload, 4)); /* the name */
    n = (size_t)take_number(&payload, 4);
    if (n > ZUENET_MAX_PARTITIONS) return bad_answer(c, "topic with too many partitions");
    numbers = take(&payload, n * TOPIC_PARTITION);
    if (take_number(&payload, 4) != 0) return bad_answer(c, "settings that were not requested");
    if ((code = check_end(c, &payload)) != ZUENET_OK) return code;
    if (n == 0) return refused(c, ZUENET_SERVER_UNKNOWN_TOPIC, (const byte *)unknown, sizeof unknown - 1);
    *count = n;
    if (n > capacity) return fail(c, ZUENET_ETOOLARGE, "the topic has %lu partitions", (unsigned long)n);
    for (i = 0; i < n; i++) partitions[i] = (u32)get(numbers + i * TOPIC_PARTITION, 4);
    return ZUENET_OK;
}

/* Returns the 32-bit MurmurHash2 with Kafka's seed. */
static u32 murmur2(const byte *at, size_t size) {
    const u32 m = 0x5bd1e995;
    u32 h = 0x9747b28c ^ (u32)size;
    for (; size >= 4; at += 4, size -= 4) {
        u32 k = (u32)get(at, 4) * m;
        h = h * m ^ (k ^ k >> 24) * m;
    }
    if (size > 0) h = (h ^ (u32)get(at, (int)size)) * m;
    h = (h ^ h >> 13) * m;
    return h ^ h >> 15;
}

size_t zuenet_partition_for(const void *key, size_t key_size, size_t count) {
    struct timespec t = {0, 0};
    if (key == NULL) {
        clock_gettime(CLOCK_MONOTONIC, &t); /* the hash of the nanoseconds is random enough */
        key = &t.tv_nsec;
        key_size = sizeof t.tv_nsec;
    }
    return count > 0 ? (murmur2(key, key_size) & 0x7fffffff) % count : 0;
}

/* Requests the topics after a name. Their memory is separate from that for other responses. */
static int list_topics(zuenet *c, const char *after) {
    byte request[HEAD + 13 + ZUENET_TOPIC_SIZE], *at = request + HEAD;
    listed *l = &c->listed;
    int code;
    free(l->response);
    memset(l, 0, sizeof *l);
    at = put_name(put(put(put(at, 0, 4), 0, 1), 0, 4), after); /* without usage, no names */
    if ((code = ask(c, TOPICS, request, at, &l->rest)) != ZUENET_OK) return code;
    l->more = take_number(&l->rest, 1) != 0;
    l->count = take_number(&l->rest, 4);
    if (l->rest.bad || (l->more && l->count == 0)) return bad_answer(c, "malformed list of topics");
    l->response = c->in;
    c->in = NULL;
    c->in_capacity = 0;
    return ZUENET_OK;
}

int zuenet_next_topic(zuenet *c, char *name) {
    listed *l;
    const byte *next;
    u64 partitions;
    size_t size;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    if (name == NULL) return invalid(c, "name is NULL");
    l = &c->listed;
    if (l->last[0] == 0 || strcmp(name, l->last) != 0 || (l->count == 0 && l->more)) {
        if ((code = list_topics(c, name)) != ZUENET_OK) return code;
    }
    if (l->count == 0) {
        if ((code = check_end(c, &l->rest)) != ZUENET_OK) return code;
        free(l->response);
        memset(l, 0, sizeof *l);
        return ZUENET_EEND;
    }
    size = (size_t)take_number(&l->rest, 4);
    next = take(&l->rest, size);
    partitions = take_number(&l->rest, 4);
    if (partitions <= ZUENET_MAX_PARTITIONS) take(&l->rest, (size_t)partitions * TOPIC_PARTITION);
    if (take_number(&l->rest, 4) != 0 || l->rest.bad || partitions > ZUENET_MAX_PARTITIONS || size >= sizeof l->last) {
        return bad_answer(c, "malformed list of topics");
    }
    memcpy(l->last, next, size);
    l->last[size] = 0;
    if (strcmp(l->last, name) <= 0) return bad_answer(c, "topics in the wrong order"); /* the list would not end */
    strcpy(name, l->last);
    l->count--;
    return ZUENET_OK;
}

/* ---- Fetched records ---- */

/* Decodes the response to a fetch of one partition, except its records. */
static int open_fetched(zuenet *c, cursor payload, u64 offset, u64 *first, u64 *end) {
    fetched *f = &c->fetched;
    byte seed[4];
    u64 partitions = take_number(&payload, 4), partition = take_number(&payload, 4);
    u64 kept = take_number(&payload, 8), limit = take_number(&payload, 8);
    u64 server_code = take_number(&payload, 1), size = take_number(&payload, 4), format;
    const byte *message = size != 0xffffffff ? take(&payload, (size_t)size) : NULL;
    if (message != NULL && !payload.bad) return refused(c, (int)server_code, message, (size_t)size);
    format = take_number(&payload, 1);
    put(seed, take_number(&payload, 4), 4);
    size = take_number(&payload, 4);
    if (payload.bad || size != left(&payload) || partitions != 1 || partition != c->partition || server_code != 0) {
        return bad_answer(c, "malformed fetch response");
    }
    if (kept > limit || limit > MAX_NUMBER) return bad_answer(c, "invalid offsets");
    f->state = size > 0 && format != ENTRIES && format != BATCHES && format != CLEANED ? ZUENET_EVERSION : ZUENET_OK;
    f->format = (int)format;
    f->at = payload.at;
    f->end = payload.end;
    f->seed = crc32c(0, seed, 4);
    f->from = f->next = offset;
    f->limit = limit;
    if (size == 0 && limit > offset) f->next = limit; /* the last records of the partition were removed */
    *first = kept;
    *end = limit;
    return ZUENET_OK;
}

int zuenet_fetch(zuenet *c, zuenet_u64 offset, zuenet_u32 most_bytes, zuenet_u32 least_bytes,
                 zuenet_u32 wait_ms, zuenet_u64 *first, zuenet_u64 *end) {
    byte request[HEAD + 32], *at = request + HEAD;
    cursor payload = {NULL, NULL, 0};
    struct iovec part;
    u64 kept = 0, limit = 0;
    i64 deadline;
    int code = start_call(c);
    if (code != ZUENET_OK) return code;
    at = put(put(put(put(at, 0, 4), most_bytes, 4), least_bytes, 4), wait_ms, 4);
    put(put(put(at, 1, 4), c->partition, 4), offset, 8);
    part = part_of(request, sizeof request);
    deadline = deadline_in(c->timeout_ms);
    if (deadline != NEVER) deadline += wait_ms;
    code = exchange(c, FETCH, &part, 1, deadline, &payload);
    if (code == ZUENET_OK) code = open_fetched(c, payload, offset, &kept, &limit);
    if (code != ZUENET_OK) return code;
    if (first != NULL) *first = kept;
    if (end != NULL) *end = limit;
    return ZUENET_OK;
}

/* Ends the fetched records: zuenet_next returns this code from now on. */
static int stop(zuenet *c, int code, const char *what) {
    c->fetched.state = code;
    return fail(c, code, "at offset %llu: %s",
                (unsigned long long)c->fetched.next, what);
}

/* Returns the chain of the entry with header h. before is the chain of the entry before it. */
static u64 chain_of(u64 before, const byte *h) {
    byte b[48];
    memset(b, 0, sizeof b);
    put(b, before, 8);
    memcpy(b + 8, h + 8, 24);       /* index, offset, term */
    memcpy(b + 32, h + 52, 4 + 4 + 1); /* span, CRC of the body at its creation, kind */
    return xxh64_48(b);
}

/* Returns the first error in the header of the next entry, which has a correct checksum, or NULL. */
static const char *entry_fault(const fetched *f, const byte *h) {
    u64 index = get(h + 8, 8), offset = get(h + 16, 8), term = get(h + 24, 8);
    u64 span = get(h + 52, 4);
    int data = h[60] == KIND_DATA;
    if (!data && h[60] != KIND_CONTROL) return "unknown kind of entry";
    if (h[61] != 0 || h[62] != 0 || h[63] != 0 || data != (span > 0)) return "invalid entry header";
    if (index == 0 || index > MAX_NUMBER || get(h + 40, 8) >= index) return "invalid index";
    if (offset > f->limit || span > f->limit - offset) return "entry beyond the end of the log";
    if (f->format == CLEANED) {
        /* Entries may be missing before this one. */
        if (!f->started) return data && offset + span > f->from ? NULL : "entry before the requested offset";
        return index > f->index && offset >= f->entry_end && term >= f->term ? NULL : "entry does not follow the one before";
    }
    if (!f->started) {
        /* The first entry must contain the requested offset. Otherwise a record would seem to be missing. */
        if (offset > f->from || (data && f->from - offset >= span)) return "entry without the requested offset";
        return NULL;
    }
    if (index != f->index + 1 || offset != f->entry_end || term < f->term) {
        return "entry does not follow the one before";
    }
    return get(h + 32, 8) == chain_of(f->chain, h) ? NULL : "broken chain of entries";
}

/* Starts a batch whose checksum is correct. */
static int open_batch(zuenet *c, const byte *body, size_t size, u64 offset, u64 span) {
    fetched *f = &c->fetched;
    u64 attributes, last, count;
    if (size < BATCH_HEADER) return stop(c, ZUENET_ECORRUPT, "batch without a header");
    attributes = get_big(body, 2);
    last = get_big(body + 2, 4);
    count = get_big(body + 36, 4);
    if (attributes > 4) { /* the codecs are 0 to 4 */
        return stop(c, ZUENET_EVERSION, "batch with unknown attributes");
    }
    if (last + 1 != span || count > span) return stop(c, ZUENET_ECORRUPT, "invalid batch header");
    if (attributes != 0) {
        return stop(c, ZUENET_ECOMPRESSED, "compressed records");
    }
    f->record = body + BATCH_HEADER;
    f->record_end = body + size;
    f->left = (u32)count;
    f->base_offset = offset;
    f->base_time = get_big(body + 6, 8);
    f->least_delta = 0;
    f->last_delta = (i64)last;
    return ZUENET_OK;
}

/* Checks the next entry, and starts its batch. */
static int open_entry(zuenet *c) {
    fetched *f = &c->fetched;
    const byte *h = f->at, *body = h + ENTRY_HEADER;
    size_t rest = (size_t)(f->end - f->at), size, padded;
    const char *fault;
    u64 offset, span;
    if (rest < ENTRY_HEADER || get(h + 48, 4) > rest - ENTRY_HEADER) {
        return stop(c, ZUENET_ECORRUPT, "incomplete entry");
    }
    size = (size_t)get(h + 48, 4);
    padded = (size + 7) & ~(size_t)7;
    if (get(h, 4) != crc32c(f->seed, h + 4, ENTRY_HEADER - 4)) {
        return stop(c, ZUENET_ECORRUPT, "wrong checksum of an entry header");
    }
    if (padded > rest - ENTRY_HEADER) return stop(c, ZUENET_ECORRUPT, "incomplete entry");
    if (get(h + 4, 4) != crc32c(0, body, size)) {
        return stop(c, ZUENET_ECORRUPT, "wrong checksum of an entry body");
    }
    if ((fault = entry_fault(f, h)) != NULL) return stop(c, ZUENET_ECORRUPT, fault);
    offset = get(h + 16, 8);
    span = get(h + 52, 4);
    f->started = 1;
    f->index = get(h + 8, 8);
    f->entry_end = offset + span;
    f->term = get(h + 24, 8);
    f->chain = get(h + 32, 8);
    f->at = body + padded;
    return span > 0 ? open_batch(c, body, size, offset, span) : ZUENET_OK;
}

/* Checks the next batch of the format BATCHES, and starts it. */
static int open_framed(zuenet *c) {
    fetched *f = &c->fetched;
    const byte *h = f->at, *body = h + FRAME_HEADER;
    size_t rest = (size_t)(f->end - h);
    u64 offset, size, span;
    if (rest < FRAME_HEADER + BATCH_HEADER) return stop(c, ZUENET_ECORRUPT, "incomplete batch");
    if (h[16] != MAGIC) return stop(c, ZUENET_EVERSION, "batch of another version");
    size = get_big(h + 8, 4) + 12; /* the length counts the bytes after it */
    if (size < FRAME_HEADER + BATCH_HEADER || size > rest) return stop(c, ZUENET_ECORRUPT, "incomplete batch");
    size -= FRAME_HEADER;
    if (get_big(h + 17, 4) != crc32c(0, body, (size_t)size)) {
        return stop(c, ZUENET_ECORRUPT, "wrong checksum of a batch");
    }
    offset = get_big(h, 8);
    span = get_big(body + 2, 4) + 1;
    if (offset > f->limit || span > f->limit - offset) {
        return stop(c, ZUENET_ECORRUPT, "batch beyond the end of the partition");
    }
    /* Compaction may have removed the records before the batch. */
    if (f->started ? offset < f->entry_end : offset + span <= f->from) {
        return stop(c, ZUENET_ECORRUPT, "batch before the next offset");
    }
    f->started = 1;
    f->entry_end = offset + span;
    f->at = body + size;
    return open_batch(c, body, (size_t)size, offset, span);
}

/* Checks the headers at the end of a record. */
static void check_headers(cursor *p, zuenet_record *r) {
    i64 count = take_varint(p), i;
    cursor q = *p;
    size_t size;
    if (p->bad || count < 0 || (u64)count > left(p) / 2) {
        p->bad = 1;
        return;
    }
    r->header_count = (size_t)count;
    r->header_bytes = p->at;
    r->header_bytes_size = left(p);
    for (i = 0; i < count && !q.bad; i++) {
        if (take_field(&q, &size) == NULL) q.bad = 1; /* the name must not be null */
        take_field(&q, &size);
    }
    p->bad = q.bad || left(&q) > 0;
}

/* Decodes the next record of the batch. */
static int next_record(zuenet *c, zuenet_record *r) {
    fetched *f = &c->fetched;
    cursor p = {NULL, NULL, 0}, whole_batch = {NULL, NULL, 0};
    const byte *attributes;
    i64 size, delta;
    whole_batch.at = f->record;
    whole_batch.end = f->record_end;
    size = take_varint(&whole_batch);
    if (whole_batch.bad || size < 1 || (u64)size > left(&whole_batch)) {
        return stop(c, ZUENET_ECORRUPT, "incomplete record");
    }
    p.at = whole_batch.at;
    p.end = p.at + size;
    memset(r, 0, sizeof *r);
    attributes = take(&p, 1);
    /* The sum may wrap around. This is harmless, because the checksum is correct. */
    r->timestamp = (i64)(f->base_time + (u64)take_varint(&p));
    delta = take_varint(&p);
    r->key = take_field(&p, &r->key_size);
    r->value = take_field(&p, &r->value_size);
    check_headers(&p, r);
    if (p.bad || *attributes != 0 || delta < f->least_delta || delta > f->last_delta) {
        return stop(c, ZUENET_ECORRUPT, "malformed record");
    }
    r->offset = f->base_offset + (u64)delta;
    f->record = p.end;
    f->least_delta = delta + 1;
    f->left--;
    return ZUENET_OK;
}

int zuenet_next(zuenet *c, zuenet_record *record) {
    zuenet_record r;
    fetched *f;
    int code;
    if (c == NULL || record == NULL) return ZUENET_EINVAL;
    f = &c->fetched;
    for (;;) {
        if (f->state != ZUENET_OK) return f->state;
        if (f->left > 0) {
            if ((code = next_record(c, &r)) != ZUENET_OK) return code;
            if (r.offset < f->from) continue;
            f->next = r.offset + 1;
            *record = r;
            return ZUENET_OK;
        }
        if (f->record != f->record_end) {
            return stop(c, ZUENET_ECORRUPT, "unexpected data after the last record");
        }
        /* Compaction may have removed the last records of the entry. */
        if (f->started && f->entry_end > f->next) f->next = f->entry_end;
        if (f->at == f->end) return f->state = ZUENET_EEND;
        code = f->format == BATCHES ? open_framed(c) : open_entry(c);
        if (code != ZUENET_OK) return code;
    }
}

zuenet_u64 zuenet_next_offset(const zuenet *c) { return c != NULL ? c->fetched.next : 0; }

int zuenet_next_header(zuenet_record *record, zuenet_header *header) {
    cursor p = {NULL, NULL, 0};
    zuenet_header h;
    if (record == NULL || header == NULL) return ZUENET_EINVAL;
    if (record->header_count == 0) return ZUENET_EEND;
    if (record->header_bytes == NULL) return ZUENET_ECORRUPT;
    p.at = record->header_bytes;
    p.end = p.at + record->header_bytes_size;
    h.name = take_field(&p, &h.name_size);
    h.value = take_field(&p, &h.value_size);
    if (p.bad || h.name == NULL) return ZUENET_ECORRUPT;
    record->header_count--;
    record->header_bytes = p.at;
    record->header_bytes_size = left(&p);
    *header = h;
    return ZUENET_OK;
}

/* ---- State of a connection ---- */

int zuenet_usable(const zuenet *c) { return c != NULL && c->fd >= 0; }

const char *zuenet_message(const zuenet *c) { return c != NULL ? c->message : ""; }

int zuenet_server_code(const zuenet *c) {
    return c != NULL ? c->server_code : ZUENET_SERVER_NONE;
}

int zuenet_leader(const zuenet *c, const char **host, unsigned *port) {
    if (c == NULL || c->leader_port == 0) return 0;
    *host = c->leader;
    *port = c->leader_port;
    return 1;
}

int zuenet_errno(const zuenet *c) { return c != NULL ? c->system_error : 0; }

int zuenet_outcome(const zuenet *c) { return c != NULL ? c->outcome : ZUENET_NOT_APPLIED; }

const char *zuenet_strerror(int code) {
    static const char *const texts[] = {
        "invalid argument",
        "options that this version does not support",
        "out of memory",
        "cannot resolve the host name",
        "system error",
        "timed out",
        "the server closed the connection",
        "connection closed after an earlier error",
        "invalid response",
        "refused by the server",
        "too large",
        "no more records",
        "fetched data is damaged",
        "compressed records",
        "fetched data has an unknown format",
        "the transport failed",
    };
    if (code == ZUENET_OK) return "no error";
    if (code > ZUENET_EINVAL || code < ZUENET_ETRANSPORT) return "unknown result code";
    return texts[ZUENET_EINVAL - code];
}
