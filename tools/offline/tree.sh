# Sourced by tools/bazel and setup.sh. find_tree computes the path of this checkout's Bazel installation in a few
# milliseconds. It sets home (the cache), tree (the installation's directory), bazel, rules_go and gazelle (the
# versions), and triplet and loader (the machine).
#
# The name of the directory is a hash of everything that determines its contents. That includes the path of the cache,
# because the installation contains absolute paths.
#
# shellcheck shell=bash
# shellcheck disable=SC2034 # the sourcing script uses these variables

failed_status=36 # Bazel's exit status for problems of the local environment

official_release_hint="This machine needs Bazel's official release: check that bazelisk can download it, and unset ZUE_OFFLINE."

say() { printf 'tools/bazel: %s\n' "$*" >&2; }

# Prints the error $1 and the hints that follow it, and exits.
die() {
    printf 'tools/bazel: setup failed (%s): %s\n' "${now:=starting}" "$1" >&2
    shift
    [ $# = 0 ] || printf '%s\n' "$@" | sed 's/^/    /' >&2
    exit $failed_status
}

# $1 is the root of the checkout.
require_go() {
    command -v go >/dev/null || die 'go is not on PATH' \
        "Install Go $(sed -n 's/^go //p' "$1/go.work") or later, or add it to PATH."
}

find_home() {
    local cache=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
    home=${ZUE_BAZEL_HOME:-${cache:+$cache/zue-bazel}}
    [ -n "$home" ] || die 'neither HOME, XDG_CACHE_HOME nor ZUE_BAZEL_HOME is set' \
        'Set ZUE_BAZEL_HOME to a directory with 2 GB of free space.'
    case $home in /*) ;; *) home=$PWD/$home ;; esac
    case $home in *[[:space:]\"\'\\]*) die "Bazel does not work in '$home', because the path has a space or a quote" \
        'Set ZUE_BAZEL_HOME to another directory.' ;; esac
    export HOME=${HOME:-$home} # Go needs it
}

# $1 is the machine type as in $MACHTYPE, such as x86_64-pc-linux-gnu.
find_machine() {
    case $1 in
    x86_64-*-linux-gnu*) triplet=x86_64-linux-gnu loader=ld-linux-x86-64.so.2 ;;
    aarch64-*-linux-gnu*) triplet=aarch64-linux-gnu loader=ld-linux-aarch64.so.1 ;;
    *) die "Debian's packages run only on Linux on amd64 and arm64; this is $1" "$official_release_hint" ;;
    esac
}

# $1 is the root of the checkout.
find_versions() {
    local line
    read -r bazel <"$1/.bazelversion" || true
    rules_go='' gazelle=''
    while IFS= read -r line; do
        if [[ $line =~ ^bazel_dep\(name\ =\ \"(rules_go|gazelle)\",\ version\ =\ \"([^\"]+)\" ]]; then
            printf -v "${BASH_REMATCH[1]}" %s "${BASH_REMATCH[2]}"
        fi
    done <"$1/MODULE.bazel"
    if [ -z "$bazel" ] || [ -z "$rules_go" ] || [ -z "$gazelle" ]; then
        die "cannot find the versions of Bazel, rules_go and gazelle in $1/.bazelversion and $1/MODULE.bazel"
    fi
}

# $1 is the directory of setup.sh.
find_tree() {
    local script stamp
    find_home
    find_machine "${BASH_VERSINFO[5]}"
    find_versions "$1/../.."
    IFS= read -r -d '' script <"$1/setup.sh" || true
    stamp=$(sha256sum <<<"$bazel $rules_go $gazelle $triplet ${ZUE_BAZEL_SUITE:-} $home $script")
    tree=$home/trees/${stamp:0:16}
}
