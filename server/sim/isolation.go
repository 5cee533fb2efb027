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
	if !n.modelIsCurrent() || len(n.livePartitions) == 0 {
		return
	}
	p := n.livePartitions[rng.IntN(len(n.livePartitions))]
	var err error
	if rng.IntN(8) == 0 {
		err = n.checkWholeLogRead(rng.Uint64N(n.log.EndOffset() + 1))
	} else if u, unknown := n.core.Catalog().Usage(p.number); unknown == nil {
		err = n.checkVisible(p, u, max(u.Start, rng.Uint64N(u.End+1)))
	}
	if err != nil && !n.corrupted && !errors.Is(err, catalog.ErrStillLoading) && !n.isTolerable(err) {
		n.failRun("node %d: read committed records: %v", n.id, err)
	}
}

// checkCommitted checks read_committed reads of the whole log and of every partition, on a node that has recovered.
func (n *node) checkCommitted() {
	err := n.checkWholeLogRead(0)
	for _, p := range n.livePartitions {
		u, _ := n.core.Catalog().Usage(p.number) // checkTopics has checked it
		err = errors.Join(err, n.checkVisible(p, u, u.Start))
	}
	if err != nil && !n.corrupted {
		n.failRun("node %d: read committed records: %v", n.id, err)
	}
	// Also check that the aborted batches that the node claims to have removed are gone from its files.
	n.checkPurged()
}

// recordSet is the set of records that a read has returned.
type recordSet map[*record]bool

// addVisible decodes a batch that a read_committed read has returned, and adds its records to s. It fails the run if
// one is wrong, is a control record, or belongs to an aborted or open transaction.
func (n *node) addVisible(s recordSet, p *partition, offset uint64, body []byte) error {
	records, err := p.decode(body, offset)
	applied := n.core.Catalog().AppliedIndex()
	for _, got := range records {
		r := p.at(got.offset)
		wrongRecord := got.name != r.name && !n.corrupted
		if wrongRecord || r.control || r.aborted() || r.openAt(applied) {
			n.failRun("a reader of committed records on node %d, at entry %d, gets %v", n.id, applied, r)
		}
		s[r] = true
	}
	return err
}

// checkSeen checks that a read_committed read has skipped no record. inRange has the model's records in the range that
// was read, and s has those that the read returned. Only control records and records that may have been removed can be
// missing.
func (n *node) checkSeen(s recordSet, inRange []*record) {
	n.stats.CommittedReads++
	for _, r := range inRange {
		if !s[r] && !r.control && !n.mayBeRemoved(r) {
			n.failRun("a reader of committed records on node %d is missing %v", n.id, r)
		}
	}
}

// checkVisible reads p with read_committed from startOffset to u.End. It checks that the read returns exactly the
// committed records, and stops at the last stable offset. It returns read errors to the caller.
func (n *node) checkVisible(p *partition, u catalog.Usage, startOffset uint64) error {
	seen := recordSet{}
	offset := startOffset
	for {
		reader := n.reader().With(readpath.ReadCommitted)
		batches, next, lease, err := reader.Visible(nil, p.number, offset, u.End, storage.Limit{Bytes: 8000})
		for _, b := range batches {
			err = errors.Join(err, n.addVisible(seen, p, b.Offset, b.Body))
			if batch.IsEmpty(b.Body) && !n.corrupted {
				n.failRun("a reader on node %d gets the empty batch at offset %d of partition %d",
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
	n.checkSeen(seen, p.between(startOffset, offset))
	// The expected last stable offset is that of the first record whose transaction is still open on this node.
	stable := u.End
	applied := n.core.Catalog().AppliedIndex()
	if i := slices.IndexFunc(p.between(0, u.End), func(r *record) bool { return r.openAt(applied) }); i >= 0 {
		stable = p.records[i].offset
	}
	if offset != max(startOffset, stable) && n.core.Catalog().FullyLoaded() {
		n.failRun("a reader of partition %d on node %d stops at %d, but the last stable offset is %d at entry %d",
			p.number, n.id, offset, stable, applied)
	}
	return nil
}

// checkWholeLogRead reads the whole log, with all partitions interleaved, using read_committed. startOffset is a global
// offset, which counts the records of all partitions. The read must return exactly the committed records, and may stop
// early only at an open transaction.
func (n *node) checkWholeLogRead(startOffset uint64) error {
	startOffset = max(startOffset, n.log.FirstOffset())
	seen := recordSet{}
	offset := startOffset
	end := n.log.EndOffset()
	view := n.core.Catalog().LogView()
	if startOffset >= end || end > uint64(len(n.records)) {
		return nil
	}
	for more := true; more; {
		batches, next, lease, err := n.reader().LogBatches(view, offset, end, 20_000)
		more = next > offset
		for _, b := range batches {
			err = errors.Join(err, n.addVisible(seen, n.world.modelOf(b.Partition), b.Offset, b.Body))
			if r := n.records[b.GlobalOffset]; r.offset != b.Offset {
				n.failRun("a reader of the whole log on node %d gets offset %d at global offset %d, instead of %d",
					n.id, b.Offset, b.GlobalOffset, r.offset)
			}
		}
		lease.Release()
		// This kind of read cannot reach records in tiered storage, so start again after them.
		tieredEnd, _ := n.core.Catalog().Objects().GlobalEndOffset()
		if errors.Is(err, storage.ErrOutOfRange) && startOffset < tieredEnd {
			return n.checkWholeLogRead(tieredEnd)
		}
		if err != nil {
			return err
		}
		offset = next
	}
	n.checkSeen(seen, n.records[startOffset:offset])
	// LastStableIndex is the index up to which the node knows each transaction's outcome. At 0, the read may stop
	// anywhere.
	if offset != end && view.LastStableIndex != 0 {
		n.checkBlockedByTransaction(n.records[offset].index)
	}
	return nil
}

// checkBlockedByTransaction checks that a read_committed read of the whole log had a reason to stop at the entry with
// the given index. If the node has applied that entry, a transaction must be open at or before it.
func (n *node) checkBlockedByTransaction(index uint64) {
	applied := n.core.Catalog().AppliedIndex()
	blocksReader := func(r *record) bool { return r.index <= index && r.openAt(applied) }
	if index <= applied && !slices.ContainsFunc(n.records, blocksReader) {
		n.failRun("a reader of the whole log on node %d stops at entry %d, but no transaction is open there",
			n.id, index)
	}
}

// findUncommitted searches the node's files for a record of an aborted or open transaction, in the entries with indexes
// first through last. It returns nil if there is none.
func (n *node) findUncommitted(first, last uint64) (found *record) {
	sealed, open := n.log.Segments()
	for _, s := range append(sealed, open...) {
		if s.EndLogPos.Index < first || s.StartLogPos.Index >= last {
			continue
		}
		// Other checks find unreadable entries.
		_ = n.log.ReadBatches(s.EndLogPos.Index, func(index uint64, row batch.Row, body []byte) error {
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

// checkPurged verifies the node's AbortsPurgedUpTo watermark, the entry index up to which it claims to have removed all
// aborted batches. Up to that index, its files must have no batch of an aborted or open transaction.
func (n *node) checkPurged() {
	purged := n.core.Watermarks().Durable().AbortsPurgedUpTo
	if r := n.findUncommitted(1, purged); r != nil {
		n.failRun("node %d is purged up to entry %d, but has %v", n.id, purged, r)
	}
}

// checkPurgedAfterWrite checks that the disk write w has left no aborted batch in the part of the log that the node
// reports as purged of them. Before the write, that part ended at the entry index oldPurged.
func (n *node) checkPurgedAfterWrite(w *core.Write, oldPurged uint64) {
	raised := n.core.Watermarks().Durable().AbortsPurgedUpTo > oldPurged
	first, _ := w.IndexRange()
	writesPurgedPart := first > 0 && first <= oldPurged
	if raised || writesPurgedPart {
		n.checkPurged()
	}
	// If the watermark has advanced, sometimes corrupt the log. The repair then fetches entries from nodes that still
	// have the aborted batches, and must not bring these back.
	wantsDamage := raised && n.plan.bitFlips > 0 && n.random("damage").faultOneIn(2)
	if wantsDamage && !n.corrupted && n.fault == (diskFault{}) && n.canLoseDisks(n) {
		n.damageEntries(nil)
	}
}

// checkForgotten is called when the cluster drops its metadata about the transactions that were aborted up to index. It
// checks that no voter still has their batches, which readers could no longer recognize as aborted.
func (n *node) checkForgotten(index uint64) {
	n.stats.ForgottenAborts++
	voters := n.core.Status().Voters
	for _, x := range n.running() {
		if r := x.findUncommitted(1, index); r != nil && slices.Contains(voters, x.core.Status().Self) {
			n.failRun("the aborted ranges up to entry %d are forgotten, but node %d has %v", index, x.id, r)
		}
	}
}
