package kafka

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
)

// checkAssignment checks that a partition's replica assignment names distinct voting nodes. The assignment has no
// effect, because every voter replicates every partition.
func (cluster *clusterView) checkAssignment(replicas []int32) error {
	if len(replicas) == 0 {
		return fmt.Errorf("%w: a partition has no replicas: choose among the voters %v",
			kerr.InvalidReplicaAssignment, cluster.voters)
	}
	for i, node := range replicas {
		if !slices.Contains(cluster.voters, node) || slices.Contains(replicas[:i], node) {
			return fmt.Errorf("%w: node %d is repeated, or is not one of the voters %v",
				kerr.InvalidReplicaAssignment, node, cluster.voters)
		}
	}
	return nil
}
