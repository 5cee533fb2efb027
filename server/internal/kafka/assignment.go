package kafka

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/server/internal/admin"
)

// checkAssignment checks that a partition's replica assignment names distinct voting nodes. Only their number has
// an effect, because every voter replicates every partition.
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

// limitFactor returns the number of replicas to report if a client has asked for factor. 0 stands for all voters.
func (cluster *clusterView) limitFactor(factor int) int {
	return min(cmp.Or(factor, len(cluster.voters)), len(cluster.voters))
}

// limitMinInSync lowers the default of min.insync.replicas in a topic's settings to the topic's factor. Otherwise
// Kafka's tools would report that the topic never has enough replicas.
func limitMinInSync(settings []admin.Setting, factor int) {
	s := &settings[slices.IndexFunc(settings, func(s admin.Setting) bool { return s.Name == minInSync })]
	quorum, _ := strconv.Atoi(s.Default) // the broker has formatted it
	s.Default = strconv.Itoa(max(min(quorum, factor), 1))
	if !s.Overridden {
		s.Value = s.Default
	}
}
