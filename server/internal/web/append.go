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
	newRecord recordtext.Object

	newRecords struct {
		Records []newRecord `json:"records" minItems:"1" nullable:"false"`
	}

	newAppends struct {
		Appends []newAppend `json:"appends" minItems:"1" nullable:"false"`
	}

	newAppend struct {
		Topic          string              `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -"`
		Partition      *recordtext.Integer `json:"partition,omitempty" nullable:"true" minimum:"0" maximum:"65535" doc:"Of all records. By default, each record has its own."`
		ExpectedOffset *recordtext.Integer `json:"expected_offset,omitempty" nullable:"true" minimum:"0" doc:"The partition must end here. If the topic has several, partition is required."`
		Records        []newRecord         `json:"records" minItems:"1" nullable:"false"`
	}

	appended struct {
		Offsets []recordPosition `json:"offsets" doc:"For each record, in the order of the request."`
	}

	recordPosition struct {
		Topic     string `json:"topic,omitempty" doc:"Only from /v1/append."`
		Partition int32  `json:"partition"`
		Offset    uint64 `json:"offset"`
	}
)

// TopicPath is the parameter of the paths of one topic. It is exported for huma.
type TopicPath struct {
	Topic string `path:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"default"`
}

// addAppends adds the operations that append. They decode their bodies themselves, because huma would do that twice.
func addAppends(routes huma.API) {
	describeBody[newRecords](routes, handle(routes, "POST /v1/topics/{topic}/records", "appendRecords", "Append records to a topic, all or none", appendRecords))
	describeBody[newAppends](routes, handle(routes, "POST /v1/append", "append", "Append to several topics, all or none, if partitions end where expected", appendAll))
}

func describeBody[T any](routes huma.API, op *huma.Operation) {
	op.RequestBody = &huma.RequestBody{Required: true, Content: map[string]*huma.MediaType{jsonType: {Schema: schemaOf[T](routes.OpenAPI())}}}
}

func appendRecords(x *session, in *TopicPath) (appended, error) {
	var body newRecords
	if err := recordtext.Decode(x.body, &body); err != nil {
		return appended{}, errcode.New(errcode.InvalidRequest, `body: %w; send {"records":[{"value":"..."}]}, or use /v1/append for conditions`, err)
	}
	offsets, err := x.append([]newAppend{{Topic: in.Topic, Records: body.Records}})
	for i := range offsets {
		offsets[i].Topic = ""
	}
	return appended{offsets}, err
}

func appendAll(x *session, _ *struct{}) (appended, error) {
	var body newAppends
	if err := recordtext.Decode(x.body, &body); err != nil {
		return appended{}, errcode.New(errcode.InvalidRequest, `body: %w; send {"appends":[{"topic":"...","records":[{"value":"..."}]}]}`, err)
	}
	if len(body.Appends) == 0 {
		return appended{}, errcode.New(errcode.InvalidRequest, `body: "appends" must have an element`)
	}
	offsets, err := x.append(body.Appends)
	return appended{offsets}, err
}

// entry collects the records of a request, in one batch for each partition.
type entry struct {
	batches []broker.Batch
	records [][]batch.Record // of each batch
	numbers []uint32         // of the partition of each batch
	places  []slot           // for each record
}

// slot is the place of a record in an [entry].
type slot struct{ batch, index int }

// append appends all records or none, and returns their places.
func (x *session) append(appends []newAppend) ([]recordPosition, error) {
	e, err := x.newEntry(appends)
	if err != nil {
		return nil, err
	}
	if err := e.submit(&x.caller); err != nil {
		return nil, err
	}
	return e.recordPositions(), nil
}

// newEntry checks appends, and chooses the partitions of their records.
func (x *session) newEntry(appends []newAppend) (*entry, error) {
	if err := x.checkWritable(); err != nil {
		return nil, err
	}
	if len(appends) > 0 {
		if err := x.caller.PrepareAppend(); err != nil {
			return nil, err
		}
	}
	e, err := x.collect(appends)
	dependsOnState := errors.Is(err, errcode.InvalidPartitions) || errors.Is(err, errcode.TopicForbidden)
	if !dependsOnState || x.caller.CaughtUp() {
		return e, err
	}
	// This node may not have noticed yet that another leader has added the partition or the permission.
	if err := x.caller.AwaitCurrent(); err != nil {
		return nil, err
	}
	return x.collect(appends)
}

// collect builds the entry for appends from this node's present topics.
func (x *session) collect(appends []newAppend) (*entry, error) {
	e, now := new(entry), time.Now().UnixMilli()
	for i := range appends {
		if err := e.add(&x.caller, &appends[i], now); err != nil {
			return nil, err
		}
	}
	return e, nil
}

// recordPositions returns the places of the records, once the batches have their offsets.
func (e *entry) recordPositions() []recordPosition {
	places := make([]recordPosition, len(e.places))
	for i, p := range e.places {
		b := &e.batches[p.batch]
		places[i] = recordPosition{b.To.Topic(), b.To.Index(), b.First + uint64(p.index)}
	}
	return places
}

// check checks the members of an append except for its records, and returns its partition or [recordtext.NoPartition].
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

// add adds the records and the condition of an append.
func (e *entry) add(c *broker.Caller, a *newAppend, now int64) error {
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
	if a.ExpectedOffset != nil {
		if partition, err = e.expect(t, partition, uint64(*a.ExpectedOffset)); err != nil {
			return err
		}
	}
	keyless := rand.IntN(len(t.Partitions))
	for i := range a.Records {
		r, err := (*recordtext.Object)(&a.Records[i]).Record(now)
		switch {
		case err != nil:
			return errcode.New(errcode.InvalidRequest, "record %d for %s: %w", i+1, a.Topic, err)
		case partition != recordtext.NoPartition:
			if r.Partition != recordtext.NoPartition && r.Partition != partition {
				return errcode.New(errcode.Contradiction, "record %d for %s names partition %d, but its append is for partition %d", i+1, a.Topic, r.Partition, partition)
			}
			r.Partition = partition
		case r.Partition != recordtext.NoPartition:
		case r.Key != nil:
			r.Partition = partitioner.Of(r.Key, len(t.Partitions))
		default:
			r.Partition = keyless
		}
		at, err := e.batchFor(t, r.Partition)
		if err != nil {
			return err
		}
		e.places = append(e.places, slot{at, len(e.records[at])})
		e.records[at] = append(e.records[at], r.Record)
	}
	return nil
}

// expect adds the condition that a partition ends at an offset. It returns the partition, which a topic with only one need not name.
func (e *entry) expect(t broker.Topic, partition int, end uint64) (int, error) {
	if partition == recordtext.NoPartition && len(t.Partitions) > 1 {
		return 0, errcode.New(errcode.InvalidPartitions, `"expected_offset" needs "partition", because %s has %s`, t.Name, units.Count(len(t.Partitions), "partition"))
	}
	partition = max(partition, 0)
	at, err := e.batchFor(t, partition)
	if err != nil {
		return 0, err
	}
	if len(e.records[at]) > 0 {
		return 0, errcode.New(errcode.InvalidPartitions, `only the first append to partition %d of %s can have "expected_offset"`, partition, t.Name)
	}
	e.batches[at].Conditional, e.batches[at].EndOffset = true, end
	return partition, nil
}

// batchFor returns the position of a partition's batch, and adds one if necessary.
func (e *entry) batchFor(t broker.Topic, partition int) (int, error) {
	if partition >= len(t.Partitions) {
		return 0, errcode.New(errcode.InvalidPartitions, "partition %d: %s has only the partitions 0 to %d", partition, t.Name, len(t.Partitions)-1)
	}
	if at := slices.Index(e.numbers, t.Partitions[partition]); at >= 0 {
		return at, nil
	}
	if len(e.batches) == wire.MaxAppendBatches {
		return 0, errcode.New(errcode.TooLarge, "a request can append to at most %d partitions", wire.MaxAppendBatches)
	}
	e.numbers = append(e.numbers, t.Partitions[partition])
	e.batches, e.records = append(e.batches, broker.Batch{To: t.Partition(partition)}), append(e.records, nil)
	return len(e.batches) - 1, nil
}

// submit appends the entry, and sets First in its batches.
func (e *entry) submit(c *broker.Caller) (err error) {
	if err := e.encode(); err != nil {
		return err
	}
	if err = c.AppendAndWait(e.batches); errors.Is(err, errcode.NotAtEnd) {
		return e.unexpectedEnds()
	}
	return err
}

// encode fills in the bodies of the batches. It passes 0 as the current time, so that a timestamp of 0 stays 0.
func (e *entry) encode() error {
	total := 0
	for i, records := range e.records {
		size := batch.Size(records, 0)
		total += size
		if total > wire.MaxBatchBody {
			return errcode.New(errcode.TooLarge, "the records of a request can have at most %d bytes in the log", wire.MaxBatchBody)
		}
		b := &e.batches[i]
		b.Body = batch.Append(make([]byte, 0, size), records, 0)
		b.Checksum = batch.Checksum(b.Body)
	}
	return nil
}

// unexpectedEnds returns the error after a condition has failed.
func (e *entry) unexpectedEnds() error {
	var ends []partitionEnd
	detail := "a partition had another end"
	for i := range e.batches {
		b := &e.batches[i]
		if !b.Conditional {
			continue
		}
		ends = append(ends, partitionEnd{b.To.Topic(), b.To.Index(), b.EndOffset, b.End})
		if b.End != b.EndOffset {
			detail = fmt.Sprintf("partition %d of %s ends at offset %d, not at %d", b.To.Index(), b.To.Topic(), b.End, b.EndOffset)
		}
	}
	return &endsError{errcode.New(errcode.NotAtEnd, "%s; nothing was appended", detail), ends}
}
