package health

import (
	"fmt"

	"github.com/zue-log/zue/internal/units"
)

// droppedJobs returns the jobs that share groups have dropped. They are urgent, because a redrive is only possible until retention removes
// their records. They are not among the warnings, because the nodes are healthy. All users see the text, so it names no group.
func (c *Cluster) droppedJobs() []Problem {
	if c.Leader == nil || c.Leader.DroppedJobs == 0 {
		return nil
	}
	text := fmt.Sprintf(`share groups have dropped %s: "zue-client group failed" lists the offsets, `+
		`"group redrive <group>" delivers the jobs again, and "group forget <group>" accepts the loss`, units.Count(c.Leader.DroppedJobs, "job"))
	return []Problem{{Urgent: true, Text: text}}
}

// delayedJobs returns the queues that have reached the limit of delayed jobs.
func (c *Cluster) delayedJobs() []Problem {
	if c.Leader == nil || c.Leader.QueuesFullOfDelays == 0 {
		return nil
	}
	text := fmt.Sprintf("share groups deliver no new jobs of %s, because too many jobs wait for a retry: "+
		`"zue-client group describe" shows them; fix their workers, or use shorter delays`, units.Count(c.Leader.QueuesFullOfDelays, "partition"))
	return []Problem{{Text: text}}
}
