package health

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// Problem is something that an operator should look at.
type Problem struct {
	Urgent bool   `json:"urgent"`  // data or availability is at risk now
	Text   string `json:"problem"` // what is wrong, and what to do
}

const (
	// maxClockDifference is how far the clocks of two nodes may differ. Retention tolerates more, but timestamps become
	// confusing.
	maxClockDifference = 5 * time.Second
	// recentLimit is how long a server limit is reported as a problem after it last refused or delayed a client.
	recentLimit = time.Hour
	// A disk is reported if less than 1/lowDisk of it is free, and counts as almost full below 1/urgentDisk.
	lowDisk, urgentDisk = 10, 20
)

// DiskAlmostFull reports whether less than a twentieth of the disk is free, or less than twice the reserve at which the
// node refuses appends. The second bound matters on small disks. The alert ZueDiskAlmostFull uses the same rule.
func DiskAlmostFull(h *api.HostStatus) bool {
	return h.FreeBytes < max(h.DiskBytes/urgentDisk, 2*h.ReserveBytes)
}

// DiskProblem describes a disk with little free space, and what to do.
func DiskProblem(h *api.HostStatus) string {
	return fmt.Sprintf("the disk has only %s of %s left, and is full at %s: shorten the retention of large topics, "+
		"trim them, or use a larger disk",
		humanize.IBytes(uint64(h.FreeBytes)), humanize.IBytes(uint64(h.DiskBytes)),
		humanize.IBytes(uint64(h.ReserveBytes)))
}

// Warnings returns the urgent problems: the warnings of all nodes, with identical ones merged, and problems of the
// cluster as a whole, such as a missing leader.
func (c *Cluster) Warnings() []string {
	var out []string
	add := func(format string, args ...any) {
		if w := fmt.Sprintf(format, args...); !slices.Contains(out, w) {
			out = append(out, w)
		}
	}
	clusterID := ""                     // the first cluster id seen, which all nodes must share
	reportedBy := map[string][]string{} // for each warning, the ids of the nodes that report it
	for _, n := range c.Nodes {
		if n.Err == nil {
			for _, w := range n.Status.Warnings {
				reportedBy[w] = append(reportedBy[w], fmt.Sprint(n.ID))
			}
		}
	}
	for _, n := range c.Nodes {
		if n.IsDrill() {
			continue // standbyProblems reports it
		}
		if n.Err != nil && c.standbyKeepsUp(n.ID) {
			continue // it is at another site, which this machine does not have to reach
		}
		if n.Err != nil && c.outOfReach(n.ID) {
			add("this machine cannot reach node %d at %s, but other nodes can (%v): %s",
				n.ID, cmp.Or(n.Address, "any address"), n.Err, AddressAdvice)
			continue
		}
		if n.Err != nil && c.IsStandby(n.ID) {
			add("%s; it is a standby, so appends continue, but the second site is falling behind", n.NoResponse())
			continue
		}
		if n.Err != nil {
			add("%s", n.NoResponse())
			continue
		}
		if n.Status.Failed != "" {
			add("%s", n.failureMessage())
		}
		for _, w := range slices.DeleteFunc(slices.Clone(n.Status.Warnings), c.concernsDrill) {
			if nodes := reportedBy[w]; len(nodes) > 1 {
				add("nodes %s: %s", strings.Join(nodes, ", "), w) // add drops the repeats
			} else {
				add("node %d: %s", n.ID, w)
			}
		}
		if other := n.Status.Cluster.ID; other != "" {
			if clusterID != "" && other != clusterID {
				add("node %d belongs to cluster %s, other nodes to %s: check its data directory",
					n.ID, other, clusterID)
			}
			clusterID = cmp.Or(clusterID, other)
		}
	}
	if c.needsLeader() {
		add("no node leads, so appends fail: an election takes a few seconds; if this lasts longer, start more nodes")
	}
	for _, warning := range slices.Concat(c.bucketWarnings(), c.standbyWarnings()) {
		add("%s", warning)
	}
	return out
}

// needsLeader reports whether the operator should be warned that no leader has responded. There is no such warning if
// the only node is still waiting to join a cluster, or if there is or may be a leader that this machine cannot reach.
func (c *Cluster) needsLeader() bool {
	waitsAlone := len(c.Nodes) == 1 && c.Nodes[0].Status != nil && c.Nodes[0].Status.Role == api.RoleWaiting
	leaderOutOfReach := slices.ContainsFunc(c.Nodes, func(n Node) bool {
		return n.Status != nil && c.outOfReach(n.Status.Cluster.Leader)
	})
	return c.Leader == nil && !waitsAlone && !leaderOutOfReach && !c.OnlyStandbysRespond()
}

// outOfReach reports whether this machine cannot connect to a node, although another node is connected to it.
func (c *Cluster) outOfReach(id uint16) bool {
	n := c.Node(id)
	if n == nil || n.Err == nil {
		return false
	}
	unresolved := errors.As(n.Err, new(*net.DNSError))
	// A refused connection does not count, because it more often means that the node has just stopped.
	unroutable := errors.Is(n.Err, syscall.ENETUNREACH)
	isConnected := func(s api.NodeStatus) bool { return s.Node == id && s.Connected }
	return (unresolved || unroutable || n.Address == "") && slices.ContainsFunc(c.Nodes, func(other Node) bool {
		return other.Status != nil && slices.ContainsFunc(other.Status.Cluster.Nodes, isConnected)
	})
}

// Problems runs all health checks, and returns the problems that they find. The list begins with the results of
// [Cluster.Warnings], which all count as urgent.
func (c *Cluster) Problems() (found []Problem) {
	for _, w := range c.Warnings() {
		found = append(found, Problem{Urgent: true, Text: w})
	}
	fullDisks, scarceResources := c.resourceProblems()
	return slices.Concat(found, fullDisks, c.droppedJobs(), c.cuts(), c.Bucket(), c.Tier(), c.Transactions(),
		c.lostRecords(), c.failingJobs(), c.delayedJobs(), scarceResources, c.certificates(), c.bootstrapProblems(),
		c.erasure(), c.Lagging(), c.Promotion(), c.differences())
}

// resourceProblems reports the nodes that are short of disk space or file descriptors, or have recently reached one of
// the server's limits. Only a disk that is almost full is urgent.
func (c *Cluster) resourceProblems() (urgent, minor []Problem) {
	addMinor := func(format string, args ...any) { minor = append(minor, Problem{Text: fmt.Sprintf(format, args...)}) }
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		h := n.Status.Host
		if DiskAlmostFull(&h) {
			urgent = append(urgent, Problem{Urgent: true, Text: fmt.Sprintf("node %d: %s", n.ID, DiskProblem(&h))})
		} else if h.FreeBytes < h.DiskBytes/lowDisk {
			addMinor("node %d: %s", n.ID, DiskProblem(&h))
		}
		for _, l := range n.Status.Limits {
			if ago := time.Duration(l.SecondsAgo) * time.Second; l.Count > 0 && ago < recentLimit {
				addMinor("node %d: %s (limit %s: %s since the start, last %s ago)",
					n.ID, l.Problem, l.Name, units.Count(l.Count, "time"), units.Duration(ago))
			}
		}
		// Estimate the file descriptors that the node needs: one per connection, two per segment, and 100 spare. At
		// most 50 segments count, because a segment needs descriptors only while it is being written or mapped into
		// memory.
		neededFiles := uint64(n.Status.MaxConnections + 2*min(n.Status.Segments, 50) + 100)
		if h.MaxFiles > 0 && h.MaxFiles < neededFiles {
			addMinor("node %d: it may open only %d files, and needs up to %d: raise the limit (ulimit -n, "+
				"or LimitNOFILE in its systemd unit)", n.ID, h.MaxFiles, neededFiles)
		}
	}
	return urgent, minor
}

// Lagging returns a problem for each node that responds, but is not in sync with the leader, and for each standby
// that is still copying the log.
func (c *Cluster) Lagging() (found []Problem) {
	found = c.standbyProblems()
	if c.Leader == nil {
		return found
	}
	for i := range c.Leader.Cluster.Replicas {
		r := &c.Leader.Cluster.Replicas[i]
		if c.IsStandby(r.Node) {
			continue
		}
		if n := c.Node(r.Node); r.InSync || n == nil || n.Status == nil {
			continue // a node that does not respond is a problem already
		}
		lag := "an unknown number of records"
		if r.Lag != nil {
			lag = units.Count(*r.Lag, "record")
		}
		text := fmt.Sprintf("node %d is behind by %s: if this lasts, look at its disk and its network", r.Node, lag)
		found = append(found, Problem{Text: text})
	}
	return found
}

// deletingFlags are the server flags that control when old records and backups are deleted. It is an urgent problem if
// their values differ between nodes, because retention may then stop, or delete data that should be kept.
var deletingFlags = []string{
	"--retention-age", "--retention-size", "--bucket-keep", "--offsets-retention", "--transactional-id-retention",
}

// differences returns a problem for each version or setting that differs between nodes, and for clocks that disagree.
func (c *Cluster) differences() (found []Problem) {
	// differ adds a problem unless the function value returns the same text for all responding nodes.
	differ := func(what, advice string, value func(*api.Status) string) {
		nodes := map[string][]string{}
		valuesOfVoters := map[string]bool{} // also has those of nodes that are about to vote
		for _, n := range c.Nodes {
			if n.Status != nil {
				v := value(n.Status)
				nodes[v] = append(nodes[v], fmt.Sprint(n.ID))
				if !c.IsStandby(n.ID) {
					valuesOfVoters[v] = true
				}
			}
		}
		if len(nodes) > 1 {
			var parts []string
			for _, v := range slices.Sorted(maps.Keys(nodes)) {
				parts = append(parts, fmt.Sprintf("%s on node %s", v, strings.Join(nodes[v], ", ")))
			}
			text := fmt.Sprintf("%s differs: %s: %s", what, strings.Join(parts, "; "), advice)
			// A leader with other flags for single sign-on locks out all of its users.
			urgent := slices.Contains(deletingFlags, what) || strings.HasPrefix(what, "--oidc-")
			// A standby's flags matter only once it leads. It warns by itself if its retention is shorter.
			found = append(found, Problem{Urgent: urgent && len(valuesOfVoters) > 1, Text: text})
		}
	}
	differ("the version", "install the same release on all nodes", func(st *api.Status) string { return st.Version })
	settings := map[string]bool{}
	var clocks []time.Duration
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		for name := range n.Status.Host.Settings {
			settings[name] = true
		}
		clocks = append(clocks, n.Status.Host.Now.Sub(n.Received))
	}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		label := name
		if !strings.HasSuffix(name, " in cluster.conf") {
			label = "--" + name
		}
		differ(label, "use the same value on all nodes", func(st *api.Status) string {
			return cmp.Or(st.Host.Settings[name], "not set")
		})
	}
	if problem := ClockProblem(clocks); problem != "" {
		found = append(found, Problem{Text: problem})
	}
	return found
}

// ClockProblem returns a warning if the nodes' clocks differ by more than 5 s, and "" otherwise. clocks has the offset
// of each node's clock from a common reference.
func ClockProblem(clocks []time.Duration) string {
	if len(clocks) == 0 {
		return ""
	}
	if d := slices.Max(clocks) - slices.Min(clocks); d > maxClockDifference {
		return fmt.Sprintf("the clocks of the nodes differ by %s: set up a time service such as chrony on all of them",
			units.Duration(d.Round(time.Second)))
	}
	return ""
}
