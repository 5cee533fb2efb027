//go:build planted

package groupsim

import (
	"strconv"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/sim"
)

// faultyTransactions plants the bugs of package txn, which cannot import package planted.
type faultyTransactions struct {
	machine
	bug string
}

func withTransactionBug(bug string) func(sim.MachineConfig) sim.Groups {
	return func(c sim.MachineConfig) sim.Groups {
		switch bug {
		case "producer survives restore":
			c.Catalog = catalog.New(1, catalog.DefaultPolicy).Reader() // its founding never changes
		case "timeout ignores election":
			c.Elected = time.Unix(0, 0)
		case "timeout too late":
			c.Elected = c.Elected.Add(time.Second)
		}
		return faultyTransactions{New(c).(machine), bug}
	}
}

func (g faultyTransactions) Decide(now time.Time, r sim.Request) (statelog.Change, sim.Producer, error) {
	if d, exists := g.Transaction(now, strconv.Itoa(r.ID)); exists && g.bug == "epoch ignored" && r.Op == sim.OpCommit {
		r.Producer.Epoch = d.Producer.Epoch
	}
	c, next, err := g.machine.Decide(now, r)
	switch {
	case g.bug == "commit without offsets":
		c.Records = nil
	case g.bug == "refused commit succeeds" && r.Op == sim.OpCommit:
		err = nil
	case g.bug == "offsets before commit" && r.Op == sim.OpOffset && err == nil:
		early, _ := g.Commit(now, sim.Member{Group: r.ID, Generation: -1}, r.Offset, 0)
		c.Records = early.Records
	}
	return c, next, err
}
