package sim

import (
	"errors"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file compares a node's readers and files with the model of transactions.

// readCommitted checks a read_committed read of a random partition, or of the whole log, from a random offset.
func (n *node) readCommitted(rng *stream) {
	if !n.coveredByModel() || len(n.live) == 0 {
		return
	}
	p := n.live[rng.IntN(len(n.live))]
	var err error
	if rng.IntN(8) == 0 {
		err = n.checkEntries(rng.Uint64N(n.log.EndOffset() + 1))
	} else if u, unknown := n.core.Catalog().Usage(p.number); unknown == nil {
		err = n.checkVisible(p, u, max(u.Start, rng.Uint64N(u.End+1)))
	}
	if err != nil && !n.damaged && !errors.Is(err, catalog.ErrIncomplete) && !n.mayFail(err) {
		n.violated("node %d: read committed records: %v", n.id, err)
	}
}

// checkCommitted checks read_committed reads of the whole log and of every partition, on a node that has recovered.
func (n *node) checkCommitted() {
	err := n.checkEntries(0)
	for _, p := range n.live {
		u, _ := n.core.Catalog().Usage(p.number) // checkTopics has checked it
		err = errors.Join(err, n.checkVisible(p, u, u.Start))
	}
	if err != nil && !n.damaged {
		n.violated("node %d: read committed records: %v", n.id, err)
	}
	n.checkPurged()
}

// recordSet is the set of records that a read has returned.
type recordSet map[*record]bool

// see adds the records of a batch to s, and checks that a read_committed consumer is allowed to see them.
func (n *node) see(s recordSet, p *partition, offset uint64, body []byte) error {
	records, err := p.decode(body, offset)
	applied := n.core.Catalog().Applied()
	for _, got := range records {
		r := p.at(got.offset)
		if got.name != r.name && !n.damaged || r.control || r.aborted() || r.openAt(applied) {
			n.violated("a reader of committed records on node %d, at entry %d, gets %v", n.id, applied, r)
		}
		s[r] = true
	}
	return err
}

// checkSeen checks that a read, which has returned the records in s, has skipped none of the records in passed, except
// for control records and those that may have been removed.
func (n *node) checkSeen(s recordSet, passed []*record) {
	n.stats.CommittedReads++
	for _, r := range passed {
		if !s[r] && !r.control && !n.mayBeRemoved(r) {
			n.violated("a reader of committed records on node %d lacks %v", n.id, r)
		}
	}
}

// checkVisible reads p with read_committed, beginning at offset from. It checks that the read returns exactly the
// committed records, and stops at the last stable offset.
func (n *node) checkVisible(p *partition, u catalog.Usage, from uint64) error {
	s, offset := recordSet{}, from
	for {
		reader := n.reader().With(readpath.ReadCommitted)
		batches, next, lease, err := reader.Visible(nil, p.number, offset, u.End, storage.Limit{Bytes: 8000})
		for _, b := range batches {
			err = errors.Join(err, n.see(s, p, b.Offset, b.Body))
			if batch.IsEmpty(b.Body) && !n.damaged {
				n.violated("a reader on node %d gets the empty batch at offset %d of partition %d",
					n.id, b.Offset, p.number)
			}
		}
		lease.Release()
		if err != nil {
			return err
		}
		if next == offset {
			break
		}
		offset = next
	}
	n.checkSeen(s, p.between(from, offset))
	stable, applied := u.End, n.core.Catalog().Applied()
	if i := slices.IndexFunc(p.between(0, u.End), func(r *record) bool { return r.openAt(applied) }); i >= 0 {
		stable = p.records[i].offset
	}
	if offset != max(from, stable) && n.core.Catalog().Complete() {
		n.violated("a reader of partition %d on node %d stops at %d, but the last stable offset is %d at entry %d",
			p.number, n.id, offset, stable, applied)
	}
	return nil
}

// checkEntries reads all partitions in log order with read_committed, beginning at global offset from. It checks that
// the read returns exactly the committed records, and stops early only at an open transaction.
func (n *node) checkEntries(from uint64) error {
	from = max(from, n.log.FirstOffset())
	s, offset, end, view := recordSet{}, from, n.log.EndOffset(), n.core.Catalog().LogView()
	if from >= end || end > uint64(len(n.records)) {
		return nil
	}
	for more := true; more; {
		batches, next, lease, err := n.reader().LogBatches(view, offset, end, 20_000)
		more = next > offset
		for _, b := range batches {
			err = errors.Join(err, n.see(s, n.world.modelOf(b.Partition), b.Offset, b.Body))
			if r := n.records[b.GlobalOffset]; r.offset != b.Offset {
				n.violated("a reader of the whole log on node %d gets offset %d at global offset %d, instead of %d",
					n.id, b.Offset, b.GlobalOffset, r.offset)
			}
		}
		lease.Release()
		if end, _ := n.core.Catalog().Objects().End(); errors.Is(err, storage.ErrOutOfRange) && from < end {
			return n.checkEntries(end)
		}
		if err != nil {
			return err
		}
		offset = next
	}
	n.checkSeen(s, n.records[from:offset])
	if offset == end || view.Decided == 0 {
		return nil
	}
	index, applied := n.records[offset].index, n.core.Catalog().Applied()
	blocksReader := func(r *record) bool { return r.index <= index && r.openAt(applied) }
	if index <= applied && !slices.ContainsFunc(n.records, blocksReader) {
		n.violated("a reader of the whole log on node %d stops at entry %d, but no transaction is open there",
			n.id, index)
	}
	return nil
}

// uncommitted returns a record of an aborted or an open transaction that the node has in the entries from first to
// last, or nil.
func (n *node) uncommitted(first, last uint64) (found *record) {
	sealed, open := n.log.Segments()
	for _, s := range append(sealed, open...) {
		if s.Last.Index < first || s.Before.Index >= last {
			continue
		}
		// Other checks find unreadable entries.
		_ = n.log.ReadBatches(s.Last.Index, func(index uint64, row batch.Row, body []byte) error {
			if index < first || index > min(last, n.lastCommitted) || !batch.Transactional(body) {
				return nil
			}
			if r := n.world.modelOf(row.Partition).at(row.Offset); r.aborted() || r.openAt(n.lastCommitted) {
				found = r
			}
			return nil
		})
	}
	return found
}

// checkPurged checks that the node has no aborted or open batch up to the entry index to which it claims to have
// removed aborted batches (its saved Purged watermark).
func (n *node) checkPurged() {
	purged := n.core.Watermarks().Durable().Purged
	if r := n.uncommitted(1, purged); r != nil {
		n.violated("node %d is purged up to entry %d, but has %v", n.id, purged, r)
	}
}

// afterWrite checks that a disk write has left no aborted batch in the part of the log that the node declares free of
// them. purged is the index at which that part ended before the write. If the part has grown, afterWrite sometimes
// corrupts the log, so that the repair asks nodes that still have the aborted batches.
func (n *node) afterWrite(w *core.Write, purged uint64) {
	raised := n.core.Watermarks().Durable().Purged > purged
	if first, _ := w.Span(); raised || first > 0 && first <= purged {
		n.checkPurged()
	}
	wantsDamage := raised && n.plan.bitFlips > 0 && n.stream("damage").chance(2)
	if wantsDamage && !n.damaged && n.fault == (diskFault{}) && n.mayLose(n) {
		n.damageEntries(nil)
	}
}

// checkForgotten is called when the cluster drops its metadata about the transactions that were aborted up to index. It
// checks that no voter still has their batches, which readers could no longer recognize as aborted.
func (n *node) checkForgotten(index uint64) {
	n.stats.Forgets++
	voters := n.core.Status().Voters
	for _, x := range n.running() {
		if r := x.uncommitted(1, index); r != nil && slices.Contains(voters, x.core.Status().Self) {
			n.violated("the ranges up to entry %d are forgotten, but node %d has %v", index, x.id, r)
		}
	}
}
