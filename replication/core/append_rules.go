package core

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file has the rules that a batch must satisfy, which are mostly Kafka's: for offsets, producers, transactions and
// conditions. They know nothing of Raft, and change only the request.

// Check returns the error with which [Core.Append] would reject the request as invalid, or nil.
func (a *Append) Check() error {
	switch {
	case a.kind != appendBatches && len(a.Batches) > 0:
		return fmt.Errorf("%w: a control entry cannot have batches", ErrInvalidAppend)
	case a.empty():
		return fmt.Errorf("%w: it is empty", ErrInvalidAppend)
	case a.kind == appendProposal:
		return a.proposal.Err // a change of metadata carries its own validation error
	}
	return a.parse()
}

// empty reports whether the request lacks the batches or changes that its kind calls for.
func (a *Append) empty() bool {
	switch a.kind {
	case appendBatches:
		return len(a.Batches) == 0
	case appendProposal:
		return a.proposal == nil || a.proposal.Empty()
	case appendChanges:
		return len(a.topicChanges) == 0
	}
	return false
}

// parse decodes the header of each record batch in a.Data, and checks that the batches form a valid entry.
func (a *Append) parse() (err error) {
	// a.Data begins with free space for the entry's header. The batches follow it.
	rest := a.Data[min(Headroom(len(a.Batches)), len(a.Data)):]
	var records int64
	if limit := storage.MaxEntryBytes - batch.TableBytes(len(a.Batches)); len(rest) > limit {
		return fmt.Errorf("append of %d bytes: %w (at most %d bytes)", len(rest), storage.ErrTooLarge, limit)
	}
	for i := range a.Batches {
		b := &a.Batches[i]
		if b.Length < 0 || b.Length > len(rest) {
			return fmt.Errorf("batch of %d bytes in %d bytes: %w", b.Length, len(rest), batch.ErrMalformed)
		}
		b.prevInPartition = nil
		if b.header, err = batch.ParseHeader(rest[:b.Length]); err != nil {
			return err
		}
		b.control = batch.Control(rest)
		b.markers = nil
		if err := b.parseStub(rest[:b.Length]); err != nil {
			return err
		}
		if err := a.checkOffsets(b); err != nil {
			return err
		}
		if b.control {
			if b.markers, err = catalog.Markers(rest[:b.Length]); err != nil {
				return err
			}
		}
		records += int64(b.OffsetCount())
		rest = rest[b.Length:]
	}
	if records > batch.MaxRecords {
		return fmt.Errorf("append of %d records: %w (at most %d records)",
			records, storage.ErrTooLarge, batch.MaxRecords)
	}
	// Point each batch to the previous one of the same partition, whose offsets it must continue.
	return a.link()
}

// parseStub sets b.bundle if the batch is a stub.
func (b *Batch) parseStub(body []byte) error {
	b.bundle = nil
	if !batch.IsStub(body) {
		return nil
	}
	stub, err := batch.ParseStub(body)
	b.bundle = new(stub.Bundle)
	return err
}

// checkOffsets validates the offsets of a batch. An ordinary batch must have a record at each of its offsets. A batch
// imported from Kafka keeps its original offsets, so it may have gaps within it and before it.
func (a *Append) checkOffsets(b *Batch) error {
	hasGaps := int64(b.header.Count) != int64(b.OffsetCount()) || b.SkippedOffsets > 0
	hasProducer := b.header.ProducerID >= 0 || b.header.Transactional()
	switch {
	case !a.Imported && hasGaps:
		return fmt.Errorf("batch of %d records that takes up %d offsets: %w",
			b.header.Count, b.SkippedOffsets+uint64(b.OffsetCount()), batch.ErrMalformed)
	case !a.Imported:
		return nil
	case a.Independent || !b.Conditional || b.control || hasProducer:
		return fmt.Errorf("%w: an imported batch must be conditional, "+
			"and cannot be independent, a control batch, or a producer's", ErrInvalidAppend)
	case b.SkippedOffsets > catalog.MaxImportOffset || b.ExpectedEnd > catalog.MaxImportOffset-b.SkippedOffsets:
		return fmt.Errorf("%w: an imported batch cannot begin after offset %d",
			ErrInvalidAppend, uint64(catalog.MaxImportOffset))
	}
	return nil
}

// link points each batch to the append's previous batch for the same partition, whose offsets it must continue.
// Two batches for one partition are an error, except in two cases:
//   - They are imported from Kafka.
//   - Each can fail on its own (a.Independent), and they are not from the same producer.
func (a *Append) link() error {
	if len(a.Batches) < 2 {
		return nil
	}
	last := make(map[uint32]*Batch, len(a.Batches))
	for i := range a.Batches {
		b := &a.Batches[i]
		b.prevInPartition = last[b.Partition]
		last[b.Partition] = b
		if a.Imported || a.Independent && b.header.ProducerID < 0 {
			continue
		}
		for other := b.prevInPartition; other != nil; other = other.prevInPartition {
			if !a.Independent || b.SharesSequence(other) {
				return fmt.Errorf("two batches for partition %d: %w: each partition can have one",
					b.Partition, batch.ErrMalformed)
			}
		}
	}
	return nil
}

// placement sums up what the rules have decided about the batches of an append.
type placement struct {
	leftOut        int    // number of batches that are refused or are duplicates
	duplicateIndex uint64 // the newest log entry that holds the original of a duplicate
	refused        error  // of the first refused batch
}

// place sets BaseOffset, Duplicate and Err in the batches of a valid append, given a catalog that has seen all earlier
// entries. obstacle returns why the node cannot take a batch now, whatever the rules say, or nil. In an atomic append,
// place stops at the first refused batch.
func (a *Append) place(topics *catalog.Catalog, obstacle func(*Batch) error) (p placement) {
	var markers []catalog.Marker // the transaction markers in the batches accepted so far
	for i := range a.Batches {
		b := &a.Batches[i]
		b.Duplicate = false
		if b.Err = obstacle(b); b.Err == nil {
			b.Err = p.assignOffset(topics, b, markers)
		}
		if a.Imported && !errors.Is(b.Err, catalog.ErrUnknown) {
			b.Err = cmp.Or(topics.CheckImported(b.Partition), b.Err)
		}
		if b.leftOut() {
			p.leftOut++
		} else {
			markers = append(markers, b.markers...)
		}
		// An atomic append must consist either entirely of duplicates or entirely of new batches.
		accepted := i + 1 - p.leftOut
		if !a.Independent && b.Err == nil && p.leftOut > 0 && accepted > 0 {
			b.Err = fmt.Errorf("%w: only some of the batches were appended before", catalog.ErrGap)
		}
		p.refused = cmp.Or(p.refused, b.Err)
		if !a.Independent && p.refused != nil {
			break
		}
	}
	return p
}

// assignOffset validates a batch against the state of its partition, producer and transaction, and sets b.BaseOffset to
// its base offset. If the log already has the batch, it sets b.Duplicate, and raises p.duplicateIndex to the index of
// the entry that holds it. markers are the transaction markers that precede the batch in the new entry.
func (p *placement) assignOffset(topics *catalog.Catalog, b *Batch, markers []catalog.Marker) (err error) {
	if b.BaseOffset, err = topics.EndOffset(b.Partition); err != nil {
		return err
	}
	// A control batch must fail together with the records before it. The check of b.ExpectedEnd below is not enough,
	// because the offset could match by chance.
	if b.control && b.prevInPartition != nil && b.prevInPartition.leftOut() {
		return fmt.Errorf("%w: the records before the control batch were refused", storage.ErrNotAtEnd)
	}
	// If this entry already has an accepted batch for the partition, continue after that batch.
	for before := b.prevInPartition; before != nil; before = before.prevInPartition {
		if !before.leftOut() {
			b.BaseOffset = before.BaseOffset + uint64(before.OffsetCount())
			break
		}
	}
	if b.header.ProducerID >= 0 {
		if err := topics.CheckTransaction(&b.header, markers); err != nil {
			return err
		}
		originalOffset, originalIndex, duplicate, err := topics.CheckProducer(b.Sender, b.Partition, &b.header)
		if err != nil {
			return err
		}
		if planted.Bug("stub appended twice") {
			duplicate = duplicate && b.bundle == nil
		}
		if duplicate {
			b.Duplicate = true
			b.BaseOffset = originalOffset
			p.duplicateIndex = max(p.duplicateIndex, originalIndex)
			return nil
		}
	}
	if b.bundle != nil {
		if err := topics.CheckStub(b.Partition, *b.bundle); err != nil {
			return err
		}
	}
	if b.Conditional && b.ExpectedEnd != b.BaseOffset {
		return fmt.Errorf("%w: it ends at offset %d, not at %d", storage.ErrNotAtEnd, b.BaseOffset, b.ExpectedEnd)
	}
	// Only batches that are imported from Kafka skip offsets.
	b.BaseOffset += b.SkippedOffsets
	return nil
}

// leftOut reports whether the batch is omitted from the log entry, because it was refused or is a duplicate.
func (b *Batch) leftOut() bool { return b.Err != nil || b.Duplicate }

// leaveOut removes the refused and duplicate batches from a.Data.
func (a *Append) leaveOut() {
	from := Headroom(len(a.Batches))
	to := from
	for i := range a.Batches {
		b := &a.Batches[i]
		if !b.leftOut() {
			to += copy(a.Data[to:], a.Data[from:from+b.Length])
		}
		from += b.Length
	}
	a.Data = a.Data[:to]
}
