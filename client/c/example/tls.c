/* A transport for OpenSSL 3, and a program that uses it: it logs in, appends its input as a record, and reads it back. */
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <openssl/err.h>
#include <openssl/ssl.h>
#include <openssl/x509v3.h>
#include <zuenet.h>

/* Returns a context that trusts only the authorities in a file, or NULL. Connections can share it. */
static SSL_CTX *tls_context(const char *ca_file) {
    SSL_CTX *context = SSL_CTX_new(TLS_client_method());

    if (context == NULL || !SSL_CTX_set_min_proto_version(context, TLS1_2_VERSION) ||
        !SSL_CTX_load_verify_file(context, ca_file)) {
        SSL_CTX_free(context);
        return NULL;
    }
    SSL_CTX_set_verify(context, SSL_VERIFY_PEER, NULL);
    SSL_CTX_set_options(context, SSL_OP_IGNORE_UNEXPECTED_EOF); /* zuenet detects an incomplete response */
    SSL_CTX_clear_mode(context, SSL_MODE_AUTO_RETRY);           /* zuenet retries, until its timeout */
    return context;
}

/* Requires a certificate for this address or name. By default, OpenSSL accepts the certificate of any host. */
static int tls_expect(SSL *ssl, const char *host) {
    if (X509_VERIFY_PARAM_set1_ip_asc(SSL_get0_param(ssl), host)) return 1;
    SSL_set_hostflags(ssl, X509_CHECK_FLAG_NEVER_CHECK_SUBJECT | X509_CHECK_FLAG_NO_PARTIAL_WILDCARDS);
    return SSL_set1_host(ssl, host) && SSL_set_tlsext_host_name(ssl, host);
}

static void *tls_start(void *context, int fd, const char *host) {
    SSL *ssl = SSL_new(context);

    if (ssl == NULL || !SSL_set_fd(ssl, fd) || !tls_expect(ssl, host)) {
        SSL_free(ssl);
        return NULL;
    }
    SSL_set_connect_state(ssl); /* SSL_read and SSL_write run the handshake */
    return ssl;
}

/* Translates the result of SSL_read or SSL_write. */
static long tls_result(SSL *ssl, int n, char *message) {
    const int error = errno;
    const long verified = SSL_get_verify_result(ssl);
    const char *why;

    switch (SSL_get_error(ssl, n)) {
    case SSL_ERROR_NONE:
        return n;
    case SSL_ERROR_WANT_READ:
        return ZUENET_IO_WANT_READ;
    case SSL_ERROR_WANT_WRITE:
        return ZUENET_IO_WANT_WRITE;
    case SSL_ERROR_ZERO_RETURN:
        return ZUENET_IO_CLOSED;
    case SSL_ERROR_SYSCALL:
        if (error == 0 || error == EPIPE || error == ECONNRESET) return ZUENET_IO_CLOSED;
        why = strerror(error);
        break;
    default:
        why = verified != X509_V_OK ? X509_verify_cert_error_string(verified) : ERR_reason_error_string(ERR_get_error());
    }
    snprintf(message, ZUENET_MESSAGE_SIZE, "TLS: %s", why != NULL ? why : "unknown error");
    return ZUENET_IO_FAILED;
}

static long tls_send(void *ssl, const void *data, size_t size, char *message) {
    ERR_clear_error();
    return tls_result(ssl, SSL_write(ssl, data, (int)size), message);
}

static long tls_receive(void *ssl, void *data, size_t size, char *message) {
    ERR_clear_error();
    return tls_result(ssl, SSL_read(ssl, data, (int)size), message);
}

static void tls_end(void *ssl) { SSL_free(ssl); }

static const zuenet_transport tls_transport = {tls_start, tls_send, tls_receive, tls_end};

/* Reads the first line of a file. A password must not be an argument: other users of the machine could see it. */
static int read_password(const char *path, char *password, int size) {
    FILE *f = fopen(path, "r");
    int ok = f != NULL && fgets(password, size, f) != NULL;

    if (f != NULL) fclose(f);
    if (ok) password[strcspn(password, "\r\n")] = 0;
    return ok;
}

int main(int argc, char **argv) {
    static char value[ZUENET_MAX_RECORD + 1]; /* zuenet_append refuses an input that fills it */
    char password[1024], message[ZUENET_MESSAGE_SIZE] = "";
    zuenet_options options;
    zuenet_record record;
    zuenet_u64 offset;
    zuenet *c;
    int code;

    if (argc != 6) {
        fprintf(stderr, "usage: %s <host> <port> <file with the authority> <user> <file with the password>\n", argv[0]);
        return 2;
    }
    if (!read_password(argv[5], password, sizeof password)) {
        fprintf(stderr, "cannot read a password from %s\n", argv[5]);
        return 1;
    }
    signal(SIGPIPE, SIG_IGN); /* OpenSSL causes it if the server has closed the connection */

    memset(&options, 0, sizeof options);
    options.size = sizeof options;
    options.message = message;
    options.transport = &tls_transport;
    options.transport_context = tls_context(argv[3]);
    if (options.transport_context == NULL) {
        fprintf(stderr, "cannot read an authority from %s\n", argv[3]);
        return 1;
    }

    code = zuenet_connect(argv[1], (unsigned)atoi(argv[2]), &options, &c);
    if (code == ZUENET_ESYSTEM) snprintf(message, sizeof message, "%s", strerror(errno));
    if (code == ZUENET_OK) code = zuenet_login(c, argv[4], password);
    if (code == ZUENET_OK) code = zuenet_append(c, NULL, 0, value, fread(value, 1, sizeof value, stdin), &offset);
    if (code == ZUENET_OK) code = zuenet_read(c, offset, &record);
    if (code == ZUENET_OK) {
        fwrite(record.value, 1, record.value_size, stdout);
    } else {
        fprintf(stderr, "%s: %s\n", zuenet_strerror(code), c != NULL ? zuenet_message(c) : message);
    }
    zuenet_close(c);
    SSL_CTX_free(options.transport_context);
    return code != ZUENET_OK;
}
