#!/bin/bash
# Tests steps.sh with stand-ins for the parts and suites.
set -euo pipefail
steps=$(realpath "${BASH_SOURCE[0]%/*}/steps.sh")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
mkdir .ci
cat >run <<END
set -euo pipefail
. '$steps'
fails_early() { false; true; }
part_lint() { step true; }
part_tests() { :; }
part_seeds() { :; }
suite_broken() { step fails_early; step true; }
suite_new() { step true; }
suite_old() { step true; }
main "\$@"
END

# Runs the stand-in with the arguments from $3 on. It must exit with status $1, and print $2.
expect() {
    local status=0
    bash run "${@:3}" >out 2>&1 || status=$?
    if [ $status != "$1" ] || ! grep -qF "$2" out; then
        echo "run ${*:3}: got status $status, want $1 and the text '$2':"
        cat out
        exit 1
    fi
}

printf '%s\n' '2002-01-01T00:00:00Z broken' '2001-01-01T00:00:00Z old' '2000-01-01T00:00:00Z broken' >.ci/passed
expect 0 'lint tests seeds new:'
expect 0 'lint tests seeds old:'
expect 1 'lint tests seeds broken:'
expect 1 'lint tests seeds broken:' # a failure is not recorded
expect 1 '3 passed, 1 failed' all
expect 0 'broken' list
expect 2 'broken new old' lint typo
