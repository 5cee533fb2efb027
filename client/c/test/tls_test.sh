#!/bin/bash
# Builds example/tls.c with the gcc command of README.md and with sanitizers, and runs it with right and wrong servers.
# Arguments: README.md, tls.c, zuenet.h, zuenet.c, zue-server, zue-client.
set -euo pipefail

# shellcheck source=tests/programs/missing.sh
. tests/programs/missing.sh
if ! command -v openssl >/dev/null || ! gcc -E - <<<'#include <openssl/core.h>' >/dev/null 2>&1; then
    missing 'OpenSSL 3 or its headers are not installed (Debian: openssl and libssl-dev)'
fi

server=$(realpath "$5")
client=$(realpath "$6")
dir=$(mktemp -d "${TEST_TMPDIR:-/tmp}/tls.XXXXXX")
cp "$1" "$2" "$3" "$4" "$dir"
cd "$dir"
pids=()
trap 'kill "${pids[@]}" || true; wait; rm -rf "$dir"' EXIT

eval "$(grep '^    gcc .*tls\.c' README.md) -O0 -Wall -Wextra -Werror -fsanitize=address,undefined -fno-sanitize-recover=all"
export ASAN_OPTIONS=detect_leaks=1:exitcode=3 UBSAN_OPTIONS=exitcode=3

# Creates $1.pem and $1.key. Further arguments are for openssl.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}"
}

# Starts a server in the directory $1, and sets port. Further arguments are for the server.
start() {
    : >"$1.log"
    "$server" 0 "$@" 2>>"$1.log" &
    pids+=($!)
    until port=$(grep -m1 -oP 'address=127\.0\.0\.1:\K[0-9]+' "$1.log"); do
        kill -0 $! || { cat "$1.log" && exit 1; }
        sleep 0.05
    done
}

# Like start, with a user, and a certificate for the host $3. $2 is IP or DNS.
start_tls() {
    certificate "$1" -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext "subjectAltName=$2:$3"
    start "$1" --tls-cert "$1.pem" --tls-key "$1.key"
    "$client" user add "$3" "$port" root --tls-ca ca.pem --key-file "$1/admin.key" <password
}

# Checks that the program fails with the message $1. Further arguments are for the program.
fails() {
    local status=0
    ./tls "${@:2}" </dev/null 2>complaint || status=$?
    cat complaint
    [ $status = 1 ]
    grep -q "$1" complaint
}

certificate ca
certificate other
openssl rand -hex 16 >password
openssl rand -hex 16 >wrong

start_tls localhost IP 127.0.0.1 # the name in the subject must not count
# Around one TLS record, and more than the socket's buffers.
for size in 0 5 16371 16372 10485751; do
    head -c $size /dev/urandom >want
    ./tls 127.0.0.1 "$port" ca.pem root password <want >got
    cmp want got
done
fails 'refused by the server: .*password' 127.0.0.1 "$port" ca.pem root wrong
fails 'TLS: unable to get local issuer' 127.0.0.1 "$port" other.pem root password
fails 'TLS: hostname mismatch' localhost "$port" ca.pem root password

start_tls named DNS localhost
echo hello | ./tls localhost "$port" ca.pem root password | grep -x hello
fails 'TLS: IP address mismatch' 127.0.0.1 "$port" ca.pem root password

start plain
fails 'the transport failed: TLS' 127.0.0.1 "$port" ca.pem root password
