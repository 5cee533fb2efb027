package web

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/storage/batch"
)

type (
	// wantedJobs is the request body of POST /v1/queues/{group}/receive.
	wantedJobs struct {
		Topic string `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"default"`
		Limit int    `json:"limit,omitempty" nullable:"true" minimum:"1" maximum:"1000" doc:"The maximum number of records to return. The default is 1."`
		Wait  string `json:"wait,omitempty" nullable:"true" pattern:"^[0-9.]" patternDescription:"a duration such as 30s or 500ms" doc:"How long to wait for the first record, such as 30s or 500ms. Capped at one minute."`
		From  string `json:"from,omitempty" nullable:"true" enum:"start,end" doc:"Where the group begins if it has never read the topic. The default is the start, unless the group sets share.auto.offset.reset."`

		Existing bool `json:"existing,omitempty" nullable:"true" doc:"Fail with 404 unless the group already reads the topic. Set it after the first response for this topic, so that a deleted group does not begin again."`
	}

	// received is the response body of POST /v1/queues/{group}/receive. The type exists only for the OpenAPI document;
	// the handler writes the JSON directly.
	received struct {
		Deliveries    []delivery `json:"deliveries" nullable:"false"`
		LockMillis    int64      `json:"lock_ms" doc:"How long the locks last."`
		DeliveryLimit int        `json:"delivery_limit" doc:"The maximum number of delivery attempts for a record. 2147483647 if the group has no limit."`
		BackoffMillis int64      `json:"backoff_ms" doc:"The group's delay after a record's first failure."`
		Locked        int        `json:"locked,omitempty" doc:"Only if deliveries is empty: the number of the topic's records that are locked by the group's workers."`
		Delayed       int        `json:"delayed,omitempty" doc:"Only if deliveries is empty: the number of the topic's records that are waiting for a retry, for the end of an open transaction, or for room in the group."`
		Failing       int        `json:"failing,omitempty" doc:"Only if deliveries is empty and the group has no limit: how many of the delayed records have failed at least 5 times."`
		Blocked       int        `json:"blocked,omitempty" doc:"Only if deliveries is empty and the group has order by key: how many of the delayed records wait behind failed or failing jobs, in partitions where no other job is left."`
	}

	// delivery is a record that a share group has locked for an HTTP worker, with the receipt that acknowledges it.
	delivery struct {
		Receipt receipt `json:"receipt" doc:"Names this delivery in an acknowledgement."`
		Count   int     `json:"delivery_count" doc:"1 for the record's first delivery."`
		Record  record  `json:"record"`
	}

	// acknowledgement is the request body of POST /v1/queues/{group}/acknowledge.
	acknowledgement struct {
		Accept   []receipt   `json:"accept,omitempty" doc:"Receipts of records that are done."`
		Release  []receipt   `json:"release,omitempty" doc:"Receipts of records that the group should deliver again, after its backoff."`
		Postpone []receipt   `json:"postpone,omitempty" doc:"Like release, but the deliveries do not count for the group's limit."`
		Delay    *string     `json:"delay,omitempty" pattern:"^[0-9]{1,9}([.][0-9]{0,2}[1-9])?(ms|s|m|h|d)$" doc:"Replaces the backoff for release and postpone, such as 0s, 500ms or 10m. At most 7d."`
		Reject   []receipt   `json:"reject,omitempty" doc:"Receipts of records that cannot be processed. They become dead letters."`
		Renew    []receipt   `json:"renew,omitempty" doc:"Receipts of records whose locks should be renewed."`
		Appends  []newAppend `json:"appends,omitempty" doc:"As for /v1/append, without expected_offset. They are applied if and only if all receipts are valid."`
	}

	// acknowledged is the response body of POST /v1/queues/{group}/acknowledge.
	acknowledged struct {
		Offsets    []recordPosition `json:"offsets" nullable:"false" doc:"For each appended record, in the order of the request."`
		LockMillis int64            `json:"lock_ms" doc:"How long the renewed locks last."`
	}
)

// jobsOfGroup holds the path, query and body of POST /v1/queues/{group}/receive.
type jobsOfGroup struct {
	GroupPath
	ValueFormat
	Body wantedJobs
}

// addQueues registers the endpoints with which HTTP workers consume from share groups.
func addQueues(api huma.API) {
	op := register(api, "POST /v1/queues/{group}/receive", "receive", "Lock and get records of a share group", 200,
		receive)
	op.Responses["200"].Content = map[string]*huma.MediaType{jsonType: {Schema: schemaOf[received](api.OpenAPI())}}
	op = handle(api, "POST /v1/queues/{group}/acknowledge", "acknowledge",
		"Accept, release, postpone, reject or renew deliveries, and append results, all or nothing", acknowledge)
	describeBody[acknowledgement](api, op)
}

// receive handles POST /v1/queues/{group}/receive. It locks records for the worker, and writes them straight to the
// response.
func receive(x *session, in *jobsOfGroup) (*struct{}, error) {
	if err := x.checkWritable(); err != nil {
		return nil, err
	}
	wait, err := parseWait(in.Body.Wait)
	if err != nil {
		return nil, err
	}
	r := coordinator.Receive{
		Group:      in.Group,
		Topic:      in.Body.Topic,
		MaxRecords: max(in.Body.Limit, 1),
		Wait:       wait,
		Existing:   in.Body.Existing,
	}
	if in.Body.From != "" {
		r.Reset = &share.Reset{Earliest: in.Body.From == "start"}
	}
	got, err := x.server.options.Groups.Receive(&x.caller, r)
	if err != nil {
		return nil, err
	}
	w := &x.out
	w.header.Set("Content-Type", jsonType)
	w.body = append(w.buffer(), `{"deliveries":[`...)
	separator := ""
	codec := x.newCodec()
	defer codec.endSlice()
	for _, p := range got.Partitions {
		err := p.Records(&x.caller, func(rec *batch.Record, deliveries int) {
			defer x.Meter.Keep(x.Meter.Taken())
			job := recordtext.Record{Record: *rec, Topic: r.Topic, Partition: int(p.Index)}
			if !in.Raw {
				// The record is locked, and has used up an attempt, so it is delivered even if decoding fails.
				codec.failure = cmp.Or(codec.failure, codec.checkTime())
				codec.decodeRecord(&job)
			}
			receipt := receiptText(coordinator.Receipt{Holder: got.Holder, Partition: p.Number, Offset: rec.Offset})
			out := fmt.Appendf(w.buffer(), `%s{"receipt":"%s","delivery_count":%d,"record":{`, separator, receipt,
				deliveries)
			out = recordtext.AppendMembers(out, &job, in.Values, w.flushIfFull)
			w.body = append(out, "}}"...)
			separator = ",\n"
		})
		// Once a record has been written, the request can no longer fail. The locks of unsent records simply expire.
		if nothingWritten := separator == ""; err != nil && nothingWritten {
			return nil, err
		}
	}
	w.body = fmt.Appendf(w.buffer(), `],"lock_ms":%d,"delivery_limit":%d,"backoff_ms":%d`, got.Lock.Milliseconds(),
		got.DeliveryLimit, got.Backoff.Milliseconds())
	if len(got.Partitions) == 0 {
		w.body = fmt.Appendf(w.body, `,"locked":%d,"delayed":%d`, got.Unfinished.Locked, got.Unfinished.Delayed)
	}
	if got.Unfinished.Failing > 0 {
		w.body = fmt.Appendf(w.body, `,"failing":%d`, got.Unfinished.Failing)
	}
	if got.Unfinished.Blocked > 0 {
		w.body = fmt.Appendf(w.body, `,"blocked":%d`, got.Unfinished.Blocked)
	}
	w.body = append(w.body, "}\n"...)
	return nil, nil
}

// receiptText encodes the token with which an HTTP worker acknowledges a record: the name of the lock's holder,
// followed by the partition number and the offset in base64url.
func receiptText(r coordinator.Receipt) string {
	position := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(nil, r.Partition), r.Offset)
	return r.Holder + base64.RawURLEncoding.EncodeToString(position)
}

// receipt is the token with which an HTTP worker acknowledges a record of a share group. See receiptText for its
// format.
type receipt string

// receiptPattern splits a receipt into the lock holder's name and the encoded partition and offset.
var receiptPattern = regexp.MustCompile(`^([A-Z2-7]{26,48})([A-Za-z0-9_-]{16})$`)

// Schema implements huma.SchemaProvider.
func (receipt) Schema(huma.Registry) *huma.Schema {
	return &huma.Schema{Type: huma.TypeString, Pattern: receiptPattern.String()}
}

// parse decodes the receipt into the lock holder, partition and offset of the delivered record.
func (text receipt) parse() (coordinator.Receipt, error) {
	parts := receiptPattern.FindStringSubmatch(string(text))
	if parts == nil {
		return coordinator.Receipt{}, errcode.New(errcode.InvalidRequest,
			"%.80q is not a receipt: send the text that receive returned", text)
	}
	position, _ := base64.RawURLEncoding.DecodeString(parts[2]) // the pattern allows only valid base64
	return coordinator.Receipt{
		Holder:    parts[1],
		Partition: binary.BigEndian.Uint32(position),
		Offset:    min(binary.BigEndian.Uint64(position[4:]), math.MaxInt64),
	}, nil
}

// acknowledge handles POST /v1/queues/{group}/acknowledge. The acknowledgements and any appends in the request are
// applied atomically.
func acknowledge(x *session, in *GroupPath) (out acknowledged, err error) {
	var body acknowledgement
	if err := recordtext.Decode(x.body, &body); err != nil {
		return out, errcode.New(errcode.InvalidRequest,
			`body: %w; send {"accept":["RECEIPT"]} or {"release":["RECEIPT"],"delay":"5s"}`, err)
	}
	a := coordinator.Acknowledgement{Group: in.Group}
	if a.Outcomes, err = body.outcomes(); err != nil {
		return out, err
	}
	if a.Delay, err = body.delay(); err != nil {
		return out, err
	}
	if slices.ContainsFunc(body.Appends, func(a newAppend) bool { return a.ExpectedOffset != nil }) {
		return out, errcode.New(errcode.InvalidAcknowledgement,
			`the appends of an acknowledgement cannot have "expected_offset"`)
	}
	appends, err := x.prepareAppend(body.Appends)
	if err != nil {
		return out, err
	}
	if err := appends.encode(); err != nil {
		return out, err
	}
	for i, b := range appends.batches {
		a.Appends = append(a.Appends, coordinator.Batch{
			Partition: appends.partitionNumbers[i], Body: b.Body, Checksum: b.Checksum,
		})
	}
	result, err := x.server.options.Groups.Acknowledge(&x.caller, a)
	if err != nil {
		return out, err
	}
	if len(result.Invalid) > 0 {
		return out, invalidReceipts(&a, result.Invalid)
	}
	// Copy the base offsets of the appended batches, from which the response computes each record's offset.
	for i := range min(len(appends.batches), len(result.Offsets)) {
		appends.batches[i].First = result.Offsets[i]
	}
	return acknowledged{appends.recordPositions(), result.Lock.Milliseconds()}, nil
}

// outcomes parses all receipts in the request, and pairs each with its outcome (accept, release and so on).
func (a *acknowledgement) outcomes() (all []coordinator.ReceiptOutcome, err error) {
	lists := [][]receipt{
		share.Accept:   a.Accept,
		share.Release:  a.Release,
		share.Reject:   a.Reject,
		share.Renew:    a.Renew,
		share.Postpone: a.Postpone,
	}
	for outcome, texts := range lists {
		for _, text := range texts {
			r, err := text.parse()
			if err != nil {
				return nil, err
			}
			all = append(all, coordinator.ReceiptOutcome{Receipt: r, Outcome: share.Outcome(outcome)})
		}
	}
	return all, nil
}

// delay returns the requested delay before released or postponed records are delivered again. It returns nil if the
// request has none, so that the group's backoff applies.
func (a *acknowledgement) delay() (*time.Duration, error) {
	if a.Delay == nil {
		return nil, nil
	}
	delay, err := units.ParseDuration(*a.Delay)
	if errors.Is(err, units.ErrRange) {
		return nil, errcode.New(errcode.InvalidAcknowledgement, "delay %.40q: %w", *a.Delay, err)
	}
	if err != nil {
		return nil, errcode.New(errcode.InvalidRequest, "delay %.40q: %w", *a.Delay, err)
	}
	if len(a.Release)+len(a.Postpone) == 0 {
		return nil, errcode.New(errcode.InvalidAcknowledgement, `"delay" needs a receipt to release or postpone`)
	}
	if delay > share.MaxDelay {
		return nil, errcode.New(errcode.InvalidAcknowledgement, "delay %s: must be at most %s", *a.Delay,
			units.Duration(share.MaxDelay))
	}
	return &delay, nil
}

// receiptsError is the error for acknowledging records that the worker does not have locked. It carries the invalid
// receipts for the response.
type receiptsError struct {
	error
	receipts []string
}

func (e *receiptsError) Unwrap() error { return e.error }

// invalidReceipts returns the error for a rejected acknowledgement. positions holds the indexes in a.Outcomes of the
// invalid receipts.
func invalidReceipts(a *coordinator.Acknowledgement, positions []int) error {
	e := &receiptsError{error: errcode.New(errcode.NotLocked,
		"%d of %s %s not valid, so this request has changed nothing: "+
			"they were used before, are for another group, their locks have ended, or the group allows no renewals",
		len(positions), units.Count(len(a.Outcomes), "receipt"), units.Verb(len(positions), "is", "are"))}
	for _, i := range positions {
		e.receipts = append(e.receipts, receiptText(a.Outcomes[i].Receipt))
	}
	return e
}

// GroupPath holds the {group} parameter of a URL path. It is exported for huma.
type GroupPath struct {
	Group string `path:"group" minLength:"1" maxLength:"1024" example:"billing"`
}
