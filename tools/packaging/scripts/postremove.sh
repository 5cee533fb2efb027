#!/bin/sh
# Not even "apt purge" deletes /var/lib/zue: operators purge to start over with the settings or to tidy up, and the log
# may be the only copy of the records. The user stays too, so that no other user inherits its files.
set -e

case $1 in
remove | purge | 0)
    if [ -d /var/lib/zue ]; then
        echo 'zue-server: keeping the data in /var/lib/zue'
    fi
    ;;
esac
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
