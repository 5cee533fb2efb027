package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

func (a *app) canStopCommand() *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "can-stop <host> <port> <id>",
		Short: "Say whether a node can be stopped without stopping the cluster",
		Long: `can-stop says whether the other nodes can go on if you stop node <id>. The exit code is 0 for yes and
1 for no.`,
		Example: `  zue-client cluster can-stop 127.0.0.1 9000 2
  until zue-client cluster can-stop 127.0.0.1 9000 2; do sleep 1; done`,
	}, 1, a.canStop)
}

func (a *app) canStop(ctx context.Context, s server, node uint16) error {
	sv, _, err := a.survey(ctx, s)
	if err != nil {
		return err
	}
	reasons, answer := sv.obstacles(node), "no"
	can := len(reasons) == 0
	if can {
		reasons, answer = []string{sv.remaining(node)}, "yes"
	}
	for i := range reasons {
		reasons[i] = printable(reasons[i])
	}
	err = a.print(fmt.Sprintf("%s: %s\n", answer, strings.Join(reasons, "; ")), struct {
		Node    uint16   `json:"node"`
		CanStop bool     `json:"can_stop"`
		Reasons []string `json:"reasons"`
	}{node, can, reasons})
	if err == nil && !can {
		return errReported
	}
	return err
}

// obstacles returns the reasons why a node must not be stopped, or nil if it may.
func (sv *survey) obstacles(node uint16) (reasons []string) {
	no := func(format string, args ...any) { reasons = append(reasons, fmt.Sprintf(format, args...)) }
	if sv.view(node) == nil {
		no("node %d is not in this cluster", node)
		return reasons
	}
	for _, n := range sv.nodes {
		if n.node == node {
			continue
		}
		switch {
		case sv.leader != nil && !slices.Contains(sv.leader.Cluster.Voters, n.node):
			// The cluster does not need it. A fourth node remains a learner until there is a fifth.
		case n.err != nil:
			no("%s", noAnswer(&n))
		case n.status.Failed != "":
			no("%s", failed(&n))
		case n.status.Role == roleWaiting || n.status.Role == roleJoining:
			no("node %d is still %s", n.node, n.status.Role)
		case n.status.Cluster.Changing:
			// It still votes with the old membership.
			no("node %d has not completed a change of the membership", n.node)
		}
	}
	if sv.leader == nil {
		no("no node leads")
		return reasons
	}
	c := sv.leader.Cluster
	for _, n := range sv.nodes {
		if n.node == node || n.err != nil || !sv.member(n.node) {
			continue
		}
		if other := n.status.Cluster; other.ID != c.ID {
			no("node %d belongs to another cluster, %s: check its data directory", n.node, other.ID)
		} else if n.status.Role != roleRemoved && !sameNodes(other.Voters, c.Voters) {
			no("node %d does not know the latest membership (its voters are %v, the leader's %v)", n.node, other.Voters, c.Voters)
		} else if other.Leader != c.Node && slices.Contains(c.Voters, n.node) {
			// After a quick restart, the leader counts a node as in sync because of the reports of its old process.
			no("node %d has not heard from the leader", n.node)
		}
	}
	left := 0
	for _, v := range c.Voters {
		r := sv.replica(v)
		switch {
		case v == node:
		case v == c.Node || r != nil && r.InSync:
			left++
		case r == nil:
			no("the leader has not heard from node %d", v)
		case r.Lag == nil:
			no("node %d is not in sync: its lag is unknown", v)
		default:
			no("node %d is not in sync: lag %d records, last contact %d ms ago", v, *r.Lag, r.LastContactMillis)
		}
	}
	if need := sv.needed(); left < need {
		no("without node %d, %d of %d voters would be in sync, and appends need %d", node, left, len(c.Voters), need)
	}
	return reasons
}

// member reports whether a node is in the leader's membership.
func (sv *survey) member(node uint16) bool {
	c := sv.leader.Cluster
	return slices.Contains(c.Voters, node) || slices.Contains(c.Learners, node)
}

// needed returns how many voters must be in sync for appends: the quorum, and at least a majority.
func (sv *survey) needed() int {
	return max(sv.leader.Cluster.Quorum, len(sv.leader.Cluster.Voters)/2+1)
}

func sameNodes(a, b []uint16) bool {
	a, b = slices.Sorted(slices.Values(a)), slices.Sorted(slices.Values(b))
	return slices.Equal(a, b)
}

// remaining says how many voters are in sync without a node that may be stopped.
func (sv *survey) remaining(node uint16) string {
	c := sv.leader.Cluster
	if !slices.Contains(c.Voters, node) {
		return fmt.Sprintf("node %d is not a voter; %d of %d voters are in sync, and appends need %d", node, sv.inSync(), len(c.Voters), sv.needed())
	}
	left := len(c.Voters) - 1 // all others are in sync
	text := fmt.Sprintf("without node %d, %d of %d voters are in sync, and appends need %d", node, left, len(c.Voters), sv.needed())
	if c.Node == node {
		text += "; it leads, and hands over to another node when you stop it"
	}
	return text
}
