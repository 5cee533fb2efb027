package health

import (
	"fmt"
	"slices"
)

// certificates returns a problem for each certificate that expires soon, unless the node already warns about it.
func (c *Cluster) certificates() (found []Problem) {
	for _, n := range c.Nodes {
		if n.Status == nil {
			continue
		}
		for _, text := range n.Status.Security.Expiring {
			if !slices.Contains(n.Status.Warnings, text) {
				found = append(found, Problem{Text: fmt.Sprintf("node %d: %s", n.ID, text)})
			}
		}
	}
	return found
}
