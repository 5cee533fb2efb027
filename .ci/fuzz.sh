#!/bin/bash
# Runs each fuzz target for ZUE_FUZZ_SECONDS (default 18), with one package on each processor.
#
#   fuzz.sh        all packages
#   fuzz.sh DIR    one package
#
# Go saves an input that fails in the package's testdata/fuzz. Commit it with the fix, and it becomes a regular test. The
# input is also printed, because CI deletes its clone.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if [ $# = 0 ]; then
    git -c safe.directory='*' grep --untracked -l '^func Fuzz' -- '*_test.go' | xargs dirname | sort -u |
        xargs -n 1 -P "$(nproc)" .ci/fuzz.sh
    exit
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$1"
corpus=$(go env GOCACHE)/fuzz/$(go list) # "go test -fuzz" uses the same directory
go test -c -fuzz . -o "$scratch/test"
targets=$("$scratch/test" -test.list '^Fuzz')
status=0
for target in $targets; do
    # An interrupt ends the fuzzing, because in Go 1.26 the end of -fuzztime is sometimes reported as the failure
    # "context deadline exceeded". By default, Go would spend up to a minute on minimizing each input with new coverage.
    if timeout --foreground --preserve-status --signal INT --kill-after 5m "${ZUE_FUZZ_SECONDS:-18}" \
        "$scratch/test" -test.run '^$' -test.fuzz "^$target\$" -test.parallel 1 -test.fuzzminimizetime 100x \
        -test.fuzzcachedir "$corpus" >"$scratch/log" 2>&1; then
        echo "ok    $1 $target: $(grep '^fuzz: ' "$scratch/log" | tail -n 1)"
    else
        status=1
        echo "FAIL  $1 $target"
        cat "$scratch/log"
        sed -n 's/^ *Failing input written to //p' "$scratch/log" | xargs -r cat
    fi
done
exit $status
