# shellcheck shell=bash
# The parts of .ci/run that each change must pass.

packages=(./... ./net/... ./replication/... ./storage/...)
# The build tags of test files that belong to a slow suite.
suite_tags=buckets,console,faults,packaging,sso,upgrade
staticcheck=honnef.co/go/tools/cmd/staticcheck@v0.8.2

part_lint() {
    step formatted
    step build_tags_are_known
    step modules_are_tidy
    step modules_build_alone
    step go vet -tags $suite_tags "${packages[@]}"
    step go vet -tags nextlevel,planted ./replication/... ./server/sim
    step go run $staticcheck -tags $suite_tags "${packages[@]}"
    step in_release_module vet .
    step in_release_module run $staticcheck .
    step env GOWORK=off go -C tools/compare/jobs vet .
    step go test -count=1 ./tools/docs ./tools/layers
    step tests/compatibility/interfaces/compare.sh
    step shell_scripts
    step go run github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
    step build_files_are_current
    step each_target_is_in_one_group
}

part_tests() {
    step tools/bazel build --keep_going --noshow_progress //...
    step bazel_test
    step print_target_times
    step no_test_was_skipped
}

part_seeds() {
    step go run ./tools/sim --seed "$ZUE_FIRST_SEED" --seeds 150
}

# Prints the files that match the patterns, including new ones that git does not track yet.
source_files() {
    git -c safe.directory='*' ls-files --cached --others --exclude-standard "$@" | while read -r file; do
        [ ! -e "$file" ] || echo "$file"
    done
}

# Fails with the message $1 unless the list $2 is empty.
require_none() {
    [ -z "$2" ] || { printf '%s:\n%s\n' "$1" "$2" && return 1; }
}

formatted() {
    local files
    files=$(gofmt -l .)
    require_none 'run gofmt -w on these files' "$files"
}

# A test with a mistyped tag would run nowhere, and neither would a fuzz target or an example in the file of a slow suite.
build_tags_are_known() {
    local lines
    # shellcheck disable=SC2016 # awk expands these
    lines=$(source_files '*_test.go' | xargs awk -v slow="^//go:build (${suite_tags//,/|}|planted)\$" '
        FNR == 1 { tagged = 0 }
        $0 ~ slow { tagged = 1; next }
        /^\/\/go:build/ && !/^\/\/go:build (cgo|linux|unix)$/ || tagged && /^func (Fuzz|Example)/ { print FILENAME ": " $0 }')
    require_none 'no suite runs these tests' "$lines"
}

# The program behind tools/release is a module of its own, because no other code needs its dependencies.
in_release_module() { GOWORK=off go -C tools/packaging/release "$@"; }

# Runs go in the module $1 without go.work, like a program that requires only that module. In a release commit, only
# go.work has replace lines, and the libraries may have no tags yet, so go gets a copy of go.mod with these lines. The
# checksums of the libraries are left out of the copy, and the packaging suite checks them instead.
go_alone() (
    flags=${GOFLAGS:-}
    if grep -q '^replace' go.work; then
        copy=$(mktemp -d)
        trap 'rm -rf "$copy"' EXIT
        cp "$1/go.mod" "$copy"
        sed -n "/^replace/s|=> \./|=> $PWD/|p" go.work >>"$copy/go.mod"
        grep -v "^$(sed -n 's/^module //p' go.mod)/" "$1/go.sum" >"$copy/go.sum"
        flags+=" -modfile=$copy/go.mod"
    fi
    GOFLAGS=$flags GOWORK=off go -C "$@"
)

modules_are_tidy() {
    local module
    for module in . net replication storage; do go_alone $module mod tidy -diff; done
    for module in tests/kafka tools/compare/jobs tools/packaging/release; do GOWORK=off go -C $module mod tidy -diff; done
}

modules_build_alone() {
    local module
    for module in . net replication storage; do go_alone $module build ./...; done
}

shell_scripts() {
    install_debian shellcheck
    source_files '*.sh' .ci/run tools/bazel tools/release | xargs shellcheck -x
    .ci/steps_test.sh
    tools/offline/setup_test.sh
}

build_files_are_current() {
    tools/bazel run --noshow_progress //:gazelle -- -mode=diff ||
        { echo 'BUILD files are stale: run tools/bazel run //:gazelle' && return 1; }
}

query() { tools/bazel query --noshow_progress --ui_event_filters=-info "$1"; }

each_target_is_in_one_group() {
    local unit='tests(//tests/unit/...)' integration='tests(//tests/integration/...)' replication='tests(//tests/replication/...)'
    local targets
    targets=$(query "tests(//...) - $unit - $integration - $replication")
    require_none 'add these targets to a test_suite in tests/unit, tests/integration or tests/replication' "$targets"
    targets=$(query "($unit ^ $integration) + ($unit ^ $replication) + ($integration ^ $replication)")
    require_none 'these targets are in more than one of tests/unit, tests/integration and tests/replication' "$targets"
    targets=$(query 'attr(tags, manual, tests(//...)) - tests(//tests/integration:c_toolchains)')
    require_none 'no suite runs these manual targets' "$targets"
}

# This is README's test command. The flags add the times and the result of each test function to the logs.
bazel_test() {
    tools/bazel test --keep_going --noshow_progress --test_summary=terse \
        --run_under=//tests/harness:timed --test_env=GO_TEST_WRAP_TESTV=1 //...
}

# Prints the path of the log of each test in //..., or of each of its shards.
test_logs() {
    query 'tests(//...) - attr(tags, manual, //...)' | sed 's|^/|bazel-testlogs|; s|:|/|' | xargs -I{} find {} -name test.log
}

# tests/harness/timed.sh writes the times. A cached result has the times of its original run.
print_target_times() {
    test_logs | xargs grep -Ha '^seconds: wall' | sed 's|^bazel-testlogs/||; s|/test.log:seconds:||' |
        awk '{ printf "%6.1f s wall %6.1f s processor  %s\n", $3, $5 + $7, $1 }' | sort -rn
}

no_test_was_skipped() {
    local skipped
    skipped=$(test_logs | xargs sed -n '/--- SKIP: /p')
    require_none 'the tests of //... must run on any machine, so move these to a slow suite' "$skipped"
}
