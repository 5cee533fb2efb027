/* Compiles the header in each supported dialect of C and C++, with warnings as errors. This file is valid C89 and
 * C++. */
#include "client/c/zuenet.h"

/* The sizes are the same in each dialect. Otherwise the array has a negative size, and does not compile. */
typedef char u32_has_4_bytes[sizeof(zuenet_u32) == 4 ? 1 : -1];
typedef char i64_has_8_bytes[sizeof(zuenet_i64) == 8 && (zuenet_i64)-1 < 0 ? 1 : -1];
typedef char u64_has_8_bytes[sizeof(zuenet_u64) == 8 && (zuenet_u64)-1 > 0 ? 1 : -1];
typedef char record_is_72[sizeof(void *) != 8 || sizeof(zuenet_record) == 72 ? 1 : -1];
typedef char pair_is_40[sizeof(void *) != 8 || sizeof(zuenet_pair) == 40 ? 1 : -1];
typedef char batch_is_32[sizeof(void *) != 8 || sizeof(zuenet_batch) == 32 ? 1 : -1];

/* The type of each function, so that a change is noticed here. */
static int (*connect_)(const char *, unsigned, const zuenet_options *, zuenet **) = zuenet_connect;
static int (*login_)(zuenet *, const char *, const char *) = zuenet_login;
static void (*close_)(zuenet *) = zuenet_close;
static int (*timeout_)(zuenet *, zuenet_i64) = zuenet_set_timeout;
static int (*partition_)(zuenet *, zuenet_u32) = zuenet_set_partition;
static int (*append_)(zuenet *, const void *, size_t, const void *, size_t,
                      zuenet_u64 *) = zuenet_append;
static int (*batch_)(zuenet *, const zuenet_pair *, size_t, const zuenet_u64 *,
                     zuenet_receipt *) = zuenet_append_batch;
static int (*encoded_)(zuenet *, const void *, size_t, const zuenet_u64 *,
                       zuenet_receipt *) = zuenet_append_encoded;
static int (*atomic_)(zuenet *, const zuenet_batch *, size_t, zuenet_receipt *) = zuenet_append_atomic;
static int (*read_)(zuenet *, zuenet_u64, zuenet_record *) = zuenet_read;
static int (*fetch_)(zuenet *, zuenet_u64, zuenet_u32, zuenet_u32, zuenet_u32, zuenet_u64 *,
                     zuenet_u64 *) = zuenet_fetch;
static int (*next_)(zuenet *, zuenet_record *) = zuenet_next;
static zuenet_u64 (*next_offset_)(const zuenet *) = zuenet_next_offset;
static int (*header_)(zuenet_record *, zuenet_header *) = zuenet_next_header;
static int (*end_)(zuenet *, zuenet_u64 *) = zuenet_end_offset;
static int (*time_)(zuenet *, zuenet_i64, zuenet_u64 *) = zuenet_offset_for_time;
static int (*find_)(zuenet *, const char *, zuenet_u32 *, size_t, size_t *) = zuenet_find_topic;
static size_t (*for_key_)(const void *, size_t, size_t) = zuenet_partition_for;
static int (*next_topic_)(zuenet *, char *) = zuenet_next_topic;
static int (*create_)(zuenet *, const char *, zuenet_u32) = zuenet_create_topic;
static int (*delete_)(zuenet *, const char *) = zuenet_delete_topic;
static int (*status_)(zuenet *, const char **, size_t *) = zuenet_status;
static int (*usable_)(const zuenet *) = zuenet_usable;
static const char *(*message_)(const zuenet *) = zuenet_message;
static int (*code_)(const zuenet *) = zuenet_server_code;
static int (*errno_)(const zuenet *) = zuenet_errno;
static int (*outcome_)(const zuenet *) = zuenet_outcome;
static const char *(*text_)(int) = zuenet_strerror;

int main(void) {
    int all = close_ && timeout_ && append_ && batch_ && encoded_ && read_ && fetch_ && next_ &&
              next_offset_ && header_ && end_ && time_ && status_ && usable_ && message_ &&
              code_ && errno_ && outcome_ && text_ && partition_ && atomic_ && find_ && for_key_ &&
              next_topic_ && create_ && delete_ && login_;
    zuenet *c = 0;
    return all && connect_(0, 0, 0, &c) == ZUENET_EINVAL && c == 0 ? 0 : 1;
}
