# shellcheck shell=bash
# Ends a test because the machine lacks a tool. $1 is the reason. See Missing in skip.go.
missing() {
    if [ -n "${TEST_NO_SKIPS:-}" ]; then
        echo "$1, and TEST_NO_SKIPS is set" >&2
        exit 1
    fi
    echo "skipped: $1" | tee -a "${TEST_WARNINGS_OUTPUT_FILE:-/dev/null}"
    exit 0
}
