package health

import "fmt"

// BootstrapRisks describes each node whose command line would start a new cluster if its disk were empty. That is right for a
// single server, but dangerous as soon as it has other nodes.
func (c *Cluster) BootstrapRisks() (risks []string) {
	for _, n := range c.Nodes {
		if n.Status != nil && n.Status.BootstrapsAlone {
			risks = append(risks, fmt.Sprintf("node %d would start a new, empty cluster if it lost its disk: "+
				"restart it with --join %d, or with all nodes in its cluster.conf or --peers", n.ID, n.ID))
		}
	}
	return risks
}

// bootstrapProblems returns the risks of a cluster that has several nodes.
func (c *Cluster) bootstrapProblems() (found []Problem) {
	if len(c.Nodes) < 2 {
		return nil
	}
	for _, risk := range c.BootstrapRisks() {
		found = append(found, Problem{Text: risk})
	}
	return found
}
