package coordinator

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// deadLetterInterval is how often the leader looks for dead letters to write.
	deadLetterInterval = 100 * time.Millisecond
	// deadLetterRetry is the time until the next attempt for a group whose dead letters could not be written.
	deadLetterRetry = 2 * time.Second
	// deadLetterTime limits the time spent building the dead letters for one log entry. Each dead letter may need
	// another batch to be read and decompressed.
	deadLetterTime = time.Second
	// deadLetterHeader is the key prefix of the headers that Kafka adds to a dead letter.
	deadLetterHeader = reservedHeader + "errors."
	// reservedHeader is the key prefix of the headers that are never copied from a record to its dead letter.
	reservedHeader = "__dlq."
)

// prepareDeadLetters builds the dead letters that the acknowledgements in r will cause, and stores them in r so that
// both are appended together. Dead letters that fail or exceed bytesLeft are left to a background goroutine.
func (c *Coordinator) prepareDeadLetters(r *share.AckRequest, bytesLeft int) {
	fails := func(a share.Ack) bool { return a.Outcome == share.Release || a.Outcome == share.Reject }
	if !slices.ContainsFunc(r.Acks, func(a share.Acks) bool { return slices.ContainsFunc(a.List, fails) }) {
		return
	}
	expected := peek(c, func(m *txn.Machine, _ time.Time) []share.DeadLetter { return m.Shares.PredictDeadLetters(r) })
	if len(expected) > 0 {
		r.DeadLetters, _ = c.composeDeadLetters(r.Group, expected, bytesLeft) // writeDeadLetters reports the error
	}
}

// deliverable filters out, in place, the dead letters that are out of date because the group's dead-letter topic was
// changed or deleted after they were built.
func (c *Coordinator) deliverable(m *txn.Machine, group string, all []share.DeadLetters) []share.DeadLetters {
	return slices.DeleteFunc(all, func(l share.DeadLetters) bool {
		name := m.Shares.Settings(group).DeadLetters.Topic
		// A nil batch means that the group had no dead-letter topic. That is out of date if it has one now.
		if l.Batch == nil {
			return name != ""
		}
		t, _ := c.node.Catalog().Lookup(name)
		return !slices.Contains(t.Partitions, l.Batch.Partition)
	})
}

// deadLetterFailure is the last failed attempt to write a share group's dead letters.
type deadLetterFailure struct {
	err     error
	kind    errcode.Kind
	retryAt time.Time
}

// writeDeadLetters runs until the server stops, and writes the dead letters that were not written together with an
// acknowledgement, for example after a lock timeout. It logs a group's failure only when the error code changes.
func (c *Coordinator) writeDeadLetters() {
	failures := map[string]deadLetterFailure{}
	for c.scheduler.Sleep(c.limits.Stopping, deadLetterInterval) == nil {
		waiting := c.UnwrittenDeadLetters()
		maps.DeleteFunc(failures, func(group string, _ deadLetterFailure) bool { return waiting[group] == 0 })
		for _, group := range slices.Sorted(maps.Keys(waiting)) {
			last, failed := failures[group]
			if c.now().Before(last.retryAt) || c.limits.Stopping.Err() != nil {
				continue
			}
			err := c.flushDeadLetters(group, failed)
			if err == nil {
				delete(failures, group)
				continue
			}
			kind := errcode.Of(err).Kind
			if kind != last.kind {
				c.logger.Warn("cannot write dead letters; their records stay pending",
					"group", group, "records", waiting[group], "err", err)
			}
			failures[group] = deadLetterFailure{err, kind, c.now().Add(deadLetterRetry)}
		}
		c.deadLetterFailures.Store(new(maps.Clone(failures)))
	}
}

// UnwrittenDeadLetters returns, by share group, the number of failed records whose dead letters are not written yet.
// Groups without any are omitted. It checks no permissions.
func (c *Coordinator) UnwrittenDeadLetters() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int {
		return m.Shares.UnwrittenDeadLetters(c.deleted)
	})
}

// flushDeadLetters appends as many of a group's unwritten dead letters as fit into one log entry. It skips those that
// fail, and returns the first error. A retry starts at a random dead letter, because otherwise the same failing ones
// could use up deadLetterTime on every attempt.
func (c *Coordinator) flushDeadLetters(group string, retry bool) error {
	dead := peek(c, func(m *txn.Machine, _ time.Time) []share.DeadLetter { return m.Shares.DeadLetters(group) })
	dead = slices.DeleteFunc(dead, func(l share.DeadLetter) bool { return c.deleted(l.Partition) })
	if retry && len(dead) > 0 {
		first := c.scheduler.IntN(len(dead))
		dead = slices.Concat(dead[first:], dead[:first])
	}
	deadLetters, refused := c.composeDeadLetters(group, dead, share.MaxBatchBytes)
	if len(deadLetters) == 0 {
		return refused
	}
	allowDeletions := c.broker.BlockTopicDeletions()
	defer allowDeletions()
	err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, _ time.Time) (statelog.Change, error) {
		return m.Shares.WriteDeadLetters(group, c.deliverable(m, group, deadLetters)), nil
	})
	return cmp.Or(err, refused)
}

// composeDeadLetters builds batches of dead letters for up to share.MaxQueues failed records, with a total size of at
// most bytesLeft. It skips dead letters that cannot be written, so it can return both batches and the first error.
func (c *Coordinator) composeDeadLetters(
	group string, dead []share.DeadLetter, bytesLeft int,
) (all []share.DeadLetters, refused error) {
	settings, err := tryPeek(c, func(m *txn.Machine, _ time.Time) share.DeadLetterSettings {
		return m.Shares.Settings(group).DeadLetters
	})
	if err != nil {
		return nil, err
	}
	if settings.Topic == "" {
		// The group no longer has a dead-letter topic. A result without a batch makes it drop the records.
		return []share.DeadLetters{{Of: dead[:min(len(dead), share.MaxQueues)]}}, nil
	}
	// Use the permissions of the user who configured the dead-letter topic.
	writer := c.broker.OnBehalfOf(settings.User)
	defer writer.Meter.Close()
	defer writer.ReleaseStorage()
	builder := deadLetterBuilder{
		writer:        &writer,
		group:         group,
		copyOriginals: settings.Copy,
		originals:     recordFinder{caller: &writer},
		bytesLeft:     bytesLeft,
		drafts:        map[uint32]*deadLetterBatch{},
	}
	builder.topic, refused = writer.Topic(settings.Topic)
	refused = cmp.Or(writer.CheckTopic(api.PermissionWrite, settings.Topic), refused, c.node.RefusalOfRecords())
	if refused != nil {
		return nil, fmt.Errorf("write to %s: %w", settings.Topic, refused)
	}
	builder.now = c.now()
	for _, l := range dead {
		refused = cmp.Or(refused, builder.add(l))
		if builder.full || builder.count == share.MaxQueues || c.now().Sub(builder.now) > deadLetterTime {
			break
		}
	}
	all, err = builder.finish()
	return all, cmp.Or(refused, err)
}

// finish returns the batches of dead letters that were built, ready to be appended. It omits those that the dead-letter
// topic would refuse or that exceed the writer's byte rate, and also returns the first such error.
func (o *deadLetterBuilder) finish() (all []share.DeadLetters, refused error) {
	for _, number := range slices.Sorted(maps.Keys(o.drafts)) {
		d := o.drafts[number]
		b := broker.Batch{To: broker.Numbered(number), Body: d.batch.Body()}
		b.Checksum = batch.Checksum(b.Body)
		err := o.writer.CheckBatch(&b)
		if err == nil {
			err = o.writer.Rates().ChargeAppend(len(b.Body))
		}
		if err != nil {
			refused = cmp.Or(refused, err)
			continue
		}
		all = append(all, share.DeadLetters{
			Of:    d.of,
			Batch: &statelog.Batch{Partition: number, Body: b.Body, Checksum: b.Checksum},
		})
	}
	return all, refused
}

// deadLetterBuilder builds the dead letters of a share group, in one batch for each partition of the dead-letter topic.
type deadLetterBuilder struct {
	writer        *broker.Caller // the user whose permissions apply
	group         string
	topic         broker.Topic // the dead-letter topic
	copyOriginals bool         // whether to copy the key, value and headers of the original records
	originals     recordFinder
	now           time.Time // the timestamp of the dead letters

	drafts    map[uint32]*deadLetterBatch // by partition number
	count     int                         // dead letters in all drafts
	bytesLeft int
	full      bool // a dead letter did not fit, and must wait for the next log entry
}

// deadLetterBatch is a batch under construction for one partition of a dead-letter topic.
type deadLetterBatch struct {
	of    []share.DeadLetter // the failed records that the batch reports
	batch batch.Builder
}

// add builds the dead letter for a failed record. The dead letter goes to the partition with the same index as the
// record's, modulo the partition count of the dead-letter topic.
func (o *deadLetterBuilder) add(l share.DeadLetter) error {
	source := broker.Numbered(l.Partition)
	if _, err := o.writer.Resolve(api.PermissionRead, &source); err != nil {
		return fmt.Errorf("read the dead record: %w", err)
	}
	topic, index, _ := o.writer.PartitionName(l.Partition)
	if topic == o.topic.Name {
		return errcode.New(errcode.InvalidSetting,
			"the record is from %s itself, so the group would get its dead letter: name another topic", topic)
	}
	var deadLetter batch.Record
	var err error
	if o.copyOriginals {
		deadLetter, err = o.originals.find(l.Partition, l.Offset)
	}
	if err == nil {
		// Clear the original's timestamp, so that the dead letter gets the current time, and replace any __dlq.*
		// headers.
		deadLetter.Timestamp = 0
		deadLetter.Headers = slices.DeleteFunc(slices.Clone(deadLetter.Headers), isReserved)
		headers := o.headers(l, topic, index)
		deadLetter.Headers = append(deadLetter.Headers, headers...)
		target := int(index) % len(o.topic.Partitions)
		err = o.write(l, target, deadLetter)
		if errors.Is(err, errcode.TooLarge) { // the headers still lead to the original
			err = o.write(l, target, batch.Record{Headers: headers})
			if errors.Is(err, errcode.NoKey) { // the topic is compacted
				err = o.write(l, target, batch.Record{Key: deadLetter.Key, Headers: headers})
			}
		}
	}
	if err != nil {
		return fmt.Errorf("offset %d in partition %d of %s: %w", l.Offset, index, topic, err)
	}
	return nil
}

// isReserved reports whether a header's key begins with "__dlq.", so that it could be mistaken for a header that the
// server adds to dead letters. The comparison ignores case, as some consumers do. The time of a scheduled record, which an
// imported one can have, is reserved too, because the dead-letter topic would refuse it.
func isReserved(h batch.RecordHeader) bool {
	n := len(reservedHeader)
	return len(h.Key) >= n && bytes.EqualFold(h.Key[:n], []byte(reservedHeader)) ||
		bytes.EqualFold(h.Key, []byte(scheduled.AtHeader))
}

// headers returns Kafka's __dlq.errors.* headers, which say where a failed record came from and why it failed.
func (o *deadLetterBuilder) headers(l share.DeadLetter, topic string, index int32) (headers []batch.RecordHeader) {
	message := "Offset delivery count exceeded the threshold."
	if l.Rejected {
		message = "Offset rejected by client."
	}
	for _, h := range [][2]string{
		{"topic", topic},
		{"partition", strconv.Itoa(int(index))},
		{"offset", strconv.FormatUint(l.Offset, 10)},
		{"group", o.group},
		{"delivery.count", strconv.Itoa(l.Deliveries)},
		{"message", message},
	} {
		headers = append(headers, batch.RecordHeader{Key: []byte(deadLetterHeader + h[0]), Value: []byte(h[1])})
	}
	return headers
}

// write adds a dead letter to the batch for the partition with the given index. If it does not fit, write sets o.full
// instead.
func (o *deadLetterBuilder) write(l share.DeadLetter, index int, deadLetter batch.Record) error {
	maxBody, err := o.writer.CheckRecord(o.topic.Partition(index), &deadLetter)
	if err != nil {
		return err
	}
	records := []batch.Record{deadLetter}
	number := o.topic.Partitions[index]
	size := batch.Size(records, 0)
	if size > share.MaxBatchBytes || len(deadLetter.Headers) > batch.MaxHeaders {
		return errcode.New(errcode.TooLarge, "a dead letter can have %d bytes and %d headers",
			share.MaxBatchBytes, batch.MaxHeaders)
	}
	d := cmp.Or(o.drafts[number], &deadLetterBatch{batch: batch.NewBuilder(nil)})
	exceedsTopicLimit := d.batch.Count() > 0 && d.batch.Size()+size > maxBody
	o.full = size > o.bytesLeft || exceedsTopicLimit
	if o.full {
		return nil
	}
	d.batch.Add(records, o.now.UnixMilli())
	d.of = append(d.of, l)
	o.drafts[number] = d
	o.count++
	o.bytesLeft -= size
	return nil
}

// recordFinder reads single records by offset. It caches the last batch, so ascending lookups read each batch once.
type recordFinder struct {
	caller *broker.Caller

	// The last batch. The finder needs no new read for the offsets in [from, end).
	partition uint32
	from, end uint64
	records   batch.Reader
	record    batch.Record // the next one in the batch, if hasRecord is set
	hasRecord bool
}

// find returns the record at an offset, or the zero record if it was removed. It is valid until the next call.
func (f *recordFinder) find(number uint32, offset uint64) (_ batch.Record, err error) {
	cached := number == f.partition && f.from <= offset && offset < f.end
	if !cached {
		err = f.open(number, offset)
	}
	for err == nil && f.hasRecord && f.record.Offset < offset {
		f.hasRecord, err = f.records.Next(&f.record)
	}
	f.from = offset // the cached batch can only be read forwards
	if err != nil {
		f.end = 0 // empty the cache
		return batch.Record{}, err
	}
	if !f.hasRecord || f.record.Offset != offset {
		return batch.Record{}, nil
	}
	return f.record, nil
}

// open caches a copy of the batch that contains offset, and reads its first record.
func (f *recordFinder) open(number uint32, offset uint64) (err error) {
	// Release the memory of the previous batch.
	f.caller.Meter.FreeRequest()
	*f = recordFinder{caller: f.caller, partition: number}
	var b batch.Framed
	span := broker.Span{Partition: broker.Numbered(number), From: offset, End: offset + 1}
	_, err = f.caller.Batches(span, func(batches []batch.Framed) {
		if len(batches) > 0 {
			b = batch.Framed{Offset: batches[0].Offset, Body: slices.Clone(batches[0].Body)}
		}
	})
	if err != nil || b.Body == nil {
		return err
	}
	if err := f.caller.Meter.Take(len(b.Body)); err != nil {
		return err
	}
	if f.records, err = f.caller.OpenBatch(&b); err != nil {
		return err
	}
	f.end = partition.OffsetAfter(&b)
	f.hasRecord, err = f.records.Next(&f.record)
	return err
}
