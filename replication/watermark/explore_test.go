package watermark

import (
	"flag"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// move is a step of one node. peer equals node in ownSteps.
type move struct {
	step
	node, peer int
}

func (m move) String() string {
	if m.peer == m.node {
		return fmt.Sprintf("node %d %s", m.node+1, m.name)
	}
	return fmt.Sprintf("node %d %s node %d", m.node+1, m.name, m.peer+1)
}

func allMoves() (moves []move) {
	for node := range len(cluster{}.nodes) {
		for peer := range len(cluster{}.nodes) {
			steps := peerSteps
			if peer == node {
				steps = ownSteps
			}
			for _, s := range steps {
				moves = append(moves, move{s, node, peer})
			}
		}
	}
	return moves
}

// history is a list of moves, the last one first.
type history struct {
	last   *move
	before *history
}

func (h *history) String() string {
	var lines []string
	for ; h != nil; h = h.before {
		lines = append(lines, h.last.String())
	}
	slices.Reverse(lines)
	return strings.Join(lines, "\n")
}

// exploration is the result of explore.
type exploration struct {
	states    int
	taken     map[string]bool // names of steps
	violation string          // with one of the shortest histories that lead to it; "" if there is none
}

// explore visits each state that can follow from start, breadth first, until check finds a violation. Like TLC, it
// remembers only a 64-bit hash of each state. The hash ignores the order of the nodes, because they all follow the same
// rules.
func explore(start cluster, check func(*cluster, *replica) string) exploration {
	type state struct {
		cluster
		history *history
	}
	result, moves := exploration{taken: map[string]bool{}}, allMoves()
	seed, seen := maphash.MakeSeed(), map[uint64]struct{}{}
	for queue := []*state{{cluster: start}}; len(queue) > 0; queue = queue[1:] {
		from := queue[0]
		queue[0] = nil
		result.states++
		var hashes [len(start.nodes)]uint64
		var sum uint64
		for i := range hashes {
			hashes[i] = maphash.Comparable(seed, from.nodes[i])
			sum += hashes[i]
		}
		next := from.cluster
		for i := range moves {
			m := &moves[i]
			r := &next.nodes[m.node]
			if r.down || next.nodes[m.peer].down || !m.do(&next, r, &next.nodes[m.peer]) {
				continue
			}
			r.forgetCounters()
			hash := sum - hashes[m.node] + maphash.Comparable(seed, *r) + maphash.Comparable(seed, next.shared)
			if _, known := seen[hash]; !known {
				seen[hash] = struct{}{}
				result.taken[m.name] = true
				found := &state{next, &history{m, from.history}}
				if problem := check(&next, r); problem != "" {
					result.violation = fmt.Sprintf("%s after:\n%s", problem, found.history)
					return result
				}
				queue = append(queue, found)
			}
			next.shared, *r = from.shared, from.nodes[m.node] // a step changes no other node
		}
	}
	return result
}

var fullModel = flag.Bool("model.full", false, "run TestModel with more nodes and faults, which takes over a minute")

// large marks a case that has up to millions of states. Without -model.full, its first node is down.
func large(c cluster) cluster {
	c.nodes[0].down = !*fullModel
	return c
}

// huge marks a case that has too many states for three nodes.
func huge(c cluster) cluster {
	c.nodes[0].down = true
	return c
}

// repairedWhileBehind returns a cluster whose third node has replaced its old segment while it was behind. One more
// repair and one more raise of the limit may follow. To explore the first repair too would take minutes.
func repairedWhileBehind(t *testing.T) cluster {
	c := huge(newCluster(deletedValue, faults{repairs: 2, absences: 2, partialCompactions: true}, deletion))
	moves := allMoves()
	for _, name := range []string{
		"node 2 compacts, but holds the topic",
		"node 2 saves its state",
		"node 2 raises the limit without the others",
		"node 2 applies an entry",
		"node 3 applies an entry",
		"node 3 finds damage in the old segment",
		"node 3 reads a segment of node 2",
		"node 3 checks the response", // and starts over
		"node 3 reads a segment of node 2",
		"node 3 checks the response", // and saves its state
		"node 3 checks the response",
		"node 3 replaces the segment",
	} {
		m := moves[slices.IndexFunc(moves, func(m move) bool { return m.String() == name })]
		require.True(t, m.do(&c, &c.nodes[m.node], &c.nodes[m.peer]), name)
	}
	require.EqualValues(t, old, c.nodes[2].node.replaced.lastIndex)
	return c
}

// TestModel tries every order of the steps, with a few faults of each kind.
func TestModel(t *testing.T) {
	few := 1
	if *fullModel {
		few = 2
	}
	compactedLater := newCluster(deletedValue, faults{repairs: 1, policyChanges: few, absences: few - 1}, deletion)
	compactedLater.topics[0].Compact = false
	for _, test := range []struct {
		name    string
		start   cluster
		reaches string // a step without which the case would prove little
	}{
		{"repair and crash", newCluster(deletedValue, faults{repairs: 1, crashes: 1, absences: 1}, deletion),
			"replaces the segment"},
		{"repair and two raises", huge(newCluster(deletedValue, faults{repairs: 1, absences: 2, partialCompactions: true}, deletion)), "replaces the segment"},
		{"second repair of a node that is behind", repairedWhileBehind(t), "replaces the segment"},
		{"repair while compaction is turned off", huge(newCluster(deletedValue, faults{repairs: 1, policyChanges: few, absences: 1}, deletion)), "replaces the segment"},
		{"repair while the topic becomes compacted", huge(compactedLater), "replaces the segment"},
		{"transfer and crash", newCluster(deletedValue, faults{crashes: 1, absences: 1}, old), "checks the response"},
		{"transfer and two raises", large(newCluster(deletedValue, faults{absences: 2, partialCompactions: true}, old)),
			"checks the response"},
		{"transfer while compaction is turned off", large(newCluster(deletedValue, faults{absences: 1, policyChanges: 1, crashes: 1}, old)), "checks the response"},
		{"transfer and repair", large(newCluster(deletedValue, faults{repairs: 1, absences: 1}, 0)),
			"replaces the segment"},
		{"aborted batch", newCluster(abortedBatch, faults{repairs: 1, crashes: 1, lostDisks: 1}, old),
			"forgets the aborted range"},
		{"aborted batch on an old disk", newCluster(abortedBatch, faults{repairs: 1, crashes: 1, absences: 1}, old),
			"forgets the aborted range"},
		{"tiered batch", newCluster(tieredBatch, faults{repairs: 1, crashes: 1, lostDisks: 1}, deletion),
			"drops the tiered batch"},
	} {
		t.Run(test.name, func(t *testing.T) {
			result := explore(test.start, (*cluster).violation)
			t.Logf("%d states", result.states)
			require.Empty(t, result.violation)
			require.Contains(t, result.taken, test.reaches)
			require.Equal(t, test.start.subject == deletedValue, result.taken["removes the tombstone"])
		})
	}
}

// A node that is behind or outdated cannot help with a repair. That must not happen to a member for which the leader
// has waited.
func TestModelMembersStayUseful(t *testing.T) {
	for s, f := range map[subject]faults{
		deletedValue: {crashes: 2, policyChanges: 1, partialCompactions: true}, abortedBatch: {crashes: 2, repairs: 1},
	} {
		result := explore(newCluster(s, f, deletion), func(c *cluster, r *replica) string {
			if r.node.BehindTombstoneLimit(c.view(r)) || r.node.HasForgottenAborts(c.view(r)) {
				return "the node cannot serve repairs"
			}
			return ""
		})
		require.Empty(t, result.violation)
	}
}
