package web

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// scheduledMemory is the approximate memory, in bytes, for the id and the headers that scheduling adds to a record.
const scheduledMemory = 512

// newSchedule says when the records of an append are due.
type newSchedule struct {
	_ struct{} `nullable:"true"` // for the OpenAPI document

	At    *instant `json:"at,omitempty" doc:"A time with a zone, such as 2030-01-05T10:00:00Z, or milliseconds since 1970. A past time is due at once."`
	Delay *string  `json:"delay,omitempty" nullable:"true" doc:"Instead of at: a duration such as 10m, which counts from the cluster's time."`
	ID    *string  `json:"id,omitempty" nullable:"true" doc:"The id of the append's only record, with 1 to 255 bytes. It replaces a pending record with this id. By default, each record gets a random id."`
}

// instant is the text of a time, which JSON has as a string or as a number.
type instant string

// Schema implements huma.SchemaProvider.
func (instant) Schema(huma.Registry) *huma.Schema {
	return &huma.Schema{AnyOf: []*huma.Schema{{Type: huma.TypeString}, {Type: huma.TypeInteger}, {Type: "null"}}}
}

// UnmarshalJSON implements json.Unmarshaler. It leaves the validation to [newSchedule.due].
func (t *instant) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		return json.Unmarshal(text, (*string)(t))
	}
	*t = instant(text)
	return nil
}

// due validates the schedule of an append, and returns either its time or its delay.
func (s *newSchedule) due(a *newAppend) (at time.Time, delay time.Duration, err error) {
	switch {
	case (s.At == nil) == (s.Delay == nil):
		err = errors.New(`needs either "at" or "delay"`)
	case a.ExpectedOffset != nil:
		err = errors.New(`cannot be combined with "expected_offset"`)
	case strings.HasSuffix(a.Topic, api.ScheduleSuffix):
		err = errors.New("the topic must be the target, and not its schedule topic")
	case s.ID != nil && len(a.Records) > 1:
		err = errors.New(`"id" names one record: omit it, or send an append for each record to /v1/append`)
	case s.ID != nil && scheduled.CheckID([]byte(*s.ID)) != nil:
		err = fmt.Errorf(`"id" must have 1 to %d bytes`, scheduled.MaxID)
	case s.At != nil:
		if at, err = scheduled.ParseTime(string(*s.At), nil); err != nil {
			err = fmt.Errorf("at %.50q: %w", *s.At, err)
		}
	default:
		if delay, err = units.ParseDuration(*s.Delay); err != nil {
			err = fmt.Errorf("delay %.50q: %w", *s.Delay, err)
		}
	}
	return at, delay, err
}

// scheduledSlot has what the response says about a scheduled record.
type scheduledSlot struct {
	slot     int // the index in [atomicAppend.slots]
	id       string
	atMillis int64
}

// addScheduled adds the records of an append with a schedule to the batch of the schedule topic. now is their timestamp
// there.
func (e *atomicAppend) addScheduled(c *broker.Caller, a *newAppend, partition int, now int64) error {
	refused := func(err error) error {
		return errcode.New(errcode.Contradiction, `"schedule" for %s: %w`, a.Topic, err)
	}
	at, delay, err := a.Schedule.due(a)
	if err != nil {
		return refused(err)
	}
	if err := c.Meter.Take(len(a.Records) * scheduledMemory); err != nil {
		return err
	}
	records, err := e.decode(a, partition, now)
	if err != nil {
		return err
	}
	to, clusterTime, err := e.openSchedule(c, a.Topic)
	if err != nil {
		return err
	}
	if at.IsZero() {
		at = clusterTime.Add(delay)
	}
	id := ""
	if a.Schedule.ID != nil {
		id = *a.Schedule.ID
	}
	for _, r := range records {
		pending, err := scheduled.New(r.Record, id, at)
		if err != nil {
			return refused(err)
		}
		if r.Partition != recordtext.NoPartition {
			pending.Partition = int32(r.Partition)
		}
		stored := pending.Encode()
		stored.Timestamp = now
		e.scheduled = append(e.scheduled, scheduledSlot{len(e.slots), string(pending.ID), pending.At})
		e.slots = append(e.slots, recordSlot{to, len(e.records[to])})
		e.records[to] = append(e.records[to], stored)
	}
	return nil
}

// openSchedule returns the index in e.batches of the batch for a target's schedule topic, and the cluster's time. It asks
// the leader only once for each target of a request.
func (e *atomicAppend) openSchedule(c *broker.Caller, target string) (at int, now time.Time, err error) {
	opened, found := e.opened[target]
	if !found {
		if opened, err = broker.Call(c, api.OpenSchedule, api.ScheduleName{Topic: target}); err != nil {
			return 0, now, err
		}
		if e.opened == nil {
			e.opened = map[string]api.OpenedSchedule{}
		}
		e.opened[target] = opened
	}
	t, err := c.FindTopic(opened.Name)
	if err != nil {
		return 0, now, err
	}
	at, err = e.batchFor(t, 0)
	return at, time.UnixMilli(opened.NowMillis), err
}
