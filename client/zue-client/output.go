package main

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"syscall"
	"text/tabwriter"
	"unicode/utf8"

	"github.com/zue-log/zue/client"
)

// errOutputClosed is wrapped by errors of commands whose output goes to a pipe that was closed, as by head. Only append
// reports this as a failure.
var errOutputClosed = errors.New("standard output is closed")

// outputError wraps errOutputClosed if err is EPIPE. Use it only for errors of standard output, because EPIPE also
// means that a connection is lost.
func outputError(err error) error {
	if errors.Is(err, syscall.EPIPE) {
		return fmt.Errorf("%w: %w", errOutputClosed, err)
	}
	return err
}

// print prints a result as text or as JSON.
func (a *app) print(text string, result any) error {
	out := []byte(text)
	if a.json {
		out = jsonLine(result)
	}
	if _, err := a.stdout.Write(out); err != nil {
		return fmt.Errorf("print the result: %w", outputError(err))
	}
	return nil
}

// printList prints a list as text, or each item as a line of JSON.
func (a *app) printList(text string, items []any) error {
	out := []byte(text)
	if a.json {
		out = nil
		for _, item := range items {
			out = append(out, jsonLine(item)...)
		}
	}
	_, err := a.stdout.Write(out)
	return outputError(err)
}

// jsonLine returns result as a line of JSON. Encoding must not fail.
func jsonLine(result any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false) // keep "<" readable
	_ = e.Encode(result)
	return b.Bytes()
}

// table collects lines whose columns are separated by tabs.
type table struct{ lines []byte }

func (t *table) add(format string, args ...any) { t.lines = fmt.Appendf(t.lines, format+"\n", args...) }

// String returns the lines with aligned columns.
func (t table) String() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	_, _ = w.Write(t.lines) // cannot fail: b is in memory
	_ = w.Flush()
	return b.String()
}

// place says in which partition something is, in text and as JSON. The zero value says nothing.
type place struct{ text, json string }

// placeOf returns the place of a partition if the user named the topic. The text is empty unless the topic has several
// partitions, and the user has not named one.
func (s *selection) placeOf(p *client.Partition, several bool) (at place) {
	if s.given() {
		at.json = jsonPlace(p)
	}
	if several {
		at.text = fmt.Sprintf(" in partition %d", p.Index())
	}
	return at
}

// jsonPlace returns the members of a JSON object that name a partition, such as `"topic":"orders","partition":2,`.
func jsonPlace(p *client.Partition) string {
	if p.Topic() == "" { // the topic was deleted
		return `"topic":null,"partition":null,`
	}
	return string(fmt.Appendf(appendJSONField(nil, "topic", []byte(p.Topic())), `,"partition":%d,`, p.Index()))
}

func (a *app) printOffset(offset uint64, at place) error {
	text := fmt.Sprintf("%d%s\n", offset, at.text)
	if a.json {
		text = fmt.Sprintf(`{%s"offset":%d}`+"\n", at.json, offset)
	}
	_, err := io.WriteString(a.stdout, text)
	return err
}

// printRecord prints a record as JSON, or its value: alone if raw is set, otherwise after the text of its place and
// with a line feed.
func printRecord(w io.Writer, r client.Record, at place, json, raw bool) error {
	var out []byte
	switch {
	case json:
		out = fmt.Appendf(out, `{%s"offset":%d,`, at.json, r.Offset)
		if r.Key == nil {
			out = append(out, `"key":null`...)
		} else {
			out = appendJSONField(out, "key", r.Key)
		}
		out = append(out, ',')
		out = appendJSONField(out, "value", r.Value)
		out = append(out, '}', '\n')
	case raw:
		out = r.Value
	default:
		out = append(append(append(out, at.text...), r.Value...), '\n') // a copy: the value is part of a larger buffer
	}
	_, err := w.Write(out)
	return err
}

// appendJSONField appends a value as a JSON string. If the value is not UTF-8, it appends base64 instead, and adds
// "_base64" to the name.
func appendJSONField(dst []byte, name string, value []byte) []byte {
	if !utf8.Valid(value) {
		dst = fmt.Appendf(dst, `"%s_base64":"`, name)
		dst = base64.StdEncoding.AppendEncode(dst, value)
		return append(dst, '"')
	}
	dst = fmt.Appendf(dst, `"%s":`, name)
	return append(dst, bytes.TrimSuffix(jsonLine(string(value)), []byte("\n"))...)
}

// printSpans prints the first and the last offset of the records of --stdin, for each partition that has some.
func (a *app) printSpans(l *lineAppender) error {
	if len(l.each) == 0 {
		return a.printSpan(l.tally)
	}
	byIndex := func(p, q *client.Partition) int { return cmp.Compare(p.Index(), q.Index()) }
	for _, p := range slices.SortedFunc(maps.Keys(l.each), byIndex) {
		if err := a.printSpan(*l.each[p]); err != nil {
			return err
		}
	}
	return nil
}

// printSpan prints the first and the last offset of the records of --stdin.
func (a *app) printSpan(t tally) error {
	var err error
	switch {
	case a.json && t.stored == 0:
		_, err = fmt.Fprintf(a.stdout, `{%s"records":0,"first_offset":null,"last_offset":null}`+"\n", t.at.json)
	case a.json:
		_, err = fmt.Fprintf(a.stdout, `{%s"records":%d,"first_offset":%d,"last_offset":%d}`+"\n", t.at.json, t.stored, t.first, t.last)
	case t.stored > 0:
		_, err = fmt.Fprintf(a.stdout, "%d %d%s\n", t.first, t.last, t.at.text)
	}
	return err
}

// printPartial prints as JSON which lines of --stdin are stored, and which may be, after some have failed.
func (a *app) printPartial(t tally) error {
	result := struct {
		Records     uint64  `json:"records"`
		FirstOffset *uint64 `json:"first_offset"`
		LastOffset  *uint64 `json:"last_offset"`
		UnknownFrom *uint64 `json:"unknown_from_line"`
		UnknownTo   *uint64 `json:"unknown_to_line"`
	}{Records: t.prefix}
	if t.prefix > 0 && !t.several {
		result.FirstOffset, result.LastOffset = &t.first, &t.prefixLast
	}
	if from, to := t.maybe(); from > 0 {
		result.UnknownFrom, result.UnknownTo = &from, &to
	}
	_, err := fmt.Fprintf(a.stdout, "{%s%s", t.at.json, jsonLine(result)[1:])
	return err
}
