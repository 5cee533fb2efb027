package health

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// erasure returns the problems that keep the bytes of deleted or overwritten records on the nodes' disks.
func (c *Cluster) erasure() (found []Problem) {
	add := func(format string, args ...any) { found = append(found, Problem{Text: fmt.Sprintf(format, args...)}) }
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		e := &n.Status.Erasure
		if e.OverdueSeconds > 0 {
			late := max(time.Duration(e.OverdueSeconds)*time.Second, time.Second)
			add("node %d: removed or overwritten records are still in its files, %s after their deadline: %s",
				n.ID, units.Duration(late), c.delayCause(&n))
		}
		if e.TombstoneSeconds > 0 {
			wait := max(time.Duration(e.TombstoneSeconds)*time.Second, time.Second)
			add("node %d: tombstones, with their keys, "+
				"have waited for %s until all nodes have compacted their topic: %s",
				n.ID, units.Duration(wait), c.tombstoneCause(e.TombstoneSeconds))
		}
		for _, t := range e.SlowTopics {
			// A topic with many keys is not a problem as long as compaction meets its deadline.
			if t.Reason != api.SlowManyKeys || e.OverdueSeconds > 0 {
				add("node %d: topic %q %s", n.ID, t.Name, cmp.Or(slowTopicProblems[t.Reason],
					"is hard to compact: see the server's log"))
			}
		}
		if e.BackupRetainsFiles {
			add("node %d: a backup in progress keeps the files of removed records open: let it finish, or end it", n.ID)
		}
		for _, dir := range e.OldDirectories {
			if s := n.Status.Standby; s != nil && path.Base(s.KeptLog) == path.Base(dir) {
				continue // standbyProblems reports it
			}
			if !slices.ContainsFunc(n.Status.Warnings, func(w string) bool { return strings.Contains(w, dir) }) {
				add("node %d: %s", n.ID, oldDirectoryProblem(dir))
			}
		}
	}
	return found
}

// slowTopicProblems maps each api.SlowTopic.Reason why a topic is hard to compact to a message, which follows the
// topic's name.
var slowTopicProblems = map[string]string{
	api.SlowStuck:    "has a compressed batch that compaction cannot rewrite, so its later tombstones stay: overwrite or delete all keys of that batch, which the server's log names",
	api.SlowExpands:  "is expensive to compact, because its batches grow more than 32-fold when they are decompressed: check its producers, or delete the topic",
	api.SlowManyKeys: "is expensive to compact, because its keys do not fit into memory: raise --max-memory, or the topic's max.compaction.lag.ms",
}

// oldDirectoryProblem tells the operator what to do with dir, which holds a log that the node has replaced. The
// directory's name begins with the reason for the replacement.
//
// A "superseded-" or "diverged-" log differs from the cluster's log, so it may have records that no other node has.
func oldDirectoryProblem(dir string) string {
	if strings.HasPrefix(path.Base(dir), "superseded-") || strings.HasPrefix(path.Base(dir), "diverged-") {
		return dir + ` may have the only copy of acknowledged records: before you delete it, read them with ` +
			`"zue-server restore", or after a promotion with "zue-server leftovers"`
	}
	if strings.HasPrefix(path.Base(dir), "standby-") {
		return dir + " is a log that the node kept as a standby, and normally deletes by itself: " +
			"if it stays, delete it only when the node has a complete log of the same cluster"
	}
	return dir + " is a former data directory, and keeps records that were removed since: delete it when you have checked that no records are missing"
}

// delayCause explains why node n has not erased deleted records from its files by their deadline, and what to do.
func (c *Cluster) delayCause(n *Node) string {
	e := &n.Status.Erasure
	mayClean := !e.Waiting // the leader has allowed the node's log cleaner to remove the records
	switch {
	case e.CleanerError != "":
		return fmt.Sprintf("it cannot clean its log (%s): free disk space, or repair the damage", e.CleanerError)
	case mayClean && c.hasTransactionOpenFor(e.OverdueSeconds):
		return transactionCause
	case mayClean && len(e.SlowTopics) > 0:
		return fmt.Sprintf("see the problem with topic %q", e.SlowTopics[0].Name)
	case mayClean:
		return "it is still cleaning: if this lasts, raise segment.ms and max.compaction.lag.ms of large topics, or use a faster disk"
	case c.Leader == nil:
		return "cleaning needs a leader: start more nodes"
	case c.Leader.Failed != "":
		return "cleaning needs a leader that can append: restart it"
	case c.leaderBucket() != nil && c.leaderBucket().DelaysCleaning:
		return "cleaning waits for the upload to the bucket, for up to 6 hours: repair the upload"
	}
	absent := c.absentNodes()
	if absent == "" {
		return "it waits for the leader's permission: if this lasts, look at the leader's disk, and at the clocks of all nodes"
	}
	return fmt.Sprintf("cleaning waits for node %s, for up to --max-downtime: start it and let it catch up, "+
		"or remove it from the cluster", absent)
}

// transactionCause is the explanation that the operator gets when an open transaction delays compaction.
const transactionCause = `compaction waits for open transactions in compacted topics: see "zue-client transaction list"`

// hasTransactionOpenFor reports whether a transaction has been open for at least the given number of seconds, and so
// may have delayed compaction for that long.
func (c *Cluster) hasTransactionOpenFor(seconds float64) bool {
	return c.Leader != nil && c.Leader.Transactions.Oldest != nil && c.Leader.Transactions.Oldest.AgeSeconds >= seconds
}

// tombstoneCause returns what to do about tombstones that have waited for a compaction for this many seconds.
func (c *Cluster) tombstoneCause(seconds float64) string {
	if absent := c.absentNodes(); absent != "" {
		return fmt.Sprintf("start node %s and let it catch up, or remove it from the cluster", absent)
	}
	if c.hasTransactionOpenFor(seconds) {
		return transactionCause
	}
	return "repair damaged segments, or lower min.compaction.lag.ms, which delays other topics if more than 64 topics have it"
}

// absentNodes returns the ids of the nodes that are down or out of sync, as text to follow the word "node": "2 and node
// 3". It returns "" if there are none, or there is no leader.
func (c *Cluster) absentNodes() string {
	if c.Leader == nil {
		return ""
	}
	var ids []string
	for _, r := range c.Leader.Cluster.Replicas {
		if r.Overdue || c.standbyKeepsUp(r.Node) {
			continue // cleaning is not waiting for this standby
		}
		node := c.Node(r.Node)
		absent := !r.InSync || node == nil || node.Status == nil
		if id := fmt.Sprint(r.Node); absent && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return strings.Join(ids, " and node ")
}
