package cluster

import (
	"context"
	"errors"
	"fmt"
	"path"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// Add installs a server on a new machine, and adds it to the cluster. It returns when the node has all records.
func (c *Cluster) Add(ctx context.Context, id core.NodeID) error {
	return c.join(ctx, id, "cluster add")
}

// Replace moves a node from a dead machine to a new one, which the inventory must already list under the node's id. It
// installs a server there, and returns when the node has all records.
func (c *Cluster) Replace(ctx context.Context, id core.NodeID) error {
	return c.join(ctx, id, "cluster replace")
}

// join installs and starts the server of node id, and makes it a member by running the given zue-client command:
// "cluster add" or "cluster replace".
func (c *Cluster) join(ctx context.Context, id core.NodeID, command string) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	if err := c.planCredentials(); err != nil {
		return err
	}
	n, err := c.find(id)
	if err != nil {
		return err
	}
	if bootstrapped, err := c.bootstrapped(ctx); err != nil {
		return err
	} else if !bootstrapped {
		return errors.New("no node of the cluster is running: start the cluster with \"zue-deploy up\"")
	}
	// A cluster of one node first needs a restart with --join.
	if err := c.prepareGrowth(ctx); err != nil {
		return err
	}
	if !n.member || n.settings == nil { // skipped if an earlier attempt has already set up and added the node
		if err := c.installNew(ctx, n); err != nil {
			return err
		}
	}
	n.waiting = !n.member // so that fetchStatus prefers other nodes, which know the cluster
	stop := c.progress(nil, func() string {
		v, err := c.fetchStatus(ctx)
		if err != nil {
			return "" // the command reports it
		}
		return v.Unready(uint16(n.ID))
	})
	out, err := c.runOnAny(ctx, n, command, fmt.Sprint(id), n.Address, "--timeout", c.opts.Timeout.String())
	stop()
	if err != nil {
		return err
	}
	c.event(nil, "joined", "%s", strings.TrimSpace(out))
	return nil
}

// prepareGrowth prepares a single-node cluster for more nodes, by restarting its server with --join. If the server kept
// its one-node cluster.conf, it would bootstrap a new cluster after losing its disk, instead of rejoining the others.
func (c *Cluster) prepareGrowth(ctx context.Context) error {
	for _, n := range c.choose(func(n *node) bool { return running(n) && n.member && !n.joined() }) {
		v, err := c.fetchStatusFrom(ctx, n)
		if err != nil {
			return err
		}
		if own := v.Node(uint16(n.ID)); own == nil || own.Status == nil || !own.Status.BootstrapsAlone {
			continue
		}
		// true selects --join. The nils keep cluster.conf and the binaries as they are.
		if err := c.update(ctx, n, true, nil, nil); err != nil {
			return err
		}
	}
	return nil
}

// installNew installs the cluster's current build on a new node, and starts a server that waits to be added.
func (c *Cluster) installNew(ctx context.Context, n *node) (err error) {
	var b *build // the build of the cluster, which may differ from the programs of this computer
	// Take the build of any other running node, unless n gets its binaries from a Debian package.
	for _, other := range c.choose(running) {
		if other != n && other.build != "" && !n.packaged {
			if b, err = c.findBuild(other.build); err != nil {
				return err
			}
			break
		}
	}
	// The server is started with --join (true), so it needs no cluster.conf (nil).
	return c.update(ctx, n, true, nil, b)
}

// retireScript moves the files of the data directory $1 to its subdirectory old/$2, and prints that path unless there
// were none. The data directory may be a mount point, so it cannot be renamed. The script ignores the signals of a lost
// connection, so that it moves all files.
const retireScript = `trap '' HUP PIPE
set -e
[ -d "$1" ] || exit 0
cd "$1"
files() { find . -mindepth 1 -maxdepth 1 ! -name old ! -name lost+found ! -name '.*' "$@"; }
[ -n "$(files -print -quit)" ] || exit 0
mkdir -p "old/$2"
chown -h --reference=. old
files -exec mv -t "old/$2" {} +
sync . old "old/$2"
printf %s "$1/old/$2"`

// Remove removes a node from the cluster, and stops its server. The machine need not be reachable. Its log stays there,
// in a subdirectory of the data directory, so that the node can be added again.
func (c *Cluster) Remove(ctx context.Context, id core.NodeID) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	n, unreachable := c.find(id)
	if n == nil {
		return unreachable
	}
	if _, err := c.runOnAny(ctx, n, "cluster remove", fmt.Sprint(id), "--timeout", c.opts.Timeout.String()); err != nil {
		return err
	}
	c.event(n, "removed", "is no longer part of the cluster: delete its line in the inventory")
	if unreachable != nil {
		c.event(n, "unreachable", "its server may still run: do not start that machine again (%v)", unreachable)
		return nil
	}
	if err := c.disable(ctx, n); err != nil {
		return err
	}
	name := "removed-" + time.Now().UTC().Format("20060102T150405Z")
	old, err := n.machine.Run(ctx, "sh", "-c", retireScript, "sh", path.Join(n.Dir, "data"), name)
	if err != nil {
		return err
	}
	if old != "" {
		c.event(n, "renamed", "keeps its log in %s; delete it when you no longer need it", old)
	}
	for _, file := range []string{settingsPath, confPath, secretPath, certPath, caPath} {
		if err := n.machine.Remove(file); err != nil {
			return err
		}
	}
	return nil
}

// disable stops the node's systemd service, and keeps it from starting at boot.
func (c *Cluster) disable(ctx context.Context, n *node) error {
	if n.settings == nil && !n.active {
		return nil // the service was never set up
	}
	if _, err := n.machine.Run(ctx, "systemctl", "disable", "--now", service); err != nil {
		return err
	}
	n.active = false
	c.event(n, "stopped", "stopped")
	return nil
}

// Down stops all servers.
func (c *Cluster) Down(ctx context.Context) error {
	if err := c.lock(ctx); err != nil {
		return err
	}
	err := c.each(c.choose(reachable), func(n *node) error { return c.disable(ctx, n) })
	return errors.Join(err, c.unreachable())
}
