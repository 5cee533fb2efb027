// Package packaging has the files with which zue-server runs as a service, for the packages and for zue-deploy.
package packaging

import _ "embed"

// Unit is the systemd unit of zue-server. It runs /usr/bin/zue-server as user zue, with the settings in
// /etc/zue/server.env and the data in /var/lib/zue/data.
//
//go:embed zue-server.service
var Unit []byte
