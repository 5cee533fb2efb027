/*
 * Opens logs of cluster nodes. The library cannot create one, so the test writes the state file as
 * described in storage/FORMAT.md.
 */
#include <fcntl.h>
#include <unistd.h>

#include "testing.h"

static zue_u64 number(const unsigned char *at, int bytes) {
    zue_u64 n = 0;
    while (bytes > 0) n = n << 8 | at[--bytes];
    return n;
}

static int open_file(const char *dir, const char *name) {
    char path[4200];
    int fd;
    snprintf(path, sizeof path, "%s/%s", dir, name);
    fd = open(path, O_RDWR);
    CHECK(fd >= 0);
    return fd;
}

/* Writes a node's state, in both copies, into the directory of a closed log. */
static void set_state(const char *dir, int shared) {
    unsigned char state[72 + 4];
    zue_u32 crc;
    int i, fd = open_file(dir, "state");
    CHECK(pread(fd, state, 72, 0) == 72);
    memset(state + 56, 0, 16);
    state[56] = shared ? 4 | 2 : 4;
    state[60] = 4;
    memcpy(state + 72, "vote", 4);
    crc = test_checksum(state + 4, sizeof state - 4);
    for (i = 0; i < 4; i++) state[i] = (unsigned char)(crc >> 8 * i);
    CHECK(pwrite(fd, state, sizeof state, 0) == (ssize_t)sizeof state);
    CHECK(pwrite(fd, state, sizeof state, 4096) == (ssize_t)sizeof state);
    CHECK(close(fd) == 0);
}

/* Returns the term of the last entry of a log with one segment. */
static zue_u64 last_term(const char *dir) {
    unsigned char header[64];
    zue_u64 term = 0;
    off_t at = 64;
    int fd = open_file(dir, "00000000000000000001.log");
    while (pread(fd, header, 64, at) == 64 && number(header + 8, 8) != 0) {
        term = number(header + 24, 8);
        at += 64 + (off_t)((number(header + 48, 4) + 7) & ~(zue_u64)7);
    }
    CHECK(close(fd) == 0);
    return term;
}

/* Opens the log, appends two records, checks the number of records, and closes the log. */
static void append_two(const char *dir, zue_u64 records) {
    zue_options o = test_options(ZUE_SYNC_ALWAYS);
    zue_u64 end = 0;
    zue_log log;
    CALL(ZUE_OK, zue_open(dir, &o, &log));
    CALL(ZUE_OK, zue_append(log, "k", 1, "one", 3, NULL));
    CALL(ZUE_OK, zue_append(log, "k", 1, "two", 3, NULL));
    CALL(ZUE_OK, zue_range(log, NULL, &end));
    CHECK(end == records);
    CALL(ZUE_OK, zue_verify(log, NULL));
    CALL(ZUE_OK, zue_close(log));
}

int main(void) {
    zue_options o = test_options(ZUE_SYNC_ALWAYS);
    char dir[4096];
    zue_log log;
    test_dir(dir, "log");
    append_two(dir, 2);
    append_two(dir, 4);
    CHECK(last_term(dir) == 1);

    set_state(dir, 0);
    CALL(ZUE_OK, zue_open(dir, &o, &log));
    CALL(ZUE_ETOPICS, zue_append(log, "k", 1, "one", 3, NULL));
    CALL(ZUE_OK, zue_verify(log, NULL));
    CALL(ZUE_OK, zue_close(log));

    set_state(dir, 1);
    CALL(ZUE_ESHARED, zue_open(dir, &o, &log));
    CHECK(log == 0 && strstr(zue_last_error(), dir) != NULL);
    CHECK(strstr(zue_last_error(), "zue-server") != NULL);
    o.flags = ZUE_READ_ONLY;
    CALL(ZUE_ESHARED, zue_open(dir, &o, &log));
    return 0;
}
