package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/zue-log/zue/tools/packaging"
)

// Files and directories on the machines.
const (
	settingsPath = "/etc/zue/server.env"
	confPath     = "/etc/zue/cluster.conf"
	secretPath   = "/etc/zue/secret"
	caPath       = "/etc/zue/ca.pem"
	certPath     = "/etc/zue/node.pem" // also has the key, so that both change at once
	unitPath     = "/etc/systemd/system/" + service + ".service"
	dropInPath   = unitPath + ".d/zue-deploy.conf"

	service = "zue-server"
)

// state describes what is installed and running on a node's machine.
type state struct {
	// build is the id of the binaries that zue-deploy has installed, or "" if there are none.
	build string
	// packaged means that a Debian package owns the binaries and the systemd unit, so zue-deploy leaves them alone.
	packaged bool
	active   bool // the server listens
	// member is true if the server belongs to the cluster. waiting is true if it runs, but has yet to be added. Both
	// are set by [Cluster.bootstrapped], and both are false if the server does not respond.
	member, waiting bool
	// settings is the content of /etc/zue/server.env if zue-deploy has written it, otherwise nil.
	settings  []byte
	installed credentials // the secrets and certificates that are on the machine
}

// inspect finds out which binaries and settings the machine has and whether its server is running, and sets n.state.
func (n *node) inspect(ctx context.Context) error {
	n.state = state{}
	link, err := n.machine.ReadLink(serverPath)
	switch {
	case err == nil && link == path.Join(currentBuild, "zue-server"):
		target, err := n.machine.ReadLink(currentBuild)
		if err != nil {
			return err
		}
		n.build = path.Base(target)
	case !errors.Is(err, fs.ErrNotExist):
		// The binary is not zue-deploy's symbolic link, so assume that a Debian package has installed it.
		n.packaged = true
	}
	settings, err := n.machine.ReadFile(settingsPath)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if bytes.HasPrefix(settings, []byte(header)) { // zue-deploy has written the file
		n.settings = settings
		if err := n.readCredentials(); err != nil {
			return err
		}
	}
	return n.checkActive(ctx)
}

// checkActive asks systemd whether the server is running, and updates n.active. A server can start or fail at any time,
// so callers check again just before they rely on n.active.
func (n *node) checkActive(ctx context.Context) error {
	out, err := n.machine.Run(ctx, "systemctl", "is-active", service)
	// systemctl also fails if the service is merely inactive, so the error counts only if there is no output.
	if out = strings.TrimSpace(out); out == "" {
		return err
	}
	n.active = out == "active" // "activating" can also mean that the server fails again and again
	return nil
}

// joined reports whether the node is configured to join an existing cluster, rather than to bootstrap a new one.
func (n *node) joined() bool { return bytes.Contains(n.settings, []byte("\nZUE_JOIN=")) }

// file is a file that a machine must have.
type file struct {
	path    string
	content []byte
	mode    fs.FileMode
}

// header is the first line of files that zue-deploy writes.
const header = "# Written by zue-deploy. Change its inventory instead, and run \"zue-deploy up\".\n"

// files returns the configuration files that the node's machine should have. join says whether the node joins an
// existing cluster. initialVoters is the cluster.conf of a new cluster, or nil to leave that file alone.
func (n *node) files(join bool, initialVoters []byte) []file {
	args := fmt.Sprintf("ZUE_ARGS=%s %s", n.Port(), path.Join(n.Dir, "data"))
	if join {
		args += fmt.Sprintf("\nZUE_JOIN=%d", n.ID)
	} else {
		args += fmt.Sprintf(" %s %d", confPath, n.ID)
	}
	settings := fmt.Appendf(nil, "%s%s\nZUE_CLUSTER_SECRET_FILE=%s\n", header, args, secretPath)
	if n.Flags["listen"] == "" {
		settings = fmt.Appendf(settings, "ZUE_LISTEN=%s\n", n.Host())
	}
	for _, flag := range sortedKeys(n.Flags) {
		variable := strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
		settings = fmt.Appendf(settings, "ZUE_%s=%s\n", variable, n.Flags[flag])
	}
	files := n.desired.files() // the secret and the certificates
	if initialVoters != nil {
		files = append(files, file{confPath, initialVoters, 0o644})
	}
	if !n.packaged {
		files = append(files, file{unitPath, packaging.Unit, 0o644})
	}
	// Without RequiresMountsFor, a server whose volume fails to mount would start in the empty mount point.
	dropIn := fmt.Appendf(nil, "%s[Unit]\nRequiresMountsFor=%s\n[Service]\nReadWritePaths=%s\n",
		header, path.Join(n.Dir, "data"), n.Dir)
	return append(files,
		file{dropInPath, dropIn, 0o644},
		file{settingsPath, settings, 0o640}) // the last one: from now on, the machine counts as set up
}

// changedFiles returns those of the files that are missing on the node's machine, or have different content there.
func (n *node) changedFiles(files []file) (changed []file, err error) {
	for _, f := range files {
		old, err := n.machine.ReadFile(f.path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		if err != nil || !bytes.Equal(old, f.content) {
			changed = append(changed, f)
		}
	}
	return changed, nil
}

// difference returns a diff from the machine's version of a file to f: a heading, followed by the removed and the added
// lines. For secrets and certificates, it returns only the heading.
func (n *node) difference(f file) ([]string, error) {
	old, err := n.machine.ReadFile(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		return []string{"create " + f.path}, nil
	} else if err != nil {
		return nil, err
	}
	lines := []string{"change " + f.path}
	if f.path == secretPath || f.path == certPath || f.path == caPath {
		return lines, nil
	}
	// only adds the lines of a that are not in b.
	only := func(sign string, a, b []byte) {
		in := slices.Collect(strings.Lines(string(b)))
		for line := range strings.Lines(string(a)) {
			if !slices.Contains(in, line) {
				lines = append(lines, "  "+sign+" "+strings.TrimSuffix(line, "\n"))
			}
		}
	}
	only("-", old, f.content)
	only("+", f.content, old)
	return lines, nil
}
