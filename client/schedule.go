package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/batch"
)

// ScheduledRecord is a record that the cluster appends to a topic at a later time.
type ScheduledRecord struct {
	// Record has the key, the value and the headers. The key chooses the partition, and the timestamp will be the time
	// of the append.
	Record
	// ID names the record until it is appended, and has up to 255 bytes. A record replaces the pending one with the same
	// id. The default is a random id.
	ID string
	// At is when the record is due, which may be in the past. If At is zero, the record is due after Delay, by the
	// cluster's clock.
	At    time.Time
	Delay time.Duration
}

// Schedule stores records, all or none, which the cluster then appends to the topic when they are due. It returns their
// ids. The first call creates the topic's schedule topic if there is none: see [api.OpenSchedule].
//
// Errors are as for [Partition.Append]. With [ErrMaybeApplied], Schedule returns the ids too. A retry with the same ids
// creates no duplicates, unless the records have been appended to the topic in the meantime.
func (t *Topic) Schedule(ctx context.Context, records ...ScheduledRecord) (ids []string, err error) {
	to, encoded, ids, err := t.prepareSchedule(ctx, records)
	if err != nil {
		return nil, newOpError(errorContext{op: OpAppend}, t.client.LeaderAddress(), ErrNotApplied, cause(err))
	}
	_, err = to.AppendBatch(ctx, encoded)
	if errors.Is(err, ErrUnknownTopic) {
		t.schedule.Store(nil) // the next call creates the schedule topic again
	}
	if errors.Is(err, ErrNotApplied) {
		return nil, err
	}
	return ids, err
}

// prepareSchedule returns the partition of the schedule topic, the batch for it, and the ids of the records.
func (t *Topic) prepareSchedule(
	ctx context.Context, records []ScheduledRecord,
) (to *Partition, encoded Batch, ids []string, err error) {
	needsClock := false
	for i, r := range records {
		if r.Delay < 0 || r.Delay != 0 && !r.At.IsZero() {
			return nil, encoded, nil, fmt.Errorf("record %d: Delay %s: must not be negative, or be combined with At", i+1, r.Delay)
		}
		needsClock = needsClock || r.At.IsZero()
	}
	var opened api.OpenedSchedule
	if to = t.schedule.Load(); to == nil || needsClock {
		if opened, err = Call(ctx, t.client, api.OpenSchedule, api.ScheduleName{Topic: t.name}); err != nil {
			return nil, encoded, nil, err
		}
	}
	if to == nil {
		schedule, err := t.client.Topic(ctx, opened.Name)
		if err != nil {
			return nil, encoded, nil, err
		}
		to = schedule.Partitions()[0]
		t.schedule.Store(to)
	}
	stored := make([]Record, len(records))
	for i, r := range records {
		if r.At.IsZero() {
			r.At = time.UnixMilli(opened.NowMillis).Add(r.Delay)
		}
		s, err := scheduled.New(r.Record, r.ID, r.At)
		if err != nil {
			return nil, encoded, nil, fmt.Errorf("record %d: %w", i+1, err)
		}
		stored[i] = s.Encode()
		ids = append(ids, string(s.ID))
	}
	encoded, err = EncodeBatch(stored, batch.CodecNone)
	return to, encoded, ids, err
}

// Scheduled returns the topic's pending records, earliest first. An error ends the sequence. It has [ErrUnknownTopic] if
// nothing was ever scheduled for the topic.
func (t *Topic) Scheduled(ctx context.Context) iter.Seq2[api.ScheduledRecord, error] {
	return func(yield func(api.ScheduledRecord, error) bool) {
		query := api.ScheduledQuery{ScheduleName: api.ScheduleName{Topic: t.name}, Limit: api.MaxScheduled}
		for {
			page, err := Call(ctx, t.client, api.ListScheduled, query)
			if err != nil {
				yield(api.ScheduledRecord{}, err)
				return
			}
			for _, r := range page.Records {
				if !yield(r, nil) {
					return
				}
			}
			if page.Next == "" {
				return
			}
			query.After = page.Next
		}
	}
}

// CancelScheduled cancels up to [api.MaxScheduled] pending records, and reports which of the ids were not pending. [Call]
// documents the errors.
func (t *Topic) CancelScheduled(ctx context.Context, ids ...string) (api.Cancelled, error) {
	return Call(ctx, t.client, api.CancelScheduled, api.ScheduledIDs{ScheduleName: api.ScheduleName{Topic: t.name}, IDs: ids})
}
