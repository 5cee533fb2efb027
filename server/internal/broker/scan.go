package broker

import (
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage/batch"
)

// scanBytes is how much [EachRecord] reads at a time.
const scanBytes = 256 << 10

// EachBatch calls visit for all batches in a span, until it fails. A batch is valid only during the call.
func EachBatch(c *Caller, s Span, visit func(*batch.Framed) error) error {
	defer c.Meter.FreeBatch()
	for s.From < s.End {
		var failed error
		next, err := c.Batches(s, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && failed == nil; i++ {
				failed = visit(&batches[i])
			}
		})
		switch {
		case failed != nil:
			return failed
		case err != nil:
			return err
		case next <= s.From: // the node has lost its log
			return errBehind
		}
		s.From = next
	}
	return nil
}

// OffsetRange has the offsets in [First, End).
type OffsetRange struct{ First, End uint64 }

// EachRecord calls visit for the records in sorted ranges of a partition's offsets, until it returns false. It opens each
// batch at most once, and a record is valid only during the call. With committed, it skips aborted records. It returns the
// offset before which it has visited all wanted records, even after an error.
func EachRecord(
	c *Caller, p PartitionRef, wanted []OffsetRange, committed bool, visit func(*batch.Record) (more bool),
) (upTo uint64, err error) {
	defer c.Meter.FreeBatch()
	s := recordScan{caller: c, wanted: wanted, visit: visit}
	for s.remains() && s.err == nil {
		from := max(s.upTo, s.wanted[0].First)
		span := Span{Partition: p, From: from, End: s.wanted[0].End, Committed: committed, Bytes: scanBytes}
		next, err := c.Batches(span, func(batches []batch.Framed) {
			for i := 0; i < len(batches) && s.err == nil && s.remains(); i++ {
				s.err = s.scan(&batches[i])
			}
		})
		switch {
		case err != nil:
			return s.upTo, err
		case next <= from: // the node has lost its log
			return s.upTo, errBehind
		case !s.stopped && s.err == nil:
			s.upTo = max(s.upTo, min(next, span.End))
		}
	}
	if len(wanted) > 0 {
		s.upTo = min(s.upTo, wanted[len(wanted)-1].End)
	}
	return s.upTo, c.broker.Error(s.err)
}

// recordScan is a call of [EachRecord] in progress.
type recordScan struct {
	caller  *Caller
	wanted  []OffsetRange
	visit   func(*batch.Record) bool
	upTo    uint64
	stopped bool
	err     error
}

// remains drops the wanted ranges that are done, and reports whether the scan goes on.
func (s *recordScan) remains() bool {
	for len(s.wanted) > 0 && s.wanted[0].End <= s.upTo {
		s.wanted = s.wanted[1:]
	}
	return len(s.wanted) > 0 && !s.stopped
}

// scan visits the wanted records of one batch.
func (s *recordScan) scan(b *batch.Framed) error {
	records, err := s.caller.OpenBatch(b)
	if err != nil {
		return err
	}
	var r batch.Record
	for end := partition.OffsetAfter(b); s.remains(); {
		at := records.Position()
		offset, ok, err := records.Skip()
		switch {
		case err != nil:
			return err
		case !ok || s.wanted[0].First >= end:
			s.upTo = max(s.upTo, end)
			return nil
		case offset < s.upTo:
			continue
		}
		s.upTo = offset
		if !s.remains() || offset < s.wanted[0].First {
			continue
		}
		if err := records.Seek(at); err != nil {
			return err
		}
		if _, err := records.Next(&r); err != nil {
			return err
		}
		s.upTo, s.stopped = offset+1, !s.visit(&r)
	}
	return nil
}
