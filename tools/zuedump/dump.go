package main

import (
	"bufio"
	"context"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
)

// maxShown is the number of bytes of a key or value that are printed without --full.
const maxShown = 64

// dumper prints the segments, entries and damage that inspect.Walk finds, as text or JSON.
type dumper struct {
	ctx        context.Context
	config     config
	out        *bufio.Writer
	singleFile bool // a single file, not a directory
	report     inspect.Report

	path      string // of the current segment
	sealed    bool   // the current segment is complete, and receives no more appends
	heading   bool   // the column headings must still be printed
	explained bool   // the first problem has been explained; later ones are only listed
}

// visit is the callback for inspect.Walk. It adds item to the summary, and prints it if the flags select it.
func (d *dumper) visit(item inspect.Item) error {
	if err := d.ctx.Err(); err != nil {
		return err
	}
	d.report.Add(item)
	if s, ok := item.(*inspect.SegmentItem); ok {
		d.path, d.sealed, d.heading = s.Path, s.Sealed, true
	}
	if !d.wanted(item) {
		return nil
	}
	if d.config.json {
		d.json(item)
	} else {
		d.text(item)
	}
	_, err := d.out.Write(nil) // an empty write returns any earlier error of the buffered output
	return err
}

// wanted reports whether the command-line flags select item for printing. Damage is always printed.
func (d *dumper) wanted(item inspect.Item) bool {
	c := &d.config
	switch item := item.(type) {
	case *inspect.StateItem:
		return c.state || c.entries()
	case *inspect.SegmentItem, *inspect.FooterItem:
		return c.entries()
	case *inspect.IndexItem:
		if d.singleFile && !c.index && item.Health == inspect.IndexMissing {
			return false // a segment that is dumped by itself need not have its index file next to it
		}
		return c.index || c.entries()
	case *inspect.EntryItem:
		e := &item.Entry
		// Print the entry if its e.Span offsets overlap the range from --from to --to.
		return c.entries() && e.Offset <= c.to && (e.Offset >= c.from || e.Offset+uint64(e.OffsetCount) > c.from)
	case *inspect.SpaceItem:
		// Used bytes in the space after the last entry are a torn write, which is always printed.
		return c.entries() || item.TornBytes > 0
	}
	return true
}

// text prints one part of a log's files, such as a segment header, an entry or a damaged range, in readable form.
func (d *dumper) text(item inspect.Item) {
	switch item := item.(type) {
	case *inspect.StateItem:
		d.state(item)
	case *inspect.SegmentItem:
		d.segment(item)
	case *inspect.EntryItem:
		d.entry(item)
	case *inspect.DamageItem:
		d.damage(item)
	case *inspect.GapItem:
		d.gap(item)
	case *inspect.SpaceItem:
		d.space(item)
	case *inspect.FooterItem:
		d.printf("%12d  footer: entries end at position %d; last entry %d, next offset %d, latest timestamp %s\n",
			item.Position, item.End, item.Last.Index, item.Last.Offset, stamp(item.MaxTime, item.HasTime))
	case *inspect.IndexItem:
		d.index(item)
	}
}

// printf writes to the buffered output. It can ignore errors, because bufio.Writer returns them again at Flush.
func (d *dumper) printf(format string, args ...any) { _, _ = fmt.Fprintf(d.out, format, args...) }

// start returns a phrase that says where a log or segment begins. p describes the entry before its first one, and is
// zero if there is none. The chain hash in the phrase is a hash of all entries up to that point.
func start(p storage.Position) string {
	if p == (storage.Position{}) {
		return "starts with entry 1"
	}
	return fmt.Sprintf("starts after entry %d (term %d, next offset %d, chain hash %016x)",
		p.Index, p.Term, p.Offset, p.ChainHash)
}

// stamp formats a timestamp in Unix milliseconds, or returns "none" if ok is false.
func stamp(ms int64, ok bool) string {
	if !ok {
		return "none"
	}
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}

// state prints the log's state file, and any problems with it. The file records where the log begins and up to which
// entry it is known to be synced (the durable index). It holds two copies of the state, so that one survives a crash.
func (d *dumper) state(s *inspect.StateItem) {
	if s.Missing {
		d.printf("%s: missing, or never written\n", s.Path)
		return
	}
	d.printf("%s: the log %s; durable index %d; %d bytes of user data\n",
		s.Path, start(s.Origin), s.DurableIndex, len(s.Data))
	if s.Replicated {
		d.printf("  shared: the log belongs to a node of a cluster with several members; only zue-server can open it\n")
	}
	if s.KeepFromIndex > 0 {
		d.printf("  retention keeps entry %d and all later ones\n", s.KeepFromIndex)
	}
	if s.Reset {
		d.printf("  a reset of the log was interrupted: all segments are void\n")
	}
	for i, err := range s.Copies {
		if err != nil {
			d.printf("  copy %d: %v; the log will replace it with the other copy when it is opened next\n", i+1, err)
		}
	}
	if s.DurableIndexErr != nil {
		d.printf("  %v; without it, damage at the end of the log may look like a torn write\n", s.DurableIndexErr)
	}
	if d.config.state {
		d.printf("  sequence %d\n  data %s\n", s.Sequence, quote(append([]byte{}, s.Data...), true))
	}
}

// segment prints the line that introduces a segment file, with its size, condition and start position.
func (d *dumper) segment(s *inspect.SegmentItem) {
	kind := "not sealed"
	switch {
	case s.Obsolete:
		kind = "void: it does not belong to the log, which will remove it when it is opened next"
	case s.AfterLogEnd:
		kind = "after the end of the log, and not known to have been durable; " +
			"the log will move it to a cut file when it is opened next"
	case s.Err != nil:
		kind = s.Err.Error()
	case s.Cleaned:
		kind = "cleaned, so that entries and records may be missing"
	case s.Sealed:
		kind = "sealed"
	}
	d.printf("\n%s: %d bytes, %s", s.Path, s.Size, kind)
	if s.Err == nil {
		d.printf("; created %s; %s", s.Created.Format("2006-01-02T15:04:05.000Z"), start(s.Before))
	}
	d.printf("\n")
}

// entry prints a line for a log entry, followed by its batches and, with --records, its records.
func (d *dumper) entry(item *inspect.EntryItem) {
	if d.heading {
		d.heading = false
		d.printf("%12s %8s %5s %-14s %-7s %8s %-6s %-16s %s\n",
			"position", "index", "term", "global offsets", "kind", "bytes", "codec", "chain hash", "timestamps")
	}
	e := &item.Entry
	// A KindData entry is a single record batch. A KindBatches entry can have batches of several partitions.
	codec, times := "-", "-"
	if e.Kind == storage.KindData {
		codec, times = describe(e.Body)
	}
	d.printf("%12d %8d %5d %-14s %-7s %8d %-6s %016x %s\n",
		item.Position, e.Index, e.Term, offsets(e.Offset, e.OffsetCount), e.Kind, len(e.Body), codec, e.ChainHash, times)
	if e.Kind == storage.KindBatches {
		d.table(item)
	}
	if !d.config.records {
		return
	}
	d.eachRecord(item, func(partition uint32, offset uint64, r *storage.Record) {
		d.printf("%12s offset %d  ", "", r.Offset)
		if e.Kind == storage.KindBatches {
			d.printf("partition %d offset %d  ", partition, offset)
		}
		d.printf("%s  %s = %s", stamp(r.Timestamp, true), quote(r.Key, d.config.full), quote(r.Value, d.config.full))
		for _, h := range r.Headers {
			d.printf("  %s: %s", quote(h.Key, d.config.full), quote(h.Value, d.config.full))
		}
		d.printf("\n")
	})
}

// offsets formats the range of n offsets that starts at first, such as "7-9".
func offsets(first uint64, n uint32) string {
	switch n {
	case 0:
		return "-"
	case 1:
		return strconv.FormatUint(first, 10)
	}
	return fmt.Sprintf("%d-%d", first, first+uint64(n)-1)
}

// describe formats the codec and time range of a batch. times also says if it is a transactional or control batch.
func describe(body []byte) (codec, times string) {
	h, err := batch.ParseHeader(body)
	if err != nil {
		return "-", "-"
	}
	times = stamp(h.BaseTimestamp, true)
	if h.MaxTimestamp != h.BaseTimestamp {
		times += " to " + stamp(h.MaxTimestamp, true)
	}
	if batch.Transactional(body) {
		times += fmt.Sprintf(", transactional (producer %d, epoch %d)", h.ProducerID, h.ProducerEpoch)
	}
	if batch.Control(body) {
		times += ", control batch"
	}
	return h.Codec().String(), times
}

// table prints a line for each record batch of a log entry, with two ranges of offsets: in the whole log, and in the
// batch's partition. Batches that the log cleaner has removed appear as "removed".
func (d *dumper) table(item *inspect.EntryItem) {
	for b := range batches(item) {
		if b.IsGap() {
			d.printf("%12s %14s %-14s removed\n", "", "batches", offsets(b.first, b.Count))
			continue
		}
		codec, times := describe(b.body)
		d.printf("%12d %14s %-14s partition %d offset %s, %d bytes, codec %s, %s\n", b.position, "batch",
			offsets(b.first, b.Count), b.Partition, offsets(b.Offset, b.Count), b.Length, codec, times)
	}
}

// batchItem is one record batch of a log entry, with its location in the file and in the log.
type batchItem struct {
	batch.Row // the batch's partition, offset in that partition, count and length
	body      []byte
	position  int64  // in the file
	first     uint64 // global offset of the first record
}

// batches iterates over the record batches of a log entry, including the placeholders for removed batches.
func batches(item *inspect.EntryItem) iter.Seq[batchItem] {
	return func(yield func(batchItem) bool) {
		e := &item.Entry
		// An entry is a header, a body, and padding to a multiple of 8 bytes. Rounding down leaves the header's size.
		header := (item.Size - int64(len(e.Body))) &^ 7
		b := batchItem{position: item.Position + header, first: e.Offset}
		if e.Kind == storage.KindBatches {
			// The body begins with a table of its batches, which the first batch follows.
			t, _ := batch.ParseCleaned(e.Body) // cannot fail, since the entry is not damaged
			b.position += int64(len(t))
		}
		for b.Row, b.body = range e.Batches() {
			if !yield(b) {
				return
			}
			b.first += uint64(b.Count)
			b.position += int64(b.Length)
		}
	}
}

// eachRecord calls print for each record of an entry that lies between --from and --to, passing its partition and its
// offset in that partition. If a batch cannot be decoded, it only prints a note; --check reports that as damage.
func (d *dumper) eachRecord(item *inspect.EntryItem, print func(partition uint32, offset uint64, r *storage.Record)) {
	for b := range batches(item) {
		if b.IsGap() {
			continue // the log cleaner has removed these batches
		}
		// Wrap the batch in an entry of its own to decode it. rec.Offset then counts the records of the whole log, and
		// is converted to an offset in the partition below.
		one := storage.Entry{Kind: storage.KindData, Offset: b.first, OffsetCount: b.Count, Body: b.body}
		r, err := one.Records()
		var rec storage.Record
		for err == nil {
			var ok bool
			if ok, err = r.Next(&rec); !ok {
				break
			}
			if d.config.inRange(rec.Offset) {
				print(b.Partition, b.Offset+rec.Offset-b.first, &rec)
			}
		}
		if err != nil && !d.config.json {
			d.printf("%12s records cannot be read: %v\n", "", err)
		}
	}
}

// quote formats a key or value as a quoted string on one line. It truncates a long one, unless full is true.
func quote(b []byte, full bool) string {
	if b == nil {
		return "null"
	}
	if full || len(b) <= maxShown {
		return strconv.Quote(string(b))
	}
	return fmt.Sprintf("%s... (%d bytes)", strconv.Quote(string(b[:maxShown])), len(b))
}

// index prints the condition of a segment's index file and, with --index, its contents.
// A point is one element of the index: it maps an offset to a position in the segment file.
func (d *dumper) index(x *inspect.IndexItem) {
	d.printf("%12s  %s: %s", "index", x.Path, x.Health)
	switch x.Health {
	case inspect.IndexGood:
		d.printf(", %s up to position %d, offset %d", units.Count(x.Count, "point"), x.End, x.Last.Offset)
	case inspect.IndexOpen:
		d.printf(": the log is open, or was not closed cleanly")
	case inspect.IndexMissing:
		d.printf("; the log will write it again when it is opened next")
	default:
		d.printf(": %v; the log will write it again when it is opened next", x.Err)
	}
	d.printf("\n")
	if !d.config.index {
		return
	}
	if x.Count > 0 {
		d.printf("%12s %12s %12s %12s  %s\n", "offset", "index", "position", "record at", "latest timestamp before")
	}
	for p := range x.Points() {
		if d.config.inRange(p.Offset) {
			d.printf("%12d %12d %12d %12d  %s\n", p.Offset, p.Index, p.EntryFilePos, p.RecordBodyPos, stamp(p.MaxTimeBefore, p.HasTime))
		}
	}
}

// finish prints the summary if it was requested, and flushes the buffer.
func (d *dumper) finish() error {
	if d.config.check && d.config.json {
		d.write(d.summary())
	} else if d.config.check {
		r := &d.report
		d.printf("%s: segments %d (sealed %d), entries %d, records %d, bytes of entries %d, end offset %d\n",
			d.config.path, r.Segments, r.Sealed, r.Entries, r.Records, r.Bytes, r.EndOffset)
		var indexes []string
		for health, n := range r.Indexes {
			if n > 0 {
				indexes = append(indexes, fmt.Sprintf("%d %s", n, inspect.IndexHealth(health)))
			}
		}
		if len(indexes) > 0 {
			d.printf("indexes: %s\n", strings.Join(indexes, ", "))
		}
		if r.Torn > 0 || r.Beyond > 0 {
			d.printf("torn writes: bytes after the last entry %d, segments to be removed %d\n", r.Torn, r.Beyond)
		}
		if len(r.Damage) == 0 {
			d.printf("no damage\n")
		} else {
			d.printf("damaged ranges: %d\n", len(r.Damage))
		}
	}
	return d.out.Flush()
}
