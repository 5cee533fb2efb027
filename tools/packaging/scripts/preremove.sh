#!/bin/sh
# Stops the server before it is removed, but not before an upgrade. For a removal, dpkg passes "remove", and rpm passes
# 0, the number of versions that will remain.
set -e

case $1 in
remove | 0)
    if [ -d /run/systemd/system ]; then
        systemctl disable --quiet --now zue-server.service
    fi
    ;;
esac
