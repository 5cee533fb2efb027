package kafka

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
)

// checkAssignment accepts the replicas of a partition if they are different voters. Each voter has a copy anyway.
func (b *brokers) checkAssignment(replicas []int32) error {
	if len(replicas) == 0 {
		return fmt.Errorf("%w: a partition has no replicas: choose among the voters %v", kerr.InvalidReplicaAssignment, b.voters)
	}
	for i, node := range replicas {
		if !slices.Contains(b.voters, node) || slices.Contains(replicas[:i], node) {
			return fmt.Errorf("%w: node %d is repeated, or is not one of the voters %v", kerr.InvalidReplicaAssignment, node, b.voters)
		}
	}
	return nil
}
