#!/bin/bash
# Runs each fuzz target for ZUE_FUZZ_SECONDS (default 15), with one package on each processor.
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

# Fuzzes the target $1. Go prints its rate every 3 seconds, and only the periods with a rate above 0 count, so neither a
# slow start nor an input that hangs can use up the time. An interrupt ends the fuzzing, because Go 1.26 sometimes reports
# the end of -fuzztime as a failure. By default, Go would spend a minute on minimizing each input with new coverage.
fuzz() {
    local line pid remaining=${ZUE_FUZZ_SECONDS:-15}
    "$scratch/test" -test.run '^$' -test.fuzz "^$1\$" -test.parallel 1 -test.fuzzminimizetime 100x \
        -test.fuzztime "$((remaining + 600))s" -test.fuzzcachedir "$corpus" >"$scratch/output" 2>&1 &
    pid=$!
    while IFS= read -r line; do
        echo "$line"
        if ((remaining > 0)) && [[ $line =~ ^fuzz:.*\([1-9][0-9]*/sec ]]; then
            remaining=$((remaining - 3))
            ((remaining > 0)) || kill -INT $pid
        fi
    done <"$scratch/output"
    wait $pid || return
    ((remaining <= 0)) || { echo 'the target has stopped making progress' && return 1; }
}

mkfifo "$scratch/output"
status=0
for target in $targets; do
    if fuzz "$target" >"$scratch/log"; then
        echo "ok    $1 $target: $(grep '^fuzz: ' "$scratch/log" | tail -n 1)"
    else
        status=1
        echo "FAIL  $1 $target"
        cat "$scratch/log"
        sed -n 's/^ *Failing input written to //p' "$scratch/log" | xargs -r cat
    fi
done
exit $status
