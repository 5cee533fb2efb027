package web

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

const (
	streamType = "text/event-stream"
	// maxPageBytes is the length of keys, values and headers at which a read ends.
	maxPageBytes = 16 << 20
	// pollTime is the longest time that a waiting read takes to notice new partitions, a lost right, or that its client has gone.
	pollTime = 5 * time.Second
	// keepAliveTime is the time after which a stream without records sends its cursor, so that proxies keep it open.
	keepAliveTime = 10 * time.Second
	// freeWhileWaiting is the memory, in bytes, that a waiting read may keep without paying.
	freeWhileWaiting = 4 << 10
)

// ValueFormat is the parameter of all operations that return records. It is exported for huma.
type ValueFormat struct {
	Values recordtext.ValueFormat `query:"values" enum:"text,json" default:"text" doc:"json returns a value that is a JSON object, array, number or boolean as JSON, and not as a string."`
}

// Selection has the parameters of a read. It is exported for huma.
type Selection struct {
	Consistency
	ValueFormat
	Partition   optional[uint16]    `query:"partition" doc:"Only this partition. By default, all are read in the order of the log."`
	LastEventID string              `header:"Last-Event-ID" pattern:"^[A-Za-z0-9_-]{32}$" doc:"Like cursor. It overrides cursor, and both override offset, since and from, of which only one may be given."`
	Cursor      string              `query:"cursor" pattern:"^[A-Za-z0-9_-]{32}$" patternDescription:"a cursor of an earlier answer" doc:"From an earlier read of the same topics and partition, on any node."`
	Offset      optional[int64]     `query:"offset" minimum:"0" doc:"Unless it is 0, it needs partition if there are several."`
	Since       optional[time.Time] `query:"since" doc:"The first record with at least this timestamp."`
	From        string              `query:"from" enum:"start,end" doc:"The default is start, or end with order=newest."`
	Order       string              `query:"order" enum:"oldest,newest" default:"oldest" doc:"newest reads backwards. A stream cannot do that."`
	Limit       int                 `query:"limit" minimum:"1" maximum:"10000" default:"100" doc:"An answer also ends after 16 MiB, or a second of work. A stream cannot have a limit."`
	Wait        string              `query:"wait" pattern:"^[0-9]{1,6}([.][0-9]{1,3})?(ms|s|m)?$" patternDescription:"seconds, or a duration such as 500ms" doc:"How long to wait for the first record, such as 30 or 500ms. At most a minute counts."`
	Search      string              `query:"search" maxLength:"1024" doc:"Only records whose key, value or headers contain this text. The case of ASCII letters does not matter."`
	Cut         optional[uint16]    `query:"cut" doc:"Shortens keys, values and headers to this many bytes, and to 20 headers."`
}

// recordPage is the answer to a read. Only the OpenAPI description uses this type: see read.page.
type recordPage struct {
	Records     []record `json:"records" nullable:"false"`
	Cursor      string   `json:"cursor" doc:"Where the read has ended."`
	StartCursor string   `json:"start_cursor" doc:"The cursor at which it began."`
	Scanned     int      `json:"scanned" doc:"The number of records that it has looked at."`
	Remaining   uint64   `json:"remaining" doc:"The number of offsets that are left in its direction."`
}

func addReads(api huma.API) {
	type oneTopic struct {
		TopicPath
		Selection
	}
	type someTopics struct {
		Topics string `query:"topics" required:"true" pattern:"^[a-zA-Z0-9._-]{1,249}(,[a-zA-Z0-9._-]{1,249})*$" patternDescription:"names with commas" example:"default"`
		Selection
	}
	for _, op := range []*huma.Operation{
		register(api, "GET /v1/topics/{topic}/records", "readTopic", "Read or follow a topic", 200, func(x *session, in *oneTopic) (*struct{}, error) {
			return nil, x.read([]string{in.Topic}, &in.Selection)
		}),
		register(api, "GET /v1/records", "readTopics", "Read or follow topics in the order of the log", 200, func(x *session, in *someTopics) (*struct{}, error) {
			return nil, x.read(strings.Split(in.Topics, ","), &in.Selection)
		}),
	} {
		op.Responses["200"].Content = map[string]*huma.MediaType{
			jsonType: {Schema: schemaOf[recordPage](api.OpenAPI())},
			streamType: {Schema: &huma.Schema{Description: "With this type in the header Accept: an event for each record, with a cursor as its id. " +
				`After a failure, the last event has the type "problem".`}},
		}
	}
}

// read is a request for records.
type read struct {
	*session
	*Selection
	reader     *broker.Reader
	search     *recordtext.Search
	headMemory int

	scanned, found, bytes int
}

// read answers with a page of records, or follows the topics.
func (x *session) read(topics []string, s *Selection) (err error) {
	r := &read{session: x, Selection: s, search: recordtext.NewSearch(s.Search), headMemory: x.Meter.Taken()}
	if err := r.checkParameters(); err != nil {
		return err
	}
	if err := x.catchUp(s.Consistency); err != nil {
		return err
	}
	partition := broker.AllPartitions
	if s.Partition.set {
		partition = int(s.Partition.value)
	}
	if r.reader, err = x.caller.NewReader(topics, partition); err != nil {
		return err
	}
	backward := s.Order == "newest"
	if err := r.seek(backward); err != nil {
		return err
	}
	if x.wantsStream() {
		return r.follow()
	}
	return r.page(backward)
}

// checkParameters refuses parameters that the read would have to ignore. A cursor may accompany another position, because clients
// add it to the URL of their first request.
func (r *read) checkParameters() error {
	positions := 0
	for _, given := range []bool{r.Offset.set, r.Since.set, r.From != ""} {
		if given {
			positions++
		}
	}
	switch {
	case positions > 1:
		return errcode.New(errcode.Contradiction, "offset, since and from each say where the read begins: give only one of them")
	case r.wantsStream() && r.Order == "newest":
		return errcode.New(errcode.Contradiction, "order=newest: a stream only reads forwards; use from=end to get only new records")
	case r.wantsStream() && r.request.URL.Query().Has("limit"):
		return errcode.New(errcode.Contradiction, "limit=%d: a stream cannot have a limit; close it when you have enough records", r.Limit)
	}
	return nil
}

// wantsStream reports whether the request asks for server-sent events.
func (x *session) wantsStream() bool {
	return x.request != nil && x.request.Method == http.MethodGet && strings.Contains(x.request.Header.Get("Accept"), streamType)
}

func (r *read) seek(backward bool) error {
	switch {
	case r.LastEventID != "":
		return r.reader.SeekCursor(parseCursor(r.LastEventID))
	case r.Cursor != "":
		return r.reader.SeekCursor(parseCursor(r.Cursor))
	case r.Offset.set:
		return r.reader.SeekOffset(uint64(r.Offset.value))
	case r.Since.set:
		return r.reader.SeekTime(broker.FirstTimestampFrom(r.Since.value))
	case r.From == "end" || r.From == "" && backward:
		return r.reader.SeekEnd()
	}
	return r.reader.SeekStart()
}

// appendCursor appends the text of a cursor: see docs/internals/http.md.
func appendCursor(dst []byte, c broker.Cursor) []byte {
	var b [24]byte
	binary.BigEndian.PutUint64(b[0:], c.Global)
	binary.BigEndian.PutUint64(b[8:], c.Sum)
	binary.BigEndian.PutUint32(b[16:], c.Check)
	binary.BigEndian.PutUint32(b[20:], c.Summed)
	return base64.RawURLEncoding.AppendEncode(dst, b[:])
}

// parseCursor parses a text that matches the pattern of cursors.
func parseCursor(text string) broker.Cursor {
	var b [24]byte
	_, _ = base64.RawURLEncoding.Decode(b[:], []byte(text))
	return broker.Cursor{
		Global: binary.BigEndian.Uint64(b[0:]), Sum: binary.BigEndian.Uint64(b[8:]),
		Check: binary.BigEndian.Uint32(b[16:]), Summed: binary.BigEndian.Uint32(b[20:]),
	}
}

// page answers with the next records. After the first record, a failure only ends the page: the next request gets it.
func (r *read) page(backward bool) (err error) {
	w, began := &r.out, r.reader.Cursor()
	w.header.Set("Content-Type", jsonType)
	visit := r.visitor(func(dst []byte) []byte {
		if r.found == 1 {
			return append(dst, `{"records":[`...)
		}
		return append(dst, ",\n"...)
	}, "")
	limited := func(topic string, partition int, rec *batch.Record) bool {
		return visit(topic, partition, rec) && !r.full()
	}
	var remaining uint64
	if backward {
		err = r.reader.Backward(time.Now().Add(r.Limits().Timeouts.Page), limited)
		remaining, _ = r.reader.Remaining()
	} else {
		remaining, err = r.fill(limited)
	}
	if r.found == 0 && err != nil {
		return err
	}
	if err != nil { // with 0, the client would take the failure for the end, and would not ask again
		remaining = max(remaining, 1)
	}
	if r.found == 0 {
		w.body = append(w.buffer(), `{"records":[`...)
	}
	w.body = fmt.Appendf(w.buffer(), `],"cursor":"%s","start_cursor":"%s","scanned":%d,"remaining":%d}`+"\n",
		appendCursor(nil, r.reader.Cursor()), appendCursor(nil, began), r.scanned, remaining)
	return nil
}

func (r *read) full() bool { return r.found == r.Limit || r.bytes >= maxPageBytes }

// fill reads forwards until the page is full or at the end, or the time is up. It waits only for the first record.
func (r *read) fill(visit broker.Visit) (remaining uint64, err error) {
	began, patience := time.Now(), parseWait(r.Wait)
	for workBy := began.Add(r.Limits().Timeouts.Page); ; {
		wait := time.Duration(0)
		if r.found == 0 {
			wait = max(patience-time.Since(began), 0)
		}
		moved, err := r.forward(wait, visit)
		waits := r.found == 0 && time.Since(began) < patience && !r.ended(moved)
		switch {
		case err != nil, r.full(), moved && !waits && time.Now().After(workBy):
			_, remaining = r.reader.Remaining()
			return remaining, err
		case !moved && !waits: // an open transaction may hold back further records, but asking again at once would not help
			return 0, nil
		}
	}
}

// parseWait parses a text that is empty, or matches the pattern of the parameter wait.
func parseWait(text string) time.Duration {
	d, err := time.ParseDuration(text)
	if err != nil {
		d, _ = time.ParseDuration(text + "s")
	}
	return min(d, time.Minute)
}

var errManyWaiting = errcode.New(errcode.Overloaded, "this client has too many waiting reads, or they have too many partitions: close some, or raise --max-memory")

// forward visits the next records. A wait frees the request's memory, so a waiting read pays from the quota of fetch sessions.
func (r *read) forward(wait time.Duration, visit broker.Visit) (moved bool, err error) {
	if wait > 0 && !r.Meter.HoldSession(max(r.headMemory+r.reader.Memory()-freeWhileWaiting, 0)) {
		return false, errManyWaiting
	}
	if r.scanned > 0 {
		r.Meter.TakeTimeSlice()
	}
	return r.reader.Forward(min(wait, pollTime), visit)
}

// ended reports whether the client has gone, or the server stops. It asks the socket only if the read has not moved, which saves a system call.
func (r *read) ended(moved bool) bool {
	return r.WriteError() != nil || r.Limits().Stopping.Err() != nil || !moved && r.Meter.Gone()
}

// follow sends records as server-sent events, until the client has gone or a read fails. Only the first read can fail with a status.
func (r *read) follow() error {
	w := &r.out
	w.beginStream()
	appendID := func(dst []byte) []byte { return append(appendCursor(append(dst, "id: "...), r.reader.Cursor()), '\n') }
	visit := r.visitor(func(dst []byte) []byte { return append(appendID(dst), "data: "...) }, "\n\n")
	if _, err := r.forward(time.Nanosecond, visit); err != nil && r.found == 0 && !errors.Is(err, errcode.NotLeader) {
		return err
	}
	streams := r.server.o.Metrics.streams
	streams.Inc()
	defer streams.Dec()
	w.body = append(w.buffer(), retryField...)
	var sent time.Time
	for moved := true; !r.ended(moved); {
		if time.Since(sent) >= keepAliveTime { // an event without data only sets the id for the next connection
			w.body, sent = append(appendID(w.buffer()), '\n'), time.Now()
		}
		var err error
		moved, err = r.forward(pollTime, visit)
		if err == nil && !moved { // a follower still names a static leader that it cannot reach, so the read itself does not fail
			err = r.caller.CheckConnected()
		}
		if err != nil {
			w.writeProblemEvent(problemOf(err, false))
			break
		}
	}
	return nil
}

// retryField makes browsers connect again a second after the end of a stream.
const retryField = "retry: 1000\n"

// beginStream sets the headers for server-sent events.
func (w *response) beginStream() {
	w.header.Set("Content-Type", streamType)
	w.header.Set("X-Accel-Buffering", "no") // for nginx
	w.last = true
}

func (w *response) writeProblemEvent(p problem) {
	text, _ := json.Marshal(p) // the type cannot fail
	w.body = fmt.Appendf(w.buffer(), "%sevent: problem\ndata: %s\n\n", retryField, text)
}

// visitor returns a function that writes each record that the search finds, between what prefix appends and suffix.
func (r *read) visitor(prefix func([]byte) []byte, suffix string) broker.Visit {
	w := &r.out
	spill := w.spill
	return func(topic string, partition int, stored *batch.Record) bool {
		r.scanned++
		if !r.search.Matches(stored) {
			return true
		}
		r.found++
		rec := recordtext.Record{Record: *stored, Topic: topic, Partition: partition}
		if r.Cut.set {
			rec.Record = cut(stored, int(r.Cut.value))
		}
		values := r.Values
		if len(rec.Value) < len(stored.Value) { // the first digits of a number would pass for another number
			values = recordtext.TextValues
		}
		out := recordtext.AppendMembers(append(prefix(w.buffer()), '{'), &rec, values, spill)
		if whole := sizeOf(stored); sizeOf(&rec.Record) < whole || len(rec.Headers) < len(stored.Headers) {
			out = strconv.AppendInt(append(out, `,"size":`...), int64(whole), 10)
		}
		w.body = append(append(out, '}'), suffix...)
		r.bytes += sizeOf(&rec.Record)
		return r.WriteError() == nil
	}
}
