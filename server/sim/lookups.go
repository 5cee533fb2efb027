package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
)

// This file compares a node's reads and searches in tiered partitions with the model.

// span is a partition with the offsets that a node has.
type span struct {
	*partition
	catalog.Usage
}

// tieredSpans returns the partitions that have had objects, and that are not empty on the node.
func (n *node) tieredSpans() (spans []span) {
	if !n.modelled() || n.fault.powerOff {
		return nil
	}
	for _, p := range n.live {
		if u, err := n.core.Catalog().Usage(p.number); err == nil && u.Start < min(u.End, p.tiered) {
			spans = append(spans, span{p, u})
		}
	}
	return spans
}

// checkGaps checks the records whose objects the node has not saved as tiered. Its files must have them. It also reads the records whose
// objects the node has not applied.
func (n *node) checkGaps() {
	if !n.tiers() || !n.modelled() || n.damaged || n.fault.powerOff {
		return
	}
	if n.started > 0 && n.writes[0].Reset() != nil {
		return // the write has saved the state, and the catalog gets it afterwards
	}
	topics := n.core.Catalog()
	for _, o := range slices.Backward(n.recordings) {
		r, unsaved, unknown := o.first, o.index > topics.Durable().Tiered, o.index > topics.Applied()
		if !unsaved && !unknown {
			return
		}
		if unsaved && r.global < n.log.EndOffset() && !n.mayLack(r) {
			_, lease, err := n.log.Read(r.global)
			lease.Release()
			if errors.Is(err, storage.ErrNoRecord) || errors.Is(err, storage.ErrOutOfRange) {
				n.violated("node %d has saved entry %d as tiered, but lacks %v, whose object is in entry %d", n.id, topics.Durable().Tiered, r, o.index)
			}
		}
		if u, err := topics.Usage(r.partition.number); unknown && err == nil && u.Start <= r.offset && r.offset < u.End {
			if err := n.checkBatch(span{r.partition, u}, r); err != nil && !n.mayFail(err) {
				n.violated("node %d: read %v: %v", n.id, r, err)
			}
		}
	}
}

// checkBatch reads the batch of a record.
func (n *node) checkBatch(s span, r *record) error {
	found, next, err := n.readPartition(s.partition, s.Usage, r.offset, 1)
	if err == nil {
		n.checkRead(s.partition, r.offset, next, found)
	}
	return err
}

// checkLookups makes a random search for a random record.
func (n *node) checkLookups() {
	spans, rng := n.tieredSpans(), n.stream("lookups")
	if len(spans) == 0 || n.damaged {
		return
	}
	s := pick(rng, spans...)
	records := s.between(s.Start, s.End)
	r := records[rng.Uint64N(uint64(len(records)))]
	check := pick(rng, n.checkBatch, n.checkGlobal, n.checkTime, n.checkTerm, n.checkMerged)
	if err := check(s, r); err != nil && !n.mayFail(err) {
		n.violated("node %d: search for %v: %v", n.id, r, err)
	}
	n.stats.Lookups++
}

// checkSkipped returns an error if a search has passed a record that matches, and that the node must have.
func (n *node) checkSkipped(search string, passed []*record, matches func(*record) bool) error {
	if i := slices.IndexFunc(passed, func(r *record) bool { return matches(r) && !n.mayLack(r) }); i >= 0 {
		return fmt.Errorf("%s skips %v", search, passed[i])
	}
	return nil
}

// checkFirst checks the result of a search for the first record that matches.
func (n *node) checkFirst(search string, s span, offset uint64, matches func(*record) bool) error {
	if offset < s.Start || offset > s.End || offset < s.End && (s.at(offset) == nil || !matches(s.at(offset))) {
		return fmt.Errorf("%s returns offset %d of %+v", search, offset, s.Usage)
	}
	return n.checkSkipped(search, s.between(s.Start, offset), matches)
}

func (n *node) checkGlobal(s span, r *record) error {
	global, stored, err := n.reader().GlobalOffset(s.number, r.offset)
	if err != nil {
		return err
	}
	if stored && global != r.global || !stored && (global < r.global || !n.mayLack(r)) {
		return fmt.Errorf("GlobalOffset returns %d (stored: %t), not %d", global, stored, r.global)
	}
	offset, err := n.reader().OffsetAt(s.number, r.global, s.Start, s.End)
	if err != nil {
		return err
	}
	if offset < s.Start || offset > r.offset {
		return fmt.Errorf("OffsetAt returns %d", offset)
	}
	return n.checkSkipped("OffsetAt", s.between(offset, r.offset), func(*record) bool { return true })
}

func (n *node) checkTime(s span, r *record) error {
	millis := max(r.millis, 0)
	offset, _, err := n.reader().OffsetForTime(context.Background(), s.number, millis, readpath.Unreserved)
	if err != nil {
		return err
	}
	return n.checkFirst("OffsetForTime", s, offset, func(o *record) bool { return o.millis >= millis })
}

func (n *node) checkTerm(s span, r *record) error {
	offset, err := n.reader().EndOfTerm(s.number, r.term)
	if err != nil {
		return err
	}
	return n.checkFirst("EndOfTerm", s, offset, func(o *record) bool { return o.term > r.term })
}

// checkMerged merges a partition from a record on with another tiered one, if there is any.
func (n *node) checkMerged(s span, r *record) error {
	ranges := []storage.PartitionRange{{Partition: s.number, Offset: r.offset, End: s.End}}
	if other := pick(n.stream("lookups"), n.tieredSpans()...); other.partition != s.partition {
		ranges = append(ranges, storage.PartitionRange{Partition: other.number, Offset: other.Start, End: other.End})
	}
	runs, lease, err := n.reader().Merged(slices.Clone(ranges), storage.Limit{Bytes: 8000})
	defer lease.Release()
	if err != nil {
		return err
	}
	var last uint64 // the greatest global offset so far
	for _, run := range runs {
		at := &ranges[run.Range]
		p := n.world.known(at.Partition)
		found, _, err := p.decodeFrom(run.Batches, at.Offset)
		if err != nil {
			return err
		}
		n.checkRead(p, at.Offset, run.Next, found)
		at.Offset = run.Next
		for _, got := range found {
			if p.at(got.offset).global < last {
				return fmt.Errorf("the merge returns %v after global offset %d", p.at(got.offset), last)
			}
			last = p.at(got.offset).global
		}
	}
	for _, at := range ranges {
		rest := n.world.known(at.Partition).between(at.Offset, at.End)
		if err := n.checkSkipped("Merged", rest, func(o *record) bool { return o.global < last }); err != nil {
			return err
		}
	}
	return nil
}
