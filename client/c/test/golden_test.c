/* Compares requests, and decodes responses, with the golden files of net/wire/testdata. Each argument is one of
 * these files. */
#include "testing.h"

static char directory[4096];

/* Returns the bytes of a golden file. */
static bytes golden(const char *name) {
    bytes b = {0};
    add_golden(&b, directory, name);
    return b;
}

/* Removes bytes of a frame, and corrects its length. */
static void cut(bytes *frame, size_t at, size_t size) {
    CHECK(at + size <= frame->size);
    memmove(frame->at + at, frame->at + at + size, frame->size - at - size);
    frame->size -= size;
    put_at(frame->at, frame->size - 4, 4);
}

/* Starts a server that expects a request and sends a response, and frees both. */
static fake play_bytes(bytes want, bytes say, zuenet **c) {
    script s = {0};
    fake f;
    s.want = &want;
    s.answer = &say;
    f = fake_connect(&s, 60000, c);
    free(want.at);
    free(say.at);
    return f;
}

/* The same with golden files. */
static fake play_golden(const char *request, const char *answer, zuenet **c) {
    bytes want = golden(request);
    if (strncmp(request, "batch_append_request", 20) == 0) {
        /* The file has another log, and the checksum of another body. */
        CHECK(want.at[5] == 0 || want.at[5] == 3);
        want.at[5] = 0;
        put_at(want.at + 26, test_crc(0, "a batch", 7), 4);
    }
    return play_bytes(want, golden(answer), c);
}

/* A refusal with a leader, and one without. */
static void refusals(void) {
    zuenet *c;
    const char *host = "none";
    unsigned port = 7;
    fake f = play_golden("append_request", "refusal", &c);
    CALL(ZUENET_ESERVER, c, zuenet_append(c, "key", 3, "value", 5, NULL));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_NOT_LEADER);
    CHECK(zuenet_outcome(c) == ZUENET_NOT_APPLIED && strcmp(zuenet_message(c), "node 2 leads") == 0);
    CHECK(zuenet_leader(c, &host, &port) == 1 && strcmp(host, "10.0.0.2") == 0 && port == 9001);
    fake_end(f, c);
    f = play_golden("append_request", "refusal_no_leader", &c);
    host = "none";
    CALL(ZUENET_ESERVER, c, zuenet_append(c, "key", 3, "value", 5, NULL));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_INVALID_OFFSET);
    CHECK(zuenet_leader(c, &host, &port) == 0 && strcmp(host, "none") == 0 && port == 9001);
    fake_end(f, c);
}

static void appends(void) {
    static const struct {
        const char *request, *key, *value;
    } cases[] = {
        {"append_request", "key", "value"},
        {"append_request_null_key", NULL, "value"},
        {"append_request_empty_key", "", "value"},
        {"append_request_empty_value", "key", ""},
        {"append_request_empty_value", "key", NULL},
    };
    zuenet *c;
    zuenet_u64 offset;
    size_t i;
    fake f;
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        zuenet_pair p = test_pair(cases[i].key, cases[i].value);
        f = play_golden(cases[i].request, "append_response", &c);
        CALL(ZUENET_OK, c, zuenet_append(c, p.key, p.key_size, p.value, p.value_size, &offset));
        CHECK(offset == 5 && zuenet_outcome(c) == ZUENET_APPLIED && zuenet_usable(c));
        fake_end(f, c);
    }
    f = play_golden("append_request", "append_response_large_offset", &c);
    CALL(ZUENET_OK, c, zuenet_append(c, "key", 3, "value", 5, &offset));
    CHECK(offset == 0x0123456789abcdef);
    fake_end(f, c);
    f = play_golden("append_request", "error_no_message", &c);
    offset = 77;
    CALL(ZUENET_ESERVER, c, zuenet_append(c, "key", 3, "value", 5, &offset));
    CHECK(offset == 77 && zuenet_server_code(c) == ZUENET_SERVER_NOT_LEADER);
    CHECK(zuenet_outcome(c) == ZUENET_NOT_APPLIED && zuenet_message(c)[0] == 0);
    fake_end(f, c);
}

static void batches(void) {
    zuenet *c;
    zuenet_receipt r;
    zuenet_u64 end = 7;
    fake f = play_golden("batch_append_request", "batch_append_response", &c);
    CALL(ZUENET_OK, c, zuenet_append_encoded(c, "a batch", 7, NULL, &r));
    CHECK(r.first_offset == 7 && r.count == 3 && r.term == 1 && r.copies == 1 && !r.duplicate);
    fake_end(f, c);
    f = play_golden("batch_append_request_if", "batch_append_response_again", &c);
    CALL(ZUENET_OK, c, zuenet_append_encoded(c, "a batch", 7, &end, &r));
    CHECK(r.first_offset == 7 && r.count == 3 && r.term == 9 && r.copies == 2 && r.duplicate == 1);
    fake_end(f, c);
}

static void reads(void) {
    static const struct {
        const char *answer, *key, *value;
    } cases[] = {
        {"read_response", "key", "value"},
        {"read_response_null_key", NULL, "value"},
        {"read_response_empty", "", ""},
    };
    zuenet *c;
    zuenet_record r;
    size_t i;
    fake f;
    for (i = 0; i < sizeof cases / sizeof *cases; i++) {
        f = play_golden(i == 0 ? "partition_read_request" : "read_request", cases[i].answer, &c);
        CALL(ZUENET_OK, c, zuenet_set_partition(c, i == 0 ? 4 : 0));
        CALL(ZUENET_OK, c, zuenet_read(c, 5, &r));
        CHECK(r.offset == 5 && r.timestamp == 0 && r.header_count == 0);
        CHECK(test_is(r.key, r.key_size, cases[i].key));
        CHECK(test_is(r.value, r.value_size, cases[i].value));
        fake_end(f, c);
    }
    f = play_golden("read_request", "error_invalid_offset", &c);
    CALL(ZUENET_ESERVER, c, zuenet_read(c, 5, &r));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_INVALID_OFFSET && zuenet_usable(c));
    CHECK(strcmp(zuenet_message(c), "offset 7 is beyond the end") == 0);
    fake_end(f, c);
}

static void others(void) {
    zuenet *c;
    zuenet_record r;
    const char *json;
    zuenet_u64 a = 0, b = 0;
    size_t size;
    fake f = play_golden("fetch_request", "fetch_response", &c);
    CALL(ZUENET_OK, c, zuenet_fetch(c, 5, 1 << 20, 1, 500, &a, &b));
    CHECK(a == 2 && b == 9 && zuenet_next_offset(c) == 5);
    CALL(ZUENET_ECORRUPT, c, zuenet_next(c, &r)); /* its entries are the text "entries!" */
    CALL(ZUENET_ECORRUPT, c, zuenet_next(c, &r));
    CHECK(zuenet_usable(c));
    fake_end(f, c);
    f = play_golden("fetch_request", "fetch_response_none", &c);
    CALL(ZUENET_OK, c, zuenet_fetch(c, 5, 1 << 20, 1, 500, &a, &b));
    CALL(ZUENET_EEND, c, zuenet_next(c, &r));
    CHECK(a == 2 && b == 9 && zuenet_next_offset(c) == 9); /* the last records were removed */
    fake_end(f, c);
    f = play_golden("offset_for_time_request", "offset_for_time_response", &c);
    CALL(ZUENET_OK, c, zuenet_offset_for_time(c, (zuenet_i64)1700000000123, &a));
    CHECK(a == 5);
    fake_end(f, c);
    f = play_golden("status_request", "status_response", &c);
    CALL(ZUENET_OK, c, zuenet_status(c, &json, &size));
    CHECK(strcmp(json, "{\"role\":\"standalone\"}") == 0 && size == strlen(json));
    fake_end(f, c);
    f = play_golden("barrier_request", "barrier_response", &c);
    CALL(ZUENET_OK, c, zuenet_end_offset(c, &a));
    CHECK(a == 9);
    fake_end(f, c);
}

/* Records of partition 4. */
static void partitions(void) {
    const zuenet_u64 end = 7;
    zuenet *c;
    zuenet_record r;
    zuenet_u64 a = 0, b = 0;
    bytes want, say;
    fake f = play_golden("partition_append_request", "append_response", &c);
    CALL(ZUENET_OK, c, zuenet_set_partition(c, 4));
    CALL(ZUENET_OK, c, zuenet_append(c, "key", 3, "value", 5, &a));
    CHECK(a == 5 && zuenet_outcome(c) == ZUENET_APPLIED);
    fake_end(f, c);
    f = play_golden("partition_append_request_null_key", "append_response", &c);
    CALL(ZUENET_OK, c, zuenet_set_partition(c, 4));
    CALL(ZUENET_OK, c, zuenet_append(c, NULL, 0, "value", 5, NULL));
    fake_end(f, c);

    want = golden("batch_append_request_several");
    cut(&want, 41, 28); /* the batch for partition 5 */
    put_at(want.at + 9, 1, 4);
    put_at(want.at + 26, test_crc(0, "a batch", 7), 4);
    f = play_bytes(want, golden("batch_append_response"), &c);
    CALL(ZUENET_OK, c, zuenet_set_partition(c, 4));
    CALL(ZUENET_OK, c, zuenet_append_encoded(c, "a batch", 7, &end, NULL));
    fake_end(f, c);

    want = golden("fetch_request");
    put_at(want.at + 25, 4, 4); /* the partition */
    say = golden("fetch_response_several");
    cut(&say, 51, 41); /* partition 5 */
    put_at(say.at + 5, 1, 4);
    f = play_bytes(want, say, &c);
    CALL(ZUENET_OK, c, zuenet_set_partition(c, 4));
    CALL(ZUENET_OK, c, zuenet_fetch(c, 5, 1 << 20, 1, 500, &a, &b));
    CHECK(a == 2 && b == 9 && zuenet_next_offset(c) == 5);
    CALL(ZUENET_ECORRUPT, c, zuenet_next(c, &r)); /* its batches are the text "batches!" */
    fake_end(f, c);

    want = golden("fetch_request");
    put_at(want.at + 25, 5, 4);
    say = golden("fetch_response_several");
    cut(&say, 9, 42); /* partition 4 */
    put_at(say.at + 5, 1, 4);
    f = play_bytes(want, say, &c);
    CALL(ZUENET_OK, c, zuenet_set_partition(c, 5));
    CALL(ZUENET_ESERVER, c, zuenet_fetch(c, 5, 1 << 20, 1, 500, &a, &b));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_UNKNOWN_TOPIC && strcmp(zuenet_message(c), "deleted") == 0);
    CHECK(zuenet_usable(c));
    fake_end(f, c);
}

static void changes(void) {
    const zuenet_setting unset = {"retention.ms", NULL};
    zuenet_u64 first = 0;
    zuenet *c;
    bytes want = golden("topic_change_request"), say = golden("topic_change_response");
    fake f;
    cut(&want, 32, 97); /* only the first change: create "orders", without settings */
    put_at(want.at + 28, 0, 4);
    put_at(want.at + 9, 1, 4);
    cut(&say, 14, 17);
    put_at(say.at + 5, 1, 4);
    f = play_bytes(want, say, &c);
    CALL(ZUENET_OK, c, zuenet_create_topic(c, "orders", 4));
    CHECK(zuenet_outcome(c) == ZUENET_APPLIED);
    fake_end(f, c);
    want = golden("topic_change_request");
    cut(&want, 73, 56); /* only the second change: delete "old" */
    cut(&want, 13, 44);
    put_at(want.at + 9, 1, 4);
    say = golden("topic_change_response");
    cut(&say, 9, 5);
    put_at(say.at + 5, 1, 4);
    f = play_bytes(want, say, &c);
    CALL(ZUENET_ESERVER, c, zuenet_delete_topic(c, "old"));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_TOPIC_EXISTS && strcmp(zuenet_message(c), "topic exists") == 0);
    CHECK(zuenet_outcome(c) == ZUENET_NOT_APPLIED && zuenet_usable(c));
    fake_end(f, c);
    want = golden("topic_change_request");
    cut(&want, 13, 79); /* only the last change: a setting of "logs" */
    put_at(want.at + 9, 1, 4);
    say = golden("topic_change_response");
    cut(&say, 14, 17);
    put_at(say.at + 5, 1, 4);
    f = play_bytes(want, say, &c);
    CALL(ZUENET_OK, c, zuenet_alter_topic(c, "logs", &unset, 1));
    CHECK(zuenet_outcome(c) == ZUENET_APPLIED);
    fake_end(f, c);
    f = play_golden("trim_request", "trim_response", &c);
    CALL(ZUENET_OK, c, zuenet_set_partition(c, 4));
    CALL(ZUENET_OK, c, zuenet_trim(c, 7, &first));
    CHECK(first == 7);
    fake_end(f, c);
}

/* Returns the golden request for topics, with only the name "orders", and without usage. */
static bytes orders(void) {
    bytes b = golden("topics_request");
    b.at[9] = 0;
    put_at(b.at + 10, 1, 4);
    cut(&b, 24, 8);
    return b;
}

/* Returns the golden response with one of its topics: "orders" with the partitions 4 and 5, or "lost" without any. */
static bytes topic(int exists) {
    bytes b = golden("topics_response");
    if (exists) cut(&b, 84, 68); /* also the settings */
    if (exists) put_at(b.at + 80, 0, 4);
    if (!exists) cut(&b, 10, 126);
    put_at(b.at + 6, 1, 4);
    return b;
}

static void topics(void) {
    char name[ZUENET_TOPIC_SIZE] = "events";
    zuenet_u32 numbers[2] = {7, 7};
    size_t count = 7;
    zuenet *c;
    fake f = play_bytes(orders(), topic(1), &c);
    CALL(ZUENET_OK, c, zuenet_find_topic(c, "orders", numbers, 2, &count));
    CHECK(count == 2 && numbers[0] == 4 && numbers[1] == 5);
    fake_end(f, c);
    f = play_bytes(orders(), topic(1), &c);
    numbers[0] = 7;
    CALL(ZUENET_ETOOLARGE, c, zuenet_find_topic(c, "orders", numbers, 1, &count));
    CHECK(count == 2 && numbers[0] == 7 && zuenet_usable(c));
    fake_end(f, c);
    f = play_bytes(orders(), topic(0), &c);
    CALL(ZUENET_ESERVER, c, zuenet_find_topic(c, "orders", numbers, 2, &count));
    CHECK(count == 2 && zuenet_server_code(c) == ZUENET_SERVER_UNKNOWN_TOPIC && zuenet_usable(c));
    fake_end(f, c);

    f = play_bytes(golden("topics_request_after"), topic(1), &c);
    CALL(ZUENET_OK, c, zuenet_next_topic(c, name));
    CHECK(strcmp(name, "orders") == 0);
    CALL(ZUENET_EEND, c, zuenet_next_topic(c, name));
    CHECK(strcmp(name, "orders") == 0);
    fake_end(f, c);
    f = play_golden("topics_request_after", "topics_response_more", &c);
    strcpy(name, "events");
    CALL(ZUENET_EPROTOCOL, c, zuenet_next_topic(c, name)); /* no topics, but more of them: the list would not end */
    fake_end(f, c);
}

/* Several batches with one request. The test "server" checks the request. */
static void atomic(void) {
    zuenet_pair p[3];
    zuenet_batch b[2] = {{4, p, 3, NULL}, {5, p, 1, NULL}};
    zuenet_receipt r[2];
    zuenet *c;
    int i;
    for (i = 0; i < 3; i++) p[i] = test_pair("k", "v");
    for (i = 0; i < 2; i++) {
        bytes answer = golden("batch_append_response_several");
        script s = {0};
        fake f;
        s.answer = &answer;
        f = fake_connect(&s, 60000, &c);
        CALL(i == 0 ? ZUENET_OK : ZUENET_EPROTOCOL, c, zuenet_append_atomic(c, b, 2, r));
        CHECK(r[0].first_offset == 7 && r[0].count == 3 && r[0].term == 1 && r[0].copies == 3);
        CHECK(r[1].first_offset == 0 && r[1].count == 1 && r[1].term == 1 && r[1].copies == 3);
        fake_end(f, c);
        free(answer.at);
        b[1].count = 2; /* the response is for other batches */
    }
}

int main(int argc, char **argv) {
    CHECK(argc >= 2 && strrchr(argv[1], '/') != NULL);
    snprintf(directory, sizeof directory, "%s", argv[1]);
    *strrchr(directory, '/') = 0;
    refusals();
    appends();
    batches();
    reads();
    others();
    partitions();
    changes();
    topics();
    atomic();
    return 0;
}
