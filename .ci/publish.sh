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
step=$1 tag=$2
version=${tag#v}

library_tags=$(tools/release tags) # fails unless this is an unmodified release commit
if ! grep -qxF "const Version = \"$version\"" server/version.go; then
    echo "tag $tag: server/version.go has another version, so delete the tag before anyone fetches it" >&2
    exit 1
fi

case $step in
tags)
    for library in $library_tags; do
        # A library that has not changed keeps its version, and the tag from an earlier release.
        git rev-parse --quiet --verify "refs/tags/$library" >/dev/null || git push origin "HEAD:refs/tags/$library"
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
    echo "usage: .ci/publish.sh tags|image|chart|page TAG" >&2
    exit 2
    ;;
esac
