#!/bin/bash
# Installs the library as README.md describes, and links a program outside of the repository with the machine's cc:
# with the archive, with the shared library, and, if WITH_PKG_CONFIG is set, with pkg-config.
#
#     install_test.sh <example.c> <what //:libzue builds> <libzue.a> <libzue.so.1> <zue.h> <zue.pc>
set -euo pipefail

example=$(readlink -f "$1")
built=$(readlink -f "$2")
shift 2
work=$(mktemp -d "${TEST_TMPDIR:-/tmp}/install.XXXXXX")
prefix=$work/prefix
mkdir -p "$work/dist"
cp "$@" "$work/dist"
cp "$example" "$work/program.c"

cd "$work/dist"
install -D -m 644 zue.h "$prefix/include/zue.h"
install -D -m 644 libzue.a "$prefix/lib/libzue.a"
install -D -m 755 libzue.so.1 "$prefix/lib/libzue.so.1"
ln -sf libzue.so.1 "$prefix/lib/libzue.so"
install -D -m 644 zue.pc "$prefix/lib/pkgconfig/zue.pc"
sed -i "s|^prefix=.*|prefix=$prefix|" "$prefix/lib/pkgconfig/zue.pc"
cd "$work"

want="0: a = one
0: a = one
1: b = two
2: c = three
3 records"

# run <program> runs a program with a new log and checks its output.
run() {
    local got
    got=$("./$1" "data-$1")
    if [ "$got" != "$want" ]; then
        printf '%s printed:\n%s\n' "$1" "$got" >&2
        exit 1
    fi
}

cc -o as-built program.c -I"$prefix/include" "$built" -pthread
run as-built

cc -o by-archive program.c -I"$prefix/include" "$prefix/lib/libzue.a" -pthread
run by-archive

cc -no-pie -o no-pie program.c -I"$prefix/include" "$prefix/lib/libzue.a" -pthread
run no-pie

cc -o by-shared program.c -I"$prefix/include" -L"$prefix/lib" -Wl,-rpath,"$prefix/lib" -lzue
run by-shared
# The program must not contain the archive.
if [[ $(ldd by-archive) == *libzue* || $(ldd by-shared) != *"$prefix/lib/libzue.so.1"* ]]; then
    echo "the wrong library was linked" >&2
    exit 1
fi

[ -n "${WITH_PKG_CONFIG:-}" ] || exit 0
export PKG_CONFIG_PATH=$prefix/lib/pkgconfig
# shellcheck disable=SC2046 # the output must be split into words
cc -o by-pkg-config program.c $(pkg-config --cflags --libs zue) -Wl,-rpath,"$prefix/lib"
run by-pkg-config
