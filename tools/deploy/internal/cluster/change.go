package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// change lists the files and binaries that must be installed to bring a machine to its desired state.
type change struct {
	files []file
	build *build // nil if the machine keeps its binaries
}

func (ch *change) empty() bool { return len(ch.files) == 0 && ch.build == nil }

// secret reads the local file with the cluster secret, which the nodes use to authenticate each other.
func (c *Cluster) secret() ([]byte, error) {
	secret, err := os.ReadFile(c.inv.Secret)
	if err != nil {
		return nil, fmt.Errorf("read the cluster's secret: %w; \"zue-deploy init\" creates it", err)
	}
	if len(bytes.TrimSpace(secret)) == 0 {
		return nil, fmt.Errorf("the cluster's secret: %s is empty; remove it, and create it with \"zue-deploy init\"",
			c.inv.Secret)
	}
	return secret, nil
}

// planChange returns the files and binaries that the node's machine needs to match the inventory and to run build b.
// If b is nil, the machine keeps its binaries, or gets the local build if it has none. join says whether the node joins
// an existing cluster. initialVoters is the cluster.conf of a new cluster, or nil to leave that file alone.
func (c *Cluster) planChange(n *node, join bool, initialVoters []byte, b *build) (change, error) {
	if err := n.checkDir(); err != nil {
		return change{}, err
	}
	files, err := n.changedFiles(n.files(join, initialVoters))
	if err != nil {
		return change{}, err
	}
	if n.packaged { // a Debian package provides the binaries
		return change{files: files}, nil
	}
	if b == nil && n.build == "" {
		if b, err = c.local(); err != nil {
			return change{}, err
		}
	}
	if b != nil && b.id == n.build {
		b = nil
	}
	return change{files, b}, nil
}

// dataPattern extracts the data directory from a line of server.env such as "ZUE_ARGS=9000 /var/lib/zue/data".
var dataPattern = regexp.MustCompile(`(?m)^ZUE_ARGS=\d+ (\S+)`)

// checkDir returns an error if the node's data directory was changed in the inventory, but the old directory still
// exists. If all nodes started in new directories without their data, they would bootstrap an empty cluster.
func (n *node) checkDir() error {
	match := dataPattern.FindSubmatch(n.settings)
	if match == nil {
		return nil
	}
	old, next := string(match[1]), path.Join(n.Dir, "data")
	if exists, err := n.machine.Exists(old); err != nil || !exists || old == next {
		return err
	}
	return fmt.Errorf("%v has its log in %s, but the inventory says %s: "+
		"correct dir, or stop the server and move the log", n, old, next)
}

// checkFlags returns an error if the node is configured with a flag that "serverBinary --help" does not list. The
// server itself would only log a warning, because it receives its flags as environment variables.
func (n *node) checkFlags(ctx context.Context, serverBinary string) error {
	if len(n.Flags) == 0 {
		return nil
	}
	help, err := n.machine.Run(ctx, serverBinary, "--help")
	if err != nil {
		return err
	}
	for _, flag := range sortedKeys(n.Flags) {
		if !strings.Contains(help, " --"+flag+" ") {
			return fmt.Errorf("%v: zue-server has no flag --%s: correct the inventory", n, flag)
		}
	}
	return nil
}

// restartScript stops the server, renames uploaded files from their temporary to their final paths, and starts the
// server. Its first argument is "stop" if the server may be running, and the others are the final paths. It ignores the
// signals of a lost ssh connection, so that it never leaves the server stopped.
const restartScript = `trap '' HUP PIPE
if [ "$1" = stop ]; then systemctl stop ` + service + ` || exit; fi
shift
failed=0
for name; do mv -fT "$name` + machine.StagedSuffix + `" "$name" || failed=1; done
systemctl daemon-reload
systemctl enable --now ` + service + ` && exit $failed`

// apply uploads the files and binaries of ch to the node's machine, and restarts the server with them. If ch is empty,
// apply only makes sure that the server is running.
func (c *Cluster) apply(ctx context.Context, n *node, ch change) error {
	if n.active && ch.empty() {
		return nil
	}
	gid, err := n.createUser(ctx)
	if err != nil {
		return err
	}
	// Upload everything under temporary names. The restart renames the files while the server is stopped.
	var staged, names []string
	server := serverPath
	if ch.build != nil {
		server = path.Join(buildsDir, ch.build.id, "zue-server")
		if err := c.upload(ctx, n, ch.build); err != nil {
			return err
		}
		if staged, err = n.stageBuild(ch.build.id); err != nil {
			return err
		}
	}
	if err := n.checkFlags(ctx, server); err != nil {
		return err
	}
	for _, f := range ch.files {
		if err := n.machine.Stage(f.path, bytes.NewReader(f.content), f.mode, int(gid)); err != nil {
			return err
		}
		staged, names = append(staged, f.path), append(names, path.Base(f.path))
	}
	if err := c.restart(ctx, n, !ch.empty(), staged...); err != nil {
		return err
	}
	n.installed = n.desired // the machine now has the new secrets and certificates
	if len(names) > 0 {
		c.event(n, "changed", "has new files: %s", strings.Join(names, ", "))
	}
	if ch.build == nil {
		return nil
	}
	before := n.build
	n.build = ch.build.id
	c.event(n, "installed", "uses build %s", n.build)
	// Delete all builds except the new one and the previous one, which allows a rollback.
	return n.removeBuilds(before, n.build)
}

// update installs the configuration that the node should have, and starts or restarts its server if necessary. join
// says whether the node joins an existing cluster. initialVoters is the cluster.conf of a new cluster, or nil. b has
// the binaries to install, or is nil to keep the installed ones.
func (c *Cluster) update(ctx context.Context, n *node, join bool, initialVoters []byte, b *build) error {
	ch, err := c.planChange(n, join, initialVoters, b)
	if err != nil {
		return err
	}
	return c.apply(ctx, n, ch)
}

// createDir is a shell script that creates the directory $1 for the user zue. It refuses to take over another user's
// directory unless that is empty, apart from the lost+found of a new file system.
const createDir = `if [ -d "$1" ] && [ "$(stat -L -c %U "$1")" != zue ] && [ -n "$(ls -A -I lost+found "$1/")" ]; then
	echo "$1 has files, and does not belong to the user zue: choose another dir in the inventory" >&2
	exit 1
fi
install -d -o zue -g zue -m 0750 "$1"`

// createUser creates the system user zue and its data directory on the node's machine, unless they exist. It returns
// the user's group id.
func (n *node) createUser(ctx context.Context) (gid int64, err error) {
	if _, err := n.machine.Run(ctx, "getent", "passwd", "zue"); err != nil {
		_, err := n.machine.Run(ctx, "useradd", "--system", "--user-group",
			"--home-dir", DefaultDir, "--no-create-home", "--shell", "/usr/sbin/nologin", "zue")
		if err != nil {
			return 0, err
		}
	}
	if _, err := n.machine.Run(ctx, "sh", "-c", createDir, "sh", n.Dir); err != nil {
		return 0, err
	}
	return n.runForNumber(ctx, "id -g zue")
}

// restart stops the node's systemd service if stopFirst is true, and then enables and starts it. In between, it renames
// the files that were uploaded under temporary names to finalPaths. It returns when the server is listening.
func (c *Cluster) restart(ctx context.Context, n *node, stopFirst bool, finalPaths ...string) error {
	first := "start"
	if stopFirst && (n.active || n.settings != nil) { // otherwise there may be no service
		first = "stop"
	}
	if n.active {
		c.event(n, "restarting", "restarts")
	}
	_, err := n.machine.Run(ctx, append([]string{"sh", "-c", restartScript, "sh", first}, finalPaths...)...)
	if failed, ok := errors.AsType[*machine.CommandError](err); ok {
		failed.Command = "restart " + service
		if failed.Exited { // the server's own log says why
			log, _ := n.machine.Run(ctx, "journalctl", "-u", service, "-n", "10", "--no-pager", "-o", "cat")
			failed.Output = strings.TrimSpace(failed.Output + "\n" + log)
		}
	}
	if err != nil {
		return err
	}
	n.active = true
	c.event(n, "started", "started")
	return nil
}
