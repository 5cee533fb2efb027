#!/bin/bash
# The steps with which .github/workflows/release.yml publishes the checked-out release. Each one can be repeated.
#
#   publish.sh tags TAG     pushes the tags of the libraries
#   publish.sh image TAG    pushes the image in dist/, and prints its name and digest
#   publish.sh chart TAG    pushes the Helm chart in dist/
#   publish.sh page TAG     creates the release on GitHub, with all files of dist/
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. tools/packaging/project.env

fail() {
    echo "$1" >&2
    exit 1
}

usage='usage: .ci/publish.sh tags|image|chart|page vVERSION'
[[ $# = 2 && $2 = v* ]] || fail "$usage"
step=$1 tag=$2
version=${tag#v}

library_tags=$(tools/release tags) # fails unless this is an unmodified release commit
grep -qxF "const Version = \"$version\"" server/version.go ||
    fail "tag $tag: server/version.go has another version, so have the tag deleted before anyone fetches it"

case $step in
tags)
    # A release commit that was amended would have stale checksums of the libraries in its go.sum.
    git grep -qF "$version $(git rev-parse HEAD)" origin/main -- tests/compatibility/releases.txt ||
        fail "tag $tag: tests/compatibility/releases.txt on main does not name this commit as release $version"
    for library in $library_tags; do
        if ! git rev-parse --quiet --verify "refs/tags/$library" >/dev/null; then
            git push origin "HEAD:refs/tags/$library"
        elif ! git diff --quiet "refs/tags/$library" HEAD -- "${library%/*}"; then
            fail "the tag $library exists with other files: only an unchanged library may keep its version"
        fi
    done
    ;;
image)
    archive=oci-archive:dist/zue-server-$version.oci.tar
    digest=$(mktemp)
    skopeo copy --all --preserve-digests --digestfile "$digest" "$archive" "docker://$REGISTRY/zue-server:$version" >&2
    printf 'name=%s\ndigest=%s\n' "$REGISTRY/zue-server" "$(cat "$digest")"
    ;;
chart)
    helm push "dist/zue-$version.tgz" "oci://$REGISTRY/charts"
    ;;
page)
    # The release stays a draft until it has all its files.
    gh release view "$tag" --repo "$REPOSITORY" >/dev/null 2>&1 ||
        gh release create "$tag" --repo "$REPOSITORY" --verify-tag --draft --title "Zue $version" \
            --notes-file dist/RELEASE_NOTES.md
    gh release upload "$tag" --repo "$REPOSITORY" --clobber dist/*
    gh release edit "$tag" --repo "$REPOSITORY" --draft=false
    ;;
*)
    fail "$usage"
    ;;
esac
