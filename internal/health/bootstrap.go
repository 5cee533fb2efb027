package health

import "fmt"

// BootstrapRisks returns a warning for each node whose command line would start a new cluster if its disk were empty.
// Such a command line is correct for a single server, but dangerous once the cluster has other nodes.
func (c *Cluster) BootstrapRisks() (risks []string) {
	for _, n := range c.Nodes {
		if n.Status != nil && n.Status.BootstrapsAlone {
			risks = append(risks, fmt.Sprintf("node %d would start a new, empty cluster if it lost its disk: "+
				"restart it with --join %d, or with all nodes in its cluster.conf or --peers", n.ID, n.ID))
		}
	}
	return risks
}

// bootstrapProblems reports each node of a multi-node cluster that would start a new cluster if it lost its disk.
func (c *Cluster) bootstrapProblems() (found []Problem) {
	if len(c.Nodes) < 2 {
		return nil
	}
	for _, risk := range c.BootstrapRisks() {
		found = append(found, Problem{Text: risk})
	}
	return found
}
