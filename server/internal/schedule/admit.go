package schedule

import (
	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

var errFull = errcode.New(errcode.QuotaExceeded,
	"the memory for scheduled records is used up: wait until some are due, cancel some, or raise --max-memory")

// admit implements [broker.ScheduleCheck]. The broker has checked that the caller may write to the target too.
func (s *Service) admit(c *broker.Caller, number uint32, body []byte) (release func(), onlyCancels bool, err error) {
	ids, err := s.validate(c, number, body)
	if err != nil {
		return nil, false, err
	}
	t := s.topic(number)
	if err := t.await(c, false); err != nil {
		return nil, false, err
	}
	release, err = t.reserve(ids)
	return release, len(ids) == 0, err
}

// validate checks that the target would accept the records of a batch now. It returns the ids that the batch schedules.
func (s *Service) validate(c *broker.Caller, number uint32, body []byte) (ids []id, err error) {
	var checker broker.RecordChecker
	to, noTarget := s.targetOf(number) // records can be cancelled without one
	if noTarget == nil {
		checker, noTarget = broker.NewRecordChecker(c, to.Partition(0))
	}
	records, err := c.OpenBatch(&batch.Framed{Body: body})
	if err != nil {
		return nil, s.broker.Error(err)
	}
	var stored batch.Record
	for {
		if more, err := records.Next(&stored); !more || err != nil {
			return ids, s.broker.Error(err)
		}
		r, cancels, err := scheduled.Decode(&stored)
		switch {
		case err != nil:
			return nil, errcode.New(errcode.InvalidRecord, "the record with the id %.50q: %w", r.ID, err)
		case cancels:
			continue
		case noTarget != nil:
			return nil, noTarget
		}
		if err := to.check(&checker, &r); err != nil {
			return nil, errcode.New(errcode.Of(err).Kind, "the record with the id %.50q: %w", r.ID, err)
		}
		ids = append(ids, hashID(r.ID))
	}
}

// reserve reserves memory for those of an append's ids that are not pending yet, and returns the function that ends the
// reservation. It leaves room for the records that the book has yet to see.
func (t *topic) reserve(ids []id) (release func(), err error) {
	s := t.service
	usage, _ := s.broker.Catalog.Usage(t.number) // the append fails if the topic is gone
	t.mu.Lock()
	defer t.mu.Unlock()
	var needed int64
	for _, key := range ids {
		if _, pending := t.book.find(key); !pending {
			needed += recordMemory
		}
	}
	owner := t.owner
	unseen := int64(usage.End-min(t.book.next, usage.End)) * recordMemory
	if needed > 0 && (!s.memory.CanTake(owner, needed+unseen) || !s.memory.Take(owner, needed)) {
		return nil, errFull
	}
	return func() { s.memory.Add(owner, -needed) }, nil
}
