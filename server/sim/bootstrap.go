package sim

import (
	"math/rand/v2"
	"time"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// This file simulates an operator's mistake: a node that has lost its disk is first started as a single server, with an
// empty disk or with a snapshot from the time when it was the only node. When nodes connect, each sends a testimony
// (core.Testimony) that says which cluster it is in. The file checks these guarantees of docs/internals/bootstrap.md:
//
//   - The testimony of any member makes the mistaken server stop.
//   - The testimony of a member never makes another real member stop.
//
// The mistaken server gets no clients, because its records are not those of the cluster.

// soloSnapshot is a copy of a node's disk from the time when it was the only node of its cluster.
type soloSnapshot struct {
	disk    *vfs.Mem
	cluster uint64
}

// snapshotIfSolo saves a copy of the node's disk if the node is a healthy single server. The copy later serves to
// simulate a restart from an outdated snapshot.
func (n *node) snapshotIfSolo() {
	if s := n.core.Status(); n.core.Solo() && s.Role == core.RoleLeader && !n.corrupted && !n.diskFailed {
		n.soloSnapshot = &soloSnapshot{disk: n.copySyncedData(), cluster: s.Cluster}
	}
}

// testimonies returns what each other running member announces when it connects to n: its cluster id and the version of
// its list of nodes.
func (n *node) testimonies() (testimonies []core.Testimony) {
	for _, other := range n.running() {
		if s := other.core.Status(); other != n && s.Role != core.RoleWaiting {
			testimonies = append(testimonies, core.Testimony{Cluster: s.Cluster, ListIndex: s.ListIndex})
		}
	}
	return testimonies
}

// checkHandshakes checks that n, a legitimate member, does not conclude from another member's handshake that its own
// disk was emptied or rolled back, which would make it stop.
func (n *node) checkHandshakes() {
	// Only a sole voter is at risk of this mistake, so in larger clusters skip most checks to save time.
	if n.core.BasicStatus().Voters > 1 && !n.random("testimonies").faultOneIn(20) {
		return
	}
	for _, testimony := range n.testimonies() {
		if v := n.core.Judge(testimony); v == core.VerdictBootstrapped || v == core.VerdictRolledBack {
			n.failRun("node %d has the cluster's log, but stops after the testimony %+v", n.id, testimony)
		}
	}
}

// startByMistake simulates an operator who starts the node as a single server, first on an empty disk and then on an
// old snapshot, if there is one. The server must decide to stop when a member of the real cluster connects.
func (n *node) startByMistake() {
	// A testimony is what a member says about its cluster in the connection handshake.
	testimonies := n.testimonies()
	n.runSingleServer(vfs.NewMem(), func(server singleServer) {
		for _, testimony := range testimonies {
			if server.core.Judge(testimony) != core.VerdictBootstrapped {
				n.failRun("node %d keeps serving a new cluster after the testimony %+v", n.id, testimony)
			}
		}
	})
	snapshot := n.soloSnapshot
	if snapshot == nil {
		return
	}
	n.soloSnapshot = nil
	n.runSingleServer(snapshot.disk, func(server singleServer) {
		for _, testimony := range testimonies {
			// A member can expose the rollback only if it knows that this cluster has added nodes since.
			knowsGrowth := testimony.Cluster == snapshot.cluster && testimony.ListIndex > 0
			if knowsGrowth && server.core.Judge(testimony) != core.VerdictRolledBack {
				n.failRun("node %d keeps serving an old snapshot after the testimony %+v", n.id, testimony)
			}
		}
	})
}

// runSingleServer starts a single server on a disk without faults, and calls check when it leads.
func (n *node) runSingleServer(disk *vfs.Mem, check func(singleServer)) {
	must := func(err error) {
		if err != nil {
			n.failRun("node %d as a single server: %v", n.id, err)
		}
	}
	log, err := openLog(disk, dir)
	must(err)
	server := singleServer{log: log}
	server.core, err = n.newBareCore(log)
	must(err)
	server.finishWrites()
	must(server.core.Err())
	check(server)
	must(log.Close())
}

// openLog opens a log whose background jobs never run.
func openLog(disk *vfs.Mem, logDir string) (*storage.Log, error) {
	return storage.Open(logDir, storage.Options{
		FS:            disk,
		Executor:      executor.NewManual(time.Unix(1, 0)),
		ManualCommit:  true,
		SegmentBytes:  storage.MinSegmentBytes,
		IndexInterval: 256,
	})
}

// newBareCore returns a core with the node's id that is not part of the simulated cluster.
func (n *node) newBareCore(log *storage.Log) (*core.Core, error) {
	return core.New(core.Config{
		Self:          n.id,
		Nodes:         []core.Node{{ID: n.id}},
		Preferred:     n.id,
		ElectionTicks: electionTicks,
		ReportTicks:   reportTicks,
		TimeoutTicks:  timeoutTicks,
		Log:           log,
		Rand:          rand.New(rand.NewPCG(n.random("mistaken starts").Uint64(), 2)),
		Now:           func() (unix, uptime time.Duration) { return epoch + n.now, n.now + 1 },
	})
}
