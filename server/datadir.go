package server

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// ErrDataDir is wrapped by the error of a server whose data directory belongs to another server:
//   - the directory has the log of another node;
//   - a node of a cluster was started with a log that only the storage library has used, or that has lost its state file.
//
// The directory is not changed.
var ErrDataDir = errors.New("data directory belongs to another server")

// dirContents describes what a data directory contains.
type dirContents struct {
	entries bool // the log has entries, or had some
	member  core.Identity
}

// Address returns the host:port that the node of a data directory has in its cluster. It is empty if the directory is
// new, belongs to a single server, or cannot be read; then [StartMember] reports the error.
func Address(dir string) string {
	held, err := inspectDir(dir)
	if err != nil || len(held.member.Nodes) < 2 {
		return ""
	}
	for _, n := range held.member.Nodes {
		if n.ID == held.member.Peer.Node() {
			return n.Address
		}
	}
	return ""
}

// inspectDir returns what a data directory contains; nothing if it does not exist. It changes nothing.
func inspectDir(dir string) (dirContents, error) {
	var h dirContents
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return h, nil
	}
	state, err := inspect.ReadState(vfs.OS{}, dir)
	h.entries = state.Origin.Index > 0
	if err == nil && !h.entries && !state.Reset {
		h.entries, err = hasSegment(dir)
	}
	if err != nil {
		return h, fmt.Errorf("inspect the data directory: %w", err)
	}
	if state.Copies[0] != nil && state.Copies[1] != nil {
		err = fmt.Errorf("%s: %w", state.Path, state.Copies[0])
	} else {
		h.member, err = core.ReadIdentity(state.Data)
	}
	if err != nil {
		return h, fmt.Errorf("inspect the data directory %s: %w", dir, err)
	}
	return h, nil
}

var segmentName = regexp.MustCompile(`^\d{20}\.log$`)

// hasSegment reports whether a directory has a segment's file. It stops at the first one, because there may be 200,000.
func hasSegment(dir string) (bool, error) {
	d, err := os.Open(dir)
	if err != nil {
		return false, err
	}
	defer d.Close()
	for {
		names, err := d.Readdirnames(100)
		if found := slices.ContainsFunc(names, segmentName.MatchString); found || errors.Is(err, io.EOF) {
			return found, nil
		}
		if err != nil {
			return false, err
		}
	}
}

// checkMember checks that a node of a cluster can use a data directory.
func checkMember(dir string, self core.NodeID, h dirContents) error {
	switch node := h.member.Peer.Node(); {
	case node == self:
		return nil
	case node != 0:
		return fmt.Errorf("%w: %s has the log of node %d of cluster %016x, not of node %d: give each node its own directory",
			ErrDataDir, dir, node, h.member.Cluster, self)
	case h.entries:
		return fmt.Errorf("%w: %s has a log that was never in a cluster, or has lost its state file. To found a cluster with this log, "+
			"start a single server with it, and add the other nodes (zue-client cluster add). To join an existing cluster, start with an empty directory", ErrDataDir, dir)
	}
	return nil
}

// renameDamaged renames a damaged data directory, and returns its new name.
func renameDamaged(dir string, now time.Time) (to string, err error) {
	dir = filepath.Clean(dir)
	to = OldName(dir, "damaged", now)
	if err := os.Rename(dir, to); err != nil {
		return "", fmt.Errorf("rename the damaged data directory: %w; move its files to another directory, and start the node again", err)
	}
	if err := (vfs.OS{}).SyncDir(filepath.Dir(dir)); err != nil {
		return "", fmt.Errorf("rename the damaged data directory: %w", err)
	}
	return to, nil
}
