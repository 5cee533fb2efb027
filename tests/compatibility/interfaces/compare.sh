#!/bin/bash
# Fails if the work tree has removed or changed a part of the public interfaces since the last release.
#
#     compare.sh [COMMIT]    compare with this commit instead of the last release in ../releases.txt
#
# The lists in this directory describe flags, metrics, the HTTP API, the C header and more, with one fact on each line.
# Tests keep them current, so a compatible change only adds lines. apidiff compares the Go packages.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

lists=tests/compatibility/interfaces
module=github.com/zue-log/zue
apidiff=golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f

git() { command git -c safe.directory='*' "$@"; }

commit=${1:-$(awk '/^[0-9]/ { commit = $2 } END { print commit }' tests/compatibility/releases.txt)}
if [ -z "$commit" ]; then
    echo 'there is no release to compare with yet'
    exit 0
fi
if ! git cat-file -e "$commit^{commit}"; then
    echo "the commit $commit is missing: if this is a shallow clone, run \"git fetch --unshallow\"" >&2
    exit 1
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# With a fixed directory, later runs find the release's packages in Go's build cache.
release=${XDG_CACHE_HOME:-$HOME/.cache}/zue-ci/source-$(git rev-parse "$commit")
if [ ! -e "$release/complete" ]; then
    mkdir -p "$release"
    git archive "$commit" | tar -x -C "$release"
    touch "$release/complete"
fi

# Prints the lines that the release's lists have, and the current ones do not.
removed_facts() {
    local list name
    for list in "$release/$lists"/*.txt; do
        name=${list##*/}
        comm -23 "$list" "$lists/$name" | sed "s|^|$name: removed: |"
    done
}

# Prints the Go packages of the release that are promised to users.
promised_packages() {
    printf '%s\n' "$module"/{client,server/zuetest,net/api,net/wire}
    go -C "$release" list -f '{{if ne .Name "main"}}{{.ImportPath}}{{end}}' ./storage/... | grep -v /internal/
}

# Prints the incompatible changes of the Go package $1.
changed_declarations() {
    local promised='.'
    # The client's API uses only these declarations of package wire.
    [ "$1" != $module/net/wire ] || promised='^- [(*]*(Error|Code[A-Za-z]*|ImportBatch)[^A-Za-z]'
    (cd "$release" && "$scratch/apidiff" -w "$scratch/old" "$1")
    "$scratch/apidiff" -incompatible "$scratch/old" "$1" >"$scratch/changes"
    awk -v promised="$promised" -v name="${1#"$module"/}" \
        '$0 ~ promised && !/^- (Format)?Version: value changed/ { print name ": " substr($0, 3) }' "$scratch/changes"
}

GOBIN=$scratch GOFLAGS='' go install $apidiff
promised_packages >"$scratch/packages"
removed_facts >"$scratch/report"
while read -r package; do
    changed_declarations "$package" >>"$scratch/report"
done <"$scratch/packages"

if [ -s "$scratch/report" ]; then
    cat "$scratch/report"
    echo "these changes break the promise in docs/reference/compatibility.md:" \
        "keep what $commit had, and add the new thing"
    exit 1
fi
echo "nothing was removed since $commit"
