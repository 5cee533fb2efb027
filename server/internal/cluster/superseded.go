package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
)

// ErrSuperseded is wrapped by the error of a node that must stop because its log conflicts with the history of its
// cluster, for example after its disk was replaced or rolled back.
var ErrSuperseded = errors.New("this server must not serve its log")

// Refusal records why a node must not serve its log: another member has shown that the log is not the cluster's current
// one. It is saved in the data directory, so that it survives a restart.
type Refusal struct {
	// Cluster is the id of the cluster that knows this server's address, and Node the server's node number in it.
	Cluster uint64      `json:"cluster"`
	Node    core.NodeID `json:"node"`
	// Witness is the member that has said so, and WitnessAddress the address that it has announced.
	Witness        core.NodeID `json:"witness"`
	WitnessAddress string      `json:"witness_address"`
	// RolledBack says that the log is an old copy from that cluster. Otherwise it belongs to a new cluster.
	RolledBack bool `json:"rolled_back"`
	// DivergedAt is set for a third cause: Witness has become the leader without entries that this log has committed.
	// It is the global offset at which this node noticed the difference.
	DivergedAt *uint64 `json:"diverged_at,omitempty"`
	// Promotion is set for a fourth cause: a promoted standby has replaced the cluster of this log. There is no
	// Witness.
	Promotion *catalog.Promotion `json:"promotion,omitempty"`
}

// explain returns an error that tells the operator why the node has stopped, and how to recover the data directory dir.
func (r *Refusal) explain(dir string) error {
	if r.Promotion != nil {
		return explainPromotion(r.Promotion, dir)
	}
	if r.DivergedAt != nil {
		return fmt.Errorf("%w: the log may have the only copy of acknowledged records, "+
			"from global offset %d or earlier, so do not delete it. "+
			"Node %d leads the cluster without them, probably because a node's disk was rolled back. "+
			"To read the records, run \"zue-server restore %s <new_data_dir>\", and start a separate server there. "+
			"To return this node to the cluster, run \"zue-server rejoin %s\", "+
			"which keeps the present log in a subdirectory, and start the server again",
			ErrSuperseded, *r.DivergedAt, r.Witness, dir, dir)
	}
	cause := "this server has started a new cluster in an empty directory"
	alternative := fmt.Sprintf("If the new cluster is intended, run \"zue-server stay-separate %s\"", dir)
	if r.RolledBack {
		cause = "its data directory is a copy from before that cluster grew"
		alternative = fmt.Sprintf(
			"To make a separate cluster from the copy, run \"zue-server restore %s <new_data_dir>\"", dir)
	}
	return fmt.Errorf("%w: node %d at %q knows this address as node %d of cluster %016x, but %s. "+
		"If the right volume is not mounted, mount it. "+
		"Otherwise run \"zue-server rejoin %s\", which keeps the present log in a subdirectory, "+
		"and start the server again. %s",
		ErrSuperseded, r.Witness, r.WitnessAddress, r.Node, r.Cluster, cause, dir, alternative)
}

// ReadRefusal returns the saved reason why the log in a data directory must not be served, or nil if there is none.
func ReadRefusal(dir string) (*Refusal, error) {
	path := filepath.Join(dir, SupersededFile)
	text, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) || err == nil && len(text) == 0 {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("look for a saved refusal: %w", err)
	}
	var r Refusal
	if json.Unmarshal(text, &r) != nil || r.Cluster == 0 || r.Node == 0 {
		return nil, fmt.Errorf(
			"%w, and the reason in %s is damaged: move the files in %s away, and start the server with --join",
			ErrSuperseded, path, dir)
	}
	return &r, nil
}

// CheckSuperseded returns an error that wraps [ErrSuperseded] if an earlier run has found that the log in dir conflicts
// with its cluster's history.
func CheckSuperseded(dir string) error {
	r, err := ReadRefusal(dir)
	if r == nil {
		return err
	}
	return r.explain(dir)
}

// Superseded returns a channel that receives an error if this node's log turns out to conflict with the history of its
// cluster, for example after the disk was replaced. The node must then stop serving at once.
func (c *Cluster) Superseded() <-chan error { return c.witness.superseded }

// fillHello adds to an outgoing handshake the log index of this node's member list, and since when this node has known
// the peer at address. The peer uses both to detect that it has lost its log. It implements
// transport.Options.FillHello.
func (c *Cluster) fillHello(hello *wire.PeerHello, address string) {
	seen, listIndex := c.witness.load()
	hello.ListIndex = listIndex
	// The saved time of the first connection applies only to the same cluster and the same address.
	if peer := seen.Peers[hello.To]; seen.Cluster == hello.Cluster && peer.Address == address {
		hello.KnownSince = peer.Since
	}
}

// checkHello checks whether another node's handshake shows that this node's data directory was emptied or rolled back.
// If so, it rejects the connection, and stops this server if the other node has known it as a member. It implements
// transport.Options.CheckHello.
func (c *Cluster) checkHello(hello wire.PeerHello) error {
	seen, memberListIndex := c.witness.load()
	// Accept the usual handshakes without asking the Raft node, which may be busy.
	peerHasNoCluster := hello.Cluster == 0
	peerHasNoNews := hello.Cluster == seen.Cluster && hello.ListIndex <= memberListIndex
	if peerHasNoCluster || peerHasNoNews || c.opts.Trust() != nil { // admit refuses an untrusted peer later
		return nil
	}
	if notice := c.noticeOfPromotion(hello); notice != nil {
		return notice
	}
	ctx, cancel := context.WithTimeout(c.ctx, nodeTimeout)
	defer cancel()
	verdict, ownCluster, err := c.node.Judge(ctx, core.Testimony{Cluster: hello.Cluster, ListIndex: hello.ListIndex})
	if err != nil || verdict == core.VerdictUndecided {
		return fmt.Errorf("node %d is starting, stopping or busy", c.opts.Self)
	}
	// The other node has known a member of its cluster at this server's address.
	wasMember := hello.KnownSince != 0 && hello.To != 0 && hello.To <= core.MaxNodeID
	// This node runs alone on a copy of the log from before the cluster grew.
	rolledBack := verdict == core.VerdictRolledBack
	// This node has formed a second cluster, only because its directory was empty.
	emptied := verdict == core.VerdictBootstrapped && !seen.keepsAddress(ownCluster, hello.KnownSince)
	switch {
	case rolledBack && !wasMember:
		return fmt.Errorf("node %d runs alone with a copy of this cluster's log: check the addresses of the nodes",
			c.opts.Self)
	case wasMember && (rolledBack || emptied):
		c.refuse(&Refusal{
			Cluster:        hello.Cluster,
			Node:           core.NodeID(hello.To),
			Witness:        core.NodeID(hello.From),
			WitnessAddress: hello.Address,
			RolledBack:     rolledBack,
		})
		return fmt.Errorf("node %d has lost this cluster's log, and stops: run \"zue-server rejoin\" on its machine",
			hello.To)
	}
	return nil
}

// keepsAddress decides between two clusters that both have a member at this server's address. It reports whether the
// server's own cluster wins: because it had the address first, or because an operator has run "stay-separate".
func (s Seen) keepsAddress(ownCluster, otherClusterSinceMillis uint64) bool {
	if s.Cluster != ownCluster {
		return false // the server's cluster is so new that it is not recorded yet
	}
	return s.Separate || s.Since < otherClusterSinceMillis
}

// RefuseDiverged records on disk that this node's log has diverged from the leader's, so that it is not served after a
// restart either. It returns an error with instructions for the operator.
func (c *Cluster) RefuseDiverged(cause *core.DivergedError) error {
	c.refuse(&Refusal{
		Cluster:    cause.Cluster,
		Node:       c.opts.Self,
		Witness:    cause.Leader.Node(),
		DivergedAt: &cause.Offset,
	})
	// refuse has put the error into this buffered channel.
	return <-c.witness.superseded
}

// refuse saves the reason why this node must not serve its log, and tells the server to stop even if saving fails. Only
// the first call has an effect.
func (c *Cluster) refuse(r *Refusal) {
	c.witness.refuseOnce.Do(func() {
		err := saveJSON(c.opts.Dir, SupersededFile, r)
		c.witness.superseded <- errors.Join(r.explain(c.opts.Dir), err)
	})
}
