package admin

import (
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
)

// producerMemory is the approximate memory, in bytes, for a producer in a response.
const producerMemory = 200

// Producer describes the last batch of an idempotent producer in a partition.
type Producer struct {
	catalog.ProducerState
	// LastTimestamp is the greatest one in the batch, or NoTime if the batch was removed, is tiered, or is damaged.
	LastTimestamp int64
}

// PartitionProducers holds the idempotent producers of a partition, or the error from looking them up.
type PartitionProducers struct {
	Producers []Producer
	Err       error
}

// Producers returns the state of each partition's idempotent producers, as for Kafka's DescribeProducers. It requires
// the read permission. The call as a whole fails only if the request exceeds its memory or time limits.
func (tp *Topics) Producers(c *broker.Caller, partitions []broker.PartitionRef) ([]PartitionProducers, error) {
	result := make([]PartitionProducers, len(partitions))
	numbers := make([]uint32, len(partitions))
	for i := range partitions {
		numbers[i], result[i].Err = c.Resolve(api.PermissionRead, &partitions[i])
	}
	// The lookup needs one of the user's slots for slow requests.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return nil, err
	}
	defer leave()
	states := tp.broker.Catalog.Producers().In(numbers)
	count := 0
	for i, n := range numbers {
		if result[i].Err == nil {
			count += len(states[n])
		}
	}
	if err := c.Meter.Take(count * producerMemory); err != nil {
		return nil, err
	}
	for i, n := range numbers {
		if result[i].Err != nil {
			continue
		}
		for _, state := range states[n] {
			c.Meter.Yield()
			if err := c.Meter.Account.Err(); err != nil { // the request has taken too long
				return nil, err
			}
			result[i].Producers = append(result[i].Producers, Producer{state, tp.broker.BatchTime(n, state.Offset)})
		}
	}
	return result, nil
}
