package broker

import (
	"math"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// A leader epoch is Kafka's name for a term. Consumers remember the epoch of their last batch, and ask each new leader where that
// epoch has ended. A failover loses no record that a consumer saw. A restore does, and it begins a higher epoch: see core.Rebootstrap.

// NoEpoch stands for an unknown leader epoch.
const NoEpoch = -1

// firstTerm is the term of a new cluster's first leader, which has epoch 0, as in Kafka.
const firstTerm = 2

// epochOf returns the leader epoch of a term. Term 0 is unknown, and only the storage library appends records in term 1.
func epochOf(term uint64) int32 {
	if term == 0 {
		return NoEpoch
	}
	return int32(min(max(term, firstTerm)-firstTerm, math.MaxInt32))
}

// BatchEpoch returns the leader epoch in which a batch was appended, or NoEpoch.
func BatchEpoch(b *storage.PartitionBatch) int32 { return epochOf(b.Term) }

// Epoch returns the leader epoch of all partitions: that in which this node leads, or else that of its last committed entry. The term
// of a candidate does not count, because clients would ignore a leader with a lower one.
func (c *Caller) Epoch() int32 { return epochOf(max(c.broker.Node.Term(), c.broker.catalog.Term())) }

var (
	errFencedEpoch  = errcode.New(errcode.FencedEpoch, "the leader has changed: ask for metadata again")
	errUnknownEpoch = errcode.New(errcode.UnknownEpoch, "this node does not know the client's leader epoch yet: retry")
)

// CheckEpoch returns a fault unless the epoch that a client takes for the current one is [Caller.Epoch] or NoEpoch.
func (c *Caller) CheckEpoch(current int32) error {
	if current == NoEpoch {
		return nil
	}
	switch own := c.Epoch(); {
	case current < own:
		return errFencedEpoch
	case current > own:
		return errUnknownEpoch
	}
	return nil
}

// EndOfEpoch returns the offset at which a leader epoch has ended in a partition, or the partition's end for the current epoch.
// For NoEpoch and for future epochs, it returns -1. It needs the right describe.
func (c *Caller) EndOfEpoch(p PartitionRef, epoch int32) (int64, error) {
	bounds, err := c.bounds(api.PermissionDescribe, &p)
	switch current := c.Epoch(); {
	case err != nil, epoch == NoEpoch, epoch > current:
		return -1, err
	case epoch == current:
		return int64(bounds.End), nil
	}
	var end, term uint64
	if epoch >= 0 {
		term = uint64(epoch) + firstTerm
	}
	err = c.scan(func() (err error) {
		end, err = c.uncommitted().EndOfTerm(p.number, term)
		return err
	})
	if err != nil {
		return -1, err
	}
	return int64(end), nil
}

// EpochAt returns the leader epoch of the first batch of a partition from an offset on, or else the current epoch.
// It needs the right describe. If it cannot tell, it returns NoEpoch, with which clients still work.
func (c *Caller) EpochAt(p PartitionRef, offset uint64) int32 {
	c.Meter.Yield()
	bounds, err := c.bounds(api.PermissionDescribe, &p)
	if err != nil {
		return NoEpoch
	}
	term, found, err := c.uncommitted().TermAt(p.number, offset, bounds.End)
	if damage := storage.DamageIn(err); damage != nil {
		c.broker.foundDamage(damage) // without waiting for the repair, because the client does not need the epoch
	}
	if err == nil && !found {
		return c.Epoch()
	}
	return epochOf(term)
}
