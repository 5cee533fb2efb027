package importer

import (
	"context"
	"fmt"
	"slices"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// CopyPartition copies the offsets [bounds.First, bounds.End) from one Zue partition to another, usually in a different
// cluster, and preserves the offsets. The target must be empty, and its topic must have been created with BeginImport.
// Only Options.Zue and Options.Timeout need to be set.
//
// Unless check is nil, it is called for each record before the record is appended, and its error ends the copy. The
// record is valid only during the call.
func (im *Importer) CopyPartition(
	ctx context.Context, from, to *client.Partition, bounds client.Usage, check func(*batch.Record) error,
) error {
	p := &partition{
		sourcePartition: &sourcePartition{logStart: int64(bounds.First), lastStable: int64(bounds.End)},
		zueID:           to.Number(),
	}
	// p.zueEnd is the target's end offset, which grows with each append.
	for p.zueEnd < p.lastStable {
		batches, next, err := im.fetchZue(ctx, from, p)
		if err != nil {
			return err
		}
		if err := checkRecords(batches, check); err != nil {
			return fmt.Errorf("%s: %w", from, err)
		}
		if err := im.appendCopied(ctx, p, batches, next); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	// Check the result: a retried append can count as a success because of a first attempt that was never committed.
	end, err := to.EndOffset(ctx)
	if err != nil {
		return err
	}
	if end != bounds.End {
		return fmt.Errorf("%s ends at offset %d, but its original at %d", to, end, bounds.End)
	}
	if bounds.First > 0 {
		_, err = to.Trim(ctx, bounds.First)
	}
	return err
}

// checkRecords calls check, unless it is nil, for each record of the batches.
func checkRecords(batches []batch.Framed, check func(*batch.Record) error) error {
	if check == nil {
		return nil
	}
	var record batch.Record
	for _, b := range batches {
		records, err := batch.Open(b.Body, b.Offset, storage.MaxDecompressedBytes)
		if err != nil {
			return err
		}
		for {
			more, err := records.Next(&record)
			if err != nil {
				return err
			}
			if !more {
				break
			}
			if err := check(&record); err != nil {
				return err
			}
		}
	}
	return nil
}

// fetchZue fetches the next batches to copy from a source partition in a Zue cluster, and also returns the offset after
// them. p tracks the progress of the copy, which stops at the offset p.lastStable.
func (im *Importer) fetchZue(
	ctx context.Context, from *client.Partition, p *partition,
) (batches []batch.Framed, next int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	f, err := from.Fetch(ctx, uint64(p.fetchOffset()), client.FetchOptions{})
	if err != nil {
		return nil, 0, err
	}
	if int64(f.End) < p.lastStable {
		return nil, 0, fmt.Errorf("the end of %s has moved back from offset %d to %d", from, p.lastStable, f.End)
	}
	batches, _, err = committedBatches(&fetched{RecordBatches: f.Batches}, p.fetchOffset())
	if err != nil {
		return nil, 0, fmt.Errorf("read %s: %w", from, err)
	}
	batches = slices.DeleteFunc(batches, func(b batch.Framed) bool { return int64(b.Offset) >= p.lastStable })
	return batches, min(int64(f.Next()), p.lastStable), nil
}

// appendCopied appends batches to Zue's copy of p. If they end before nextOffset, it then advances the copy's end
// offset to nextOffset.
func (im *Importer) appendCopied(ctx context.Context, p *partition, batches []batch.Framed, nextOffset int64) error {
	a := appender{Importer: im, soleWriter: true}
	for _, b := range batches {
		if err := a.add(ctx, p, b); err != nil {
			return err
		}
	}
	if err := a.skipTo(ctx, p, nextOffset); err != nil {
		return err
	}
	return a.flush(ctx)
}
