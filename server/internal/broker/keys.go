package broker

import (
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/partition"
)

// maxKeySearchBytes limits the records that one [KeySearch] reads. Zue has no index of keys.
const maxKeySearchBytes = 64 << 20

// KeySearch finds the partitions in which keys have a value, for the tombstones of one request. The zero value is ready
// to use.
type KeySearch struct{ bytesRead int }

// Run searches a topic for the keys of found, and adds to each the indexes of the partitions in which it has a value.
// It returns the partitions that it could not search, and which may therefore have any key. For a caller without the
// read permission, these are all partitions, so that nothing that the caller can observe depends on the records.
func (s *KeySearch) Run(c *Caller, t Topic, found map[string][]int) (unsearched []int) {
	before := s.bytesRead
	mayRead := c.Allows(api.PermissionRead, t.Name)
	for index, number := range t.Partitions {
		addKey := func(key []byte) {
			if indexes, wanted := found[string(key)]; wanted && !slices.Contains(indexes, index) {
				found[string(key)] = append(indexes, index)
			}
		}
		if !mayRead || !s.visitKeys(c, number, addKey) {
			unsearched = append(unsearched, index)
		}
	}
	c.Rates().ChargeReadWork(s.bytesRead - before)
	return unsearched
}

// visitKeys calls visit for each record of a partition that has a key and a value, even in an open transaction. It
// reports whether it has reached the end.
func (s *KeySearch) visitKeys(c *Caller, number uint32, visit func(key []byte)) (complete bool) {
	bounds, err := c.broker.Catalog.View(number)
	if err != nil || c.Size(number, bounds) > uint64(max(maxKeySearchBytes-s.bytesRead, 0)) {
		return false
	}
	defer c.Meter.Yield()
	defer c.Meter.FreeBatch()
	// An append must not wait for the bucket.
	reader := c.broker.partitions.With(partition.ReadUncommitted).WithoutWaiting()
	for rec, err := range reader.Records(c.broker.Limits.Stopping, number, bounds.Start, bounds.End, c.Meter.ReserveBatch) {
		if err != nil || s.bytesRead > maxKeySearchBytes {
			return false
		}
		s.bytesRead += recordCost(rec)
		if rec.Key != nil && rec.Value != nil {
			visit(rec.Key)
		}
	}
	return true
}
