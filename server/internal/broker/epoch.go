package broker

import (
	"math"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage"
)

// A leader epoch is Kafka's name for a term. Consumers remember the epoch of their last batch, and ask each new leader
// where that epoch has ended. A failover loses no record that a consumer saw. A restore does, and it begins a higher
// epoch: see core.Rebootstrap.

// NoEpoch stands for an unknown leader epoch.
const NoEpoch = -1

// firstTerm is the Raft term of a new cluster's first leader. It maps to leader epoch 0, Kafka's first epoch.
const firstTerm = 2

// epochOf converts a Raft term to a Kafka leader epoch. A new cluster's first leader has term 2 (firstTerm), so term 2
// is epoch 0, term 3 is epoch 1, and so on. Term 0 means unknown. Term 1 is epoch 0 too. It has records only if an
// application wrote the log directly with the storage library.
func epochOf(term uint64) int32 {
	if term == 0 {
		return NoEpoch
	}
	return int32(min(max(term, firstTerm)-firstTerm, math.MaxInt32))
}

// BatchEpoch returns the leader epoch in which a batch was appended, or NoEpoch.
func BatchEpoch(b *storage.PartitionBatch) int32 { return epochOf(b.Term) }

// Epoch returns the current leader epoch, which all partitions share. The leader derives it from its own Raft term, and
// other nodes from their last committed entry. A candidate's term is not used, because clients that had seen it would
// ignore a leader with a lower epoch.
func (c *Caller) Epoch() int32 { return epochOf(max(c.broker.Node.Term(), c.broker.Catalog.Term())) }

var (
	errFencedEpoch  = errcode.New(errcode.FencedEpoch, "the leader has changed: ask for metadata again")
	errUnknownEpoch = errcode.New(errcode.UnknownEpoch, "this node does not know the client's leader epoch yet: retry")
)

// CheckEpoch validates the current leader epoch in a client's request. It returns a FencedEpoch error if the epoch is
// older than [Caller.Epoch], and UnknownEpoch if it is newer. NoEpoch always passes.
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

// EndOfEpoch returns the offset at which a leader epoch has ended in a partition, or the partition's end for the
// current epoch. For NoEpoch and for future epochs, it returns -1. It requires the describe permission.
func (c *Caller) EndOfEpoch(p PartitionRef, epoch int32) (int64, error) {
	bounds, err := c.bounds(api.PermissionDescribe, &p)
	switch current := c.Epoch(); {
	case err != nil, epoch == NoEpoch, epoch > current:
		return -1, err
	case epoch == current:
		return int64(bounds.End), nil
	}
	// Convert the epoch to its Raft term. A negative epoch becomes term 0, which precedes all records.
	var end, term uint64
	if epoch >= 0 {
		term = uint64(epoch) + firstTerm
	}
	err = c.runSlowRead(func() (err error) {
		end, err = c.uncommittedReader().EndOfTerm(p.number, term)
		return err
	})
	if err != nil {
		return -1, err
	}
	return int64(end), nil
}

// EpochAt returns the leader epoch of a partition's first batch at or after offset, or the current epoch if there is no
// such batch. It requires the describe permission. On any error it returns NoEpoch, which clients tolerate.
func (c *Caller) EpochAt(p PartitionRef, offset uint64) int32 {
	c.Meter.Yield()
	bounds, err := c.bounds(api.PermissionDescribe, &p)
	if err != nil {
		return NoEpoch
	}
	term, found, err := c.uncommittedReader().TermAt(p.number, offset, bounds.End)
	if damage := storage.DamageIn(err); damage != nil {
		c.broker.RequestRepair(damage) // without waiting for the repair, because the client does not need the epoch
	}
	if err == nil && !found {
		return c.Epoch()
	}
	return epochOf(term)
}
