package server

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/replication/core"
)

// monitor logs and counts when replicas get in sync or fall out of sync while its node leads.
type monitor struct {
	instance *instance
	inSync   map[core.PeerID]bool // empty unless the node leads
	cancel   context.CancelFunc
	missing  []core.NodeID // nodes that the first start of the cluster is waiting for
	task     sync.WaitGroup
}

// startMonitor starts a monitor, which reads the status of the node four times per election timeout.
func startMonitor(in *instance) *monitor {
	w := &monitor{instance: in, inSync: map[core.PeerID]bool{}}
	ctx, cancel := context.WithCancel(context.Background())
	w.cancel = cancel
	w.task.Go(func() {
		ticks := time.NewTicker(max(in.member.opts.Conf.ElectionTimeout/4, 10*time.Millisecond))
		defer ticks.Stop()
		for {
			select {
			case <-ticks.C:
			case <-ctx.Done():
				return
			}
			st, err := in.node.Status(ctx)
			if err != nil {
				return // the node has stopped
			}
			in.cluster.observe(&st)
			in.server.groups.observe(&st)
			in.server.limits.producers.RaiseTo(in.server.node.Catalog().EvictedProducers())
			w.update(&st)
			w.logMissing(&st)
			in.peers.links() // notes since when links are down
		}
	})
	return w
}

func (w *monitor) stop() {
	w.cancel()
	w.task.Wait()
}

// logMissing logs which nodes the first start of the cluster is waiting for, when they change.
func (w *monitor) logMissing(st *core.Status) {
	if slices.Equal(st.Missing, w.missing) {
		return
	}
	w.missing = st.Missing
	if m := w.instance.member; len(st.Missing) > 0 {
		m.logger.Info("the first start of the cluster is waiting for other nodes", "node", m.opts.Self, "missing", w.instance.cluster.nodeList(st.Missing))
	}
}

// update compares the replicas in sync with those of the last status.
func (w *monitor) update(st *core.Status) {
	if st.Role != core.RoleLeader {
		clear(w.inSync)
		return
	}
	m := w.instance.member
	gone := w.inSync
	w.inSync = map[core.PeerID]bool{}
	for i := range st.Replicas {
		r := &st.Replicas[i]
		if !r.InSync {
			continue
		}
		w.inSync[r.Peer] = true
		if gone[r.Peer] {
			delete(gone, r.Peer)
			continue
		}
		m.logger.Info("replica is in sync", "node", m.opts.Self, "replica", r.Peer.String(), "lag", r.Lag)
		m.inSyncChanges.Add(1)
	}
	for peer := range gone {
		m.logger.Warn("replica is no longer in sync", "node", m.opts.Self, "replica", peer.String(), "reason", w.reason(st, peer))
		m.inSyncChanges.Add(1)
	}
}

// reason returns why a replica is not in sync.
func (w *monitor) reason(st *core.Status, peer core.PeerID) string {
	o := &w.instance.member.opts
	for i := range st.Replicas {
		r := &st.Replicas[i]
		switch {
		case r.Peer != peer:
		case r.Known && r.Lag > o.Conf.MaxLag:
			return "its lag is greater than max_lag"
		default:
			return "last contact was " + (time.Duration(r.Silent) * tickOf(o.Conf.ElectionTimeout)).String() + " ago"
		}
	}
	return "it is no longer a member"
}
