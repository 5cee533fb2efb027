package health

import (
	"fmt"
	"regexp"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// LongTransaction is the age from which an open transaction is a problem, as for the alert ZueLongTransaction. A Flink
// job keeps a transaction open from one checkpoint to the next, often for minutes. Kafka's default limit is 15 minutes.
const LongTransaction = 15 * time.Minute

// plainID matches the transactional ids that are safe to print in a command that an operator will copy into a shell.
// Clients choose these ids, so they cannot be trusted.
var plainID = regexp.MustCompile(`^\w[\w.:-]*$`)

// Transactions returns a problem if the oldest open transaction is too old, one if transactions block groups, and
// one if aborted transactions are piling up.
func (c *Cluster) Transactions() (found []Problem) {
	if c.Leader == nil {
		return nil
	}
	t := &c.Leader.Transactions
	if t.Oldest != nil && t.Oldest.AgeSeconds >= LongTransaction.Seconds() {
		found = append(found, Problem{Text: c.longTransaction(t.Oldest)})
	}
	if n := c.Leader.BlockedGroups; n > 0 {
		found = append(found, Problem{Text: fmt.Sprintf(
			`open transactions block %s: "zue-client transaction list" shows the transactions`, units.Count(n, "group"))})
	}
	// The cluster tracks each aborted transaction until all nodes have removed its records, up to a limit. The nodes
	// speed up the removal at a quarter of that limit, so a healthy cluster stays below half of it.
	if t.AbortedRanges > t.MaxAbortedRanges/2 {
		remedy := "look for a client that aborts in a loop, and for a node that cannot clean its log"
		if absent := c.absentNodes(); absent != "" {
			remedy = fmt.Sprintf("start node %s and let it catch up, or remove it from the cluster", absent)
		}
		found = append(found, Problem{Text: fmt.Sprintf(
			"%d aborted transactions wait until all nodes have removed their records, "+
				"and new transactions are refused before there are %d: %s",
			t.AbortedRanges, t.MaxAbortedRanges, remedy)})
	}
	return found
}

// longTransaction returns the message about a transaction that has been open for too long, and so blocks
// read_committed consumers. The message includes the command that aborts the transaction.
func (c *Cluster) longTransaction(t *api.OpenTransaction) string {
	nodes := ""
	if n := c.Node(c.Leader.Cluster.Node); n != nil && n.Dialed != "" {
		nodes = " --nodes " + n.Dialed
	}
	name, argument := fmt.Sprintf("transaction %q", t.ID), "<id>"
	if t.ID == "" {
		name = `a transaction (see "zue-client transaction list")`
	} else if plainID.MatchString(t.ID) { // safe to paste into a shell
		argument = t.ID
	}
	return fmt.Sprintf("%s has been open for %s, with a timeout of %s, and holds back the readers of %s: "+
		`restart its application, or discard its records with "zue-client transaction abort %s%s"`,
		name,
		units.Duration(time.Duration(t.AgeSeconds)*time.Second),
		units.Duration(time.Duration(t.TimeoutSeconds)*time.Second),
		units.Count(t.Partitions, "partition"), argument, nodes)
}
