package broker

import (
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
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
func (c *Caller) Producers(partitions []PartitionRef) ([]PartitionProducers, error) {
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
	states := c.broker.catalog.Producers().In(numbers)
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
			result[i].Producers = append(result[i].Producers, Producer{state, c.broker.batchTime(n, state.Offset)})
		}
	}
	return result, nil
}

// batchTime returns the greatest timestamp of the committed batch that begins at an offset, or NoTime.
func (b *Broker) batchTime(partition uint32, offset uint64) int64 {
	if offset < b.localLogStart(partition) { // a download for each producer would take too long
		return NoTime
	}
	// After an error there are no batches, so the result is NoTime. The zero Limit reads a single batch.
	u, _ := b.catalog.Usage(partition)
	batches, lease, _ := b.partitions.Batches(nil, partition, offset, u.End, storage.Limit{})
	defer lease.Release()
	if len(batches) == 0 || batches[0].Offset != offset {
		return NoTime
	}
	h, _ := batch.ParseHeader(batches[0].Body) // the log has verified the batch
	return h.MaxTimestamp
}
