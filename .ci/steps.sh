# shellcheck shell=bash
# Chooses what .ci/run does, runs the steps, and reports their results and times. A function called part_NAME or
# suite_NAME makes NAME an argument of .ci/run.

record=.ci/passed
summary=()
failed_steps=0

# Prints the processor seconds that the whole machine has used. The times of this shell's children would leave out
# Bazel's server and everything that it starts.
processor_seconds() {
    awk -v ticks="$(getconf CLK_TCK)" '$1 == "cpu" { print int(($2 + $3 + $4 + $7 + $8) / ticks) }' /proc/stat
}

# Runs a command, and records its result and times. The later steps run even if it fails.
step() {
    local start=$SECONDS processor_start status result=ok
    processor_start=$(processor_seconds)
    printf '\n=== %s\n' "$*"
    set +e # with "if" or "||" instead, bash would ignore the "set -e" inside
    (
        set -e
        "$@"
    )
    status=$?
    set -e
    if [ $status != 0 ]; then
        result=FAILED
        failed_steps=$((failed_steps + 1))
    fi
    summary+=("$(printf '%-6s %5d s wall %5d s processor  %s' $result $((SECONDS - start)) $(($(processor_seconds) - processor_start)) "$*")")
    echo "=== ${summary[-1]}"
}

suites() { compgen -A function suite_ | sed 's/^suite_//'; }

# Prints the suite that passed longest ago. A suite that is not in the record has never passed, and comes first.
oldest_suite() {
    local suite
    for suite in $(suites); do
        grep " $suite\$" $record | sort | tail -n 1 || echo "0 $suite" # a merge can leave two lines
    done | LC_ALL=C sort | awk 'NR == 1 { print $2 }'
}

# Runs a slow suite, and updates the record if all its steps have passed.
run_suite() {
    local failed_before=$failed_steps
    "suite_$1"
    if [ $failed_steps = "$failed_before" ]; then
        sed -i "/ $1\$/d" $record
        echo "$(date -u +%Y-%m-%dT%H:%M:%SZ) $1" >>$record
        echo "the suite $1 has passed: commit $record, so that CI continues with another suite"
    fi
}

is_function() { declare -F "$1" >/dev/null; }

main() {
    local name names=("$@")
    case $* in
    '') names=(lint tests seeds "$(oldest_suite)") ;;
    list) printf '%s\n' lint tests seeds && suites && return ;;
    all) mapfile -t names < <(suites) ;;
    esac
    for name in "${names[@]}"; do
        if ! is_function "part_$name" && ! is_function "suite_$name"; then
            echo "usage: .ci/run [all | list | NAME...], where NAME is one of: lint tests seeds $(suites | xargs)" >&2
            exit 2
        fi
    done
    for name in "${names[@]}"; do
        if is_function "part_$name"; then "part_$name"; else run_suite "$name"; fi
    done
    printf '\n=== %s: %d s\n' "${names[*]}" $SECONDS
    printf '%s\n' "${summary[@]}"
    echo "$((${#summary[@]} - failed_steps)) passed, $failed_steps failed"
    [ $failed_steps = 0 ]
}
