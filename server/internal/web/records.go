package web

import (
	"bytes"
	"context"
	"net/http"
	"sort"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
)

const (
	// shownTopics and shownRecords are the numbers of rows on the page.
	shownTopics  = 50
	shownRecords = 50
	// maxMatching is up to how many topics with a prefix are counted.
	maxMatching = 1000
	// maxShownBytes is the length at which keys and values are cut.
	maxShownBytes = 2000
	// ratedTopics is the number of busiest topics whose rates a search shows.
	ratedTopics = 1000
	// readTimeout limits the search for records.
	readTimeout = 10 * time.Second
)

// topics are the topics whose names have a prefix; without a prefix, the busiest ones first.
type topics struct {
	Count    int     `json:"count"`    // of all topics
	Matching int     `json:"matching"` // at most maxMatching of them, unless there is no prefix
	Topics   []topic `json:"topics"`
}

type topic struct {
	Name             string  `json:"name"`
	Partitions       int     `json:"partitions"`
	Records          uint64  `json:"records"` // that readers see
	Bytes            uint64  `json:"bytes"`
	RecordsPerSecond float64 `json:"records_per_second"`
	BytesPerSecond   float64 `json:"bytes_per_second"`
	Unrated          bool    `json:"unrated,omitempty"` // the rates are unknown, because too many topics are busier
}

// listTopics lists topics that the caller may describe.
func listTopics(r *http.Request) (any, error) {
	c, prefix := callerOf(r), r.FormValue("prefix")
	out := topics{Count: c.TopicCount(), Matching: c.TopicCount(), Topics: []topic{}}
	rated := shownTopics
	if prefix != "" {
		rated = ratedTopics
	}
	loads := c.Busiest(rated)
	moreAreBusy := len(loads) == rated && loads[rated-1].BytesPerSecond > 0
	busy := map[string]broker.Load{}
	for _, l := range loads {
		busy[l.Name] = l
	}
	var found []broker.Topic
	if prefix == "" {
		found = busiestFirst(c, loads)
	} else {
		found = withPrefix(c, prefix)
		out.Matching = len(found)
	}
	for _, t := range found[:min(len(found), shownTopics)] {
		l, known := busy[t.Name]
		row := topic{Name: t.Name, Partitions: len(t.Partitions), RecordsPerSecond: l.RecordsPerSecond, BytesPerSecond: l.BytesPerSecond, Unrated: !known && moreAreBusy}
		row.Records, row.Bytes = c.Stored(t.Name)
		out.Topics = append(out.Topics, row)
	}
	return out, nil
}

// busiestFirst returns the topics with a load, and then others, until there are shownTopics.
func busiestFirst(c *broker.Caller, loads []broker.Load) (found []broker.Topic) {
	busy := map[string]bool{}
	for _, l := range loads {
		if t, err := c.Topic(l.Name); err == nil && l.RecordsPerSecond > 0 {
			found, busy[l.Name] = append(found, t), true
		}
	}
	for t := range c.Topics("") {
		if len(found) >= shownTopics {
			break
		}
		if !busy[t.Name] {
			found = append(found, t)
		}
	}
	return found
}

// withPrefix returns up to maxMatching topics whose names have a prefix.
func withPrefix(c *broker.Caller, prefix string) (found []broker.Topic) {
	if t, err := c.Topic(prefix); err == nil {
		found = append(found, t)
	}
	for t := range c.Topics(prefix) {
		if len(found) == maxMatching || !strings.HasPrefix(t.Name, prefix) {
			break
		}
		found = append(found, t)
	}
	return found
}

// records are the records of a partition from an offset on.
type records struct {
	First   uint64   `json:"first"` // offset of the partition's first record
	End     uint64   `json:"end"`
	From    uint64   `json:"from"`
	Next    uint64   `json:"next"` // where the following records begin
	Limit   int      `json:"limit"`
	Records []record `json:"records"`
}

// record has a key and a value as text, or in base64 if they are not UTF-8. Long ones are cut.
type record struct {
	Offset      uint64  `json:"offset"`
	Time        int64   `json:"time"` // Unix time in milliseconds
	Key         *string `json:"key"`
	KeyBase64   []byte  `json:"key_base64,omitempty"`
	Value       *string `json:"value"`
	ValueBase64 []byte  `json:"value_base64,omitempty"`
}

func readRecords(r *http.Request) (any, error) {
	c := callerOf(r)
	index, err := strconv.ParseInt(r.FormValue("partition"), 10, 32)
	if err != nil {
		return nil, fault.New(fault.InvalidRequest, "partition %q: must be a number", r.FormValue("partition"))
	}
	p := broker.Named(r.FormValue("topic"), int32(index))
	if _, err := c.Resolve(wire.RightRead, &p); err != nil {
		return nil, err
	}
	bounds, err := c.Bounds(p)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), readTimeout)
	defer cancel()
	from, err := firstShown(ctx, r, p, bounds.Stable)
	if err != nil {
		return nil, err
	}
	from = min(max(from, bounds.Start), bounds.Stable)
	out := records{First: bounds.Start, End: bounds.Stable, From: from, Next: bounds.Stable, Limit: shownRecords, Records: []record{}}
	for rec, err := range c.Records(ctx, p, from) {
		if err != nil {
			return nil, err
		}
		shown := record{Offset: rec.Offset, Time: rec.Timestamp}
		shown.Key, shown.KeyBase64 = show(rec.Key)
		shown.Value, shown.ValueBase64 = show(rec.Value)
		out.Records, out.Next = append(out.Records, shown), max(out.Next, rec.Offset+1)
		if len(out.Records) == shownRecords {
			out.Next = rec.Offset + 1
			break
		}
	}
	return out, nil
}

// firstShown returns the offset that a request asks for. Without an offset or a time, that shows the last records before end,
// or before the offset in the parameter "before".
func firstShown(ctx context.Context, r *http.Request, p broker.PartitionRef, end uint64) (uint64, error) {
	if text := r.FormValue("offset"); text != "" {
		offset, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return 0, fault.New(fault.InvalidRequest, "offset %q: must be a number", text)
		}
		return offset, nil
	}
	if text := r.FormValue("time"); text != "" {
		ms, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			return 0, fault.New(fault.InvalidRequest, "time %q: must be in milliseconds since 1970", text)
		}
		offset, _, err := callerOf(r).OffsetForTime(p, ms)
		return offset, err
	}
	if text := r.FormValue("before"); text != "" {
		before, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return 0, fault.New(fault.InvalidRequest, "before %q: must be a number", text)
		}
		end = min(end, before)
	}
	end = endOfRecords(ctx, callerOf(r), p, end)
	return end - min(end, shownRecords), nil
}

// endOfRecords returns the offset after the last record before end, or 0. Aborted transactions and compaction can leave
// long ranges of offsets without records.
func endOfRecords(ctx context.Context, c *broker.Caller, p broker.PartitionRef, end uint64) uint64 {
	emptyFrom := func(offset int) bool {
		for rec, err := range c.Records(ctx, p, uint64(offset)) {
			return err == nil && rec.Offset >= end // the caller's read reports an error that concerns its records
		}
		return true
	}
	if end == 0 || !emptyFrom(int(end-1)) {
		return end
	}
	return uint64(sort.Search(int(end-1), emptyFrom))
}

// show returns a copy of the beginning of b: as text or, if it is not UTF-8, as bytes.
func show(b []byte) (*string, []byte) {
	if b == nil {
		return nil, nil
	}
	long := len(b) > maxShownBytes
	if long {
		b = b[:maxShownBytes]
		for i := 0; i < utf8.UTFMax && !utf8.Valid(b); i++ { // it may end within a character
			b = b[:len(b)-1]
		}
	}
	if !utf8.Valid(b) {
		return nil, bytes.Clone(b)
	}
	text := string(b)
	if long {
		text += " …"
	}
	return &text, nil
}
