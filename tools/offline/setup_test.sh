#!/bin/bash
# Tests tools/bazel and setup.sh with a temporary cache.
#
#   setup_test.sh          quick tests without network
#   setup_test.sh --slow   also installs Bazel, concurrently and with interruptions; needs Debian packages and the Go
#                          module proxy
set -euo pipefail

here=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
bazel=$here/../bazel
scratch=$(mktemp -d)
out=$scratch/out
failed=0

cleanup() {
    local pids
    pids=$(jobs -p)
    # shellcheck disable=SC2086 # one word for each process
    [ -z "$pids" ] || kill $pids 2>/dev/null || true
    rm -rf "$scratch"
}
trap cleanup EXIT

unset BAZEL_REAL BAZELISK_SKIP_WRAPPER ZUE_BAZEL_SUITE ZUE_DEBIAN_MIRROR CC
export ZUE_BAZEL_HOME=$scratch/home
export ZUE_OFFLINE=1 # the tests of the other routes unset it

# Runs the test function $1 in a subshell, which keeps its variables separate. (In an if or with ||, bash would ignore
# the set -e.)
run() {
    local status
    rm -rf "$ZUE_BAZEL_HOME"
    set +e
    (
        set -e
        "$1"
    ) >"$scratch/log" 2>&1
    status=$?
    set -e
    if [ $status = 0 ]; then
        echo "ok    $1"
    else
        failed=$((failed + 1))
        echo "FAIL  $1"
        sed 's/^/      /' "$scratch/log"
    fi
}

# Runs a command, which must exit with status $1 and print each line of stdin somewhere.
expect() {
    local status=0 want=$1 line
    shift
    "$@" >"$out" 2>&1 </dev/null || status=$?
    cat "$out"
    [ $status = "$want" ] || { echo "status $status, want $want" && return 1; }
    while IFS= read -r line; do
        grep -qF -- "$line" "$out" || { echo "missing in the output: $line" && return 1; }
    done
}

usual_tools=(apt-cache apt-get awk bash cat chmod cp cut df dpkg-deb du find flock gcc go grep head id mkdir mktemp
    mv readlink rm sed sha256sum sleep sort tail wc)

# Creates a directory for PATH with the usual tools, except the given ones.
path_without() {
    local dir=$scratch/path tools
    mapfile -t tools < <(type -P "${usual_tools[@]}")
    rm -rf "$dir"
    mkdir "$dir"
    ln -s "${tools[@]}" "$dir"
    (cd "$dir" && rm -f "$@")
    echo "$dir"
}

# Writes stdin as the script $1 into directory $2.
fake() {
    rm -f "$2/$1"
    { echo '#!/bin/bash' && cat; } >"$2/$1"
    chmod +x "$2/$1"
}

# Repeats a command until it succeeds, for at most $1 seconds.
within() {
    local deadline=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $deadline ] || { echo "timed out after $1 s: ${*:2}" && return 1; }
        sleep 0.05
    done
}

# shellcheck disable=SC2016 # the inner bash expands these
machine() { bash -c '. "$1/tree.sh" && find_machine "$2"' - "$here" "$1"; }

# Prints the path of this checkout's installation.
# shellcheck disable=SC2016
tree() { bash -c '. "$1/tree.sh" && find_tree "$1" && echo "$tree"' - "$here"; }

# Quick tests.

bazelisk_runs_the_real_bazel() {
    unset ZUE_OFFLINE
    fake real "$scratch" <<<'echo "real: $*"'
    expect 0 env BAZEL_REAL="$scratch/real" "$bazel" build //... <<<'real: build //...'
    [ ! -e "$ZUE_BAZEL_HOME" ]
}

zue_offline_overrides_bazelisk() {
    fake real "$scratch" <<<'echo "real: $*"'
    expect 36 env PATH="$(path_without apt-get)" BAZEL_REAL="$scratch/real" ZUE_OFFLINE=1 "$bazel" test //... \
        <<<'apt-get is not installed'
}

# Writes a bazelisk into directory $1. With FAKE_UNREACHABLE it cannot download Bazel, and its command "fail" fails.
fake_bazelisk() {
    fake bazelisk "$1" <<-'END'
	[ -z "${FAKE_UNREACHABLE:-}" ] || { echo 'could not download Bazel' >&2; exit 1; }
	echo "bazelisk: $*"
	[ "$1" != fail ] || exit 3
	END
}

uses_the_bazelisk_on_path() {
    local path
    unset ZUE_OFFLINE
    path=$(path_without apt-get apt-cache dpkg-deb)
    fake_bazelisk "$path"
    expect 0 env PATH="$path" "$bazel" test //... <<<'bazelisk: test //...'
    expect 3 env PATH="$path" "$bazel" fail <<<'bazelisk: fail'
    [ "$(wc -l <"$out")" = 1 ]
    [ ! -e "$ZUE_BAZEL_HOME" ]
}

# The missing tools are those that macOS does not have.
builds_the_pinned_bazelisk_once() {
    local path
    unset ZUE_OFFLINE
    path=$(path_without apt-get apt-cache dpkg-deb flock sha256sum)
    fake_bazelisk "$scratch"
    fake go "$path" <<<"echo \"go \$*\" && mkdir -p \"\$GOBIN\" && cp '$scratch/bazelisk' \"\$GOBIN\""
    expect 0 env PATH="$path" "$bazel" test //... <<-'END'
	go install github.com/bazelbuild/bazelisk@v1.
	bazelisk: test //...
	END
    expect 0 env PATH="$path" "$bazel" test //... <<<'bazelisk: test //...'
    [ "$(wc -l <"$out")" = 1 ]
}

prefers_the_official_release_to_debian() {
    local path
    unset ZUE_OFFLINE
    path=$(path_without)
    fake_bazelisk "$path"
    fake apt-get "$path" <<<'exit 0'
    expect 0 env PATH="$path" "$bazel" version <<<'bazelisk: version'
    expect 36 env PATH="$path" FAKE_UNREACHABLE=1 "$bazel" version <<-'END'
	could not download Bazel
	so trying Debian's packages
	step 1 of 5
	END
}

keeps_using_an_installation_from_debian() {
    local path
    unset ZUE_OFFLINE
    path=$(path_without)
    fake_bazelisk "$path"
    fake_tree "$(tree)"
    expect 0 env PATH="$path" "$bazel" version <<<'fake: --nosystem_rc'
}

without_apt_suggests_bazelisk() {
    expect 36 env PATH="$(path_without apt-get)" "$bazel" version <<<'check that bazelisk can download it'
    [ ! -e "$ZUE_BAZEL_HOME" ]
}

without_go_names_the_version() {
    expect 36 env PATH="$(path_without go)" "$bazel" version <<<'Install Go 1.'
    expect 36 env -u ZUE_OFFLINE PATH="$(path_without go)" "$bazel" version <<<'Install Go 1.'
}

without_a_compiler_suggests_gcc() {
    expect 36 env PATH="$(path_without gcc)" "$bazel" version <<<'Run apt-get install gcc'
    expect 36 env CC='nocc -m64' "$bazel" version <<<'the C compiler nocc -m64 is not installed'
}

only_linux_on_amd64_and_arm64() {
    local machine
    for machine in aarch64-apple-darwin23 x86_64-alpine-linux-musl riscv64-unknown-linux-gnu; do
        expect 36 machine $machine <<<'check that bazelisk can download it'
    done
    for machine in x86_64-pc-linux-gnu aarch64-unknown-linux-gnu; do
        expect 0 machine $machine </dev/null
    done
}

cache_directory() {
    expect 36 env -u ZUE_BAZEL_HOME -u HOME -u XDG_CACHE_HOME "$bazel" version <<<'Set ZUE_BAZEL_HOME'
    expect 36 env ZUE_BAZEL_HOME='/a b' "$bazel" version <<<'Set ZUE_BAZEL_HOME'
    (unset ZUE_BAZEL_HOME && HOME=/h XDG_CACHE_HOME='' tree | grep '^/h/.cache/zue-bazel/trees/')
    (unset ZUE_BAZEL_HOME && HOME=/h XDG_CACHE_HOME=/x tree | grep '^/x/zue-bazel/trees/')
    (cd / && ZUE_BAZEL_HOME=z tree | grep '^//*z/trees/')
}

cache_is_not_writable() {
    expect 36 env ZUE_BAZEL_HOME=/proc/zue "$bazel" version <<<'cannot write in /proc/zue'
}

too_little_disk() {
    local path
    path=$(path_without)
    fake df "$path" <<<'echo; echo fs 9 9 49 1% /'
    expect 36 env PATH="$path" "$bazel" version <<<'has 49 MB of free space, but Bazel needs'
}

no_mirror_in_apts_configuration() {
    local path
    path=$(path_without)
    fake apt-get "$path" <<<'exit 0'
    expect 36 env PATH="$path" "$bazel" version <<<'Set ZUE_DEBIAN_MIRROR'
}

# One suite cannot be read, and the others have another version of Bazel.
no_suite_has_the_version() {
    local path
    path=$(path_without)
    fake apt-get "$path" <<-'END'
	case $* in
	*update*) grep -q forky "${2%/*}/apt/sources.list" && echo 'E: no route to it' >&2 && exit 100 ;;
	esac
	exit 0
	END
	fake apt-cache "$path" <<<'echo "  Candidate: 6.0.0-1"'
    expect 36 env PATH="$path" ZUE_DEBIAN_MIRROR=file:/mirror ZUE_BAZEL_SUITE='one two' "$bazel" version <<-'END'
	no Debian suite has Bazel
	one of file:/mirror: it has bazel-bootstrap 6.0.0-1
	two of file:/mirror: it has bazel-bootstrap 6.0.0-1
	forky of file:/mirror: cannot read its package list. E: no route to it
	sid of file:/mirror: it has bazel-bootstrap 6.0.0-1
	END
}

# Creates an apt that knows all packages. Its downloads fail or are damaged.
fake_full_apt() {
    fake apt-cache "$1" <<<"echo '  Candidate: $(cat "$here/../../.bazelversion")-1'"
    fake apt-get "$1" <<-'END'
	case $* in
	*install*) echo 'Inst patchelf (1 x)' ;;
	*--print-uris*) echo "'http://m/p.deb' patchelf_1_amd64.deb 4 SHA256:$(echo abc | sha256sum | cut -c 1-64)" ;;
	*download*) sleep "${FAKE_SLEEP:-0}"; echo "${FAKE_DEB:-abc}" >patchelf_1_amd64.deb; [ -z "${FAKE_ERROR:-}" ] || { echo "E: $FAKE_ERROR" >&2; exit 100; } ;;
	esac
	END
}

failed_download_prints_apts_error() {
    local path
    path=$(path_without)
    fake_full_apt "$path"
    export ZUE_DEBIAN_MIRROR=file:/mirror
    expect 36 env PATH="$path" FAKE_ERROR='the line is cut' FAKE_DEB=x "$bazel" version <<-'END'
	step 2 of 5: downloading 1 of 1 packages (0 MB)
	1 packages could not be downloaded
	E: the line is cut
	END
    expect 36 env PATH="$path" FAKE_DEB=bad "$bazel" version <<<'1 packages could not be downloaded'
}

# dpkg-deb fails with the fake package, which setup.sh does not expect.
unexpected_failure_names_step_and_command() {
    local path
    path=$(path_without)
    fake_full_apt "$path"
    export ZUE_DEBIAN_MIRROR=file:/mirror
    expect 2 env PATH="$path" "$bazel" version <<-'END'
	tools/bazel: setup failed (step 3 of 5: unpacking the packages): dpkg-deb -x
	exited with status 2
	END
    expect 2 env PATH="$path" "$bazel" version <<<'downloading 0 of 1 packages'
}

# A killed setup.sh reports the interruption, and no child process keeps its output open.
interruption_is_reported() {
    local path
    path=$(path_without)
    fake_full_apt "$path"
    PATH=$path ZUE_DEBIAN_MIRROR=file:/mirror FAKE_SLEEP=2 "$here/setup.sh" > >(cat >"$scratch/killed") 2>&1 &
    within 60 grep -q 'step 2 of 5' "$scratch/killed"
    kill $!
    wait $! && exit 1
    within 60 grep -q 'interrupted in step 2 of 5: .*run it again' "$scratch/killed"
}

# Creates a fake installation.
fake_tree() {
    mkdir -p "$1/root/usr/bin"
    touch "$1/bazelrc"
    fake bazel "$1/root/usr/bin" <<<'echo "fake: $*"'
}

installed_bazel_needs_neither_lock_nor_tools() {
    fake_tree "$(tree)"
    flock -o "$ZUE_BAZEL_HOME/lock" sleep 30 &
    expect 0 timeout 10 env PATH="$(path_without apt-get go gcc)" "$bazel" test //... <<-END
	fake: --nosystem_rc --bazelrc=$(tree)/bazelrc
	//...
	END
    [ "$(wc -l <"$out")" = 1 ]
    kill %%
}

waiting_instance_uses_the_new_installation() {
    mkdir -p "$ZUE_BAZEL_HOME"
    flock -o "$ZUE_BAZEL_HOME/lock" sleep 30 &
    "$bazel" version >"$scratch/waiter" 2>&1 &
    within 60 grep -q 'waiting for another instance' "$scratch/waiter"
    fake_tree "$(tree)"
    kill %1
    within 60 grep -q '^fake: .* version' "$scratch/waiter"
    wait %2
}

# Slow tests, which install Bazel.

# The real bazelisk is built, and downloads a stand-in for the official release from a server on this machine.
pinned_bazelisk_downloads_the_release() {
    local version port
    unset ZUE_OFFLINE
    version=$(cat "$here/../../.bazelversion")
    mkdir "$scratch/site"
    fake "bazel-$version" "$scratch/site" <<<'echo "official: $*"'
    python3 -u -m http.server --bind 127.0.0.1 --directory "$scratch/site" 0 >"$scratch/server" 2>&1 &
    trap 'kill %%' EXIT
    within 60 grep -q ' port ' "$scratch/server"
    port=$(sed -n 's/.* port \([0-9]*\) .*/\1/p' "$scratch/server")
    export BAZELISK_HOME=$scratch/downloads BAZELISK_FORMAT_URL=http://127.0.0.1:$port/bazel-%v
    cd "$here"
    expect 0 "$bazel" test //... <<<'official: test //...'
    # Users also call bazelisk directly, and it then calls tools/bazel.
    expect 0 "$(command -v bazelisk || echo "$ZUE_BAZEL_HOME"/bazelisk-*/bazelisk)" build //... <<<'official: build //...'
}

works() {
    expect 0 "$bazel" --max_idle_secs=60 info output_base <<<"$ZUE_BAZEL_HOME/out/"
    "$bazel" shutdown
    [ ! -e "$ZUE_BAZEL_HOME/work" ]
    [ "$(find "$ZUE_BAZEL_HOME/trees" -mindepth 1 -maxdepth 1 | wc -l)" = "$1" ]
}

two_instances_with_a_wrong_suite() {
    local other=$ZUE_BAZEL_HOME/trees/other
    mkdir -p "$other"
    export ZUE_BAZEL_SUITE='no-such-suite bookworm'
    "$here/setup.sh" 2>"$scratch/one" &
    "$here/setup.sh" 2>"$scratch/two" &
    wait %1
    wait %2
    cat "$scratch/one" "$scratch/two"
    grep -q 'not in no-such-suite of .*: cannot read its package list$' "$scratch/one" "$scratch/two"
    grep -q 'not in bookworm of .*: it has bazel-bootstrap 4' "$scratch/one" "$scratch/two"
    [ "$(cat "$scratch/one" "$scratch/two" | grep -c 'waiting for another instance')" = 1 ]
    [ "$(cat "$scratch/one" "$scratch/two" | grep -c ': installed in .* after')" = 1 ]
    works 2
}

# Only the script is killed. Its children must not disturb the next instance.
killed_at_each_step_and_continued() {
    local step=1
    for step in 1 2 3 4 5; do
        "$here/setup.sh" 2>"$scratch/killed" &
        within 300 grep -q "step $step of 5" "$scratch/killed"
        sleep 0.3
        kill -9 $!
        wait $! || true
        cat "$scratch/killed"
        [ ! -e "$(tree)" ]
    done
    expect 0 "$here/setup.sh" <<<'downloading 0 of 1'
    works 1
}

tests=(
    bazelisk_runs_the_real_bazel
    zue_offline_overrides_bazelisk
    uses_the_bazelisk_on_path
    builds_the_pinned_bazelisk_once
    prefers_the_official_release_to_debian
    keeps_using_an_installation_from_debian
    without_apt_suggests_bazelisk
    without_go_names_the_version
    without_a_compiler_suggests_gcc
    only_linux_on_amd64_and_arm64
    cache_directory
    cache_is_not_writable
    too_little_disk
    no_mirror_in_apts_configuration
    no_suite_has_the_version
    failed_download_prints_apts_error
    unexpected_failure_names_step_and_command
    interruption_is_reported
    installed_bazel_needs_neither_lock_nor_tools
    waiting_instance_uses_the_new_installation
)
case ${1:-} in
'') ;;
--slow) tests+=(pinned_bazelisk_downloads_the_release two_instances_with_a_wrong_suite killed_at_each_step_and_continued) ;;
*) sed -n 's/^# \{0,1\}//; 2,6p' "${BASH_SOURCE[0]}" && exit 2 ;;
esac
for test in "${tests[@]}"; do run "$test"; done
[ $failed = 0 ] || { echo "$failed of ${#tests[@]} tests failed" && exit 1; }
echo "all ${#tests[@]} tests passed"
