package web

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/filter"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

const (
	streamType = "text/event-stream"
	// maxPageBytes ends a page of records once their keys, values and headers add up to this size.
	maxPageBytes = 16 << 20
	// pollTime is the longest time that a waiting read takes to notice new partitions, a revoked permission or a
	// disconnected client.
	pollTime = 5 * time.Second
	// keepAliveTime is the time after which a stream without records sends its cursor, so that proxies keep it open.
	keepAliveTime = 10 * time.Second
	// freeWhileWaiting is the memory, in bytes, that a waiting read may keep without counting against the memory limit.
	freeWhileWaiting = 4 << 10
)

// ValueFormat holds the query parameters of all endpoints that return records. It is exported for huma.
type ValueFormat struct {
	Values recordtext.ValueFormat `query:"values" enum:"text,json" default:"text" doc:"json returns a value that is a JSON object, array, number or boolean as JSON, and not as a string."`
	Raw    bool                   `query:"raw" doc:"Do not decode keys and values that have a schema. A search or a filter then examines their bytes."`
}

// Selection holds the parameters that say which records a read returns. It is exported for huma.
type Selection struct {
	Consistency
	ValueFormat
	Partition   optional[uint16]    `query:"partition" doc:"Only this partition. By default, all are read in the order of the log."`
	LastEventID string              `header:"Last-Event-ID" pattern:"^([A-Za-z0-9_-]{32})?$" doc:"Like cursor, unless it is empty. It overrides cursor, and both override offset, since and from, of which only one may be given."`
	Cursor      string              `query:"cursor" pattern:"^[A-Za-z0-9_-]{32}$" patternDescription:"a cursor from an earlier response" doc:"Continue from the cursor of an earlier read of the same topics and partition, on any node."`
	Offset      optional[int64]     `query:"offset" minimum:"0" doc:"The offset at which to start. Unless it is 0, partition is required if there is more than one."`
	Since       optional[time.Time] `query:"since" doc:"Only records with at least this timestamp. A duration such as 2h means that long ago. With a cursor, only an absolute time has an effect. With order=newest, the read returns the records before the first such record."`
	From        string              `query:"from" enum:"start,end" doc:"The default is start, or end with order=newest."`
	Order       string              `query:"order" enum:"oldest,newest" default:"oldest" doc:"newest reads backwards. A stream cannot do that."`
	Limit       int                 `query:"limit" minimum:"1" maximum:"10000" default:"100" doc:"The maximum number of records. A response also ends after 16 MiB, or a second of work. A stream cannot have a limit."`
	Wait        string              `query:"wait" pattern:"^[0-9.]" patternDescription:"seconds, or a duration such as 500ms" doc:"How long to wait for the first record, such as 30 or 500ms. Capped at one minute."`
	Search      string              `query:"search" maxLength:"1024" doc:"Only records whose key, value or headers contain this text, after decoding. The case of ASCII letters does not matter."`
	Filter      string              `query:"filter" minLength:"1" doc:"Only records for which this CEL expression is true, such as value.total > 100. The variables are value, key, headers, topic, partition, offset and timestamp. At most 2048 bytes."`
	Cut         optional[uint16]    `query:"cut" doc:"Shortens keys, values and headers to this many bytes, and to 20 headers."`
}

// recordPage is the response body of a read. The type exists only for the OpenAPI document; writePage writes the JSON
// directly.
type recordPage struct {
	Records     []record `json:"records" nullable:"false"`
	Cursor      string   `json:"cursor" doc:"Pass this cursor to continue the read."`
	StartCursor string   `json:"start_cursor" doc:"The cursor at which the read began."`
	Scanned     int      `json:"scanned" doc:"The number of records that the read examined."`
	Remaining   uint64   `json:"remaining" doc:"The number of offsets that are left in the direction of the read."`

	Since string `json:"since,omitempty" format:"date-time" doc:"The time before which the read has left out records. Pass it as since together with the cursor."`

	FilterErrors int    `json:"filter_errors,omitempty" doc:"The number of examined records on which the filter failed, for example because of a missing field. They do not match."`
	FilterError  string `json:"filter_error,omitempty" doc:"Why the filter failed on the first of these records."`
}

// addReads registers the endpoints that read and stream records.
func addReads(api huma.API) {
	type oneTopic struct {
		TopicPath
		Selection
	}
	type someTopics struct {
		Topics string `query:"topics" required:"true" pattern:"^[a-zA-Z0-9._-]{1,249}(,[a-zA-Z0-9._-]{1,249})*$" patternDescription:"names with commas" example:"default"`
		Selection
	}
	readTopic := func(x *session, in *oneTopic) (*struct{}, error) {
		return nil, x.read([]string{in.Topic}, &in.Selection)
	}
	readTopics := func(x *session, in *someTopics) (*struct{}, error) {
		return nil, x.read(strings.Split(in.Topics, ","), &in.Selection)
	}
	for _, op := range []*huma.Operation{
		register(api, "GET /v1/topics/{topic}/records", "readTopic", "Read or follow a topic", 200, readTopic),
		register(api, "GET /v1/records", "readTopics", "Read or follow topics in log order", 200, readTopics),
	} {
		op.Responses["200"].Content = map[string]*huma.MediaType{
			jsonType: {Schema: schemaOf[recordPage](api.OpenAPI())},
			streamType: {Schema: &huma.Schema{
				Description: "Sent if the Accept header has this type: one event per record, with a cursor as its " +
					`id. After a failure, the last event has the type "problem".`,
			}},
		}
	}
}

// readRequest is the state of one HTTP request that reads records, either as a page or as a stream.
type readRequest struct {
	*session
	*Selection
	maxWait    time.Duration // the parsed Wait
	reader     *broker.Reader
	notBefore  time.Time // earlier records are left out; zero: none
	search     *recordtext.Search
	filter     *filter.Filter // nil: any record
	headMemory int            // bytes of memory reserved for the request line, the headers and the filter

	codec *codec
	// afterLastScanned is the cursor after the last record that was examined completely, or else the start cursor.
	afterLastScanned broker.Cursor

	scanned int // records examined
	found   int // records written to the response
	bytes   int // size of the written keys, values and headers
}

// read responds with one page of records from the topics or, if the client asks for server-sent events, with a stream.
func (x *session) read(topics []string, s *Selection) (err error) {
	r := &readRequest{session: x, Selection: s, search: recordtext.NewSearch(s.Search), headMemory: x.Meter.Taken()}
	if err := r.checkParameters(); err != nil {
		return err
	}
	if r.maxWait, err = parseWait(s.Wait); err != nil {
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
	if !x.wantsStream() {
		if err := x.caller.Rates().CheckRead(); err != nil {
			return err
		}
	}
	r.codec = x.newCodec()
	defer r.codec.endSlice()
	if err := r.compileFilter(); err != nil {
		return err
	}
	backward := s.Order == "newest"
	if err := r.seek(backward); err != nil {
		return err
	}
	if !backward {
		r.notBefore = r.earliestTime()
	}
	r.afterLastScanned = r.reader.Cursor()
	if x.wantsStream() {
		return r.follow()
	}
	return r.writePage(backward)
}

// checkParameters rejects contradictory query parameters. A cursor may be combined with offset, since or from, because
// clients continue a read by adding the cursor to their original URL.
func (r *readRequest) checkParameters() error {
	positions := 0
	for _, given := range []bool{r.Offset.set, r.Since.set, r.From != ""} {
		if given {
			positions++
		}
	}
	switch {
	case positions > 1:
		return errcode.New(errcode.Contradiction,
			"offset, since and from each say where the read begins: give only one of them")
	case r.wantsStream() && r.Order == "newest":
		return errcode.New(errcode.Contradiction,
			"order=newest: a stream only reads forwards; use from=end to get only new records")
	case r.wantsStream() && r.request.URL.Query().Has("limit"):
		return errcode.New(errcode.Contradiction,
			"limit=%d: a stream cannot have a limit; close it when you have enough records", r.Limit)
	}
	return nil
}

// wantsStream reports whether the request asks for server-sent events.
func (x *session) wantsStream() bool {
	return x.request != nil && x.request.Method == http.MethodGet &&
		strings.Contains(x.request.Header.Get("Accept"), streamType)
}

// seek moves the reader to the starting point that the request's parameters select.
func (r *readRequest) seek(backward bool) error {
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

// earliestTime returns the time before which a forward read leaves out records, or zero. Seeking is not enough, because
// the log can have old records of one partition after new records of another.
func (r *readRequest) earliestTime() time.Time {
	if r.Since.set && (r.Cursor != "" || r.LastEventID != "") {
		// A duration now means a later time than in the first request, so a client that was away would miss records.
		// Only RequestURI still has the duration: in URL, it has been replaced with a time.
		sent, _ := url.ParseRequestURI(r.request.RequestURI) // the request was parsed in the same way
		if _, err := units.ParseInstant(sent.Query().Get("since"), nil); err != nil {
			return time.Time{}
		}
	}
	return r.Since.value
}

// cursor returns where the client should continue. After a failure to decode or filter a record, the reader is already
// past that record, but the client must not skip it.
func (r *readRequest) cursor() broker.Cursor {
	if r.codec.failure != nil {
		return r.afterLastScanned
	}
	return r.reader.Cursor()
}

// appendCursor appends c, the token with which a client continues a read, to dst as 32 characters of base64url.
// [broker.Cursor] explains the fields, and parseCursor is the inverse.
func appendCursor(dst []byte, c broker.Cursor) []byte {
	var b [24]byte
	binary.BigEndian.PutUint64(b[0:], c.GlobalOffset)
	binary.BigEndian.PutUint64(b[8:], c.Check)
	binary.BigEndian.PutUint32(b[16:], c.ReaderID)
	binary.BigEndian.PutUint32(b[20:], c.SummedTopics)
	return base64.RawURLEncoding.AppendEncode(dst, b[:])
}

// parseCursor decodes the token with which a client continues a read. text must already have been validated as 32
// characters of base64url.
func parseCursor(text string) broker.Cursor {
	var b [24]byte
	_, _ = base64.RawURLEncoding.Decode(b[:], []byte(text))
	// The fields are the position in the log, and three values that detect deleted records or a cursor from another
	// read.
	return broker.Cursor{
		GlobalOffset: binary.BigEndian.Uint64(b[0:]), Check: binary.BigEndian.Uint64(b[8:]),
		ReaderID: binary.BigEndian.Uint32(b[16:]), SummedTopics: binary.BigEndian.Uint32(b[20:]),
	}
}

// writePage responds with one page of records as JSON. An error after the first record only ends the page early; the
// client gets the error with its next request.
func (r *readRequest) writePage(backward bool) (err error) {
	w := &r.out
	startCursor := r.reader.Cursor()
	w.header.Set("Content-Type", jsonType)
	// The JSON is opened with the first record, so that an earlier error can still become an error response.
	openOrSeparate := func(dst []byte) []byte {
		if isFirst := r.found == 1; isFirst {
			return append(dst, `{"records":[`...)
		}
		return append(dst, ",\n"...)
	}
	const noSuffix = ""
	visit := r.recordWriter(openOrSeparate, noSuffix)
	visitUntilFull := func(topic string, partition int, rec *batch.Record) bool {
		return visit(topic, partition, rec) && !r.pageFull()
	}
	var remaining uint64
	if backward {
		err = r.reader.Backward(time.Now().Add(r.Limits().Timeouts.Page), visitUntilFull)
		err = cmp.Or(r.codec.failure, err)
		remaining, _ = r.reader.Remaining()
	} else {
		remaining, err = r.fillPage(visitUntilFull)
	}
	// A throttled search must return its cursor even without a match, or each retry would pay for the same records.
	searchAdvanced := r.scanned > 0 && errors.Is(err, errcode.Throttled)
	if r.found == 0 && err != nil && !searchAdvanced {
		return err
	}
	if err != nil { // with 0, the client would take the failure for the end, and would not ask again
		remaining = max(remaining, 1)
	}
	if r.found == 0 {
		w.body = append(w.buffer(), `{"records":[`...)
	}
	w.body = fmt.Appendf(w.buffer(), `],"cursor":"%s","start_cursor":"%s","scanned":%d,"remaining":%d`,
		appendCursor(nil, r.cursor()), appendCursor(nil, startCursor), r.scanned, remaining)
	if !r.notBefore.IsZero() {
		w.body = fmt.Appendf(w.body, `,"since":"%s"`, r.notBefore.UTC().Format(time.RFC3339Nano))
	}
	w.body = append(r.appendFilterErrors(w.body), "}\n"...)
	return nil
}

// pageFull reports whether the page has reached its limit of records or bytes.
func (r *readRequest) pageFull() bool { return r.found == r.Limit || r.bytes >= maxPageBytes }

// fillPage reads forwards until the page is full, no more records are available, or the time limit is reached. It waits
// only for the first record, and returns the number of offsets left to read.
func (r *readRequest) fillPage(visit broker.Visit) (remaining uint64, err error) {
	began := time.Now()
	deadline := began.Add(r.Limits().Timeouts.Page)
	for {
		wait := time.Duration(0)
		if r.found == 0 {
			wait = max(r.maxWait-time.Since(began), 0)
		}
		advanced, err := r.forward(wait, visit)
		keepWaiting := r.found == 0 && time.Since(began) < r.maxWait && !r.shouldStop(advanced)
		outOfTime := advanced && !keepWaiting && time.Now().After(deadline)
		switch {
		case err != nil, r.pageFull(), outOfTime:
			_, remaining = r.reader.Remaining()
			return remaining, err
		case !advanced && !keepWaiting:
			// Nothing more can be read now. Report 0 even if an open transaction holds back records, because asking
			// again at once would not help the client.
			return 0, nil
		}
	}
}

// errManyWaiting refuses a long poll or a stream if there is no memory left for reads that wait for records.
var errManyWaiting = errcode.New(errcode.Overloaded,
	"this client has too many waiting reads, or they have too many partitions: close some, or raise --max-memory")

// forward passes the next records to visit, and reports whether the reader advanced. If there are none, it blocks for
// at most maxWait or pollTime, whichever is shorter.
func (r *readRequest) forward(maxWait time.Duration, visit broker.Visit) (advanced bool, err error) {
	if r.codec.failure != nil {
		return false, r.codec.failure
	}
	if maxWait > 0 {
		// A waiting read keeps its headers and its reader in memory. Beyond a small allowance, charge them to the
		// memory limit that it shares with Kafka's fetch sessions.
		heldBytes := r.headMemory + r.reader.Memory()
		if !r.Meter.HoldSession(max(heldBytes-freeWhileWaiting, 0)) {
			return false, errManyWaiting
		}
	}
	if r.scanned > 0 {
		// Let other connections run during a long read.
		r.Meter.TakeTimeSlice()
	}
	r.codec.filterTimer = filterTimer{} // a wait for records is no work
	advanced, err = r.reader.Forward(min(maxWait, pollTime), visit)
	r.codec.endSlice()
	if errors.Is(err, errcode.Throttled) && r.wantsStream() {
		return false, r.caller.Pause(broker.ThrottlePause)
	}
	return advanced, cmp.Or(r.codec.failure, err)
}

// shouldStop reports whether the client has disconnected or the server is stopping. To save a system call, it checks
// the socket only if the last read made no progress, or if a filter could keep working for hours without a match.
func (r *readRequest) shouldStop(advanced bool) bool {
	checkSocket := !advanced || r.filter != nil
	return r.WriteError() != nil || r.Limits().Stopping.Err() != nil || (checkSocket && r.Meter.Gone())
}

// follow streams records as server-sent events until the client disconnects or a read fails. Only an error in the first
// read is returned, and becomes an HTTP status; later errors are sent as a final event.
func (r *readRequest) follow() error {
	r.out.beginStream()
	// Each record becomes an event "id: <cursor>\ndata: <JSON>\n\n".
	beginEvent := func(dst []byte) []byte { return append(r.appendEventID(dst), "data: "...) }
	visit := r.recordWriter(beginEvent, "\n\n")
	// Do the first read before the response begins. It waits 1 ns rather than 0, because only a read that may wait is
	// checked against the memory limit for waiting reads.
	if _, err := r.forward(time.Nanosecond, visit); err != nil && r.found == 0 && !errors.Is(err, errcode.NotLeader) {
		return err
	}
	r.streamEvents(visit)
	return nil
}

// appendEventID appends the id line of a server-sent event. The id is the reader's cursor, so that a client that
// reconnects with Last-Event-ID resumes there.
func (r *readRequest) appendEventID(dst []byte) []byte {
	dst = append(dst, "id: "...)
	dst = appendCursor(dst, r.cursor())
	return append(dst, '\n')
}

// streamEvents passes new records to visit, and sends keep-alive events, until the client disconnects or the server
// stops. If a read fails, it sends the error as the final event.
func (r *readRequest) streamEvents(visit broker.Visit) {
	w := &r.out
	streams := r.server.options.Metrics.streams
	streams.Inc()
	defer streams.Dec()
	w.body = append(w.buffer(), retryField...)
	var lastKeepAlive time.Time
	for advanced := true; !r.shouldStop(advanced); {
		if time.Since(lastKeepAlive) >= keepAliveTime {
			w.body = append(r.appendEventID(w.buffer()), '\n') // an event without data
			lastKeepAlive = time.Now()
		}
		var err error
		advanced, err = r.forward(pollTime, visit)
		// A follower that cannot reach a leader would wait for new records without an error.
		if err == nil && !advanced {
			err = r.caller.CheckConnected()
		}
		// A filter can take long to reach the end of the topic, so send its matches and the keep-alive events now.
		if err == nil && r.filter != nil {
			err = r.Meter.BeforeWait()
		}
		if err != nil {
			w.writeProblemEvent(problemOf(err, r.isWrite()))
			return
		}
	}
}

// retryField makes browsers connect again a second after the end of a stream.
const retryField = "retry: 1000\n"

// beginStream sets the headers for server-sent events.
func (w *response) beginStream() {
	w.header.Set("Content-Type", streamType)
	w.header.Set("X-Accel-Buffering", "no") // for nginx
	w.closing = true
}

// writeProblemEvent writes an error to the stream as a server-sent event of type "problem".
func (w *response) writeProblemEvent(p problem) {
	text, _ := json.Marshal(p) // the type cannot fail
	w.body = fmt.Appendf(w.buffer(), "%sevent: problem\ndata: %s\n\n", retryField, text)
}

// recordWriter returns a callback that writes each matching record to the response as a JSON object. It
// calls prefix to append what precedes the object, and appends suffix after it.
func (r *readRequest) recordWriter(prefix func([]byte) []byte, suffix string) broker.Visit {
	var rec recordtext.Record // outside of the callback, so that it is allocated only once
	return func(topic string, partition int, stored *batch.Record) bool {
		defer r.Meter.Keep(r.Meter.Taken())
		rec = recordtext.Record{Record: *stored, Topic: topic, Partition: partition}
		defer func() { rec = recordtext.Record{} }() // a waiting stream must not keep the record in memory
		inTime := r.notBefore.IsZero() || !time.UnixMilli(rec.Timestamp).Before(r.notBefore)
		if inTime && !r.Raw {
			r.codec.decodeRecord(&rec)
		} else {
			r.codec.endSlice()
		}
		matches := inTime && r.codec.failure == nil &&
			(r.search == nil || r.search.Matches(rec.Readable())) && r.passesFilter(&rec)
		if r.codec.failure != nil {
			return false
		}
		r.scanned++
		r.afterLastScanned = r.reader.Cursor()
		if matches {
			r.found++
			r.writeRecord(&rec, prefix, suffix)
			if r.WriteError() != nil {
				return false
			}
		}
		// Decoding or filtering one batch can take long. Interrupt it, so that a page can end, and a stream checks its
		// permissions.
		if r.codec.spent > r.Limits().Timeouts.Page {
			r.codec.spent = 0
			return false
		}
		return true
	}
}

// writeRecord writes rec to the response as a JSON object, between a prefix and a suffix.
func (r *readRequest) writeRecord(rec *recordtext.Record, prefix func([]byte) []byte, suffix string) {
	w := &r.out
	stored := rec.Record
	truncated := false
	if r.Cut.set {
		truncated = truncateRecord(rec, int(r.Cut.value))
	}
	values := r.Values
	if len(rec.Value) < len(stored.Value) { // show it as text: 12345 cut to 12 must not look like a JSON number
		values = recordtext.TextValues
	}
	out := append(prefix(w.buffer()), '{')
	out = recordtext.AppendMembers(out, rec, values, w.flushIfFull)
	if truncated {
		out = strconv.AppendInt(append(out, `,"size":`...), int64(sizeOf(&stored)), 10)
	}
	w.body = append(append(out, '}'), suffix...)
	r.bytes += sizeOf(&rec.Record) + len(rec.DecodedKey.Or(nil)) + len(rec.DecodedValue.Or(nil))
}
