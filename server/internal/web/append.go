package web

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/partitioner"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

type (
	// newRecord is the JSON form of a record to append.
	newRecord recordtext.Object

	// newRecords is the request body of POST /v1/topics/{topic}/records.
	newRecords struct {
		Records  []newRecord  `json:"records" minItems:"1" nullable:"false"`
		Schedule *newSchedule `json:"schedule,omitempty" doc:"Store the records now, and append them to the topic when they are due."`
	}

	// newAppends is the request body of POST /v1/append.
	newAppends struct {
		Appends []newAppend `json:"appends" minItems:"1" nullable:"false"`
	}

	// newAppend holds the records that a request appends to one topic, optionally only if a partition ends at an
	// expected offset.
	newAppend struct {
		Topic          string              `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -"`
		Partition      *recordtext.Integer `json:"partition,omitempty" nullable:"true" minimum:"0" maximum:"65535" doc:"The partition for all records. By default, it is chosen for each record."`
		ExpectedOffset *recordtext.Integer `json:"expected_offset,omitempty" nullable:"true" minimum:"0" doc:"Append only if this is the partition's end offset. Requires partition if the topic has more than one."`
		Records        []newRecord         `json:"records" minItems:"1" nullable:"false"`
		Schedule       *newSchedule        `json:"schedule,omitempty" doc:"Store the records now, and append them to the topic when they are due."`
	}

	// appended is the response body of a successful append.
	appended struct {
		Offsets []recordPosition `json:"offsets" doc:"For each record, in the order of the request."`
	}

	// recordPosition says where an appended record was stored.
	recordPosition struct {
		Topic     string `json:"topic,omitempty" doc:"Only from /v1/append, and for a scheduled record, whose position is in the schedule topic."`
		Partition int32  `json:"partition"`
		Offset    uint64 `json:"offset"`
		ID        string `json:"id,omitempty" doc:"The id of a scheduled record."`
		AtMillis  int64  `json:"at_ms,omitempty" doc:"When a scheduled record is due, in milliseconds since 1970."`
	}
)

// TopicPath holds the {topic} parameter of a URL path. It is exported for huma.
type TopicPath struct {
	Topic string `path:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"default"`
}

// addAppends registers the endpoints that append records. They decode their request bodies themselves, because the huma
// framework would decode each body twice.
func addAppends(routes huma.API) {
	op := handle(routes, "POST /v1/topics/{topic}/records", "appendRecords", "Append records to a topic atomically",
		appendRecords)
	describeBody[newRecords](routes, op)
	op = handle(routes, "POST /v1/append", "append",
		"Append to several topics atomically, optionally at expected offsets", appendAll)
	describeBody[newAppends](routes, op)
}

// describeBody documents T as the JSON request body of op in the OpenAPI document.
func describeBody[T any](routes huma.API, op *huma.Operation) {
	op.RequestBody = &huma.RequestBody{
		Required: true,
		Content:  map[string]*huma.MediaType{jsonType: {Schema: schemaOf[T](routes.OpenAPI())}},
	}
}

// appendRecords handles POST /v1/topics/{topic}/records.
func appendRecords(x *session, in *TopicPath) (appended, error) {
	var body newRecords
	if err := recordtext.Decode(x.body, &body); err != nil {
		return appended{}, errcode.New(errcode.InvalidRequest,
			`body: %w; send {"records":[{"value":"..."}]}, or use /v1/append for conditions`, err)
	}
	offsets, err := x.append([]newAppend{{Topic: in.Topic, Records: body.Records, Schedule: body.Schedule}})
	// The URL already names the topic, so the response omits it.
	for i := range offsets {
		if body.Schedule == nil {
			offsets[i].Topic = ""
		}
	}
	return appended{offsets}, err
}

// appendAll handles POST /v1/append, which appends to several topics atomically.
func appendAll(x *session, _ *struct{}) (appended, error) {
	var body newAppends
	if err := recordtext.Decode(x.body, &body); err != nil {
		return appended{}, errcode.New(errcode.InvalidRequest,
			`body: %w; send {"appends":[{"topic":"...","records":[{"value":"..."}]}]}`, err)
	}
	if len(body.Appends) == 0 {
		return appended{}, errcode.New(errcode.InvalidRequest, `body: "appends" must have an element`)
	}
	offsets, err := x.append(body.Appends)
	return appended{offsets}, err
}

// atomicAppend collects the records of one HTTP request into one batch per partition. The batches are appended
// atomically, as a single log entry.
type atomicAppend struct {
	batches          []broker.Batch
	records          [][]batch.Record // records[i] holds the records of batches[i]
	partitionNumbers []uint32         // element i is the cluster-wide number of the partition of batches[i]
	slots            []recordSlot     // one for each record, in request order
	codec            *codec

	keySearch   broker.KeySearch
	copiedBytes int // the approximate memory of the copies of tombstones

	scheduled []scheduledSlot
	opened    map[string]api.OpenedSchedule // by the name of the target
}

// recordSlot locates a record among the batches of an append request: which batch it is in, and its index in that
// batch.
type recordSlot struct{ batch, index int }

// append appends the records atomically, and returns the partition and offset of each.
func (x *session) append(appends []newAppend) ([]recordPosition, error) {
	e, err := x.prepareAppend(appends)
	if err != nil {
		return nil, err
	}
	if err := e.submit(&x.caller); err != nil {
		return nil, err
	}
	return e.recordPositions(), nil
}

// prepareAppend validates the appends and groups their records into one batch per partition. It does not append them
// yet.
func (x *session) prepareAppend(appends []newAppend) (*atomicAppend, error) {
	if err := x.checkWritable(); err != nil {
		return nil, err
	}
	if len(appends) > 0 {
		// A follower first catches up, so that it maps keys to partitions with the current partition counts.
		if err := x.caller.PrepareAppend(); err != nil {
			return nil, err
		}
	}
	e, err := x.groupByPartition(appends)
	dependsOnState := errors.Is(err, errcode.InvalidPartitions) || errors.Is(err, errcode.TopicForbidden) ||
		errors.Is(err, errcode.SubjectForbidden)
	if !dependsOnState || x.caller.CaughtUp() {
		return e, err
	}
	// This node may not have noticed yet that another leader has added the partition or the permission.
	if err := x.caller.AwaitCurrent(); err != nil {
		return nil, err
	}
	return x.groupByPartition(appends)
}

// groupByPartition groups the records of appends by partition, using this node's current topic metadata, which may be
// stale.
func (x *session) groupByPartition(appends []newAppend) (*atomicAppend, error) {
	e := &atomicAppend{codec: x.newCodec()}
	now := time.Now().UnixMilli()
	for i := range appends {
		if err := e.add(&x.caller, &appends[i], now); err != nil {
			return nil, err
		}
	}
	return e, nil
}

// recordPositions returns the topic, partition and offset of each record, in request order. The batches must have been
// appended.
func (e *atomicAppend) recordPositions() []recordPosition {
	positions := make([]recordPosition, len(e.slots))
	for i, p := range e.slots {
		b := &e.batches[p.batch]
		positions[i] = recordPosition{Topic: b.To.Topic(), Partition: b.To.Index(), Offset: b.First + uint64(p.index)}
	}
	for _, s := range e.scheduled {
		positions[s.slot].ID, positions[s.slot].AtMillis = s.id, s.atMillis
	}
	return positions
}

// check validates the fields of a, but not the individual records. It returns the requested partition, or
// [recordtext.NoPartition].
func (a *newAppend) check() (partition int, err error) {
	switch {
	case !topicName.MatchString(a.Topic):
		return 0, errors.New(`"topic" must be the name of a topic`)
	case len(a.Records) == 0:
		return 0, errors.New(`"records" must have an element`)
	case a.ExpectedOffset != nil && *a.ExpectedOffset < 0:
		return 0, errors.New(`"expected_offset" cannot be negative`)
	}
	return recordtext.Partition(a.Partition)
}

var topicName = regexp.MustCompile(`^[a-zA-Z0-9._-]{1,249}$`)

// add validates the records that a request appends to one topic, checks the write permission, and adds each record to
// the batch of its partition. now is the default timestamp, in Unix milliseconds.
func (e *atomicAppend) add(c *broker.Caller, a *newAppend, now int64) error {
	partition, err := a.check()
	if err != nil {
		return errcode.New(errcode.InvalidRequest, "append to %.250q: %w", a.Topic, err)
	}
	if err := c.CheckTopic(api.PermissionWrite, a.Topic); err != nil {
		return err
	}
	t, err := c.FindTopic(a.Topic)
	if err != nil {
		return err
	}
	if a.Schedule != nil {
		return e.addScheduled(c, a, partition, now)
	}
	if a.ExpectedOffset != nil {
		if partition, err = e.expectEndOffset(t, partition, uint64(*a.ExpectedOffset)); err != nil {
			return err
		}
	}
	records, err := e.decode(a, partition, now)
	if err != nil {
		return err
	}
	// A record goes to the partition that the append or the record names, or else to that of its key's hash. All
	// remaining records go to one random partition.
	keyless := rand.IntN(len(t.Partitions))
	holders, unsearched := e.findDeletedKeys(c, t, records)
	for _, r := range records {
		switch {
		case r.Partition != recordtext.NoPartition:
			noteHolder(holders, &r.Record, r.Partition)
		case r.Key != nil:
			r.Partition = partitioner.Of(r.Key, len(t.Partitions))
			if r.Value == nil {
				err = e.copyTombstone(t, &r, slices.Concat(holders[string(r.Key)], unsearched))
			}
		default:
			r.Partition = keyless
		}
		if err != nil {
			return err
		}
		at, err := e.batchFor(t, r.Partition)
		if err != nil {
			return err
		}
		e.slots = append(e.slots, recordSlot{at, len(e.records[at])})
		e.records[at] = append(e.records[at], r.Record)
	}
	return nil
}

// decode converts the records of a. partition is the one that a names for all of them, or [recordtext.NoPartition].
func (e *atomicAppend) decode(a *newAppend, partition int, now int64) ([]recordtext.Record, error) {
	defer e.codec.endSlice()
	encoding := recordtext.Encoding{Encode: e.codec.encode}
	records := make([]recordtext.Record, len(a.Records))
	for i := range a.Records {
		r, err := (*recordtext.Object)(&a.Records[i]).Record(now, &encoding)
		switch {
		case err != nil:
			return nil, errcode.New(recordErrorKind(err), "record %d for %s: %w", i+1, a.Topic, err)
		case r.Partition == recordtext.NoPartition:
			r.Partition = partition
		case partition != recordtext.NoPartition && r.Partition != partition:
			return nil, errcode.New(errcode.Contradiction,
				"record %d for %s names partition %d, but its append is for partition %d", i+1, a.Topic,
				r.Partition, partition)
		}
		records[i] = r
	}
	return records, nil
}

// expectEndOffset implements "expected_offset": the append succeeds only if the partition's end offset equals
// expectedEnd. It returns the partition's index, which the client may omit if the topic has only one partition.
func (e *atomicAppend) expectEndOffset(t broker.Topic, partition int, expectedEnd uint64) (int, error) {
	if partition == recordtext.NoPartition && len(t.Partitions) > 1 {
		return 0, errcode.New(errcode.InvalidPartitions, `"expected_offset" needs "partition", because %s has %s`,
			t.Name, units.Count(len(t.Partitions), "partition"))
	}
	if partition == recordtext.NoPartition {
		partition = 0
	}
	at, err := e.batchFor(t, partition)
	if err != nil {
		return 0, err
	}
	if len(e.records[at]) > 0 {
		return 0, errcode.New(errcode.InvalidPartitions,
			`only the first append to partition %d of %s can have "expected_offset"`, partition, t.Name)
	}
	e.batches[at].Conditional, e.batches[at].EndOffset = true, expectedEnd
	return partition, nil
}

// batchFor returns the index in e.batches of the partition's batch, adding an empty batch if there is none.
func (e *atomicAppend) batchFor(t broker.Topic, partition int) (int, error) {
	if partition >= len(t.Partitions) {
		return 0, errcode.New(errcode.InvalidPartitions, "partition %d: %s has only the partitions 0 to %d",
			partition, t.Name, len(t.Partitions)-1)
	}
	number := t.Partitions[partition] // unique across all topics
	if at := slices.Index(e.partitionNumbers, number); at >= 0 {
		return at, nil
	}
	if len(e.batches) == wire.MaxAppendBatches {
		return 0, errcode.New(errcode.TooLarge, "a request can append to at most %d partitions", wire.MaxAppendBatches)
	}
	e.partitionNumbers = append(e.partitionNumbers, number)
	e.batches = append(e.batches, broker.Batch{To: t.Partition(partition)})
	e.records = append(e.records, nil)
	return len(e.batches) - 1, nil
}

// submit appends the batches to the log and waits for the acknowledgement. On success, the field First of each batch
// holds its base offset.
func (e *atomicAppend) submit(c *broker.Caller) (err error) {
	if err := e.encode(); err != nil {
		return err
	}
	if err = c.AppendAndWait(e.batches); errors.Is(err, errcode.NotAtEnd) {
		return e.unexpectedEnds()
	}
	return err
}

// encode encodes each partition's records as a Kafka record batch.
func (e *atomicAppend) encode() error {
	const defaultTimestamp = 0 // so that a client's timestamp of 0 is kept
	total := 0
	for i, records := range e.records {
		size := batch.Size(records, defaultTimestamp)
		total += size
		if total > wire.MaxBatchBody {
			return errcode.New(errcode.TooLarge, "the records of a request can have at most %d bytes in the log",
				wire.MaxBatchBody)
		}
		b := &e.batches[i]
		b.Body = batch.Append(make([]byte, 0, size), records, defaultTimestamp)
		b.Checksum = batch.Checksum(b.Body)
	}
	return nil
}

// unexpectedEnds builds the error for an append whose expected_offset did not match. It lists the expected and actual
// end offset of each partition that had a condition.
func (e *atomicAppend) unexpectedEnds() error {
	var ends []partitionEnd
	detail := "a partition did not end at the expected offset"
	for i := range e.batches {
		b := &e.batches[i]
		if !b.Conditional {
			continue
		}
		ends = append(ends, partitionEnd{b.To.Topic(), b.To.Index(), b.EndOffset, b.End})
		if b.End != b.EndOffset {
			detail = fmt.Sprintf("partition %d of %s ends at offset %d, not at %d", b.To.Index(), b.To.Topic(), b.End,
				b.EndOffset)
		}
	}
	return &endsError{errcode.New(errcode.NotAtEnd, "%s; nothing was appended", detail), ends}
}
