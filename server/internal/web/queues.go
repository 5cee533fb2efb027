package web

import (
	"encoding/base64"
	"encoding/binary"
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
	wantedJobs struct {
		Topic string `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"default"`
		Limit int    `json:"limit,omitempty" nullable:"true" minimum:"1" maximum:"1000" doc:"The most records that the answer has. The default is 1."`
		Wait  string `json:"wait,omitempty" nullable:"true" pattern:"^[0-9]{1,6}([.][0-9]{1,3})?(ms|s|m)?$" patternDescription:"a duration such as 30s or 500ms" doc:"How long to wait for the first record, such as 30s or 500ms. At most a minute counts."`
		From  string `json:"from,omitempty" nullable:"true" enum:"start,end" doc:"Where the group begins if it has never read the topic. The default is its setting share.auto.offset.reset, which is the end unless it was changed."`

		Existing bool `json:"existing,omitempty" nullable:"true" doc:"Fail with 404 unless the group already reads the topic. Set it after the first response for this topic, so that a deleted group does not begin again."`
	}

	// received is the answer to a receive. Only the OpenAPI description uses this type: see receive.
	received struct {
		Deliveries    []delivery `json:"deliveries" nullable:"false"`
		LockMillis    int64      `json:"lock_ms" doc:"How long the locks last."`
		DeliveryLimit int        `json:"delivery_limit" doc:"How often the group delivers a record at most."`
		BackoffMillis int64      `json:"backoff_ms" doc:"The group's delay after a record's first failure."`
		Locked        int        `json:"locked,omitempty" doc:"Only without deliveries: the records of the topic that workers of the group have now."`
		Delayed       int        `json:"delayed,omitempty" doc:"Only without deliveries: the records of the topic that wait for a retry."`
	}

	delivery struct {
		Receipt receipt `json:"receipt" doc:"Names this delivery in an acknowledgement."`
		Count   int     `json:"delivery_count" doc:"1 for the record's first delivery."`
		Record  record  `json:"record"`
	}

	acknowledgement struct {
		Accept   []receipt   `json:"accept,omitempty" doc:"Receipts of records that are done."`
		Release  []receipt   `json:"release,omitempty" doc:"Receipts of records that the group should deliver again, after its backoff."`
		Postpone []receipt   `json:"postpone,omitempty" doc:"Like release, but the deliveries do not count for the group's limit."`
		Delay    *string     `json:"delay,omitempty" pattern:"^[0-9]{1,9}([.][0-9]{1,3})?(ms|s|m|h)$" doc:"Replaces the backoff for release and postpone, such as 0s, 500ms or 10m. At most 168h."`
		Reject   []receipt   `json:"reject,omitempty" doc:"Receipts of records that cannot be done. They become dead letters."`
		Renew    []receipt   `json:"renew,omitempty" doc:"Receipts whose locks begin again."`
		Appends  []newAppend `json:"appends,omitempty" doc:"As for /v1/append, without expected_offset. They happen exactly if all receipts are valid."`
	}

	acknowledged struct {
		Offsets    []recordPosition `json:"offsets" nullable:"false" doc:"For each appended record, in the order of the request."`
		LockMillis int64            `json:"lock_ms" doc:"How long the renewed locks last."`
	}
)

type jobsOfGroup struct {
	GroupPath
	ValueFormat
	Body wantedJobs
}

func addQueues(api huma.API) {
	op := register(api, "POST /v1/queues/{group}/receive", "receive", "Lock and get records of a share group", 200, receive)
	op.Responses["200"].Content = map[string]*huma.MediaType{jsonType: {Schema: schemaOf[received](api.OpenAPI())}}
	describeBody[acknowledgement](api, handle(api, "POST /v1/queues/{group}/acknowledge", "acknowledge",
		"Accept, release, postpone, reject or renew deliveries, and append results, all or nothing", acknowledge))
}

func receive(x *session, in *jobsOfGroup) (*struct{}, error) {
	if err := x.checkWritable(); err != nil {
		return nil, err
	}
	r := coordinator.Receive{Group: in.Group, Topic: in.Body.Topic, MaxRecords: max(in.Body.Limit, 1), Wait: parseWait(in.Body.Wait)}
	r.Existing = in.Body.Existing
	if in.Body.From != "" {
		r.Reset = &share.Reset{Earliest: in.Body.From == "start"}
	}
	got, err := x.server.o.Groups.Receive(&x.caller, r)
	if err != nil {
		return nil, err
	}
	w := &x.out
	w.header.Set("Content-Type", jsonType)
	w.body = append(w.buffer(), `{"deliveries":[`...)
	separator := ""
	for _, p := range got.Partitions {
		err := p.Records(&x.caller, func(rec *batch.Record, deliveries int) {
			receipt := receiptText(coordinator.Receipt{Holder: got.Holder, Partition: p.Number, Offset: rec.Offset})
			out := fmt.Appendf(w.buffer(), `%s{"receipt":"%s","delivery_count":%d,"record":{`, separator, receipt, deliveries)
			out = recordtext.AppendMembers(out, &recordtext.Record{Record: *rec, Topic: r.Topic, Partition: int(p.Index)}, in.Values, w.spill)
			w.body, separator = append(out, "}}"...), ",\n"
		})
		if err != nil && separator == "" { // otherwise the answer has begun, and the other locks run out
			return nil, err
		}
	}
	w.body = fmt.Appendf(w.buffer(), `],"lock_ms":%d,"delivery_limit":%d,"backoff_ms":%d`, got.Lock.Milliseconds(), got.DeliveryLimit, got.Backoff.Milliseconds())
	if len(got.Partitions) == 0 {
		w.body = fmt.Appendf(w.body, `,"locked":%d,"delayed":%d`, got.Unfinished.Locked, got.Unfinished.Delayed)
	}
	w.body = append(w.body, "}\n"...)
	return nil, nil
}

// receiptText returns the text of a receipt: see docs/internals/http.md.
func receiptText(r coordinator.Receipt) string {
	place := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(nil, r.Partition), r.Offset)
	return r.Holder + base64.RawURLEncoding.EncodeToString(place)
}

// receipt is the text of a [coordinator.Receipt].
type receipt string

var receiptPattern = regexp.MustCompile(`^([A-Z2-7]{26,48})([A-Za-z0-9_-]{16})$`)

// Schema implements huma.SchemaProvider.
func (receipt) Schema(huma.Registry) *huma.Schema {
	return &huma.Schema{Type: huma.TypeString, Pattern: receiptPattern.String()}
}

// parse undoes receiptText.
func (text receipt) parse() (coordinator.Receipt, error) {
	parts := receiptPattern.FindStringSubmatch(string(text))
	if parts == nil {
		return coordinator.Receipt{}, errcode.New(errcode.InvalidRequest, "%.80q is no receipt: send the text that receive has returned", text)
	}
	place, _ := base64.RawURLEncoding.DecodeString(parts[2]) // the pattern has only its digits
	return coordinator.Receipt{Holder: parts[1], Partition: binary.BigEndian.Uint32(place), Offset: min(binary.BigEndian.Uint64(place[4:]), math.MaxInt64)}, nil
}

func acknowledge(x *session, in *GroupPath) (out acknowledged, err error) {
	var body acknowledgement
	if err := recordtext.Decode(x.body, &body); err != nil {
		return out, errcode.New(errcode.InvalidRequest, `body: %w; send {"accept":["RECEIPT"]} or {"release":["RECEIPT"],"delay":"5s"}`, err)
	}
	a := coordinator.Acknowledgement{Group: in.Group}
	if a.Outcomes, err = body.outcomes(); err != nil {
		return out, err
	}
	if a.Delay, err = body.delay(); err != nil {
		return out, err
	}
	if slices.ContainsFunc(body.Appends, func(a newAppend) bool { return a.ExpectedOffset != nil }) {
		return out, errcode.New(errcode.InvalidAcknowledgement, `the appends of an acknowledgement cannot have "expected_offset"`)
	}
	e, err := x.newEntry(body.Appends)
	if err != nil {
		return out, err
	}
	if err := e.encode(); err != nil {
		return out, err
	}
	for i, b := range e.batches {
		a.Appends = append(a.Appends, coordinator.Batch{Partition: e.numbers[i], Body: b.Body, Checksum: b.Checksum})
	}
	result, err := x.server.o.Groups.Acknowledge(&x.caller, a)
	if err != nil {
		return out, err
	}
	if len(result.Invalid) > 0 {
		return out, invalidReceipts(&a, result.Invalid)
	}
	for i := range min(len(e.batches), len(result.Offsets)) {
		e.batches[i].First = result.Offsets[i]
	}
	return acknowledged{e.recordPositions(), result.Lock.Milliseconds()}, nil
}

func (a *acknowledgement) outcomes() (all []coordinator.ReceiptOutcome, err error) {
	lists := [][]receipt{share.Accept: a.Accept, share.Release: a.Release, share.Reject: a.Reject, share.Renew: a.Renew, share.Postpone: a.Postpone}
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

var delayPattern = regexp.MustCompile(`^[0-9]{1,9}([.][0-9]{1,3})?(ms|s|m|h)$`)

// delay returns nil if the group's backoff applies.
func (a *acknowledgement) delay() (*time.Duration, error) {
	if a.Delay == nil {
		return nil, nil
	}
	if !delayPattern.MatchString(*a.Delay) {
		return nil, errcode.New(errcode.InvalidRequest, "delay %.40q: must be a number with the unit ms, s, m or h, such as 10m", *a.Delay)
	}
	if len(a.Release)+len(a.Postpone) == 0 {
		return nil, errcode.New(errcode.InvalidAcknowledgement, `"delay" needs a receipt to release or postpone`)
	}
	delay, err := time.ParseDuration(*a.Delay)
	if err != nil || delay > share.MaxDelay {
		return nil, errcode.New(errcode.InvalidAcknowledgement, "delay %s: must be at most %.0fh", *a.Delay, share.MaxDelay.Hours())
	}
	return &delay, nil
}

// receiptsError is a fault of kind NotLocked with the receipts.
type receiptsError struct {
	error
	receipts []string
}

func (e *receiptsError) Unwrap() error { return e.error }

func invalidReceipts(a *coordinator.Acknowledgement, positions []int) error {
	e := &receiptsError{error: errcode.New(errcode.NotLocked, "%d of %s %s not valid, so this request has changed nothing: they were used before, are for another group, "+
		"their locks have ended, or the group allows no renewals",
		len(positions), units.Count(len(a.Outcomes), "receipt"), units.Verb(len(positions), "is", "are"))}
	for _, i := range positions {
		e.receipts = append(e.receipts, receiptText(a.Outcomes[i].Receipt))
	}
	return e
}

// GroupPath is the parameter of the paths of one group. It is exported for huma.
type GroupPath struct {
	Group string `path:"group" minLength:"1" maxLength:"1024" example:"billing"`
}
