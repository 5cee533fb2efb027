/* Tests the login with the vectors of the RFCs, hostile servers, and the real one. Arguments: zue-server, zue-client. */
#include "client/c/zuenet.c"

#include "client/c/test/testing.h"

static int is_hex(const byte sum[HASH], const char *want) {
    char got[2 * HASH + 1];
    for (int i = 0; i < HASH; i++) sprintf(got + 2 * i, "%02x", sum[i]);
    return strcmp(got, want) == 0;
}

static void hashes(void) {
    static const char text[] = "Test Using Larger Than Block-Size Key - Hash Key First";
    byte sum[HASH], data[200];
    sha256 all = sha_empty;
    hmac_key k;
    sha_sum(&sha_empty, "abc", 3, sum); /* RFC 6234 */
    CHECK(is_hex(sum, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"));
    memset(data, 'a', sizeof data); /* each length of the padding; the sum is from Python's hashlib */
    for (size_t n = 0; n < sizeof data; n++) {
        sha_sum(&sha_empty, data, n, sum);
        sha_add(&all, sum, HASH);
    }
    sha_sum(&all, "", 0, sum);
    CHECK(is_hex(sum, "752c007f38611cfbf5fa42cb1cea3d8e086491c844d0cc4defd632cb81423506"));
    memset(data, 0xaa, sizeof data); /* RFC 4231, case 6 */
    hmac_start(&k, data, 131);
    hmac_sum(&k, text, strlen(text), sum);
    CHECK(is_hex(sum, "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54"));
    CHECK(pbkdf2("passwd", (const byte *)"salt", 4, 1, NEVER, sum)); /* RFC 7914 */
    CHECK(is_hex(sum, "55ac046e56e3089fec1691c22544b605f94185216dde0465e68b9d57c20dacbc"));
    CHECK(!pbkdf2("passwd", data, 4, MAX_ITERATIONS, now_ms(CLOCK_MONOTONIC), sum));
}

/* RFC 4648 */
static void base64(void) {
    static const char *const want[] = {"", "Zg==", "Zm8=", "Zm9v", "Zm9vYg==", "Zm9vYmE=", "Zm9vYmFy"};
    for (size_t n = 0; n <= 6; n++) {
        char text[9];
        byte back[6];
        put_base64(text, (const byte *)"foobar", n);
        CHECK(strcmp(text, want[n]) == 0 && get_base64(back, text) == n && memcmp(back, "foobar", n) == 0);
    }
}

/* The example of RFC 7677. */
#define NONCE "rOprNGfwEbeRWgbNEkqO"
#define R "r=" NONCE "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
#define S ",s=W22ZaJ0SNY7soEsUEjb6gQ=="
#define CHALLENGE R S ",i=4096"
#define FINAL "c=biws," R ",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
#define VERIFIER "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="

/* Returns a login request or response. A "~" in the message stands for a 0 byte. */
static bytes login_frame(u64 type, const char *message) {
    bytes b = {0};
    add_number(&b, 5 + strlen(message), 4);
    add_number(&b, type, 1);
    add_number(&b, strlen(message), 4);
    for (; *message != 0; message++) add(&b, *message == '~' ? "" : message, 1);
    return b;
}

/* Logs in to a server that sends these messages. verifier may be NULL. error is a part of the message, or NULL. */
static void play_login(const char *challenge, const char *verifier, const char *error) {
    bytes b[4] = {login_frame(0x52, "n,,n=user,r=" NONCE), login_frame(0x53, challenge), login_frame(0x52, FINAL),
                  login_frame(0x53, verifier ? verifier : "")};
    script second = {.want = strcmp(challenge, CHALLENGE) == 0 ? &b[2] : NULL, .answer = &b[3]};
    script first = {.want = &b[0], .answer = &b[1], .next = verifier ? &second : NULL};
    zuenet *c;
    fake f = fake_connect(&first, 60000, &c);
    CALL(error ? ZUENET_EPROTOCOL : ZUENET_OK, c, run_scram(c, "user", "pencil", NONCE));
    CHECK(error ? strstr(zuenet_message(c), error) && !zuenet_usable(c) : zuenet_usable(c));
    fake_end(f, c);
    for (int i = 0; i < 4; i++) free(b[i].at);
}

static void hostile(void) {
    static const char *const challenges[][2] = {
        {"r=another" S ",i=4096", "nonce"}, {"m=x," CHALLENGE, "nonce"},      {VERIFIER, "nonce"},
        {R ",s=,i=4096", "salt"},           {R ",s=A===,i=4096", "salt"},     {R ",s=AAAA\xff,i=4096", "salt"},
        {R ",s=AAA,i=4096", "salt"},        {R ",i=4096" S, "salt"},          {R S ",i=4095", "iterations"},
        {R S ",i=131073", "iterations"},    {R S ",i=-4096", "iterations"},   {R S ",i=4096x", "iterations"},
        {CHALLENGE "~", "malformed"},       {R S ",i=18446744073709555712", "iterations"},
    };
    static const char *const verifiers[] = {
        "", "v=", "e=invalid-proof", VERIFIER "x", "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G8=",
    };
    char text[2 * MAX_LOGIN];
    size_t i;
    for (i = 0; i < sizeof challenges / sizeof *challenges; i++) play_login(challenges[i][0], NULL, challenges[i][1]);
    for (i = 0; i < sizeof verifiers / sizeof *verifiers; i++) play_login(CHALLENGE, verifiers[i], "does not know");
    for (i = 0; i < strlen(CHALLENGE); i++) {
        sprintf(text, "%.*s", (int)i, CHALLENGE);
        play_login(text, NULL, "");
    }
    sprintf(text, "r=" NONCE "%0492d,s=%0500d,i=4096", 0, 0); /* the longest nonce in the longest message */
    CHECK(strlen(text) == MAX_LOGIN);
    play_login(text, VERIFIER, "does not know");
    play_login(strcat(text, "0"), NULL, "malformed");
    play_login(CHALLENGE, text, "malformed");
    sprintf(text, "r=" NONCE "%01002d", 0);
    play_login(text, NULL, "nonce");
}

/* A name cannot add attributes, and a silent server cannot hold the client. */
static void escaped_name(void) {
    bytes want = login_frame(0x52, "n,,n=a=2Cr=3Db,r=x");
    zuenet *c;
    fake f = fake_connect(&(script){.want = &want, .hang = 1}, 60000, &c);
    zuenet_set_timeout(c, 50);
    CALL(ZUENET_ETIMEDOUT, c, run_scram(c, "a,r=b", "pencil", "x"));
    fake_end(f, c);
    free(want.at);
}

/* It is as long as a block of SHA-256: one more byte, and HMAC would hash it. */
#define PASSWORD "p\xc3\xa4ss, word=0123456789012345678901234567890123456789012345678901"

static void administer(const char *client, const server *s, const char *command, const char *arguments) {
    char line[10000];
    snprintf(line, sizeof line, "echo '" PASSWORD "' | '%s' %s 127.0.0.1 %u %s --key-file '%s/admin.key'", client,
             command, s->port, arguments, s->dir);
    CHECK(system(line) == 0);
}

static zuenet *connect_to(const server *s) {
    zuenet *c;
    CALL(ZUENET_OK, NULL, zuenet_connect("127.0.0.1", s->port, NULL, &c));
    return c;
}

static void login_refused(const server *s, const char *user, const char *password) {
    zuenet *c = connect_to(s);
    CALL(ZUENET_ESERVER, c, zuenet_login(c, user, password));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_UNAUTHENTICATED && !zuenet_usable(c));
    zuenet_close(c);
}

static void real_server(const char *program, const char *client) {
    server s = start(program);
    zuenet *c;
    CHECK(strlen(PASSWORD) == BLOCK);
    login_refused(&s, "root", PASSWORD); /* there are no users yet */
    administer(client, &s, "user add", "root");
    administer(client, &s, "user add", "shop");
    login_refused(&s, "root", "");
    login_refused(&s, "stranger", PASSWORD);

    c = connect_to(&s);
    CALL(ZUENET_ESERVER, c, zuenet_append(c, "k", 1, "v", 1, NULL));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_UNAUTHENTICATED && zuenet_outcome(c) == ZUENET_NOT_APPLIED);
    zuenet_close(c);

    c = connect_to(&s);
    CALL(ZUENET_EINVAL, NULL, zuenet_login(NULL, "shop", PASSWORD));
    CALL(ZUENET_EINVAL, c, zuenet_login(c, NULL, PASSWORD));
    CALL(ZUENET_EINVAL, c, zuenet_login(c, "", PASSWORD));
    CALL(ZUENET_EINVAL, c, zuenet_login(c, PASSWORD "x", PASSWORD));
    CALL(ZUENET_EINVAL, c, zuenet_login(c, "shop", NULL));
    CALL(ZUENET_OK, c, zuenet_login(c, "shop", PASSWORD));
    CALL(ZUENET_ESERVER, c, zuenet_append(c, "k", 1, "v", 1, NULL));
    CHECK(zuenet_server_code(c) == ZUENET_SERVER_FORBIDDEN && zuenet_outcome(c) == ZUENET_NOT_APPLIED);
    administer(client, &s, "grant", "shop write default");
    CALL(ZUENET_OK, c, zuenet_append(c, "k", 1, "v", 1, NULL));
    zuenet_close(c);
    stop_server(s);
}

int main(int argc, char **argv) {
    CHECK(argc == 3);
    hashes();
    base64();
    play_login(CHALLENGE, VERIFIER, NULL);
    hostile();
    escaped_name();
    real_server(argv[1], argv[2]);
    return 0;
}
