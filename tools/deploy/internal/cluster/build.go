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

// programs lists the binaries to install, in the order in which their symbolic links are created. zue-server is last,
// so that its link shows that the installation is complete.
var programs = []string{"zue-client", "zue-server"}

// buildPattern matches a build id: the first 12 hex digits of a hash of the zue-server and zue-client binaries.
var buildPattern = regexp.MustCompile(`^[0-9a-f]{12}$`)

// build is one version of the zue-server and zue-client binaries, stored locally or on one of the cluster's machines.
type build struct {
	id   string // the first 12 hex digits of a hash of the binaries
	open func(program string) (io.ReadCloser, error)
}

// localBuild hashes the zue-server and zue-client binaries in a local directory, and returns them as a build.
func localBuild(dir string) (*build, error) {
	b := &build{open: func(program string) (io.ReadCloser, error) { return os.Open(filepath.Join(dir, program)) }}
	hash := sha256.New()
	for _, program := range programs {
		f, err := b.open(program)
		if err != nil {
			return nil, fmt.Errorf("find the programs to install: %w; "+
				"set their directory with --programs, or with \"programs\" in the inventory", err)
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

// findBuild looks for the binaries with the given build id, first locally and then on each reachable machine.
func (c *Cluster) findBuild(id string) (*build, error) {
	if b, err := c.local(); err == nil && b.id == id {
		return b, nil
	}
	for _, n := range c.choose(reachable) {
		dir := path.Join(buildsDir, id)
		if ok, err := n.machine.Exists(dir); err == nil && ok && buildPattern.MatchString(id) {
			open := func(program string) (io.ReadCloser, error) { return n.machine.Open(path.Join(dir, program)) }
			return &build{id, open}, nil
		}
	}
	return nil, fmt.Errorf("no machine has build %s", id)
}

// upload copies the binaries of b to the node's machine, unless they are already there. It does not activate them.
func (c *Cluster) upload(ctx context.Context, n *node, b *build) error {
	dir := path.Join(buildsDir, b.id)
	if ok, err := n.machine.Exists(dir); err != nil || ok {
		return err
	}
	// Upload to a temporary directory, so that dir exists only once it is complete.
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
	// Run the new server with --version, to reject a binary that does not work on this machine.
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

// stageBuild prepares the symbolic links that activate an uploaded build. It creates them under temporary names, and
// returns their final paths, to which the caller must rename them.
func (n *node) stageBuild(id string) ([]string, error) {
	names := []string{currentBuild}
	err := n.machine.StageLink(id, currentBuild)
	if n.build == "" { // the first installation also needs the links in /usr/bin
		for _, program := range programs {
			name := path.Join("/usr/bin", program)
			names = append(names, name)
			err = errors.Join(err, n.machine.StageLink(path.Join(currentBuild, program), name))
		}
	}
	return names, err
}

// removeBuilds deletes all uploaded builds from the node's machine, except those whose ids are in keep.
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

// versionPattern extracts version numbers from the output of "zue-server --version". Three must be equal on all nodes:
// the file format ("format"), the client protocol ("protocol") and the protocol between nodes ("peers"). The highest
// supported format level ("level") may differ.
var versionPattern = regexp.MustCompile(`\b(format|protocol|peers|level) ([0-9]+)`)

// versions runs "serverBinary --version" on the node's machine, and returns the version numbers that it prints. The
// keys are names such as "format" and "protocol".
func (n *node) versions(ctx context.Context, serverBinary string) (map[string]string, error) {
	out, err := n.machine.Run(ctx, serverBinary, "--version")
	if err != nil {
		return nil, err
	}
	versions := map[string]string{}
	for _, match := range versionPattern.FindAllStringSubmatch(out, -1) {
		versions[match[1]] = match[2]
	}
	if len(versions) == 0 {
		return nil, fmt.Errorf("%v: %s --version names no format: %q", n, serverBinary, out)
	}
	return versions, nil
}

// checkVersions returns an error if a rolling upgrade to the binaries with the given build id is impossible. They must
// have the same file format and protocol versions as the running servers, and must support the cluster's format level
// (like Kafka's metadata.version). The build must already be uploaded to all machines.
func (c *Cluster) checkVersions(ctx context.Context, id string) error {
	var lowered uint8 // for a downgrade, the highest format level that the build supports; otherwise 0
	addsLevels := false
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
		addsLevels = addsLevels || highestLevel(next) > highestLevel(old)
		delete(old, "level") // the only version that may differ
		for _, name := range sortedKeys(old) {
			if version := next[name]; version != old[name] {
				return fmt.Errorf("%v runs %s version %s, and build %s has version %s: "+
					"they cannot work together, so the nodes cannot be upgraded one after the other",
					n, name, old[name], id, version)
			}
		}
	}
	if lowered != 0 {
		return c.checkLevel(ctx, id, lowered)
	}
	if !addsLevels {
		return nil
	}
	v, err := c.fetchStatus(ctx)
	if err != nil {
		return nil // an upgrade must be able to replace servers that do not respond
	}
	return v.checkMinLevel()
}
