package coordinator

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// letterInterval is the time between two searches for dead offsets, and letterRetry that between two attempts for a group that has failed.
	letterInterval, letterRetry = 100 * time.Millisecond, 2 * time.Second
	// letterHeader begins the keys of the headers that Kafka gives a dead letter.
	letterHeader = "__dlq.errors."
)

// prepareLetters adds the dead letters that a request will cause, as far as they can be written and fit into room bytes.
func (c *Coordinator) prepareLetters(r *share.AckRequest, room int) {
	fails := func(a share.Ack) bool { return a.Outcome == share.Release || a.Outcome == share.Reject }
	if !slices.ContainsFunc(r.Acks, func(a share.Acks) bool { return slices.ContainsFunc(a.List, fails) }) {
		return
	}
	doomed := peek(c, func(m *txn.Machine, _ time.Time) []share.DeadLetter { return m.Shares.Doomed(r) })
	if len(doomed) > 0 {
		r.Letters, _ = c.composeLetters(r.Group, doomed, room) // writeDeadLetters reports the error
	}
}

// deliverable returns the letters whose partition still belongs to the group's topic for them.
func (c *Coordinator) deliverable(m *txn.Machine, group string, all []share.Letters) []share.Letters {
	return slices.DeleteFunc(all, func(l share.Letters) bool {
		name := m.Shares.Settings(group).DeadLetters.Topic
		if l.Batch == nil {
			return name != ""
		}
		t, _ := c.broker.Node.Catalog().Lookup(name)
		return !slices.Contains(t.Partitions, l.Batch.Partition)
	})
}

// writeDeadLetters writes the dead letters that no request has written, until the server stops. It logs why a group's letters fail.
func (c *Coordinator) writeDeadLetters() {
	type failure struct {
		text    string
		retryAt time.Time
	}
	failures := map[string]failure{}
	for limit.Sleep(c.broker.Limits.Stopping, letterInterval) == nil {
		waiting := c.UnwrittenLetters()
		maps.DeleteFunc(failures, func(group string, _ failure) bool { return waiting[group] == 0 })
		for group, count := range waiting {
			if time.Now().Before(failures[group].retryAt) {
				continue
			}
			err := c.bury(group)
			if err == nil {
				delete(failures, group)
				continue
			}
			if err.Error() != failures[group].text {
				c.broker.Logger.Warn("cannot write dead letters; their records stay pending", "group", group, "records", count, "err", err)
			}
			failures[group] = failure{err.Error(), time.Now().Add(letterRetry)}
		}
		c.failingLetters.Store(int64(len(failures)))
	}
}

// UnwrittenLetters returns the number of records that wait for their dead letters, for each group that has some. It checks no rights.
func (c *Coordinator) UnwrittenLetters() map[string]int {
	return peek(c, func(m *txn.Machine, _ time.Time) map[string]int { return m.Shares.Unburied() })
}

// bury writes one entry with dead letters of a group. It returns the first reason why it has left one out.
func (c *Coordinator) bury(group string) error {
	dead := peek(c, func(m *txn.Machine, _ time.Time) []share.DeadLetter { return m.Shares.DeadLetters(group) })
	letters, refused := c.composeLetters(group, dead, share.MaxBatchBytes)
	if len(letters) == 0 {
		return refused
	}
	err := c.runner.Write(c.broker.Limits.Stopping, func(m *txn.Machine, _ time.Time) (statelog.Change, error) {
		return m.Shares.Bury(group, c.deliverable(m, group, letters)), nil
	})
	return cmp.Or(err, refused)
}

// composeLetters returns the letters for up to MaxQueues dead offsets, with at most room bytes. It leaves out each letter that cannot be
// written, and returns the first reason.
func (c *Coordinator) composeLetters(group string, dead []share.DeadLetter, room int) (all []share.Letters, refused error) {
	settings := peek(c, func(m *txn.Machine, _ time.Time) share.DeadLetterSettings {
		return m.Shares.Settings(group).DeadLetters
	})
	if settings.Topic == "" {
		return []share.Letters{{Of: dead[:min(len(dead), share.MaxQueues)]}}, nil
	}
	writer := c.broker.AsUser(settings.User)
	defer writer.Meter.Close()
	o := composer{writer: &writer, group: group, copies: settings.Copy, room: room, drafts: map[uint32]*draft{}}
	o.topic, refused = writer.Topic(settings.Topic)
	if refused = cmp.Or(writer.CheckTopic(wire.RightWrite, settings.Topic), refused, c.broker.Node.RefusalOfRecords()); refused != nil {
		return nil, fmt.Errorf("write to %s: %w", settings.Topic, refused)
	}
	for i := 0; i < len(dead) && o.count < share.MaxQueues && !o.full; i++ {
		refused = cmp.Or(refused, o.add(dead[i]))
	}
	for _, number := range slices.Sorted(maps.Keys(o.drafts)) {
		d := o.drafts[number]
		b := []broker.Batch{{To: broker.Numbered(number), Body: d.batch.Body()}}
		b[0].Checksum = batch.Checksum(b[0].Body)
		if err := writer.CheckBatches(b); err != nil {
			refused = cmp.Or(refused, err)
			continue
		}
		all = append(all, share.Letters{Of: d.of, Batch: &statelog.Batch{Partition: number, Body: b[0].Body, Checksum: b[0].Checksum}})
	}
	return all, refused
}

// composer makes one batch of dead letters for each partition of their topic.
type composer struct {
	writer *broker.Caller
	group  string
	topic  broker.Topic
	copies bool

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
	if _, err := o.writer.Resolve(wire.RightRead, &source); err != nil {
		return fmt.Errorf("read the dead record: %w", err)
	}
	topic, index, _ := o.writer.PartitionName(l.Partition)
	if topic == o.topic.Name {
		return fault.New(fault.InvalidSetting, "the record is from %s itself, so the group would get its dead letter: name another topic", topic)
	}
	var refused error
	write := func(letter batch.Record) {
		letter.Timestamp, letter.Headers = 0, append(slices.Clip(letter.Headers), o.headers(l, topic, index)...)
		refused = o.write(l, int(index)%len(o.topic.Partitions), letter)
	}
	found, err := false, error(nil)
	if o.copies {
		found, err = visitRecord(o.writer, source, l.Offset, write)
	}
	if err == nil && !found {
		write(batch.Record{})
	}
	if err = cmp.Or(err, refused); err != nil {
		return fmt.Errorf("offset %d in partition %d of %s: %w", l.Offset, index, topic, err)
	}
	return nil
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
		headers = append(headers, batch.RecordHeader{Key: []byte(letterHeader + h[0]), Value: []byte(h[1])})
	}
	return headers
}

// write adds a letter to the batch for a partition, unless it has to wait for the next entry.
func (o *composer) write(l share.DeadLetter, index int, letter batch.Record) error {
	maxBody, err := o.writer.CheckRecord(o.topic.Partition(index), &letter)
	if err != nil {
		return err
	}
	records, number := []batch.Record{letter}, o.topic.Partitions[index]
	size := batch.Size(records, 0)
	if size > share.MaxBatchBytes || len(letter.Headers) > batch.MaxHeaders {
		return fault.New(fault.TooLarge, "a dead letter can have %d bytes and %d headers: set errors.deadletterqueue.copy.record.enable=false",
			share.MaxBatchBytes, batch.MaxHeaders)
	}
	d := cmp.Or(o.drafts[number], &draft{batch: batch.NewBuilder(nil)})
	o.full = size > o.room || d.batch.Count() > 0 && d.batch.Size()+size > maxBody
	if o.full {
		return nil
	}
	d.batch.Add(records, time.Now().UnixMilli())
	d.of, o.drafts[number], o.count, o.room = append(d.of, l), d, o.count+1, o.room-size
	return nil
}

// visitRecord passes the record at an offset to visit, and reports whether there is one. It is valid during the call.
func visitRecord(caller *broker.Caller, p broker.PartitionRef, offset uint64, visit func(batch.Record)) (found bool, err error) {
	defer caller.Meter.FreeBatch()
	_, failed := caller.Batches(broker.Span{Partition: p, From: offset, End: offset + 1}, func(batches []batch.Framed) {
		if len(batches) == 0 {
			return
		}
		var records batch.Reader
		var rec batch.Record
		records, err = caller.OpenBatch(&batches[0])
		for more := err == nil; more && !found; {
			more, err = records.Next(&rec)
			found = more && rec.Offset == offset
		}
		if found {
			visit(rec)
		}
	})
	return found, cmp.Or(failed, err)
}
