package importer

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"hash/maphash"
	"maps"
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
)

// This file verifies an import by comparing Kafka and Zue record by record. The check is independent of the code that
// copies batches: here, franz-go decodes the source's batches and leaves out aborted records.

// compareBytes is the fetch size for comparing records. The decoded records can take many times as much memory.
const compareBytes = 512 << 10

// reader iterates over the committed records of a partition, in either the source cluster or Zue.
type reader struct {
	// fetch returns the records from an offset on, and the offset at which to continue.
	fetch     func(from int64) (records []batch.Record, next int64, err error)
	next, end int64          // the offsets [next, end) remain to be fetched
	records   []batch.Record // fetched, but not consumed yet
}

// peek returns the next record, or nil at the end.
func (r *reader) peek() (_ *batch.Record, err error) {
	for len(r.records) == 0 && r.next < r.end {
		from := r.next
		if r.records, r.next, err = r.fetch(from); err != nil {
			return nil, err
		}
		if r.next <= from {
			return nil, fmt.Errorf("the response for offset %d has no complete batch", from)
		}
	}
	if len(r.records) == 0 || int64(r.records[0].Offset) >= r.end {
		return nil, nil
	}
	return &r.records[0], nil
}

// consumeIfAt consumes and returns peeked, the reader's next record, if it has the given offset. Otherwise it returns
// nil.
func (r *reader) consumeIfAt(offset uint64, peeked *batch.Record) *batch.Record {
	if offsetOf(peeked) != offset {
		return nil
	}
	r.records = r.records[1:]
	return peeked
}

// lastOffset reads all remaining records, and returns the offset of the last one, or -1 if there is none.
func (r *reader) lastOffset() (int64, error) {
	last := int64(-1)
	for {
		record, err := r.peek()
		if record == nil || err != nil {
			return last, err
		}
		last = int64(record.Offset)
		r.records = r.records[1:]
	}
}

// readSource returns a reader for the offsets [from, end) of p in the source cluster.
func (im *Importer) readSource(ctx context.Context, p *partition, from, end int64) *reader {
	return &reader{next: from, end: end, fetch: func(from int64) (records []batch.Record, next int64, err error) {
		responses, err := im.source.fetch(ctx, []position{{p.sourcePartition, from}}, compareBytes)
		if err != nil {
			return nil, 0, err
		}
		options := kgo.ProcessFetchPartitionOpts{Offset: from, IsolationLevel: kgo.ReadCommitted()}
		decoded, next := kgo.ProcessFetchPartition(options, &responses[0], decompressor, nil)
		records = make([]batch.Record, len(decoded.Records))
		for i, r := range decoded.Records {
			records[i] = recordOf(r)
		}
		return records, next, decoded.Err
	}}
}

// readZue returns a reader for the offsets [from, end) of Zue's copy of p.
func (im *Importer) readZue(ctx context.Context, p *partition, from, end int64) *reader {
	return &reader{next: from, end: end, fetch: func(from int64) (records []batch.Record, next int64, err error) {
		ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
		defer cancel()
		copied, err := im.zuePartition(ctx, p)
		if err != nil {
			return nil, 0, err
		}
		response, err := copied.Fetch(ctx, uint64(from), client.FetchOptions{MaxBytes: compareBytes})
		if err != nil {
			return nil, 0, err
		}
		for r, err := range response.Records() {
			if err != nil {
				return nil, 0, err
			}
			records = append(records, r)
		}
		return records, int64(response.Next()), nil
	}}
}

// zuePartition returns the client's handle for Zue's copy of p, from a cache if possible. It fails if the copy has been
// deleted.
func (im *Importer) zuePartition(ctx context.Context, p *partition) (*client.Partition, error) {
	find := func(t *client.Topic) *client.Partition {
		if t == nil || int(p.index) >= len(t.Partitions()) || t.Partitions()[p.index].Number() != p.zueID {
			return nil
		}
		return t.Partitions()[p.index]
	}
	im.mu.Lock()
	known := im.copies[p.topic.name]
	im.mu.Unlock()
	if copied := find(known); copied != nil {
		return copied, nil
	}
	t, err := im.opts.Zue.Topic(ctx, p.topic.name)
	if err != nil {
		return nil, err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	im.copies[p.topic.name] = t
	if copied := find(t); copied != nil {
		return copied, nil
	}
	return nil, fmt.Errorf("the copy of %s was deleted", p)
}

// compareEnd detects a truncation of the source partition. It compares the last record of Zue's copy, and any gap in
// the offsets after it, with the source, and returns a *conflict if they differ.
func (im *Importer) compareEnd(ctx context.Context, p *partition) error {
	if p.zueEnd > p.highWatermark {
		return unusableCopy(p.topic.name, "the source has truncated partition %d to offset %d, "+
			"but Zue has copied it up to %d", p.index, p.highWatermark, p.zueEnd)
	}
	// The copy's final offsets may have no records, for example because they were transaction markers, so search
	// backwards for the last record in growing steps.
	commonStart := max(p.logStart, p.zueStart)
	end := p.zueEnd
	for step := int64(1); end > commonStart; step *= 4 {
		from := max(end-step, commonStart)
		last, err := im.readZue(ctx, p, from, end).lastOffset()
		if err != nil {
			return err
		}
		if last >= 0 {
			return im.compare(ctx, p, max(last, commonStart), partialCopy)
		}
		end = from
	}
	return im.compare(ctx, p, commonStart, partialCopy)
}

// These constants tell a comparison whether the source may have records that are not copied to Zue yet.
const (
	partialCopy  = true
	completeCopy = false
)

// compare compares Zue's copy of p with the source, from an offset to the end of the copy, and returns a *conflict if
// they differ. In a compacted topic, either side may be missing a record that a newer one has replaced. partial means
// that the copy is incomplete, so that the newer record may not have been copied yet.
func (im *Importer) compare(ctx context.Context, p *partition, from int64, partial bool) error {
	var compared int64
	countProgress := func() {
		if !partial { // the progress report covers only the final comparison
			compared++
			im.compared.Add(1)
		}
	}
	c := comparison{compacted: p.compacted, partial: partial, maxKeys: maxKeys, onSourceRecord: countProgress}
	difference, err := c.run(*im.readSource(ctx, p, from, p.zueEnd), *im.readZue(ctx, p, from, p.zueEnd))
	if err != nil {
		im.compared.Add(-compared) // a retry counts them again
		return fmt.Errorf("compare %s: %w", p, err)
	}
	if difference != "" {
		return unusableCopy(p.topic.name, "partition %d differs from the source, which may have been truncated: %s",
			p.index, difference)
	}
	return nil
}

// comparison holds the state of comparing a source partition with its copy in Zue.
type comparison struct {
	compacted      bool   // the topic is compacted, so only each key's newest record must be on both sides
	partial        bool   // the source may have records after the compared range
	maxKeys        int    // the number of keys that one pass may keep in memory
	onSourceRecord func() // called for each record of the source

	keys       lastRecords // of the current pass, if compacted
	difference string      // the first one, or ""
}

// run compares the records of two readers, and describes the first difference, or returns "". If a compacted partition
// has too many keys to keep in memory, run reads it several times, and checks a subset of the keys in each pass.
func (c *comparison) run(source, zue reader) (difference string, err error) {
	seed := maphash.MakeSeed()
	// The first pass begins with all keys. If it exceeds maxKeys, it postpones subsets of them to later passes.
	var allKeys keySubset
	unchecked := []keySubset{allKeys}
	for len(unchecked) > 0 && c.difference == "" {
		c.keys = lastRecords{tracked: unchecked[0], seed: seed, limit: c.maxKeys}
		if err := c.pass(source, zue); err != nil {
			return "", err
		}
		c.difference = cmp.Or(c.difference, c.keys.difference(c.partial))
		c.onSourceRecord = func() {} // do not count the same records again
		unchecked = append(unchecked[1:], c.keys.postponed...)
	}
	return c.difference, nil
}

// pass reads the source and Zue's copy in lockstep, until both end or c.difference is set.
func (c *comparison) pass(source, zue reader) error {
	for c.difference == "" {
		original, err := source.peek()
		if err != nil {
			return err
		}
		copied, err := zue.peek()
		if err != nil || original == nil && copied == nil {
			return err
		}
		// Take the lowest offset that either side has next. A side without a record at that offset is compared as nil.
		offset := min(offsetOf(original), offsetOf(copied))
		original = source.consumeIfAt(offset, original)
		copied = zue.consumeIfAt(offset, copied)
		if original != nil {
			c.onSourceRecord()
		}
		c.add(offset, original, copied)
	}
	return nil
}

// offsetOf returns the offset of r. A nil record, which marks the end of a reader, sorts after all others.
func offsetOf(r *batch.Record) uint64 {
	if r == nil {
		return math.MaxUint64
	}
	return r.Offset
}

// add compares the source's record and Zue's record at one offset. A side that has no record there is nil.
func (c *comparison) add(offset uint64, original, copied *batch.Record) {
	switch {
	case original != nil && copied != nil && !equal(original, copied):
		c.difference = fmt.Sprintf("the records at offset %d are not equal", offset)
	case copied == nil && (!c.compacted || original.Key == nil):
		c.difference = fmt.Sprintf("Zue is missing the record at offset %d", offset)
	case original == nil && !c.compacted:
		c.difference = fmt.Sprintf("the source is missing the record at offset %d", offset)
	case c.compacted:
		// Compaction may have removed the record on either side, so only each key's newest record is checked, later.
		c.keys.add(original, copied)
	}
}

func equal(a, b *batch.Record) bool {
	same := func(a, b []byte) bool { return bytes.Equal(a, b) && (a == nil) == (b == nil) }
	sameHeader := func(a, b batch.RecordHeader) bool { return bytes.Equal(a.Key, b.Key) && same(a.Value, b.Value) }
	return a.Timestamp == b.Timestamp && same(a.Key, b.Key) && same(a.Value, b.Value) &&
		slices.EqualFunc(a.Headers, b.Headers, sameHeader)
}

// maxKeys limits the keys that are kept in memory while a compacted partition is compared. They take about 20 MiB.
const maxKeys = 400_000

// keySubset selects a subset of record keys, so that a compacted partition with too many keys for memory can be
// verified in several passes. A key is in the subset if its hash&mask == value. The zero value selects all keys.
type keySubset struct{ mask, value uint64 }

// contains reports whether the record key with this hash is in the subset.
func (s keySubset) contains(hash uint64) bool { return hash&s.mask == s.value }

// split halves a subset of record keys by one more bit of their hashes. For example, the hashes that end in binary 1
// are split into those that end in 01 and those that end in 11.
func (s keySubset) split() (keySubset, keySubset) {
	bit := s.mask + 1
	return keySubset{mask: s.mask | bit, value: s.value}, keySubset{mask: s.mask | bit, value: s.value | bit}
}

// lastRecords is used to verify the copy of a compacted partition. It tracks the offset of each key's newest record, in
// the source and in Zue. To bound its memory, it covers only a subset of the keys.
type lastRecords struct {
	tracked   keySubset
	seed      maphash.Seed
	limit     int                    // with more keys than this, the subset is halved
	offsets   map[uint64]lastOffsets // by the hash of the key
	postponed []keySubset            // the halves that were given up, and need another pass
}

// lastOffsets holds the offset of a key's newest record in the source and in Zue. It is noValue on a side where the key
// has no record, or where the newest one is a tombstone.
type lastOffsets struct{ source, zue int64 }

// noValue stands for the offset of a key that is absent or deleted in a compacted topic. It is below all real offsets.
const noValue = -1

// add takes the source's record and Zue's record at the same offset, and notes each as the newest of its key. One of
// them may be nil. If there are then too many keys in memory, add leaves half of them for a later pass.
func (l *lastRecords) add(original, copied *batch.Record) {
	key := cmp.Or(original, copied).Key
	hash := maphash.Bytes(l.seed, key)
	if key == nil || !l.tracked.contains(hash) {
		return
	}
	if l.offsets == nil {
		l.offsets = map[uint64]lastOffsets{}
	}
	last, seen := l.offsets[hash]
	if !seen {
		last = lastOffsets{source: noValue, zue: noValue}
	}
	last.source = valueOffsetAfter(last.source, original)
	last.zue = valueOffsetAfter(last.zue, copied)
	l.offsets[hash] = last
	if len(l.offsets) > l.limit {
		kept, postponed := l.tracked.split()
		l.tracked = kept
		l.postponed = append(l.postponed, postponed)
		maps.DeleteFunc(l.offsets, func(hash uint64, _ lastOffsets) bool { return postponed.contains(hash) })
	}
}

// valueOffsetAfter returns the offset of a key's current value after its record r has been read, or noValue if r is a
// tombstone. If r is nil, the previous offset still applies.
func valueOffsetAfter(previous int64, r *batch.Record) int64 {
	switch {
	case r == nil:
		return previous
	case r.Value == nil:
		return noValue
	}
	return int64(r.Offset)
}

// difference describes a key whose newest record differs between the source and Zue, or returns "". With partial, a
// record that only Zue has is tolerated, because the source may have a newer one after the compared range.
func (l *lastRecords) difference(partial bool) string {
	for _, last := range l.offsets {
		switch {
		case last.source > last.zue:
			return fmt.Sprintf("Zue is missing the record at offset %d, which is the last one of its key", last.source)
		case last.source < last.zue && !partial:
			return fmt.Sprintf("the source is missing the record at offset %d, which is the last one of its key; "+
				"or its tombstone has expired before it was copied", last.zue)
		}
	}
	return ""
}
