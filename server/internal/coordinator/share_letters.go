package coordinator

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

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
	// deadLetterInterval is the time between two searches for dead offsets, and deadLetterRetry that between two attempts for a group that has failed.
	deadLetterInterval, deadLetterRetry = 100 * time.Millisecond, 2 * time.Second
	// deadLetterTime is how long the letters for one entry may take. Each may need another batch to be read and decompressed.
	deadLetterTime = time.Second
	// deadLetterHeader begins the keys of the headers that Kafka gives a dead letter.
	deadLetterHeader = reservedHeader + "errors."
	// reservedHeader begins the keys of the headers that a dead letter never takes from its record.
	reservedHeader = "__dlq."
)

// prepareDeadLetters adds the dead letters that a request will cause, as far as they can be written and fit into room bytes.
func (c *Coordinator) prepareDeadLetters(r *share.AckRequest, room int) {
	fails := func(a share.Ack) bool { return a.Outcome == share.Release || a.Outcome == share.Reject }
	if !slices.ContainsFunc(r.Acks, func(a share.Acks) bool { return slices.ContainsFunc(a.List, fails) }) {
		return
	}
	doomed := peek(c, func(m *txn.Machine, _ time.Time) []share.DeadLetter { return m.Shares.Doomed(r) })
	if len(doomed) > 0 {
		r.DeadLetters, _ = c.composeDeadLetters(r.Group, doomed, room) // writeDeadLetters reports the error
	}
}

// deliverable returns the letters whose partition still belongs to the group's topic for them.
func (c *Coordinator) deliverable(m *txn.Machine, group string, all []share.DeadLetters) []share.DeadLetters {
	return slices.DeleteFunc(all, func(l share.DeadLetters) bool {
		name := m.Shares.Settings(group).DeadLetters.Topic
		if l.Batch == nil {
			return name != ""
		}
		t, _ := c.node.Catalog().Lookup(name)
		return !slices.Contains(t.Partitions, l.Batch.Partition)
	})
}

// writeDeadLetters writes the dead letters that no request has written, until the server stops. It logs each new kind of failure.
func (c *Coordinator) writeDeadLetters() {
	type failure struct {
		kind    errcode.Kind
		retryAt time.Time
	}
	failures := map[string]failure{}
	for c.scheduler.Sleep(c.limits.Stopping, deadLetterInterval) == nil {
		waiting := c.UnwrittenDeadLetters()
		maps.DeleteFunc(failures, func(group string, _ failure) bool { return waiting[group] == 0 })
		for _, group := range slices.Sorted(maps.Keys(waiting)) {
			last, failed := failures[group]
			if c.now().Before(last.retryAt) || c.limits.Stopping.Err() != nil {
				continue
			}
			err := c.bury(group, failed)
			if err == nil {
				delete(failures, group)
				continue
			}
			kind := errcode.Of(err).Kind
			if kind != last.kind {
				c.logger.Warn("cannot write dead letters; their records stay pending", "group", group, "records", waiting[group], "err", err)
			}
			failures[group] = failure{kind, c.now().Add(deadLetterRetry)}
		}
		c.failingDeadLetters.Store(int64(len(failures)))
	}
}

// UnwrittenDeadLetters returns the number of records that wait for their dead letters, for each group that has some. It checks no rights.
func (c *Coordinator) UnwrittenDeadLetters() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int { return m.Shares.Unburied() })
}

// bury writes one entry with dead letters of a group. It returns the first reason why it has left one out. A retry begins at a random
// letter, because the first ones could use up deadLetterTime again and again.
func (c *Coordinator) bury(group string, retry bool) error {
	dead := peek(c, func(m *txn.Machine, _ time.Time) []share.DeadLetter { return m.Shares.DeadLetters(group) })
	if retry && len(dead) > 0 {
		first := c.scheduler.IntN(len(dead))
		dead = slices.Concat(dead[first:], dead[:first])
	}
	deadLetters, refused := c.composeDeadLetters(group, dead, share.MaxBatchBytes)
	if len(deadLetters) == 0 {
		return refused
	}
	defer c.broker.KeepTopics()()
	err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, _ time.Time) (statelog.Change, error) {
		return m.Shares.Bury(group, c.deliverable(m, group, deadLetters)), nil
	})
	return cmp.Or(err, refused)
}

// composeDeadLetters returns the letters for up to MaxQueues dead offsets, with at most room bytes. It leaves out each letter that cannot be
// written, and returns the first reason.
func (c *Coordinator) composeDeadLetters(group string, dead []share.DeadLetter, room int) (all []share.DeadLetters, refused error) {
	settings, err := consult(c, func(m *txn.Machine, _ time.Time) share.DeadLetterSettings {
		return m.Shares.Settings(group).DeadLetters
	})
	if err != nil {
		return nil, err
	}
	if settings.Topic == "" {
		return []share.DeadLetters{{Of: dead[:min(len(dead), share.MaxQueues)]}}, nil
	}
	writer := c.broker.AsUser(settings.User)
	defer writer.Meter.Close()
	o := composer{writer: &writer, group: group, copies: settings.Copy, originals: recordFinder{caller: &writer}, room: room, drafts: map[uint32]*draft{}}
	o.topic, refused = writer.Topic(settings.Topic)
	if refused = cmp.Or(writer.CheckTopic(api.PermissionWrite, settings.Topic), refused, c.node.RefusalOfRecords()); refused != nil {
		return nil, fmt.Errorf("write to %s: %w", settings.Topic, refused)
	}
	o.now = c.now()
	for _, l := range dead {
		refused = cmp.Or(refused, o.add(l))
		if o.full || o.count == share.MaxQueues || c.now().Sub(o.now) > deadLetterTime {
			break
		}
	}
	for _, number := range slices.Sorted(maps.Keys(o.drafts)) {
		d := o.drafts[number]
		b := broker.Batch{To: broker.Numbered(number), Body: d.batch.Body()}
		b.Checksum = batch.Checksum(b.Body)
		if err := writer.CheckBatch(&b); err != nil {
			refused = cmp.Or(refused, err)
			continue
		}
		all = append(all, share.DeadLetters{Of: d.of, Batch: &statelog.Batch{Partition: number, Body: b.Body, Checksum: b.Checksum}})
	}
	return all, refused
}

// composer makes one batch of dead letters for each partition of their topic.
type composer struct {
	writer    *broker.Caller
	group     string
	topic     broker.Topic
	copies    bool
	originals recordFinder
	now       time.Time // the timestamp of the letters

	drafts map[uint32]*draft // by the number of their partition
	count  int
	room   int  // bytes
	full   bool // a letter has to wait for the next entry
}

type draft struct {
	of    []share.DeadLetter
	batch batch.Builder
}

// add adds the letter for a dead offset. Its partition has the index of the record's, modulo the number of partitions.
func (o *composer) add(l share.DeadLetter) error {
	source := broker.Numbered(l.Partition)
	if _, err := o.writer.Resolve(api.PermissionRead, &source); err != nil {
		return fmt.Errorf("read the dead record: %w", err)
	}
	topic, index, _ := o.writer.PartitionName(l.Partition)
	if topic == o.topic.Name {
		return errcode.New(errcode.InvalidSetting, "the record is from %s itself, so the group would get its dead letter: name another topic", topic)
	}
	var deadLetter batch.Record
	var err error
	if o.copies {
		deadLetter, err = o.originals.find(l.Partition, l.Offset)
	}
	if err == nil {
		deadLetter.Timestamp = 0
		deadLetter.Headers = slices.DeleteFunc(slices.Clone(deadLetter.Headers), isReserved)
		deadLetter.Headers = append(deadLetter.Headers, o.headers(l, topic, index)...)
		err = o.write(l, int(index)%len(o.topic.Partitions), deadLetter)
	}
	if err != nil {
		return fmt.Errorf("offset %d in partition %d of %s: %w", l.Offset, index, topic, err)
	}
	return nil
}

// isReserved reports whether a header could pass for one of the server's. It ignores case, as some readers do.
func isReserved(h batch.RecordHeader) bool {
	n := len(reservedHeader)
	return len(h.Key) >= n && bytes.EqualFold(h.Key[:n], []byte(reservedHeader))
}

func (o *composer) headers(l share.DeadLetter, topic string, index int32) (headers []batch.RecordHeader) {
	message := "Offset delivery count exceeded the threshold."
	if l.Rejected {
		message = "Offset rejected by client."
	}
	for _, h := range [][2]string{
		{"topic", topic}, {"partition", strconv.Itoa(int(index))}, {"offset", strconv.FormatUint(l.Offset, 10)}, {"group", o.group},
		{"delivery.count", strconv.Itoa(l.Deliveries)}, {"message", message},
	} {
		headers = append(headers, batch.RecordHeader{Key: []byte(deadLetterHeader + h[0]), Value: []byte(h[1])})
	}
	return headers
}

// write adds a letter to the batch for a partition, unless it has to wait for the next entry.
func (o *composer) write(l share.DeadLetter, index int, deadLetter batch.Record) error {
	maxBody, err := o.writer.CheckRecord(o.topic.Partition(index), &deadLetter)
	if err != nil {
		return err
	}
	records, number := []batch.Record{deadLetter}, o.topic.Partitions[index]
	size := batch.Size(records, 0)
	if size > share.MaxBatchBytes || len(deadLetter.Headers) > batch.MaxHeaders {
		return errcode.New(errcode.TooLarge, "a dead letter can have %d bytes and %d headers: set errors.deadletterqueue.copy.record.enable=false",
			share.MaxBatchBytes, batch.MaxHeaders)
	}
	d := cmp.Or(o.drafts[number], &draft{batch: batch.NewBuilder(nil)})
	o.full = size > o.room || d.batch.Count() > 0 && d.batch.Size()+size > maxBody
	if o.full {
		return nil
	}
	d.batch.Add(records, o.now.UnixMilli())
	d.of, o.drafts[number], o.count, o.room = append(d.of, l), d, o.count+1, o.room-size
	return nil
}

// recordFinder finds records by their offsets. It reads each batch once if they ascend.
type recordFinder struct {
	caller *broker.Caller

	// The last batch. The finder needs no new read for the offsets in [from, end).
	partition uint32
	from, end uint64
	records   batch.Reader
	record    batch.Record // the next one in the batch, if has is set
	has       bool
}

// find returns the record at an offset, or the zero record if it was removed. It is valid until the next call.
func (f *recordFinder) find(number uint32, offset uint64) (_ batch.Record, err error) {
	if number != f.partition || offset < f.from || offset >= f.end {
		err = f.open(number, offset)
	}
	for err == nil && f.has && f.record.Offset < offset {
		f.has, err = f.records.Next(&f.record)
	}
	f.from = offset
	if err != nil {
		f.end = 0
	}
	if err != nil || !f.has || f.record.Offset != offset {
		return batch.Record{}, err
	}
	return f.record, nil
}

// open copies the batch with an offset, and reads its first record.
func (f *recordFinder) open(number uint32, offset uint64) (err error) {
	f.caller.Meter.FreeRequest()
	*f = recordFinder{caller: f.caller, partition: number}
	var b batch.Framed
	_, err = f.caller.Batches(broker.Span{Partition: broker.Numbered(number), From: offset, End: offset + 1}, func(batches []batch.Framed) {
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
	f.end = partition.Next(&b)
	f.has, err = f.records.Next(&f.record)
	return err
}
