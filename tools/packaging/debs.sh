#!/bin/bash
# Builds the Debian packages zue-server, zue-client and libzue-dev from files that are already built. The same files give
# the same packages, byte for byte.
#
#     debs.sh <output directory> <zue-server> <zue-client> <libzue.a> <zue.h> <zue.pc>
#
# debian/ has their descriptions and scripts, and the changelog, which determines their version and the time of all files.
set -euo pipefail
umask 022
export LC_ALL=C

out=$1 server=$2 client=$3 archive=$4 header=$5 pkgconfig=$6
here=$(dirname "${BASH_SOURCE[0]}")
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

version=$(sed -n '1s/.*(\(.*\)).*/\1/p' "$here/debian/changelog")
SOURCE_DATE_EPOCH=$(date -d "$(sed -n 's/^ -- .*>  //p' "$here/debian/changelog" | head -1)" +%s)
export SOURCE_DATE_EPOCH

# put <mode> <file> <path> copies a file to a path in the packages.
put() { install -D -m "$1" "$2" "$stage/$3"; }

# program <name> <file> adds a program, its man pages and its completions.
program() {
    local page
    put 755 "$2" "$1/usr/bin/$1"
    "$2" docs "$stage/docs"
    for page in "$stage/docs/$1"*.1; do
        gzip -9n "$page"
        put 644 "$page.gz" "$1/usr/share/man/man1/${page##*/}.gz"
    done
    put 644 "$stage/docs/$1.bash" "$1/usr/share/bash-completion/completions/$1"
    put 644 "$stage/docs/$1.zsh" "$1/usr/share/zsh/vendor-completions/_$1"
    put 644 "$stage/docs/$1.fish" "$1/usr/share/fish/vendor_completions.d/$1.fish"
}

# package <name> writes the package with the files that were put into it.
package() {
    local root=$stage/$1 script
    put 644 "$here/debian/copyright" "$1/usr/share/doc/$1/copyright"
    gzip -9nc "$here/debian/changelog" >"$root/usr/share/doc/$1/changelog.gz"
    if [ -e "$here/debian/$1.lintian-overrides" ]; then
        put 644 "$here/debian/$1.lintian-overrides" "$1/usr/share/lintian/overrides/$1"
    fi
    mkdir "$root/DEBIAN"
    for script in postinst prerm postrm; do
        if [ -e "$here/debian/$1.$script" ]; then put 755 "$here/debian/$1.$script" "$1/DEBIAN/$script"; fi
    done
    if [ -d "$root/etc" ]; then
        (cd "$root" && find etc -type f -printf '/%p\n' | sort) >"$root/DEBIAN/conffiles"
    fi
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
    {
        cat "$here/debian/$1.control"
        printf 'Version: %s\nArchitecture: %s\n' "$version" "$(dpkg --print-architecture)"
        printf 'Maintainer: %s\n' "$(sed -n 's/^ -- \(.*>\)  .*/\1/p' "$here/debian/changelog" | head -1)"
        printf 'Installed-Size: %s\n' "$(find "$root" -type f -printf '%s\n' | awk '{ n += int(($1 + 1023) / 1024) } END { print n }')"
    } >"$root/DEBIAN/control"
    find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
    # xz would make them a fifth smaller, but take ten times as long.
    dpkg-deb --root-owner-group -Zgzip --build "$root" "$out/$1.deb" >/dev/null
}

program zue-server "$server"
put 644 "$here/zue-server.service" zue-server/usr/lib/systemd/system/zue-server.service
put 644 "$here/server.env" zue-server/etc/zue/server.env
package zue-server

program zue-client "$client"
package zue-client

case $(dpkg --print-architecture) in
arm64) triplet=aarch64-linux-gnu ;;
*) triplet=x86_64-linux-gnu ;;
esac
sed "s|^prefix=.*|prefix=/usr|; s|^libdir=.*|libdir=\${prefix}/lib/$triplet|" "$pkgconfig" >"$stage/zue.pc"
put 644 "$archive" "libzue-dev/usr/lib/$triplet/libzue.a"
put 644 "$stage/zue.pc" "libzue-dev/usr/lib/$triplet/pkgconfig/zue.pc"
put 644 "$header" libzue-dev/usr/include/zue.h
package libzue-dev
