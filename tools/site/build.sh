#!/bin/bash
# Builds the documentation into site/, with navigation and search. To read the result at http://127.0.0.1:8000, run:
#
#     python3 -m http.server --bind 127.0.0.1 --directory site
#
# The script needs Python 3 with pip. Its first run installs Zensical, the successor of Material for MkDocs, into the
# user's cache directory.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

requirements=tools/site/requirements.txt
versions=$( (python3 --version && cat $requirements) | cksum | cut -d ' ' -f 1)
packages=${XDG_CACHE_HOME:-$HOME/.cache}/zue-site/$versions
if [ ! -e "$packages/complete" ]; then
    python3 -m pip install --quiet --no-warn-conflicts --upgrade --target "$packages" --requirement $requirements
    touch "$packages/complete"
fi

project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
python3 tools/site/prepare.py "$project"
(cd "$project" && PYTHONPATH=$packages python3 -m zensical build --strict)
rm -rf site
mv "$project/site" site
