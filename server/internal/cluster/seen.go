package cluster

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/vfs"
)

// Files in the data directory, which docs/internals/bootstrap.md describes.
const (
	// PeersFile records which cluster and which peers the node has known, as the JSON of a [Seen].
	PeersFile = "peers-seen"
	// SupersededFile, unless it is empty, records why the node must not serve its log, as the JSON of a [Refusal].
	SupersededFile = "superseded"
	// PartSuffix is appended to the name of PeersFile or SupersededFile while the file is being written.
	PartSuffix = ".part"
)

// Seen records, outside the log, since when a node has been in its cluster and known each peer. If two clusters claim
// the same address, for example after a node has restarted with an empty disk, these times show which was first. Times
// are Unix milliseconds.
type Seen struct {
	// Cluster is the id of the node's cluster, or 0 while it is in none. All other fields are reset when it changes.
	Cluster uint64 `json:"cluster"`
	// Since is when the data directory became part of the cluster.
	Since uint64 `json:"since"`
	// Peers has the other nodes to which this one has been connected.
	Peers map[uint16]SeenPeer `json:"peers,omitempty"`
	// Separate says that an operator wants this cluster, although an earlier one has used its address.
	Separate bool `json:"separate,omitempty"`
	// IgnoredPromotion is the id of a cluster that has replaced this one by mistake, according to an operator.
	IgnoredPromotion uint64 `json:"ignored_promotion,omitempty"`
	// UsedBucket is the location of a bucket in which the node has found an earlier cluster.
	UsedBucket string `json:"used_bucket,omitempty"`
}

// SeenPeer is the address of another node, and the time of the first connection to it.
type SeenPeer struct {
	Address string `json:"address"`
	Since   uint64 `json:"since"`
}

// ReadSeen returns the contents of PeersFile. A missing or damaged file counts as empty, because the next connections
// rebuild it.
func ReadSeen(dir string) (s Seen) {
	text, err := os.ReadFile(filepath.Join(dir, PeersFile))
	if err != nil || json.Unmarshal(text, &s) != nil {
		return Seen{}
	}
	return s
}

// Save replaces PeersFile. The caller must hold the lock of the data directory.
func (s Seen) Save(dir string) error { return saveJSON(dir, PeersFile, s) }

// saveJSON replaces a file atomically and durably.
func saveJSON(dir, name string, value any) error {
	path := filepath.Join(dir, name)
	f, err := os.Create(path + PartSuffix)
	if err != nil {
		return fmt.Errorf("save %s: %w", name, err)
	}
	if err := errors.Join(json.NewEncoder(f).Encode(value), f.Sync(), f.Close()); err != nil {
		return fmt.Errorf("save %s: %w", name, errors.Join(err, os.Remove(f.Name())))
	}
	if err := os.Rename(f.Name(), path); err != nil {
		return fmt.Errorf("save %s: %w", name, err)
	}
	return vfs.OS{}.SyncDir(dir)
}

// witness holds what nodes compare in their handshakes to detect a node whose data directory was emptied or rolled
// back to an old copy.
type witness struct {
	saving  sync.Mutex // orders the changes of seen. Unlike mu, it is held while the disk works
	unsaved bool       // the last attempt to save seen has failed; guarded by saving

	mu              sync.Mutex
	seen            Seen   // since when the node has known its cluster and each peer; its map is never changed in place
	memberListIndex uint64 // the Raft log index of the newest membership list that the node knows

	// If the node's log conflicts with its cluster's history, the error is sent to superseded, and the node stops.
	refuseOnce sync.Once
	superseded chan error // buffered; receives at most one error
}

// setListIndex notes, in memory, the Raft log index of the newest member list that this node knows. The node sends the
// index in its handshakes, as evidence from which a peer can tell that its own data directory was rolled back.
func (w *witness) setListIndex(index uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.memberListIndex = index
}

// load returns the node's record of its cluster and peers, and the log index of its member list.
func (w *witness) load() (seen Seen, memberListIndex uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.seen, w.memberListIndex
}

// changeSeen updates the node's record of its cluster and peers. It writes the result to PeersFile if change returns
// true, or if the previous write failed.
func (c *Cluster) changeSeen(change func(*Seen) bool) {
	w := &c.witness
	w.saving.Lock()
	defer w.saving.Unlock()
	seen, _ := w.load()
	if changed := change(&seen); !changed && !w.unsaved {
		return
	}
	w.mu.Lock()
	w.seen = seen
	w.mu.Unlock()
	err := seen.Save(c.opts.Dir)
	if err != nil && !w.unsaved {
		c.opts.Logger.Warn("cannot save which nodes this node has seen; it keeps trying", "err", err)
	}
	w.unsaved = err != nil
}

// rememberPeers records on disk since when this node has been in its cluster, and since when it has known each peer
// at its current address. Handshakes use these times to detect a node that has lost its data directory.
func (c *Cluster) rememberPeers(st *core.Status) {
	if st.Role == core.RoleWaiting || st.Cluster == 0 {
		return
	}
	c.witness.setListIndex(st.ListIndex)
	now := uint64(time.Now().UnixMilli())
	c.changeSeen(func(seen *Seen) bool {
		before := *seen
		if seen.Cluster != st.Cluster {
			*seen = Seen{Cluster: st.Cluster, Since: now}
		}
		peers := map[uint16]SeenPeer{}
		for _, link := range c.peers.Links() {
			peer := seen.Peers[link.Node]
			if link.Urgent.Connected && peer.Address != link.Address {
				peer = SeenPeer{Address: link.Address, Since: now}
			}
			everConnected := peer.Since != 0
			// A removed node forgets all peers. Its member list no longer changes, so the addresses may belong to other
			// servers by now.
			if everConnected && st.Role != core.RoleRemoved && c.isListed(core.NodeID(link.Node)) {
				peers[link.Node] = peer
			}
		}
		seen.Peers = peers
		return before.Cluster != seen.Cluster || !maps.Equal(before.Peers, peers)
	})
}

// RememberUsedBucket records on disk that the backup bucket at location holds the data of an earlier cluster. The
// record is cleared when the node's cluster id changes.
func (c *Cluster) RememberUsedBucket(location string) {
	c.changeSeen(func(seen *Seen) bool {
		seen.UsedBucket = location
		return true
	})
}
