package main

import (
	"encoding/json"
	"fmt"
	"unicode/utf8"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/inspect"
)

// object is a JSON object. README.md documents the names of its fields, which never change.
type object map[string]any

// write prints o as one line of JSON, with "type": kind inserted as the first field. o must not be empty.
func (d *dumper) write(kind string, o object) {
	text, _ := json.Marshal(o) // sorts the keys; cannot fail, because o contains only strings, numbers and objects
	d.printf("{\"type\":%q,%s\n", kind, text[1:])
}

// json prints one part of a log's files, such as a segment header, an entry or a damaged range, as a line of JSON. An
// entry is followed by lines for its batches and, with --records, its records. README.md documents the fields.
func (d *dumper) json(item inspect.Item) {
	switch item := item.(type) {
	case *inspect.StateItem:
		d.write("state", stateObject(item))
	case *inspect.SegmentItem:
		d.write("segment", object{
			"path":    item.Path,
			"size":    item.Size,
			"before":  positionObject(item.Before),
			"created": item.Created.UnixMilli(),
			"sealed":  item.Sealed,
			"cleaned": item.Cleaned,
			"void":    item.Obsolete,
			"beyond":  item.AfterLogEnd,
			"error":   text(item.Err),
		})
	case *inspect.EntryItem:
		d.write("entry", entryObject(item))
		for b := range batches(item) {
			if item.Entry.Kind == storage.KindBatches && !b.IsGap() {
				d.write("batch", batchObject(&b))
			}
		}
		if d.config.records {
			d.eachRecord(item, func(partition uint32, offset uint64, r *storage.Record) {
				d.write("record", recordObject(partition, offset, r))
			})
		}
	case *inspect.DamageItem:
		e := d.explainDamage(item)
		d.write("damage", object{
			"path":          item.Path,
			"from":          item.From,
			"to":            item.To,
			"index":         item.Index,
			"offset":        item.Offset,
			"reason":        text(item.Err),
			"durable_index": durableIndexObject(item.DurableIndex),
			"flaws":         flawObjects(item.Flaws()),
			"meaning":       e.meaning,
			"advice":        e.advice,
		})
	case *inspect.GapItem:
		e := explainGap(item)
		d.write("gap", object{
			"path":          item.Path,
			"want":          positionObject(item.Want),
			"found":         positionObject(item.Found),
			"at_end":        item.AtEnd,
			"reason":        item.Corruption().Reason,
			"durable_index": durableIndexObject(item.DurableIndex),
			"meaning":       e.meaning,
			"advice":        e.advice,
		})
	case *inspect.SpaceItem:
		d.write("space", d.spaceObject(item))
	case *inspect.FooterItem:
		d.write("footer", object{
			"path":          item.Path,
			"position":      item.Position,
			"end":           item.End,
			"last":          positionObject(item.Last),
			"max_timestamp": optional(item.MaxTime, item.HasTime),
		})
	case *inspect.IndexItem:
		d.write("index", object{
			"path":   item.Path,
			"health": item.Health.String(),
			"error":  text(item.Err),
			"points": item.Count,
			"end":    item.End,
			"last":   positionObject(item.Last),
		})
		if d.config.index {
			d.jsonPoints(item)
		}
	}
}

// jsonPoints prints a JSON object for each element of an index file whose offset lies between --from and --to.
func (d *dumper) jsonPoints(x *inspect.IndexItem) {
	for p := range x.Points() {
		if d.config.inRange(p.Offset) {
			d.write("point", object{
				"offset":               p.Offset,
				"index":                p.Index,
				"position":             p.EntryFilePos,
				"record":               p.RecordBodyPos,
				"max_timestamp_before": optional(p.MaxTimeBefore, p.HasTime),
			})
		}
	}
}

// text returns the text of an error, or nil, which becomes null.
func text(err error) any {
	if err == nil {
		return nil
	}
	return err.Error()
}

// optional returns v if ok is true, and otherwise nil, which becomes null in JSON.
func optional(v int64, ok bool) any {
	if !ok {
		return nil
	}
	return v
}

// putBytes sets a field to the bytes as a string. If they are not valid UTF-8, it sets the field name_base64 instead,
// because JSON strings would change them.
func putBytes(o object, name string, b []byte) {
	switch {
	case b == nil:
		o[name] = nil
	case utf8.Valid(b):
		o[name] = string(b)
	default:
		o[name+"_base64"] = b
	}
}

// positionObject returns the JSON form of a point between two log entries: the index and term of the entry before it,
// the next record offset, and the hash of all entries so far.
func positionObject(p storage.Position) object {
	return object{"index": p.Index, "term": p.Term, "offset": p.Offset, "chain_hash": fmt.Sprintf("%016x", p.ChainHash)}
}

// durableIndexObject returns the JSON form of m: the entry index up to which the log is known to have been synced, and
// the place in the files that says so. It returns nil if no such index was found.
func durableIndexObject(m inspect.DurableIndex) any {
	source := map[inspect.DurableIndexSource]string{
		inspect.SourceState:  "state",
		inspect.SourceEntry:  "entry",
		inspect.SourceFooter: "footer",
	}[m.Source]
	if source == "" {
		return nil
	}
	return object{"index": m.Index, "source": source, "path": m.Path, "position": m.Position}
}

// flawObjects returns the JSON form of the wrong fields in a damaged range.
func flawObjects(flaws []inspect.Flaw) []object {
	out := []object{}
	for _, f := range flaws {
		out = append(out, object{"field": f.Field, "position": f.Position, "found": f.Found, "expected": f.Want})
	}
	return out
}

// stateObject returns the JSON form of a log's state file, which records where the log begins ("origin") and up to
// which entry it was synced ("durable_index"). README.md documents all fields.
func stateObject(s *inspect.StateItem) object {
	o := object{
		"path":                s.Path,
		"missing":             s.Missing,
		"sequence":            s.Sequence,
		"origin":              positionObject(s.Origin),
		"reset":               s.Reset,
		"shared":              s.Replicated,
		"keep":                s.KeepFromIndex,
		"durable_index":       s.DurableIndex,
		"copies":              []any{text(s.Copies[0]), text(s.Copies[1])},
		"durable_index_error": text(s.DurableIndexErr),
	}
	putBytes(o, "data", s.Data)
	return o
}

// entryObject returns the JSON form of a log entry, without its records. README.md documents the fields.
func entryObject(item *inspect.EntryItem) object {
	e := &item.Entry
	o := object{
		"path":           item.Path,
		"position":       item.Position,
		"size":           item.Size,
		"index":          e.Index,
		"term":           e.Term,
		"offset":         e.Offset,
		"span":           e.OffsetCount,
		"kind":           e.Kind.String(),
		"bytes":          len(e.Body),
		"checksum":       fmt.Sprintf("%08x", e.Checksum),
		"chain_hash":     fmt.Sprintf("%016x", e.ChainHash),
		"durable_index":  e.DurableIndex,
		"resumed":        item.AfterDamage,
		"codec":          nil,
		"records":        0,
		"base_timestamp": nil,
		"max_timestamp":  nil,
	}
	if e.Kind == storage.KindData { // the body is a single record batch
		describeBatch(o, e.Body)
	} else if r, err := e.Records(); err == nil {
		o["records"] = r.Count()
	}
	return o
}

// describeBatch sets the fields that come from the header of a batch.
func describeBatch(o object, body []byte) {
	if h, err := batch.ParseHeader(body); err == nil {
		o["codec"], o["records"] = h.Codec().String(), h.Count
		o["base_timestamp"], o["max_timestamp"] = h.BaseTimestamp, h.MaxTimestamp
		if batch.Transactional(body) {
			o["transactional"], o["producer_id"], o["producer_epoch"] = true, h.ProducerID, h.ProducerEpoch
		}
		if batch.Control(body) {
			o["control"] = true
		}
	}
}

// batchObject returns the JSON form of a record batch. "offset" counts the records of the whole log, and
// "partition_offset" those of the batch's partition. "span" is the number of offsets that the batch covers.
func batchObject(b *batchItem) object {
	o := object{
		"position":         b.position,
		"offset":           b.first,
		"span":             b.Count,
		"partition":        b.Partition,
		"partition_offset": b.Offset,
		"bytes":            b.Length,
		"checksum":         fmt.Sprintf("%08x", b.Checksum),
	}
	describeBatch(o, b.body)
	return o
}

// recordObject returns the JSON form of a record. r.Offset is its number in the whole log, across all partitions.
func recordObject(partition uint32, partitionOffset uint64, r *storage.Record) object {
	o := object{"offset": r.Offset, "partition": partition, "partition_offset": partitionOffset, "timestamp": r.Timestamp}
	putBytes(o, "key", r.Key)
	putBytes(o, "value", r.Value)
	headers := []object{}
	for _, h := range r.Headers {
		header := object{}
		putBytes(header, "key", h.Key)
		putBytes(header, "value", h.Value)
		headers = append(headers, header)
	}
	o["headers"] = headers
	return o
}

// spaceObject returns the JSON form of the free space or torn write after a segment's last entry.
func (d *dumper) spaceObject(s *inspect.SpaceItem) object {
	o := object{
		"path":          s.Path,
		"from":          s.From,
		"to":            s.To,
		"torn_bytes":    s.TornBytes,
		"reason":        text(s.Err),
		"next":          positionObject(s.Next),
		"durable_index": durableIndexObject(s.DurableIndex),
		"flaws":         flawObjects(s.Flaws()),
		"meaning":       "zeros",
		"advice":        "",
	}
	if s.TornBytes > 0 {
		e := d.explainSpace(s)
		o["meaning"], o["advice"] = e.meaning, e.advice
	}
	return o
}

// summary returns the type and the fields of the JSON object with the totals that --check prints.
func (d *dumper) summary() (string, object) {
	r := &d.report
	indexes := object{}
	for health, n := range r.Indexes {
		indexes[inspect.IndexHealth(health).String()] = n
	}
	return "summary", object{
		"segments":        r.Segments,
		"sealed":          r.Sealed,
		"entries":         r.Entries,
		"records":         r.Records,
		"bytes":           r.Bytes,
		"end_offset":      r.EndOffset,
		"torn_bytes":      r.Torn,
		"segments_beyond": r.Beyond,
		"indexes":         indexes,
		"damaged":         len(r.Damage),
	}
}
