package cluster

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"sync/atomic"
)

// Each build of the programs has its own directory on the machines, named after the hash of the programs. The link
// "current" leads to the build in use. /usr/bin has links to the programs in "current", so changing this one link
// replaces both programs.
const (
	buildsDir    = "/usr/lib/zue"
	currentBuild = buildsDir + "/current"
	serverPath   = "/usr/bin/zue-server"
	clientPath   = "/usr/bin/zue-client"
)

// programs are the programs of a build. A machine with a link to zue-server has all of them.
var programs = []string{"zue-client", "zue-server"}

// buildPattern matches the id of a build.
var buildPattern = regexp.MustCompile(`^[0-9a-f]{12}$`)

// build is a build of the programs.
type build struct {
	id   string
	open func(program string) (io.ReadCloser, error)
}

// localBuild returns the build in a directory of this computer.
func localBuild(dir string) (*build, error) {
	b := &build{open: func(program string) (io.ReadCloser, error) { return os.Open(filepath.Join(dir, program)) }}
	hash := sha256.New()
	for _, program := range programs {
		f, err := b.open(program)
		if err != nil {
			return nil, fmt.Errorf("find the programs to install: %w; \"programs\" in the inventory or --programs names their directory", err)
		}
		one := sha256.New()
		_, err = io.Copy(one, f)
		if err = errors.Join(err, f.Close()); err != nil {
			return nil, fmt.Errorf("read the programs to install: %w", err)
		}
		hash.Write(one.Sum(nil))
	}
	b.id = hex.EncodeToString(hash.Sum(nil))[:12]
	return b, nil
}

// findBuild returns a build, from this computer or from any machine.
func (c *Cluster) findBuild(id string) (*build, error) {
	if b, err := c.local(); err == nil && b.id == id {
		return b, nil
	}
	for _, n := range c.choose(reachable) {
		dir := path.Join(buildsDir, id)
		if ok, err := n.machine.Exists(dir); err == nil && ok && buildPattern.MatchString(id) {
			return &build{id, func(program string) (io.ReadCloser, error) { return n.machine.Open(path.Join(dir, program)) }}, nil
		}
	}
	return nil, fmt.Errorf("no machine has build %s", id)
}

// upload copies a build to the machine, without using it yet.
func (c *Cluster) upload(ctx context.Context, n *node, b *build) error {
	dir := path.Join(buildsDir, b.id)
	if ok, err := n.machine.Exists(dir); err != nil || ok {
		return err
	}
	for _, program := range programs {
		content, err := b.open(program)
		if err != nil {
			return fmt.Errorf("read %s of build %s: %w", program, b.id, err)
		}
		name := path.Join(dir+".new", program)
		sent := &countingReader{from: content}
		stop := c.progress(n, func() string {
			return fmt.Sprintf("has received %.1f MiB of %s", float64(sent.n.Load())/(1<<20), program)
		})
		err = n.machine.Stage(name, sent, 0o755, 0)
		stop()
		if err = errors.Join(err, content.Close()); err == nil {
			err = n.machine.Commit(name)
		}
		if err != nil {
			return err
		}
	}
	// A build that does not run on this machine must not replace one that does.
	if _, err := n.versions(ctx, path.Join(dir+".new", "zue-server")); err != nil {
		return err
	}
	if err := n.machine.Rename(dir+".new", dir); err != nil {
		return err
	}
	c.event(n, "uploaded", "has build %s", b.id)
	return nil
}

// countingReader counts the bytes that were read.
type countingReader struct {
	from io.Reader
	n    atomic.Int64
}

// Read implements io.Reader.
func (r *countingReader) Read(p []byte) (int, error) {
	n, err := r.from.Read(p)
	r.n.Add(int64(n))
	return n, err
}

// stageBuild stages the links that make an uploaded build the current one, and returns their names.
func (n *node) stageBuild(id string) ([]string, error) {
	names := []string{currentBuild}
	err := n.machine.StageLink(id, currentBuild)
	if n.build == "" {
		for _, program := range programs {
			name := path.Join("/usr/bin", program)
			names = append(names, name)
			err = errors.Join(err, n.machine.StageLink(path.Join(currentBuild, program), name))
		}
	}
	return names, err
}

// removeBuilds removes all builds except these.
func (n *node) removeBuilds(keep ...string) error {
	builds, err := n.machine.List(buildsDir)
	if err != nil {
		return err
	}
	for _, b := range builds {
		if b == path.Base(currentBuild) || slices.Contains(keep, b) {
			continue
		}
		if err := n.machine.Remove(path.Join(buildsDir, b)); err != nil {
			return err
		}
	}
	return nil
}

// versionPattern finds the versions in the output of "zue-server --version" that must be equal on all nodes: of the files,
// of the protocol for clients, and of the protocol between nodes. It also finds the highest format level, which may differ.
var versionPattern = regexp.MustCompile(`\b(format|protocol|peers|level) ([0-9]+)`)

// versions returns the versions of the formats and protocols of a server on this machine.
func (n *node) versions(ctx context.Context, server string) (map[string]string, error) {
	out, err := n.machine.Run(ctx, server, "--version")
	if err != nil {
		return nil, err
	}
	versions := map[string]string{}
	for _, match := range versionPattern.FindAllStringSubmatch(out, -1) {
		versions[match[1]] = match[2]
	}
	if len(versions) == 0 {
		return nil, fmt.Errorf("%v: %s --version names no format: %q", n, server, out)
	}
	return versions, nil
}

// checkVersions returns an error if a build cannot work together with the nodes that are running, or does not know the
// cluster's format level. All machines must have the build.
func (c *Cluster) checkVersions(ctx context.Context, id string) error {
	var lowered uint8 // the build's highest level, if a running server knows a higher one
	for _, n := range c.choose(running) {
		old, err := n.versions(ctx, serverPath)
		if err != nil {
			return err
		}
		next, err := n.versions(ctx, path.Join(buildsDir, id, "zue-server"))
		if err != nil {
			return err
		}
		if highestLevel(next) < highestLevel(old) {
			lowered = highestLevel(next)
		}
		delete(old, "level")
		for _, name := range sortedKeys(old) {
			if version, ok := next[name]; ok && version != old[name] { // older programs may not print all versions
				return fmt.Errorf("%v runs %s version %s, and build %s has version %s: they cannot work together, so the nodes cannot be upgraded one after the other",
					n, name, old[name], id, version)
			}
		}
	}
	if lowered == 0 {
		return nil // without asking the cluster, so that an upgrade can replace servers that do not answer
	}
	return c.checkLevel(ctx, id, lowered)
}
