package server

import (
	"cmp"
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
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/vfs"
)

// ErrDataDir is wrapped by the error of a server whose data directory belongs to another server:
//   - the directory has the log of another node;
//   - a node of a cluster was started with a log that only the storage library has used.
//
// The directory is not changed.
var ErrDataDir = errors.New("data directory belongs to another server")

// dirContents describes what a data directory contains.
type dirContents struct {
	hasEntries   bool // the log has entries, or had some
	stateLost    bool // there are segments, but no state file
	stateDamaged bool // neither copy of the state is intact
	// identity is the cluster and node to which the directory belongs, according to its state file.
	identity core.Identity
}

// isOnlyCopy reports whether no other node can have a copy of the directory's log.
func (c dirContents) isOnlyCopy() bool {
	hasNoNodeID := c.identity.Peer == 0
	writtenOutsideCluster := c.hasEntries && !c.identity.Member
	return hasNoNodeID || c.identity.Alone || writtenOutsideCluster
}

// Address returns the host:port that the node of a data directory has in its cluster. It is empty if the directory is
// new, belongs to a single server, or cannot be read; then [StartMember] reports the error. Like StartMember, Address
// first finishes an interrupted replacement of the log.
func Address(dir string) string {
	if _, err := rebuild.Resume(vfs.OS{}, dir); err != nil {
		return ""
	}
	contents, err := inspectDir(dir)
	if err != nil {
		return ""
	}
	return contents.address()
}

// address returns the host:port that the node has in its cluster, or "" for a single server.
func (c dirContents) address() string {
	for _, n := range c.identity.Nodes {
		if n.ID == c.identity.Peer.Node() && len(c.identity.Nodes) > 1 {
			return n.Address
		}
	}
	return ""
}

// inspectDir reports what a data directory contains, without changing it. A directory that does not exist counts as
// empty.
func inspectDir(dir string) (dirContents, error) {
	var contents dirContents
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return contents, nil
	}
	state, err := inspect.ReadState(vfs.OS{}, dir)
	// The log has had entries if it begins after index 0, or has a segment. After an interrupted reset of the log,
	// the remaining segments are obsolete and do not count.
	contents.hasEntries = state.Origin.Index > 0
	if err == nil && !contents.hasEntries && !state.Reset {
		contents.hasEntries, err = hasSegment(dir)
	}
	if err != nil {
		return contents, fmt.Errorf("inspect the data directory: %w", err)
	}
	contents.stateLost = contents.hasEntries && state.Missing
	// The state file stores its contents twice, and one intact copy is enough.
	contents.stateDamaged = state.Copies[0] != nil && state.Copies[1] != nil
	if contents.stateDamaged {
		err = fmt.Errorf("%s: %w", state.Path, state.Copies[0])
	} else {
		contents.identity, err = core.ReadIdentity(state.Data)
		err = cmp.Or(rebuild.CheckReleased(&state), err)
	}
	if err != nil {
		return contents, fmt.Errorf("inspect the data directory %s: %w", dir, err)
	}
	return contents, nil
}

// segmentName matches the file name of a log segment, such as 00000000000000000001.log.
var segmentName = regexp.MustCompile(`^\d{20}\.log$`)

// hasSegment reports whether dir contains a segment file. It stops at the first one, because there may be 200,000.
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

// checkMember returns an error that wraps ErrDataDir unless the data directory is empty, or already belongs to the
// node with the id selfID.
func checkMember(dir string, selfID core.NodeID, contents dirContents) error {
	switch node := contents.identity.Peer.Node(); {
	case node == selfID:
		return nil
	case node != 0:
		return fmt.Errorf(
			"%w: %s has the log of node %d of cluster %016x, not of node %d: give each node its own directory",
			ErrDataDir, dir, node, contents.identity.Cluster, selfID)
	case contents.hasEntries:
		return fmt.Errorf("%w: %s has a log that was never in a cluster. To bootstrap a cluster with this log, "+
			"start a single server with it, and add the other nodes (zue-client cluster add). "+
			"To join an existing cluster, start with an empty directory", ErrDataDir, dir)
	}
	return nil
}

// replaceDamaged moves the damaged log in dir to a subdirectory, whose path it returns, and puts an empty log in its
// place. If id is a member of a cluster, the node will rejoin that cluster with the empty log.
func replaceDamaged(dir string, id core.Identity) (old string, err error) {
	old = rebuild.OldPath(vfs.OS{}, dir, "damaged", time.Now())
	if err := swapForEmpty(dir, old, id); err != nil {
		return "", fmt.Errorf("move the damaged log to %s: %w; correct that, and start the node again", old, err)
	}
	return old, nil
}

// swapForEmpty moves the log in dir, which belongs to the node id, to oldDir, and puts an empty log in its place.
func swapForEmpty(dir, oldDir string, id core.Identity) error {
	empty := func(stagingDir string) error { return createEmptyLog(dir, stagingDir, id) }
	return rebuild.Swap(vfs.OS{}, dir, oldDir, empty)
}

// createEmptyLog creates an empty log in stagingDir, as a replacement for the log in dir. If id says that the node is a
// member of a cluster, the new log is set up to rejoin that cluster.
func createEmptyLog(dir, stagingDir string, id core.Identity) error {
	log, err := storage.Open(stagingDir, storage.Options{ManualCommit: true})
	if err != nil {
		return err
	}
	if id.Member {
		// The node takes a new random Raft identity, because it no longer has the entries that it has acknowledged.
		err = log.SetState(storage.State{Data: id.Rejoin(newRand()), Replicated: true})
	}
	if err = errors.Join(err, log.Close()); err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(dir, AuthRequiredFile)); err != nil {
		return nil
	}
	// The old log required clients to authenticate. The new one must do so too, although it contains no users yet.
	return rebuild.CreateMarker(vfs.OS{}, filepath.Join(stagingDir, AuthRequiredFile))
}
