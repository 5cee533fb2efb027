#!/bin/bash
# Prints the commit for Bazel, which puts it into the programs of stamped builds (see .bazelrc). Outside a Git work tree,
# it prints nothing.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
commit=$(git rev-parse HEAD 2>/dev/null) || exit 0
[ -z "$(git status --porcelain)" ] || commit+=-modified
echo "STABLE_GIT_COMMIT $commit"
