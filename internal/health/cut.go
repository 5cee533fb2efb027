package health

import "fmt"

// CutProblem describes a file with bytes that recovery has cut from a log, and what to do.
func CutProblem(path string) string {
	return fmt.Sprintf("after a crash, the end of the log was incomplete or damaged, and was cut off; its records may have been acknowledged: "+
		`inspect the saved bytes with "zuedump --records" (see docs/guides/cut-log.md), then run "zue-server dismiss-cut %s" on the node`, path)
}

// cuts returns a problem for each cut that no operator has dismissed. Only a single server had the only copy for certain.
func (c *Cluster) cuts() (found []Problem) {
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		for _, path := range n.Status.CutFiles {
			found = append(found, Problem{len(c.Nodes) == 1, fmt.Sprintf("node %d: %s", n.ID, CutProblem(path))})
		}
	}
	return found
}
