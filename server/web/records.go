package web

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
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
	// maxReaders limits concurrent reads, because each one may decompress a large batch.
	maxReaders = 2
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

func (s *Server) topics(r *http.Request) (any, error) {
	c, prefix := s.o.Catalog, r.FormValue("prefix")
	count, _ := c.Counts()
	out := topics{Count: count, Matching: count, Topics: []topic{}}
	rated := shownTopics
	if prefix != "" {
		rated = ratedTopics
	}
	loads := c.Busiest(rated, time.Now())
	moreAreBusy := len(loads) == rated && loads[rated-1].BytesPerSecond > 0
	busy := map[string]catalog.Load{}
	add := func(t catalog.Topic) {
		if len(out.Topics) < shownTopics {
			l, known := busy[t.Name]
			row := topic{Name: t.Name, Partitions: len(t.Partitions), RecordsPerSecond: l.RecordsPerSecond, BytesPerSecond: l.BytesPerSecond, Unrated: !known && moreAreBusy}
			for _, p := range t.Partitions {
				if u, err := c.Usage(p); err == nil { // otherwise, the topic was just deleted
					row.Records, row.Bytes = row.Records+u.End-u.Start, row.Bytes+u.Bytes
				}
			}
			out.Topics = append(out.Topics, row)
		}
	}
	for _, l := range loads {
		busy[l.Name] = l
	}
	if prefix != "" {
		out.Matching = 0
		match := func(t catalog.Topic) {
			out.Matching++
			add(t)
		}
		if t, ok := c.Lookup(prefix); ok {
			match(t)
		}
		for _, t := range c.List(prefix, maxMatching) {
			if !strings.HasPrefix(t.Name, prefix) {
				break
			}
			match(t)
		}
		return out, nil
	}
	for _, l := range loads {
		if t, ok := c.Lookup(l.Name); ok && l.RecordsPerSecond > 0 {
			add(t)
		}
	}
	for _, t := range c.List("", shownTopics) {
		if busy[t.Name].RecordsPerSecond == 0 {
			add(t)
		}
	}
	return out, nil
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

func (s *Server) read(r *http.Request) (any, error) {
	ctx, cancel := context.WithTimeout(r.Context(), readTimeout)
	defer cancel()
	select {
	case s.readers <- struct{}{}:
		defer func() { <-s.readers }()
	case <-ctx.Done():
		return nil, fmt.Errorf("wait for other readers: %w", ctx.Err())
	}
	number, err := s.partition(r)
	if err != nil {
		return nil, err
	}
	usage, err := s.o.Catalog.Usage(number)
	if err != nil {
		return nil, err
	}
	out := records{First: usage.Start, End: usage.End, Limit: shownRecords, Records: []record{}}
	out.From = max(out.First, out.End-min(out.End, shownRecords))
	if text := r.FormValue("offset"); text != "" {
		if out.From, err = strconv.ParseUint(text, 10, 64); err != nil {
			return nil, badRequest{fmt.Errorf("offset %q: must be a number", text)}
		}
	} else if text := r.FormValue("time"); text != "" {
		ms, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			return nil, badRequest{fmt.Errorf("time %q: must be in milliseconds since 1970", text)}
		}
		if out.From, err = s.o.OffsetForTime(number, ms); err != nil {
			return nil, err
		}
	}
	out.From = min(max(out.From, out.First), out.End)
	found, next, err := s.o.Records(ctx, number, out.From, shownRecords)
	if err != nil {
		return nil, err
	}
	for i := range found {
		rec := &found[i]
		shown := record{Offset: rec.Offset, Time: rec.Timestamp}
		shown.Key, shown.KeyBase64 = show(rec.Key)
		shown.Value, shown.ValueBase64 = show(rec.Value)
		out.Records = append(out.Records, shown)
	}
	out.Next = next
	return out, nil
}

// partition returns the number of the partition that a request names.
func (s *Server) partition(r *http.Request) (uint32, error) {
	name, index := r.FormValue("topic"), r.FormValue("partition")
	if err := userOf(r).Check(wire.RightRead, name); err != nil {
		return 0, err
	}
	t, ok := s.o.Catalog.Lookup(name)
	if !ok {
		return 0, badRequest{fmt.Errorf("there is no topic %q", name)}
	}
	i, err := strconv.Atoi(index)
	if err != nil || i < 0 || i >= len(t.Partitions) {
		return 0, badRequest{fmt.Errorf("partition %q: topic %s has the partitions 0 to %d", index, name, len(t.Partitions)-1)}
	}
	return t.Partitions[i], nil
}

// Excerpt copies as much of a record as the page needs.
func Excerpt(r *storage.Record) storage.Record {
	cut := func(b []byte) []byte { return bytes.Clone(b[:min(len(b), maxShownBytes+1)]) } // one more tells show that it is long
	return storage.Record{Offset: r.Offset, Timestamp: r.Timestamp, Key: cut(r.Key), Value: cut(r.Value)}
}

// show returns text or, if b is not UTF-8, bytes.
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
		return nil, b
	}
	text := string(b)
	if long {
		text += " …"
	}
	return &text, nil
}
