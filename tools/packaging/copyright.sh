#!/bin/bash
# Prints the copyright file of the packages: the licenses of Zue, and of the modules that its programs contain. After a
# change of the modules, write it again:
#
#     tools/packaging/copyright.sh >tools/packaging/debian/copyright
set -euo pipefail
export LC_ALL=C
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

heading() { printf '\n%s\n%s\n\n' "$1" "${1//?/-}"; }

# Prints the license in directory $1. Debian systems have the text of the Apache License, so packages only refer to it.
license() {
    sed '/^ *Apache License$/,/^ *limitations under the License\.$/c\
Apache License, Version 2.0. Debian systems have its text in /usr/share/common-licenses/Apache-2.0.' "$1"/L[Ii][Cc][Ee][Nn][Ss][Ee]*
    if [ -e "$1/NOTICE" ]; then printf '\n' && cat "$1/NOTICE"; fi
}

modules=$(go list -deps -f '{{with .Module}}{{if not .Main}}{{.Path}} {{.Dir}}{{end}}{{end}}' \
    ./server/zue-server ./client/zue-client ./storage/libzue | sort -u)

printf 'Zue, from https://github.com/zue-log/zue\n\n'
cat LICENSE
printf '\nThe programs and libzue.a contain parts of the following software.\n'
heading 'The Go standard library and runtime'
license "$(go env GOROOT)"
heading 'The built-in .proto files of the schema registry'
license internal/schema/protobuf/builtin
while read -r path dir; do
    heading "$path"
    license "$dir"
done <<<"$modules"
