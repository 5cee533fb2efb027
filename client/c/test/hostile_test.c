/* Tests with broken, slow and hostile servers. Each call must end in time, with the right error, and must not return
 * wrong data. They include zuenet.c, to check its memory. */
#include "client/c/zuenet.c"

#include "entries.h"

/* Returns a frame with a type and a payload. */
static bytes frame(int type, const void *payload, size_t size) {
    bytes b = {0};
    add_number(&b, size + 1, 4);
    add_number(&b, (zuenet_u64)type, 1);
    add(&b, payload, size);
    return b;
}

static bytes error_frame(int code, const char *message) {
    bytes p = {0}, b;
    add_number(&p, (zuenet_u64)code, 1);
    add_number(&p, strlen(message), 4);
    add(&p, message, strlen(message));
    b = frame(ERROR, p.at, p.size);
    free(p.at);
    return b;
}

/* Checks that the connection is closed. */
static void is_broken(zuenet *c) {
    zuenet_u64 offset = 77;
    zuenet_record r;
    CHECK(!zuenet_usable(c));
    CALL(ZUENET_EBROKEN, c, zuenet_append(c, "k", 1, "v", 1, &offset));
    CHECK(offset == 77 && zuenet_outcome(c) == ZUENET_NOT_APPLIED);
    CALL(ZUENET_EBROKEN, c, zuenet_read(c, 0, &r));
    CALL(ZUENET_EBROKEN, c, zuenet_fetch(c, 0, 1, 1, 0, NULL, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_next(c, &r));
    CHECK(strlen(zuenet_message(c)) > 0);
}

/* Appends to a server that sends this response, and expects the result code. */
static void append_gets(const bytes *answer, int hang, zuenet_i64 timeout_ms, int want) {
    script s = {0};
    zuenet_u64 offset = 77;
    zuenet *c;
    fake f;
    s.answer = answer;
    s.hang = hang;
    f = fake_connect(&s, timeout_ms, &c);
    CALL(want, c, zuenet_append(c, "k", 1, "v", 1, &offset));
    CHECK(offset == 77 && zuenet_outcome(c) == ZUENET_MAYBE);
    CHECK(c->in_capacity <= 4 * FIRST_INPUT); /* whatever length the server claims */
    is_broken(c);
    fake_end(f, c);
}

static void wrong_answers(void) {
    static const struct {
        const char *bytes;
        size_t size;
    } cases[] = {
        {"\x00\x00\x00\x00\x02", 5},                         /* length 0 */
        {"\x01\x00\xa0\x00\x02", 5},                         /* too large by 1 */
        {"\xff\xff\xff\xff\x02", 5},                         /* the largest length */
        {"\x01\x00\xa0\x00\xff", 5},                         /* refusal too large */
        {"\x09\x00\x00\x00\x04\x05\0\0\0\0\0\0\0", 13},      /* another type */
        {"\x09\x00\x00\x00\x01\x05\0\0\0\0\0\0\0", 13},      /* a request */
        {"\x08\x00\x00\x00\x02\x05\0\0\0\0\0\0", 12},        /* payload too short */
        {"\x0a\x00\x00\x00\x02\x05\0\0\0\0\0\0\0\0", 14},    /* payload too long */
        {"\x01\x00\x00\x00\x02", 5},                         /* no payload */
        {"\x09\x00\x00\x00\x02\x05\0\0\0\0\0\0\0\x09", 14},  /* data after the response */
        {"\x01\x00\x00\x00\xff", 5},                         /* refusal without a code */
        {"\x02\x00\x00\x00\xff\x01", 6},                     /* without the length of the message */
        {"\x06\x00\x00\x00\xff\x01\x01\0\0\0", 10},          /* without the message */
        {"\x06\x00\x00\x00\xff\x01\xff\xff\xff\xff", 10},    /* negative length */
        {"\x07\x00\x00\x00\xff\x01\0\0\0\0x", 11},           /* data after the message */
        {"\x01\x00\xa0\x00\xfe", 5},                         /* refusal too large */
        {"\x02\x00\x00\x00\xfe\x10", 6},                     /* without the length of the leader */
        {"\x07\x00\x00\x00\xfe\x10\x02\0\0\0a", 11},        /* without the leader */
        {"\x0a\x00\x00\x00\xfe\x10\xff\xff\xff\xff\0\0\0\0", 14}, /* negative length */
        {"HTTP/1.1 400 Bad Request\r\n\r\n", 28},
    };
    size_t i;
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        bytes b = {0};
        add(&b, cases[i].bytes, cases[i].size);
        append_gets(&b, 1, 60000, ZUENET_EPROTOCOL);
        free(b.at);
    }
}

/* A valid response, or one that claims 10 MiB, is cut off. Then the server closes the connection, or sends nothing
 * more. */
static void cut_off(void) {
    bytes good_ = {0}, huge = {0}, part;
    size_t i;
    add_number(&good_, 9, 4);
    add_number(&good_, 2, 1);
    add_number(&good_, 5, 8);
    for (i = 0; i < good_.size; i++) {
        part = good_;
        part.size = i;
        append_gets(&part, 0, 60000, ZUENET_ECLOSED);
    }
    part.size = 7;
    append_gets(&part, 1, 150, ZUENET_ETIMEDOUT);
    part.size = 0;
    append_gets(&part, 1, 150, ZUENET_ETIMEDOUT);
    add_number(&huge, MAX_FRAME, 4);
    add_number(&huge, 2, 1);
    append_gets(&huge, 1, 150, ZUENET_ETIMEDOUT);
    append_gets(&huge, 0, 60000, ZUENET_ECLOSED);
    while (huge.size < 2000) add_number(&huge, 0, 8); /* memory must grow only with received data */
    append_gets(&huge, 0, 60000, ZUENET_ECLOSED);
    free(good_.at), free(huge.at);
}

/* The response arrives byte by byte. The call succeeds if there is time, and times out otherwise. */
static void slow(void) {
    bytes answer = {0};
    script s = {0};
    zuenet_u64 offset = 0;
    zuenet *c;
    long began;
    fake f;
    add_number(&answer, 9, 4);
    add_number(&answer, 2, 1);
    add_number(&answer, 5, 8);
    s.answer = &answer;
    s.piece = 1;
    s.pause_ms = 20;
    f = fake_connect(&s, 60000, &c);
    CALL(ZUENET_OK, c, zuenet_append(c, "k", 1, "v", 1, &offset));
    CHECK(offset == 5 && zuenet_usable(c));
    fake_end(f, c);
    s.pause_ms = 900;
    f = fake_connect(&s, 350, &c);
    began = test_ms();
    CALL(ZUENET_ETIMEDOUT, c, zuenet_append(c, "k", 1, "v", 1, &offset));
    CHECK(test_ms() - began >= 340);
    is_broken(c);
    fake_end(f, c);
    free(answer.at);
}

/* A server that does not read never gets the whole request. */
static void deaf(void) {
    const size_t size = ZUENET_MAX_RECORD;
    char *text = calloc(1, size);
    bytes refusal = error_frame(ZUENET_SERVER_INVALID_MESSAGE, "too large");
    script s = {0};
    zuenet *c;
    int code;
    fake f;
    CHECK(text != NULL);
    s.deaf = s.hang = 1;
    f = fake_connect(&s, 200, &c);
    CALL(ZUENET_ETIMEDOUT, c, zuenet_append(c, NULL, 0, text, size, NULL));
    CHECK(zuenet_outcome(c) == ZUENET_NOT_APPLIED);
    is_broken(c);
    fake_end(f, c);
    /* The server refuses a part of the request and closes the connection. The reset may overtake the refusal. */
    s.hang = 0;
    s.answer = &refusal;
    f = fake_connect(&s, 60000, &c);
    code = zuenet_append(c, NULL, 0, text, size, NULL);
    CHECK(code == ZUENET_ESERVER || code == ZUENET_ECLOSED);
    CHECK(code == ZUENET_ECLOSED || strcmp(zuenet_message(c), "too large") == 0);
    CHECK(zuenet_outcome(c) == ZUENET_NOT_APPLIED);
    is_broken(c);
    fake_end(f, c);
    free(text), free(refusal.at);
}

/* The outcome of an append for each code of a refusal. */
static void refusals(void) {
    static const int maybe[] = {0x00, 0x03, 0x11, 0x12, 0x42, 0xfe};
    static const int no[] = {0x01, 0x02, 0x04, 0x05, 0x06, 0x07, 0x08, 0x09, 0x0a, 0x10, 0x13, 0x14,
                             0x16, 0x17, 0x18, 0x19, 0x1a, 0x1b, 0x1c, 0x1d};
    size_t i, n = sizeof maybe / sizeof *maybe;
    for (i = 0; i < n + sizeof no / sizeof *no; i++) {
        int code = i < n ? maybe[i] : no[i - n];
        bytes b = error_frame(code, "why");
        script s = {0};
        zuenet *c;
        fake f;
        s.answer = &b;
        f = fake_connect(&s, 60000, &c);
        CALL(ZUENET_ESERVER, c, zuenet_append(c, "k", 1, "v", 1, NULL));
        CHECK(zuenet_server_code(c) == code && strcmp(zuenet_message(c), "why") == 0);
        CHECK(zuenet_outcome(c) == (i < n ? ZUENET_MAYBE : ZUENET_NOT_APPLIED));
        CHECK(zuenet_usable(c) == (code != ZUENET_SERVER_OVERLOADED));
        fake_end(f, c);
        free(b.at);
    }
}

/* Invalid addresses of leaders are ignored. */
static void leaders(void) {
    static const struct {
        const char *text, *host;
        unsigned port;
    } cases[] = {
        {"a:1", "a", 1}, {"[::1]:9001", "::1", 9001}, {"a", NULL, 0},      {":9001", NULL, 0},   {"a:", NULL, 0},
        {":", NULL, 0},  {"[]:1", NULL, 0},           {"a:65536", NULL, 0}, {"a:1x", NULL, 0},    {"a:-1", NULL, 0},
        {"]:1", "]", 1}, {"a:0", NULL, 0},            {"[:1", "[", 1},      {"a:99999999999999999999", NULL, 0},
    };
    char longest[400];
    zuenet c;
    const char *host;
    unsigned port;
    size_t i;
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        memset(&c, 0, sizeof c);
        keep_leader(&c, (const byte *)cases[i].text, strlen(cases[i].text));
        CHECK(zuenet_leader(&c, &host, &port) == (cases[i].host != NULL));
        CHECK(cases[i].host == NULL || (strcmp(host, cases[i].host) == 0 && port == cases[i].port));
    }
    memset(longest, '1', sizeof longest);
    longest[3] = ':';
    for (i = 0; i < sizeof longest; i++) {
        memset(&c, 0, sizeof c);
        keep_leader(&c, (const byte *)longest, i);
        CHECK(zuenet_leader(&c, &host, &port) == (i > 4 && i < 10));
    }
}

/* If the server refuses or does not understand the hello, zuenet_connect fails. */
static void hellos(void) {
    bytes refusal = error_frame(ZUENET_SERVER_OVERLOADED, "too many"), http = {0};
    script s = {0};
    int i;
    add(&http, "HTTP/1.1 400 Bad Request\r\n\r\n", 28);
    s.rude = 1;
    for (i = 0; i < 3; i++) {
        static const int want[] = {ZUENET_ESERVER, ZUENET_EPROTOCOL, ZUENET_ECLOSED};
        const bytes *answers[] = {&refusal, &http, NULL};
        zuenet *c;
        fake f;
        s.answer = answers[i];
        f = fake_start(&s);
        CALL(want[i], NULL, zuenet_connect("127.0.0.1", f.port, NULL, &c));
        CHECK(c == NULL);
        fake_end(f, NULL);
    }
    free(refusal.at), free(http.at);
}

/* If the server sends data or closes the connection between two requests, the next append is surely not applied. */
static void between_requests(void) {
    int stray;
    for (stray = 0; stray < 2; stray++) {
        bytes answer = {0};
        script s = {0};
        zuenet_u64 offset = 0;
        struct pollfd p;
        zuenet *c;
        fake f;
        int i;
        for (i = 0; i <= stray; i++) {
            add_number(&answer, 9, 4);
            add_number(&answer, 2, 1);
            add_number(&answer, 5, 8);
        }
        s.answer = &answer;
        s.piece = 13;
        s.pause_ms = 500;
        f = fake_connect(&s, 60000, &c);
        CALL(ZUENET_OK, c, zuenet_append(c, "k", 1, "v", 1, &offset));
        p.fd = c->fd;
        p.events = POLLIN;
        CHECK(poll(&p, 1, 60000) == 1);
        offset = 77;
        CALL(stray ? ZUENET_EPROTOCOL : ZUENET_ECLOSED, c,
             zuenet_append(c, "k", 1, "v", 1, &offset));
        CHECK(offset == 77 && zuenet_outcome(c) == ZUENET_NOT_APPLIED);
        is_broken(c);
        fake_end(f, c);
        free(answer.at);
    }
}

/* A message that is too long, and contains a 0 byte. */
static void long_message(void) {
    char text[3000];
    bytes b;
    script s = {0};
    zuenet *c;
    fake f;
    memset(text, 'm', sizeof text);
    text[sizeof text - 1] = 0;
    b = error_frame(5, text);
    b.at[20] = 0;
    s.answer = &b;
    f = fake_connect(&s, 60000, &c);
    CALL(ZUENET_ESERVER, c, zuenet_append(c, "k", 1, "v", 1, NULL));
    CHECK(strlen(zuenet_message(c)) == 511 && zuenet_usable(c));
    fake_end(f, c);
    free(b.at);
}

/* Receipts for another batch than the one sent. */
static void wrong_receipts(void) {
    static const int cases[][2] = {{2, 0}, {0, 0}, {1, 2}, {1, 255}}; /* count, duplicate */
    zuenet_pair p = test_pair("k", "v");
    size_t i;
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        bytes r = {0}, b;
        script s = {0};
        zuenet *c;
        fake f;
        add_number(&r, 1, 8); /* term */
        add_number(&r, 1, 4); /* copies */
        add_number(&r, 1, 4); /* batches */
        add_number(&r, 7, 8);
        add_number(&r, (zuenet_u64)cases[i][0], 4);
        add_number(&r, (zuenet_u64)cases[i][1], 1);
        b = frame(BATCH_APPEND + 1, r.at, r.size);
        s.answer = &b;
        f = fake_connect(&s, 60000, &c);
        CALL(ZUENET_EPROTOCOL, c, zuenet_append_batch(c, &p, 1, NULL, NULL));
        CHECK(zuenet_outcome(c) == ZUENET_MAYBE);
        is_broken(c);
        fake_end(f, c);
        free(r.at), free(b.at);
    }
}

/* Fetches a response that arrives in two pieces, checks all records, and returns the last result code. */
static int fetch_all(const bytes *answer, int *count) {
    script s = {0};
    zuenet *c;
    zuenet_record r;
    int code;
    fake f;
    *count = 0;
    s.answer = answer;
    s.piece = answer->size / 2 + 1;
    f = fake_connect(&s, 60000, &c);
    code = zuenet_fetch(c, 0, 1 << 20, 1, 0, NULL, NULL);
    while (code == ZUENET_OK && (code = zuenet_next(c, &r)) == ZUENET_OK) {
        char want[32];
        snprintf(want, sizeof want, "value %d", *count);
        CHECK(r.offset == (zuenet_u64)*count && test_is(r.value, r.value_size, want));
        CHECK(r.timestamp == 1000);
        ++*count;
    }
    fake_end(f, c);
    return code;
}

/* A valid fetch response, then with each byte changed, and cut at each length. */
static void fetches(void) {
    log_bytes l = some_entries();
    bytes p = {0}, b, part;
    size_t i;
    int n, code;
    add_fetched(&p, 7, &l.out);
    b = frame(FETCH + 1, p.at, p.size);
    CHECK(fetch_all(&b, &n) == ZUENET_EEND && n == 7);
    for (i = 0; i < b.size; i++) {
        b.at[i] ^= 0xff;
        code = fetch_all(&b, &n);
        b.at[i] ^= 0xff;
        /* The client cannot detect that the end offset is too large. */
        CHECK(code != ZUENET_OK && (code != ZUENET_EEND || n == 7));
        /* It detects changes before the end offset, and in the length of the entries. */
        CHECK(code != ZUENET_EEND || (i >= HEAD + 16 && (i < HEAD + FETCHED - 4 || i >= HEAD + FETCHED)));
    }
    for (i = 0; i < b.size; i += 3) {
        part = b;
        part.size = i;
        CHECK(fetch_all(&part, &n) == ZUENET_ECLOSED && n == 0);
    }
    free(p.at), free(b.at), free(l.out.at);
}

/* Lists of topics that would not end, or have invalid names or numbers. Then the results of changes of topics. */
static void wrong_topics(void) {
    static const struct {
        size_t more, count, name_size;
        const char *name;
        size_t partitions, listed; /* listed: the real number of partitions */
        int want;
    } cases[] = {
        {0, 1, 3, "new", 2, 2, ZUENET_EEND},
        {0, 0, 0, "", 0, 0, ZUENET_EPROTOCOL}, /* data after the list */
        {1, 0, 0, "", 0, 0, ZUENET_EPROTOCOL},
        {0, 1, 3, "mmm", 1, 1, ZUENET_EPROTOCOL}, /* the name after which the client has asked */
        {0, 1, 3, "abc", 1, 1, ZUENET_EPROTOCOL}, /* a name before it */
        {0, 1, 0, "", 1, 1, ZUENET_EPROTOCOL},
        {0, 1, 4, "new", 2, 2, ZUENET_EPROTOCOL},
        {0, 1, (size_t)-1, "new", 2, 2, ZUENET_EPROTOCOL},
        {0, 1, 3, "new", 3, 2, ZUENET_EPROTOCOL},
        {0, 1, 3, "new", (size_t)-1, 2, ZUENET_EPROTOCOL},
        {0, 1, 3, "new", 10001, 10001, ZUENET_EPROTOCOL},
        {0, 1, 3, "new", 1, 2, ZUENET_EPROTOCOL}, /* data after the list */
        {0, 1, 250, NULL, 1, 1, ZUENET_EPROTOCOL}, /* a name that is too long */
        {0, 1, 249, NULL, 1, 1, ZUENET_EEND},
    };
    char longest[250];
    size_t i, k;
    int code;
    memset(longest, 'n', sizeof longest);
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        const char *listed_name = cases[i].name ? cases[i].name : longest;
        char name[ZUENET_TOPIC_SIZE] = "mmm";
        bytes p = {0}, b;
        script s = {0};
        zuenet *c;
        fake f;
        add_number(&p, cases[i].more, 1);
        add_number(&p, cases[i].count, 4);
        add_number(&p, cases[i].name_size, 4);
        add(&p, listed_name, cases[i].name ? strlen(listed_name) : cases[i].name_size);
        add_number(&p, cases[i].partitions, 4);
        for (k = 0; k < cases[i].listed; k++) add(&p, longest, TOPIC_PARTITION);
        add_number(&p, 0, 4); /* settings */
        b = frame(TOPICS + 1, p.at, p.size);
        s.answer = &b;
        f = fake_connect(&s, 60000, &c);
        code = zuenet_next_topic(c, name);
        if (code == ZUENET_OK) {
            CHECK(strlen(name) == cases[i].name_size && memcmp(name, listed_name, strlen(name)) == 0);
            code = zuenet_next_topic(c, name);
        } else {
            CHECK(strcmp(name, "mmm") == 0);
        }
        CALL(cases[i].want, c, code);
        if (code != ZUENET_EEND) is_broken(c);
        fake_end(f, c);
        free(p.at), free(b.at);
    }
}

/* Results of a change of a topic that are malformed, or belong to another number of changes. */
static void wrong_changes(void) {
    static const struct {
        const char *bytes;
        size_t size;
    } cases[] = {
        {"\0\0\0\0", 4},
        {"\x01\0\0\0\x17\xff\xff\xff\xff", 9},     /* an error without a message */
        {"\x01\0\0\0\x17\x02\0\0\0a", 10},        /* a message that is too short */
        {"\x01\0\0\0\0\xff\xff\xff\xff\0", 10},   /* data after the result */
        {"\x02\0\0\0\0\xff\xff\xff\xff", 9},       /* two changes */
    };
    size_t i;
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        bytes b = frame(TOPIC_CHANGE + 1, cases[i].bytes, cases[i].size);
        script s = {0};
        zuenet *c;
        fake f;
        s.answer = &b;
        f = fake_connect(&s, 60000, &c);
        CALL(ZUENET_EPROTOCOL, c, zuenet_create_topic(c, "new", 1));
        CHECK(zuenet_outcome(c) == ZUENET_MAYBE);
        is_broken(c);
        fake_end(f, c);
        free(b.at);
    }
}

/* Random bytes as the response to each kind of request. */
static void garbage(void) {
    zuenet_u64 state = 88172645463325252u;
    zuenet_pair p = test_pair("k", "v");
    zuenet_record r;
    const char *json;
    char name[ZUENET_TOPIC_SIZE] = "";
    zuenet_u32 partition;
    zuenet_u64 end;
    size_t count;
    int i, code = ZUENET_OK;
    for (i = 0; i < 180; i++) {
        static const int types[] = {2, 4, 0x33, 0x35, 0x39, 0x3b, 0x49, 0x4b, 0x4b};
        int kind = i % 9;
        bytes b = {0};
        script s = {0};
        zuenet *c;
        fake f;
        size_t n;
        state ^= state << 13, state ^= state >> 7, state ^= state << 17;
        n = state % 300;
        for (; b.size < n; add_number(&b, state >> 16, 1)) {
            state ^= state << 13, state ^= state >> 7, state ^= state << 17;
        }
        if (i >= 90 && n >= 5) { /* with a valid head */
            put_at(b.at, n - 4, 4);
            b.at[4] = (unsigned char)types[kind];
        }
        s.answer = &b;
        f = fake_connect(&s, 60000, &c);
        if (kind == 0) code = zuenet_append(c, "k", 1, "v", 1, NULL);
        if (kind == 1) code = zuenet_read(c, 0, &r);
        if (kind == 2) code = zuenet_append_batch(c, &p, 1, NULL, NULL);
        if (kind == 3) code = zuenet_fetch(c, 0, 1 << 20, 1, 0, NULL, NULL);
        if (kind == 4) code = zuenet_status(c, &json, NULL);
        if (kind == 5) code = zuenet_end_offset(c, &end);
        if (kind == 6) code = zuenet_create_topic(c, "t", 1);
        if (kind == 7) code = zuenet_find_topic(c, "t", &partition, 1, &count);
        if (kind == 8) code = zuenet_next_topic(c, name);
        CHECK(code == ZUENET_EPROTOCOL || code == ZUENET_ECLOSED);
        is_broken(c);
        fake_end(f, c);
        free(b.at);
    }
}

/* A listener with a full queue does not respond. zuenet_connect times out. */
static void no_answer(void) {
    struct sockaddr_in address;
    socklen_t size = sizeof address;
    int fds[8], listener = socket(AF_INET, SOCK_STREAM, 0);
    zuenet_options o = {.size = sizeof o, .timeout_ms = 300};
    zuenet *c;
    long began;
    size_t i;
    memset(&address, 0, sizeof address);
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    CHECK(listener >= 0 && bind(listener, (struct sockaddr *)&address, sizeof address) == 0);
    CHECK(listen(listener, 0) == 0);
    CHECK(getsockname(listener, (struct sockaddr *)&address, &size) == 0);
    for (i = 0; i < 8; i++) {
        fds[i] = socket(AF_INET, SOCK_STREAM, 0);
        CHECK(fds[i] >= 0 && fcntl(fds[i], F_SETFL, O_NONBLOCK) == 0);
        CHECK(connect(fds[i], (struct sockaddr *)&address, sizeof address) == 0 ||
              errno == EINPROGRESS);
    }
    began = test_ms();
    CALL(ZUENET_ETIMEDOUT, NULL,
         zuenet_connect("127.0.0.1", ntohs(address.sin_port), &o, &c));
    CHECK(c == NULL && test_ms() - began >= 290);
    for (i = 0; i < 8; i++) close(fds[i]);
    close(listener);
}

/* Calls with invalid arguments. */
static void misuse(void) {
    const zuenet_setting nameless = {NULL, "1"};
    struct {
        zuenet_options o;
        char more[8];
    } large = {{.size = sizeof large}, {0}};
    zuenet_pair p = test_pair(NULL, "v");
    zuenet_options o = {.size = 3};
    zuenet_batch b = {0};
    size_t count;
    script s = {0};
    zuenet_header h;
    zuenet_record r = {0};
    zuenet *c;
    fake f;
    int code;
    CALL(ZUENET_EINVAL, NULL, zuenet_connect("127.0.0.1", 9000, &o, &c));
    CALL(ZUENET_EINVAL, NULL, zuenet_connect(NULL, 9000, NULL, &c));
    CALL(ZUENET_EINVAL, NULL, zuenet_connect("", 9000, NULL, &c));
    CALL(ZUENET_EINVAL, NULL, zuenet_connect("127.0.0.1", 0, NULL, &c));
    CALL(ZUENET_EINVAL, NULL, zuenet_connect("127.0.0.1", 65536, NULL, &c));
    CALL(ZUENET_EINVAL, NULL, zuenet_connect("127.0.0.1", 9000, NULL, NULL));
    large.more[7] = 1;
    CALL(ZUENET_ENOTSUP, NULL, zuenet_connect("127.0.0.1", 9000, &large.o, &c));
    CHECK(c == NULL);
    zuenet_close(NULL);
    CALL(ZUENET_EINVAL, NULL, zuenet_append(NULL, "k", 1, "v", 1, NULL));
    CALL(ZUENET_EINVAL, NULL, zuenet_next(NULL, NULL));
    CALL(ZUENET_EEND, NULL, zuenet_next_header(&r, &h));
    r.header_count = 1;
    CALL(ZUENET_ECORRUPT, NULL, zuenet_next_header(&r, &h));
    CHECK(!zuenet_usable(NULL) && zuenet_next_offset(NULL) == 0 && zuenet_message(NULL)[0] == 0);
    s.deaf = 1;
    f = fake_connect(&s, 60000, &c);
    CALL(ZUENET_EINVAL, c, zuenet_append(c, NULL, 1, "v", 1, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append(c, NULL, 0, NULL, 1, NULL));
    CALL(ZUENET_ETOOLARGE, c, zuenet_append(c, "k", (size_t)-1, "v", (size_t)-1, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append_batch(c, &p, 0, NULL, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append_batch(c, NULL, 1, NULL, NULL));
    p.key_size = 1;
    CALL(ZUENET_EINVAL, c, zuenet_append_batch(c, &p, 1, NULL, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append_encoded(c, NULL, 0, NULL, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_read(c, 0, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_status(c, NULL, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_end_offset(c, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_next(c, &r));
    b.pairs = &p;
    b.count = 1;
    CALL(ZUENET_EINVAL, c, zuenet_append_atomic(c, NULL, 1, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append_atomic(c, &b, 0, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append_atomic(c, &b, ZUENET_MAX_BATCHES + 1, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_append_atomic(c, &b, 1, NULL)); /* its key is invalid */
    CALL(ZUENET_EINVAL, c, zuenet_set_partition(c, 0xffffffff));
    CALL(ZUENET_EINVAL, NULL, zuenet_set_partition(NULL, 1));
    CALL(ZUENET_EINVAL, c, zuenet_find_topic(c, NULL, NULL, 0, &count));
    CALL(ZUENET_EINVAL, c, zuenet_find_topic(c, "t", NULL, 0, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_find_topic(c, "t", NULL, 1, &count));
    CALL(ZUENET_EINVAL, c, zuenet_next_topic(c, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_create_topic(c, NULL, 1));
    CALL(ZUENET_EINVAL, c, zuenet_delete_topic(c, NULL));
    CALL(ZUENET_EINVAL, c, zuenet_alter_topic(c, "t", NULL, 1));
    CALL(ZUENET_EINVAL, c, zuenet_alter_topic(c, "t", &nameless, 1));
    CALL(ZUENET_EINVAL, c, zuenet_alter_topic(c, "t", &nameless, ZUENET_MAX_SETTINGS + 1));
    CHECK(zuenet_usable(c)); /* nothing was sent */
    fake_end(f, c);
    for (code = ZUENET_ETRANSPORT - 2; code < 3; code++) CHECK(strlen(zuenet_strerror(code)) > 5);
    CHECK(strcmp(zuenet_strerror(ZUENET_ETRANSPORT - 1), zuenet_strerror(1)) == 0);
    CHECK(strstr(zuenet_strerror(ZUENET_EVERSION), "format") != NULL);
}

static void hostile_servers(void) {
    wrong_answers();
    cut_off();
    slow();
    deaf();
    refusals();
    leaders();
    hellos();
    between_requests();
    long_message();
    wrong_receipts();
    fetches();
    wrong_topics();
    wrong_changes();
}

/* A transport that buffers its input, sends only parts, and often wants to wait for a socket that is ready. */
typedef struct {
    int fd, calls;
    size_t at, size;
    char input[4096];
} layer;

static void *layer_start(void *context, int fd, const char *host) {
    layer *l = context == NULL ? calloc(1, sizeof *l) : NULL; /* a context makes it fail */
    CHECK(strcmp(host, "127.0.0.1") == 0);
    if (l != NULL) l->fd = fd;
    return l;
}

static long layer_send(void *session, const void *data, size_t size, char *message) {
    layer *l = session;
    ssize_t n = send(l->fd, data, size < 1000 ? size : 1000, MSG_NOSIGNAL);
    (void)message;
    return n > 0 ? n : errno == EAGAIN ? ZUENET_IO_WANT_WRITE : ZUENET_IO_CLOSED;
}

static long layer_receive(void *session, void *data, size_t size, char *message) {
    layer *l = session;
    (void)message;
    if (l->at == l->size) {
        ssize_t n = recv(l->fd, l->input, sizeof l->input, 0);
        if (n <= 0) return n < 0 && errno == EAGAIN ? ZUENET_IO_WANT_READ : ZUENET_IO_CLOSED;
        l->at = 0;
        l->size = (size_t)n;
    }
    if (size > 1 && l->calls++ % 2 == 0) return ZUENET_IO_WANT_WRITE;
    if (size > l->size - l->at) size = l->size - l->at;
    memcpy(data, l->input + l->at, size);
    l->at += size;
    return (long)size;
}

static long failing_send(void *session, const void *data, size_t size, char *message) {
    (void)session, (void)data, (void)size;
    memset(message, 'x', ZUENET_MESSAGE_SIZE);
    return ZUENET_IO_FAILED;
}

/* A transport that fails must not lead to a connection without it. */
static void failing_transports(void) {
    zuenet_transport t = {layer_start, failing_send, layer_receive, NULL};
    char message[ZUENET_MESSAGE_SIZE];
    zuenet_options o = {.size = sizeof o, .transport = &t, .message = message};
    fake f = fake_start(&(script){.deaf = 1, .hang = 1, .rude = 1});
    zuenet *c;
    CALL(ZUENET_EINVAL, NULL, zuenet_connect("127.0.0.1", f.port, &o, &c));
    t.end = free;
    CALL(ZUENET_ETRANSPORT, NULL, zuenet_connect("127.0.0.1", f.port, &o, &c));
    CHECK(strlen(message) == sizeof message - 1);
    o.transport_context = &o;
    CALL(ZUENET_ETRANSPORT, NULL, zuenet_connect("127.0.0.1", f.port, &o, &c));
    fake_end(f, c);
}

int main(void) {
    static const zuenet_transport layered = {layer_start, layer_send, layer_receive, free};
    hostile_servers();
    garbage();
    no_answer();
    misuse();
    failing_transports();
    test_transport = &layered;
    hostile_servers();
    return 0;
}
