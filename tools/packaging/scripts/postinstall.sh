#!/bin/sh
# dpkg and rpm run this script after an installation and after an upgrade. It creates the user of the service, and
# neither starts nor restarts the server, because the nodes of a cluster must restart one after the other.
set -e

getent group zue >/dev/null || groupadd --system zue
getent passwd zue >/dev/null || useradd --system --gid zue --comment 'Zue log server' \
    --home-dir /var/lib/zue --no-create-home --shell /usr/sbin/nologin zue
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
