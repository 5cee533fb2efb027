package health

import (
	"fmt"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// droppedJobs returns a problem if share groups have given up on delivering some records (jobs). The problem is urgent,
// because the jobs can be redelivered only until retention removes them. Its text does not name the groups, because all
// users can see it.
func (c *Cluster) droppedJobs() []Problem {
	if c.Leader == nil || c.Leader.DroppedJobs == 0 {
		return nil
	}
	text := fmt.Sprintf(`share groups have dropped %s: "zue-client group failed" lists the offsets, `+
		`"group redrive <group>" delivers the jobs again, and "group forget <group>" accepts the loss`,
		units.Count(c.Leader.DroppedJobs, "job"))
	return []Problem{{Urgent: true, Text: text}}
}

// failingJobs returns a problem if share groups without a delivery limit have jobs that keep failing. A status does not
// name the groups, because a user may not be allowed to describe them: see [FailingGroup].
func (c *Cluster) failingJobs() []Problem {
	if c.Leader == nil || c.Leader.FailingJobs == 0 {
		return nil
	}
	text := fmt.Sprintf("share groups keep retrying %s after 5 or more failures: fix the workers, "+
		"make them reject bad jobs, or give the group a dead-letter topic", units.Count(c.Leader.FailingJobs, "job"))
	return []Problem{{Text: text}}
}

// FailingGroup returns the problem that names a group with jobs that keep failing.
func FailingGroup(g *api.GroupSummary) Problem {
	return Problem{Text: fmt.Sprintf(`share group %q has %s that %s failing: "zue-client group describe" shows the `+
		"first unfinished offsets", g.Name, units.Count(g.FailingJobs, "job"), units.Verb(g.FailingJobs, "keeps", "keep"))}
}

// delayedJobs returns a problem if share groups have stopped delivering from a partition because too many of its
// records are waiting for a delayed retry.
func (c *Cluster) delayedJobs() []Problem {
	if c.Leader == nil || c.Leader.QueuesFullOfDelays == 0 {
		return nil
	}
	text := fmt.Sprintf("share groups deliver no new jobs of %s, because too many jobs wait for a retry: "+
		`"zue-client group describe" shows them; fix their workers, or use shorter delays`,
		units.Count(c.Leader.QueuesFullOfDelays, "partition"))
	return []Problem{{Text: text}}
}
