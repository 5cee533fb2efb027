package health

import "fmt"

// CutProblem returns the warning about a file in which crash recovery has saved the bytes that it cut from the end of
// the log.
func CutProblem(path string) string {
	return fmt.Sprintf("after a crash, the end of the log was incomplete or damaged, and was cut off; "+
		"its records may have been acknowledged: "+
		`inspect the saved bytes with "zuedump --records" (see docs/guides/cut-log.md), `+
		`then run "zue-server dismiss-cut %s" on the node`, path)
}

// cuts returns a problem for each file in which a node has saved the bytes that it truncated from its log after a
// crash. A file is reported until the operator dismisses it. The problem is urgent only on a single server, where no
// other node can have the records.
func (c *Cluster) cuts() (found []Problem) {
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		for _, path := range n.Status.CutFiles {
			text := fmt.Sprintf("node %d: %s", n.ID, CutProblem(path))
			found = append(found, Problem{Urgent: len(c.Nodes) == 1, Text: text})
		}
	}
	return found
}
