package admin

import (
	"github.com/zue-log/zue/replication/catalog"
)

// ReplicationFactorOf returns the number of replicas that a Kafka client has asked for in a topic, or 0. It checks no
// permission.
func (tp *Topics) ReplicationFactorOf(topic string) int {
	t, exists := tp.broker.Catalog.Lookup(topic)
	if !exists {
		return 0
	}
	policy, _ := tp.broker.Policy(t.Partitions[0])
	return int(policy.ReplicationFactor)
}

// StoresReplicationFactors reports whether the cluster's format level allows [Change.ReplicationFactor].
func (tp *Topics) StoresReplicationFactors() bool {
	return tp.broker.Catalog.Level() >= catalog.SafeDefaultsLevel
}
