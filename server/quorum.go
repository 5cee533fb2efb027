package server

import (
	"slices"
	"time"

	"github.com/zue-log/zue/internal/health"
)

const (
	// leaderlessElections is the number of election timeouts without a leader after which the quorum counts as lost.
	leaderlessElections = 10
	// quorumPollInterval is the time between two polls of a member that waits to stop.
	quorumPollInterval = 500 * time.Millisecond

	waitsToStopWarning = "the quorum needs this node, so it delays its shutdown until another node is back in sync; " +
		"a second signal ends it at once"
)

// AwaitDispensable blocks for as long as stopping the member would cost the cluster its quorum. The member keeps
// serving meanwhile. It also returns if there is no leader anyway, if the member ends, or if another voter waits too,
// which means that the whole cluster is being shut down.
func (m *Member) AwaitDispensable() {
	patience := leaderlessElections * m.opts.Conf.ElectionTimeout
	for leaderSeenAt := time.Now(); time.Since(leaderSeenAt) < patience; {
		own := m.Status()
		self := own.Cluster
		statusIsComplete := own.Role != "stopped" // a busy node reports no voters
		if statusIsComplete && (len(self.Voters) == 1 || !slices.Contains(self.Voters, self.Node)) {
			return
		}
		c := m.instance().admin.Monitor.PollVoters(&own)
		if self.Leader != 0 {
			leaderSeenAt = time.Now()
		}
		if c.Leader != nil {
			waitsToo := func(n health.Node) bool { return n.ID != self.Node && n.Err == nil && n.Status.WaitsToStop }
			if !c.QuorumNeeds(self.Node) || slices.ContainsFunc(c.Nodes, waitsToo) {
				return
			}
			if !m.waitsToStop.Swap(true) {
				m.logger.Warn(waitsToStopWarning, "node", self.Node)
			}
		}
		select {
		case <-m.done:
			return
		case <-time.After(quorumPollInterval):
		}
	}
}
