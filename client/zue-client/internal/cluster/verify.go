package cluster

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sort"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) verifyCommand() *cobra.Command {
	var from, to uint64
	cmd := &cobra.Command{
		Use:   "verify",
		Short: "Compare the logs of all nodes",
		Long: `verify checks that all nodes have the same log. The exit code is 1 if the logs differ, or if a node does not
respond. A standby that is down or behind is skipped with a warning. --from and --to take global offsets, which number
the records of all topics in the order of their appends.

For the newest part of the log, verify only needs to compare hashes. Older segments that were cleaned, restored or
transferred from another node are compared by reading all their records from every node. To skip them, set --from.
Such records are always skipped if they precede the last record in tiered storage.`,
		Example: `  zue-client cluster verify
  zue-client cluster verify --from 5000 --to 6000`,
		Args: cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			if to <= from {
				return program.Usagef("--to %d: must be more than --from %d", to, from)
			}
			return a.verify(cmd.Context(), s, from, to)
		}),
	}
	cmd.Flags().Uint64Var(&from, "from", 0, "start at this global `offset` (default the first that a node has)")
	cmd.Flags().Uint64Var(&to, "to", math.MaxUint64,
		"stop before this global `offset` (default the end of the shortest log)")
	cmd.Flags().Lookup("to").DefValue = "0" // not shown in the help
	return cmd
}

// verification is the result of "cluster verify", which compares the nodes' logs in the range [From, To). All offsets
// here are global offsets, which count the records of all partitions.
type verification struct {
	Same        bool     `json:"same"`
	From        uint64   `json:"from"`
	To          uint64   `json:"to"`
	Nodes       []uint16 `json:"nodes"`
	NotCompared []uint16 `json:"not_compared"`
	// Removed counts the deleted or overwritten records that were not compared because some nodes have removed them.
	Removed uint64  `json:"removed,omitempty"`
	Offset  *uint64 `json:"offset,omitempty"` // an offset at which they differ
	// If the nodes differ, one of these says how.
	Positions []nodePosition `json:"positions,omitempty"`
	Records   []nodeRecord   `json:"records,omitempty"`

	// from this offset on, the logs are compared by their hashes; before it, record by record
	hashedFrom uint64
	clients    []*client.Client // one for each of Nodes
}

// nodePosition describes the Raft log entry that one node has at the point where the nodes' logs differ. ChainHash
// covers that entry and all earlier ones.
type nodePosition struct {
	Node      uint16 `json:"node"`
	Index     uint64 `json:"index"`
	Term      uint64 `json:"term"`
	First     uint64 `json:"first_offset"`
	Next      uint64 `json:"next_offset"`
	ChainHash string `json:"chain_hash"` // 16 hexadecimal digits, because some JSON readers round 64-bit numbers
}

// verify implements "cluster verify". The command exits with code 1 if the nodes' logs differ, or if a node other
// than a standby does not respond.
func (a *app) verify(ctx context.Context, s cli.Server, from, to uint64) error {
	poll, v, err := a.compare(ctx, s, from, to)
	// Retention and compaction may have removed entries since the nodes reported their offsets.
	for retries := 0; retries < 3 && cli.IsCode(err, wire.CodeInvalidOffset); retries++ {
		poll, v, err = a.compare(ctx, s, from, to)
	}
	if err != nil {
		return err
	}
	for _, n := range poll.Nodes {
		if n.Err != nil {
			a.Warn("node %d not compared: %v", n.ID, n.Err)
		} else if !hasLog(&n) {
			a.Warn("node %d not compared: it is %s", n.ID, n.Status.Role)
		} else if poll.isLaggingStandby(&n) {
			a.Warn("node %d not compared: it is a standby that has not caught up", n.ID)
		}
	}
	if err := a.Print(v.text(), v); err != nil {
		return err
	}
	isMissed := func(n health.Node) bool { return n.Err != nil && !poll.IsStandby(n.ID) }
	if !v.Same || slices.ContainsFunc(poll.Nodes, isMissed) {
		return program.ErrReported
	}
	return nil
}

// hasLog reports whether a node has responded to the status poll, and holds a replica of the cluster's log.
func hasLog(n *health.Node) bool {
	return n.Status != nil &&
		n.Status.Role != api.RoleWaiting &&
		n.Status.Role != api.RoleJoining &&
		n.Status.Role != api.RoleRemoved
}

// isLaggingStandby reports whether n, which has responded, is a standby that is copying the log or is not in sync. Its
// log may end days ago, and comparing it would leave all newer records of the voters unchecked.
func (poll *statusPoll) isLaggingStandby(n *health.Node) bool {
	own, r := n.Status.Standby, poll.Replica(n.ID)
	if n.Status.Role != api.RoleStandby || own == nil {
		return false
	}
	return !own.Complete || own.KeptLog != "" || r != nil && !r.InSync
}

// compare compares the logs of all reachable nodes at the offsets [from, to), which count the records of all
// partitions. It stops at the last record that all nodes have committed, and fails if fewer than two have the log.
//
// Nodes have hashes only for the newer part of the log, which begins at v.hashedFrom. The older part is compared record
// by record.
func (a *app) compare(ctx context.Context, s cli.Server, from, to uint64) (*statusPoll, *verification, error) {
	poll, _, err := a.pollCluster(ctx, s)
	if err != nil {
		return nil, nil, err
	}
	v := &verification{From: from, To: to, NotCompared: []uint16{}}
	var ranges []string
	var statuses []*api.Status
	for _, n := range poll.Nodes {
		if !hasLog(&n) || poll.isLaggingStandby(&n) {
			v.NotCompared = append(v.NotCompared, n.ID)
			continue
		}
		cl, err := a.DialAddresses(ctx, []string{n.Dialed}, client.Options{NoRetry: true})
		if err != nil {
			return nil, nil, fmt.Errorf("node %d: %w", n.ID, err)
		}
		defer cl.Close()
		v.Nodes = append(v.Nodes, n.ID)
		v.clients = append(v.clients, cl)
		statuses = append(statuses, n.Status)
		ranges = append(ranges, fmt.Sprintf("node %d has global offsets %d to before %d",
			n.ID, n.Status.FirstOffset, n.Status.CommittedOffset))
	}
	v.narrowToComparable(statuses)
	switch {
	case len(v.Nodes) < 2:
		return nil, nil, fmt.Errorf("cannot compare: only %d of %s responded with a log",
			len(v.Nodes), units.Count(len(poll.Nodes), "node"))
	case v.From >= v.To:
		return nil, nil, fmt.Errorf("nothing to compare: %s", strings.Join(ranges, ", "))
	}
	// Compare the hashes first, because the cleaner may remove their entries while the old records are being read.
	if v.hashedFrom < v.To {
		err = a.compareHashes(ctx, v)
	}
	if err == nil && !v.foundDifference() && v.From < v.hashedFrom {
		err = a.compareRecords(ctx, v)
	}
	if err == nil && !v.foundDifference() && v.From == v.To {
		err = fmt.Errorf("nothing to compare: the records before global offset %d have moved to tiered storage", v.To)
	}
	v.Same = err == nil && !v.foundDifference()
	return poll, v, err
}

// foundDifference reports whether an offset has been found at which the nodes' logs differ.
func (v *verification) foundDifference() bool { return v.Offset != nil }

// narrowToComparable shrinks the offset range [v.From, v.To) to the part in which the nodes' logs can be compared. It
// also sets v.hashedFrom, the offset from which all nodes have hashes of their logs. Before that offset, the records
// themselves must be read.
func (v *verification) narrowToComparable(nodes []*api.Status) {
	lowestLogStart := uint64(math.MaxUint64)
	var highestTieredEnd uint64
	for _, node := range nodes {
		lowestLogStart = min(lowestLogStart, node.FirstOffset)
		v.To = min(v.To, node.CommittedOffset)
		v.hashedFrom = max(v.hashedFrom, node.FirstOffset, node.FirstHashOffset)
		highestTieredEnd = max(highestTieredEnd, tieredEnd(node.Bucket))
	}
	// Records can be read only after the tiered ones, so start where either records or hashes become available.
	v.From = max(v.From, lowestLogStart, min(highestTieredEnd, v.hashedFrom))
	v.hashedFrom = min(max(v.hashedFrom, v.From), v.To)
}

// tieredEnd returns the global offset after the last record that a node has moved to tiered storage, or 0.
func tieredEnd(bucket *api.BucketStatus) uint64 {
	if bucket == nil {
		return 0
	}
	return bucket.Tier.EndOffset
}

// compareHashes finds the first offset in [v.hashedFrom, v.To) at which the nodes' logs differ, if there is one, and
// stores it in v. It uses binary search: an entry's chain hash covers all earlier entries, so hashes that differ at
// one offset differ at all later ones.
func (a *app) compareHashes(ctx context.Context, v *verification) error {
	var failed error
	// differ returns each node's entry at an offset if they are not all equal, and otherwise nil.
	differ := func(offset uint64) []api.LogHash {
		positions, err := v.positionsAt(a.Limit(ctx), offset)
		failed = errors.Join(failed, err)
		if err != nil || !slices.ContainsFunc(positions, func(p api.LogHash) bool { return p != positions[0] }) {
			return nil
		}
		return positions
	}
	if differ(v.To-1) == nil {
		return failed
	}
	// No log has 2^63 records.
	span := int(min(v.To-v.hashedFrom, math.MaxInt))
	first := v.hashedFrom + uint64(sort.Search(span-1, func(i int) bool {
		return failed == nil && differ(v.hashedFrom+uint64(i)) != nil
	}))
	positions := differ(first)
	if failed != nil {
		return failed
	}
	v.Offset = &first
	for i, p := range positions {
		hash := fmt.Sprintf("%016x", p.ChainHash)
		v.Positions = append(v.Positions, nodePosition{v.Nodes[i], p.Index, p.Term, p.First, p.Next, hash})
	}
	return nil
}

// positionsAt asks all nodes concurrently for the index, term and hash of the log entry that contains a global offset.
func (v *verification) positionsAt(ctx context.Context, offset uint64) ([]api.LogHash, error) {
	positions := make([]api.LogHash, len(v.Nodes))
	errs := make([]error, len(v.Nodes))
	var wg sync.WaitGroup
	for i := range v.Nodes {
		wg.Go(func() {
			if positions[i], errs[i] = v.clients[i].HashAt(ctx, offset); errs[i] != nil {
				errs[i] = fmt.Errorf("node %d: %w", v.Nodes[i], errs[i])
			}
		})
	}
	wg.Wait()
	return positions, errors.Join(errs...)
}

// text returns the result as text.
func (v *verification) text() string {
	nodes := numberList(v.Nodes)
	var b strings.Builder
	if v.Same {
		fmt.Fprintf(&b, "the same: nodes %s, at global offsets %d to %d", nodes, v.From, v.To-1)
		if v.Removed > 0 {
			fmt.Fprintf(&b, ", except for %s that some nodes have already removed",
				units.Count(v.Removed, "deleted or overwritten record"))
		}
		return b.String() + "\n"
	}
	if v.Records != nil {
		fmt.Fprintf(&b, "nodes %s DIFFER at global offset %d\n", nodes, *v.Offset)
	} else {
		fmt.Fprintf(&b, "nodes %s DIFFER from global offset %d on (compared %d to %d)\n",
			nodes, *v.Offset, v.hashedFrom, v.To-1)
	}
	if *v.Offset == v.hashedFrom && v.hashedFrom > 0 {
		b.WriteString("  this is the first compared offset: they may also differ before it\n")
	}
	for _, r := range v.Records {
		fmt.Fprintf(&b, "  node %d: %s\n", r.Node, r)
	}
	for _, group := range v.groups() {
		p := group[0]
		var nodes []uint16
		for _, g := range group {
			nodes = append(nodes, g.Node)
		}
		fmt.Fprintf(&b, "  %s: entry %d of term %d, global offsets %d to %d, chain hash %s\n",
			nodeNames(nodes), p.Index, p.Term, p.First, p.Next-1, p.ChainHash)
	}
	b.WriteString("  first copy the data directories of all nodes: some acknowledged records may be on one node only\n")
	return b.String()
}

// groups divides v.Positions into groups of nodes that have the same log entry, with the largest group first.
func (v *verification) groups() (groups [][]nodePosition) {
	for _, p := range v.Positions {
		hasSameEntry := func(group []nodePosition) bool {
			other := group[0]
			other.Node = p.Node // compare all fields but this one
			return other == p
		}
		if i := slices.IndexFunc(groups, hasSameEntry); i >= 0 {
			groups[i] = append(groups[i], p)
		} else {
			groups = append(groups, []nodePosition{p})
		}
	}
	slices.SortStableFunc(groups, func(a, b []nodePosition) int { return len(b) - len(a) })
	return groups
}
