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

// A comparison shares no code with the copy: franz-go decodes the source's batches, and leaves out aborted records.

// compareBytes is the size of a fetch. Its records can take many times as much memory.
const compareBytes = 512 << 10

// reader reads the committed records of a partition, on either side.
type reader struct {
	// fetch returns the records from an offset on, and the offset at which to continue.
	fetch     func(from int64) (records []batch.Record, next int64, err error)
	next, end int64
	records   []batch.Record // fetched, and not taken
}

// peek returns the next record, or nil at the end.
func (r *reader) peek() (_ *batch.Record, err error) {
	for len(r.records) == 0 && r.next < r.end {
		from := r.next
		if r.records, r.next, err = r.fetch(from); err != nil {
			return nil, err
		}
		if r.next <= from {
			return nil, fmt.Errorf("the answer for offset %d has no complete batch", from)
		}
	}
	if len(r.records) == 0 || int64(r.records[0].Offset) >= r.end {
		return nil, nil
	}
	return &r.records[0], nil
}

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

func (im *Importer) readZue(ctx context.Context, p *partition, from, end int64) *reader {
	return &reader{next: from, end: end, fetch: func(from int64) (records []batch.Record, next int64, err error) {
		ctx, cancel := context.WithTimeout(ctx, im.o.Timeout)
		defer cancel()
		copied, err := im.zuePartition(ctx, p)
		if err != nil {
			return nil, 0, err
		}
		answer, err := copied.Fetch(ctx, uint64(from), client.FetchOptions{MaxBytes: compareBytes})
		if err != nil {
			return nil, 0, err
		}
		for r, err := range answer.Records() {
			if err != nil {
				return nil, 0, err
			}
			records = append(records, r)
		}
		return records, int64(answer.Next()), nil
	}}
}

// zuePartition returns the copy of a partition.
func (im *Importer) zuePartition(ctx context.Context, p *partition) (*client.Partition, error) {
	find := func(t *client.Topic) *client.Partition {
		if t == nil || int(p.index) >= len(t.Partitions()) || t.Partitions()[p.index].Number() != p.number {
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
	t, err := im.o.Zue.Topic(ctx, p.topic.name)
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

// compareEnd returns a *conflict unless a copy ends as its original does: with the same record, and the same gap after it.
func (im *Importer) compareEnd(ctx context.Context, p *partition) error {
	if p.zueEnd > p.end {
		return restart(p.topic.name, "the source has truncated partition %d to offset %d, but Zue has copied it up to %d", p.index, p.end, p.zueEnd)
	}
	first, last := max(p.start, p.zueStart), int64(-1)
	for distance, end := int64(1), p.zueEnd; last < 0 && end > first; distance *= 4 {
		from := max(end-distance, first)
		r := im.readZue(ctx, p, from, end)
		for record, err := r.peek(); record != nil || err != nil; record, err = r.peek() {
			if err != nil {
				return err
			}
			last, r.records = int64(record.Offset), r.records[1:]
		}
		end = from
	}
	return im.compare(ctx, p, max(last, first), true)
}

// compare returns a *conflict if a copy differs from its original, from an offset to the end of the copy. In a compacted topic, either
// side may lack a record that a later one replaces. With partial, that one may be beyond the end of the copy.
func (im *Importer) compare(ctx context.Context, p *partition, from int64, partial bool) error {
	var compared int64
	c := comparison{compacted: p.compacted, partial: partial, maxKeys: maxKeys, count: func() {
		if !partial {
			compared++
			im.compared.Add(1)
		}
	}}
	difference, err := c.run(*im.readSource(ctx, p, from, p.zueEnd), *im.readZue(ctx, p, from, p.zueEnd))
	if err != nil {
		im.compared.Add(-compared) // a retry counts them again
		return fmt.Errorf("compare %s: %w", p, err)
	}
	if difference != "" {
		return restart(p.topic.name, "partition %d differs from the source, which may have been truncated: %s", p.index, difference)
	}
	return nil
}

// comparison compares a partition on both sides.
type comparison struct {
	compacted, partial bool
	maxKeys            int    // in one pass
	count              func() // is called for each record of the source

	keys       lastRecords // of the current pass, if compacted
	difference string      // the first one, or ""
}

// run describes the first difference, or returns "". It makes a pass for each share of the keys.
func (c *comparison) run(source, zue reader) (difference string, err error) {
	seed := maphash.MakeSeed()
	for shares := []keyShare{{}}; len(shares) > 0 && c.difference == ""; shares = append(shares[1:], c.keys.postponed...) {
		c.keys = lastRecords{keyShare: shares[0], seed: seed, limit: c.maxKeys}
		if err := c.pass(source, zue); err != nil {
			return "", err
		}
		c.difference = cmp.Or(c.difference, c.keys.difference(c.partial))
		c.count = func() {} // later passes read the same records
	}
	return c.difference, nil
}

// pass reads both sides up to the first difference.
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
		offset := min(offsetOf(original), offsetOf(copied))
		if offsetOf(original) == offset {
			source.records = source.records[1:]
			c.count()
		} else {
			original = nil
		}
		if offsetOf(copied) == offset {
			zue.records = zue.records[1:]
		} else {
			copied = nil
		}
		c.add(offset, original, copied)
	}
	return nil
}

func offsetOf(r *batch.Record) uint64 {
	if r == nil {
		return math.MaxUint64
	}
	return r.Offset
}

// add compares the records at an offset. One of them may be nil.
func (c *comparison) add(offset uint64, original, copied *batch.Record) {
	switch {
	case original != nil && copied != nil && !equal(original, copied):
		c.difference = fmt.Sprintf("the records at offset %d are not equal", offset)
	case copied == nil && (!c.compacted || original.Key == nil):
		c.difference = fmt.Sprintf("Zue lacks the record at offset %d", offset)
	case original == nil && !c.compacted:
		c.difference = fmt.Sprintf("the source lacks the record at offset %d", offset)
	case c.compacted:
		c.keys.add(original, copied)
	}
}

func equal(a, b *batch.Record) bool {
	same := func(a, b []byte) bool { return bytes.Equal(a, b) && (a == nil) == (b == nil) }
	return a.Timestamp == b.Timestamp && same(a.Key, b.Key) && same(a.Value, b.Value) &&
		slices.EqualFunc(a.Headers, b.Headers, func(a, b batch.RecordHeader) bool { return bytes.Equal(a.Key, b.Key) && same(a.Value, b.Value) })
}

// maxKeys is the number of keys that one pass remembers. They take about 20 MiB.
const maxKeys = 400_000

// keyShare has the keys whose hashes have a value in the bits of a mask. The zero value has all.
type keyShare struct{ mask, value uint64 }

// lastRecords has the last record of each key in a share, on both sides. If the keys exceed the limit, it postpones half of them.
type lastRecords struct {
	keyShare
	seed      maphash.Seed
	limit     int
	offsets   map[uint64]lastOffsets // by the hash of the key
	postponed []keyShare
}

// lastOffsets has the offsets of a key's last records, plus 1. 0 stands for a tombstone, or no record.
type lastOffsets struct{ original, copied uint64 }

// add adds the records at an offset. One of them may be nil.
func (l *lastRecords) add(original, copied *batch.Record) {
	key := cmp.Or(original, copied).Key
	hash := maphash.Bytes(l.seed, key)
	if key == nil || hash&l.mask != l.value {
		return
	}
	if l.offsets == nil {
		l.offsets = map[uint64]lastOffsets{}
	}
	last := l.offsets[hash]
	l.offsets[hash] = lastOffsets{latest(last.original, original), latest(last.copied, copied)}
	if len(l.offsets) > l.limit {
		bit := l.mask + 1
		l.mask |= bit
		l.postponed = append(l.postponed, keyShare{l.mask, l.value | bit})
		maps.DeleteFunc(l.offsets, func(hash uint64, _ lastOffsets) bool { return hash&bit != 0 })
	}
}

// latest returns a field of lastOffsets after a record, which may be nil.
func latest(before uint64, r *batch.Record) uint64 {
	switch {
	case r == nil:
		return before
	case r.Value == nil:
		return 0
	}
	return r.Offset + 1
}

// difference describes a key whose last values differ, or returns "". With partial, the source may lack a last value.
func (l *lastRecords) difference(partial bool) string {
	for _, last := range l.offsets {
		switch {
		case last.original > last.copied:
			return fmt.Sprintf("Zue lacks the record at offset %d, which is the last one of its key", last.original-1)
		case last.original < last.copied && !partial:
			return fmt.Sprintf("the source lacks the record at offset %d, which is the last one of its key; "+
				"or its tombstone has expired before it was copied", last.copied-1)
		}
	}
	return ""
}
