//go:build upgrade

package upgrade

import (
	"bytes"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

// Each fault in this file begins in a healthy cluster, and removes its cause before it returns. It lasts for a number
// of appends instead of a time, so that it includes the failover if its victim is the leader.

// inject logs and causes a fault, and then waits until all kinds of work have made progress.
func (w *workload) inject(name string, victim *node, fault func(*node)) {
	w.t.Helper()
	role := "follower"
	if w.awaitHealthy() == victim {
		role = "leader"
	}
	w.t.Logf("%s %s: node %d, %s, %s version", time.Now().Format(time.TimeOnly), name, victim.ID, role,
		victim.version.name)
	fault(victim)
	w.awaitProgress()
}

func (w *workload) kill(n *node) {
	n.Kill()
	w.awaitAppends()
	n.Start()
}

// killOthers leaves a node without a majority.
func (w *workload) killOthers(n *node) {
	for _, other := range w.others(n) {
		other.Kill()
	}
	w.awaitStatus(n, "the loss of the leader", func(s api.Status) bool { return s.Cluster.Leader == 0 })
	for _, other := range w.others(n) {
		other.Start()
	}
}

func (w *workload) restart(n *node) { w.restartGracefully(n, n.version) }

func (w *workload) wipe(n *node) {
	n.Kill()
	n.Wipe()
	n.Start()
}

func (w *workload) pause(n *node) {
	n.Signal(syscall.SIGSTOP)
	w.awaitAppends()
	n.Signal(syscall.SIGCONT)
}

// partition keeps the other nodes from reaching a node. Clients still reach it.
func (w *workload) partition(n *node) {
	w.network.CutIncoming(n.ID)
	w.awaitStatus(n, "the loss of the leader", func(s api.Status) bool { return s.Cluster.Leader == 0 })
	w.awaitAppends()
	w.network.Heal()
}

// transfer moves the leadership to a node or, if it leads, away from it.
func (w *workload) transfer(n *node) {
	if w.awaitHealthy() == n {
		n = w.others(n)[0]
	}
	w.makeLeader(n)
}

// damage flips a bit in a node's copy of an acknowledged record, and waits until the node has found and repaired it.
func (w *workload) damage(n *node) {
	records, _, err := readTopic(w.t.Context(), w.topics[plainTopic])
	require.NoError(w.t, err)
	value := []byte(records[0].value) // the oldest, because damage in the newest looks like an interrupted write
	n.Kill()
	paths, err := filepath.Glob(filepath.Join(n.Dir, "*.log"))
	require.NoError(w.t, err)
	damaged := 0
	for _, path := range paths { // a segment that was being rewritten exists twice
		segment, err := os.ReadFile(path)
		require.NoError(w.t, err)
		if at := bytes.Index(segment, value); at >= 0 {
			segment[at] ^= 0x10
			require.NoError(w.t, os.WriteFile(path, segment, 0o600))
			damaged++
		}
	}
	require.NotZero(w.t, damaged, "no segment has %q", value)
	n.Start()
	w.awaitStatus(n, "the repair", func(s api.Status) bool { return s.Cluster.Repaired > 0 && s.Cluster.Damaged == 0 })
}
