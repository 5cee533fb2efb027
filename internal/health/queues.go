package health

import (
	"fmt"

	"github.com/zue-log/zue/internal/units"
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
// name the groups, because a user may not be allowed to describe them: see [api.GroupHealth].
func (c *Cluster) failingJobs() []Problem {
	if c.Leader == nil || c.Leader.FailingJobs == 0 {
		return nil
	}
	text := fmt.Sprintf("share groups keep retrying %s after 5 or more failures: fix the workers, "+
		"make them reject bad jobs, or give the group a dead-letter topic", units.Count(c.Leader.FailingJobs, "job"))
	return []Problem{{Text: text}}
}

// lostRecords returns a problem if records were removed before consumer groups read them. It is not urgent, because
// nothing can bring the records back, and any group that is no longer used causes it sooner or later.
func (c *Cluster) lostRecords() []Problem {
	if c.Leader == nil || c.Leader.LostRecords == 0 {
		return nil
	}
	text := fmt.Sprintf("consumer groups have lost %s that retention or a trim removed unread: "+
		`"zue-client group list" shows the groups; delete those that you no longer use`,
		units.Count(c.Leader.LostRecords, "record"))
	return []Problem{{Text: text}}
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
