package wiretest

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// memoryLog is a log with topics that several servers can share.
type memoryLog struct {
	mu         sync.Mutex
	topics     map[string][]uint32 // partitions by topic
	partitions map[uint32][]Record // nil if deleted
	first      map[uint32]uint64   // first offsets of partitions that were trimmed
	settings   map[string]map[string]string
	next       uint32        // number of the next new partition
	history    []place       // of all records, in the order in which they were appended
	grown      chan struct{} // closed after the next change

	produced map[sequenced]uint64 // first offsets of the batches of idempotent producers
	expected map[producer]int32   // next sequence number of each producer
}

// place is where a record is.
type place struct {
	partition uint32
	offset    uint64
	record    Record
}

func newMemoryLog() *memoryLog {
	return &memoryLog{
		topics: map[string][]uint32{"default": {0}}, partitions: map[uint32][]Record{0: {}}, first: map[uint32]uint64{},
		settings: map[string]map[string]string{}, next: 1, grown: make(chan struct{}),
		produced: map[sequenced]uint64{}, expected: map[producer]int32{},
	}
}

// producer is an idempotent producer of a partition.
type producer struct {
	id        int64
	epoch     int16
	partition uint32
}

// sequenced identifies a batch of a producer.
type sequenced struct {
	producer
	sequence int32
}

// append appends records to a partition, and returns the offset of the first one. s.mu is held, also in the functions
// below, except apply and awaitRecords.
func (s *memoryLog) append(partition uint32, records ...Record) uint64 {
	first := uint64(len(s.partitions[partition]))
	for i, r := range records {
		s.history = append(s.history, place{partition, first + uint64(i), r})
	}
	s.partitions[partition] = append(s.partitions[partition], records...)
	s.changed()
	return first
}

// changed wakes the fetches that wait.
func (s *memoryLog) changed() {
	close(s.grown)
	s.grown = make(chan struct{})
}

func (s *memoryLog) status() wire.Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	end := uint64(len(s.history))
	st := wire.Status{CommittedOffset: end, EndOffset: end}
	st.Topics.Count = len(s.topics)
	for name, partitions := range s.topics {
		topic := wire.TopicStatus{Name: name}
		for _, p := range partitions {
			topic.Records += uint64(len(s.partitions[p]))
		}
		topic.Bytes = 100 * topic.Records
		topic.BytesPerSecond, topic.RecordsPerSecond = float64(topic.Bytes)/10, float64(topic.Records)/10
		st.Topics.Partitions += len(partitions)
		st.Topics.Busiest = append(st.Topics.Busiest, topic)
	}
	slices.SortFunc(st.Topics.Busiest, func(a, b wire.TopicStatus) int { return int(b.Bytes) - int(a.Bytes) })
	st.Topics.Busiest = st.Topics.Busiest[:min(10, len(st.Topics.Busiest))]
	return st
}

// apply processes a request and appends the response to replies.
func (s *memoryLog) apply(replies []byte, f wire.Frame) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	out, err := s.answer(replies, f)
	refusal, ok := err.(*wire.Error)
	if err != nil && !ok {
		refusal = &wire.Error{Code: wire.CodeInvalidMessage, Message: err.Error()}
	}
	if err != nil {
		return refusal.AppendTo(replies)
	}
	return out
}

func (s *memoryLog) answer(replies []byte, f wire.Frame) ([]byte, error) {
	switch f.Type {
	case wire.TypeAppendRequest:
		m, err := wire.ParseAppendRequest(f.Payload)
		if err != nil {
			return nil, err
		}
		return s.appendRecord(replies, 0, m.Key, m.Value)
	case wire.TypePartitionAppendRequest:
		m, err := wire.ParsePartitionAppendRequest(f.Payload)
		if err != nil {
			return nil, err
		}
		return s.appendRecord(replies, m.Partition, m.Key, m.Value)
	case wire.TypeReadRequest:
		m, err := wire.ParseReadRequest(f.Payload)
		if err != nil {
			return nil, err
		}
		return s.readRecord(replies, 0, m.Offset)
	case wire.TypePartitionReadRequest:
		m, err := wire.ParsePartitionReadRequest(f.Payload)
		if err != nil {
			return nil, err
		}
		return s.readRecord(replies, m.Partition, m.Offset)
	case wire.TypeBatchAppendRequest:
		return s.appendBatches(replies, f)
	case wire.TypeFetchRequest:
		return s.fetch(replies, f)
	case wire.TypeBarrierRequest:
		m, err := wire.ParseBarrierRequest(f.Payload)
		if err != nil {
			return nil, err
		}
		end, err := s.end(m.Partition)
		return wire.BarrierResponse{End: end}.AppendTo(replies), err
	case wire.TypeTopicChangeRequest:
		return s.changeTopics(replies, f)
	case wire.TypeTopicsRequest:
		return s.listTopics(replies, f)
	case wire.TypeTrimRequest:
		return s.trim(replies, f)
	case wire.TypeProducerRequest:
		return wire.ProducerResponse{ID: 7}.AppendTo(replies), nil
	}
	return nil, fmt.Errorf("unknown %s", f.Type)
}

// end returns the end offset of a partition, or of the whole log.
func (s *memoryLog) end(partition uint32) (uint64, error) {
	if partition == wire.WholeLog {
		return uint64(len(s.history)), nil
	}
	if s.partitions[partition] == nil {
		return 0, &wire.Error{Code: wire.CodeUnknownTopic, Message: fmt.Sprintf("there is no partition %d", partition)}
	}
	return uint64(len(s.partitions[partition])), nil
}

func (s *memoryLog) readRecord(replies []byte, partition uint32, offset uint64) ([]byte, error) {
	end, err := s.end(partition)
	if err == nil && (offset >= end || offset < s.first[partition]) {
		err = &wire.Error{Code: wire.CodeInvalidOffset, Message: "beyond the end"}
	}
	if err == nil && s.partitions[partition][offset].removed {
		err = &wire.Error{Code: wire.CodeRecordNotFound, Message: "compaction has removed the record"}
	}
	if err != nil {
		return nil, err
	}
	r := s.partitions[partition][offset]
	return wire.ReadResponse{Key: r.Key, Value: r.Value}.AppendTo(replies)
}

func (s *memoryLog) appendRecord(replies []byte, partition uint32, key, value []byte) ([]byte, error) {
	if _, err := s.end(partition); err != nil {
		return nil, err
	}
	offset := s.append(partition, Record{Key: bytes.Clone(key), Value: bytes.Clone(value)})
	return wire.AppendResponse{Offset: offset}.AppendTo(replies), nil
}

func (s *memoryLog) trim(replies []byte, f wire.Frame) ([]byte, error) {
	m, err := wire.ParseTrimRequest(f.Payload)
	if err != nil {
		return nil, err
	}
	end, err := s.end(m.Partition)
	if err == nil && m.Before > end {
		err = &wire.Error{Code: wire.CodeInvalidOffset, Message: "beyond the end"}
	}
	if err != nil {
		return nil, err
	}
	s.first[m.Partition] = max(s.first[m.Partition], m.Before)
	return wire.TrimResponse{First: s.first[m.Partition]}.AppendTo(replies), nil
}

// appendBatches appends all batches of a request, or none.
func (s *memoryLog) appendBatches(replies []byte, f wire.Frame) ([]byte, error) {
	m, err := wire.ParseBatchAppendRequest(f.Payload)
	if err != nil {
		return nil, err
	}
	records := make([][]Record, len(m.Batches))
	headers := make([]batch.Header, len(m.Batches))
	for i := range m.Batches {
		if headers[i], records[i], err = s.checkBatch(&m.Batches[i]); err != nil {
			return nil, err
		}
	}
	response := wire.BatchAppendResponse{Term: 1, Copies: 1}
	for i, b := range m.Batches {
		h := headers[i]
		by := sequenced{producer{h.ProducerID, h.ProducerEpoch, b.Partition}, h.BaseSequence}
		first, again := s.produced[by]
		if !again || by.id < 0 {
			first, again = s.append(b.Partition, records[i]...), false
			s.produced[by], s.expected[by.producer] = first, int32((int64(by.sequence)+int64(h.Count))&math.MaxInt32)
		}
		response.Batches = append(response.Batches, wire.AppendedBatch{First: first, Count: uint32(h.Count), Duplicate: again})
	}
	return response.AppendTo(replies), nil
}

// checkBatch returns the header and the records of a batch that can be appended.
func (s *memoryLog) checkBatch(b *wire.AppendBatch) (batch.Header, []Record, error) {
	end, err := s.end(b.Partition)
	if err != nil {
		return batch.Header{}, nil, err
	}
	if b.Conditional && b.EndOffset != end {
		return batch.Header{}, nil, &wire.Error{Code: wire.CodeOffsetMismatch, Message: fmt.Sprintf("the partition ends at offset %d", end)}
	}
	h, err := batch.Check(b.Body, 4*wire.MaxBatchBody)
	if err != nil || batch.Checksum(b.Body) != b.Checksum {
		return h, nil, fmt.Errorf("not a batch, or a wrong checksum")
	}
	by := sequenced{producer{h.ProducerID, h.ProducerEpoch, b.Partition}, h.BaseSequence}
	if _, again := s.produced[by]; !again && by.id >= 0 && s.expected[by.producer] != by.sequence { // a new producer starts with 0
		return h, nil, &wire.Error{Code: wire.CodeSequenceGap, Message: "not the next"}
	}
	body, err := batch.Decompress(nil, b.Body, 4*wire.MaxBatchBody)
	if err != nil {
		return h, nil, err
	}
	var records []Record
	r, err := batch.NewReader(body, 0)
	var rec batch.Record
	for ok := err == nil; ok; {
		if ok, err = r.Next(&rec); ok {
			records = append(records, Record{Key: rec.Key, Value: rec.Value}) // body is a copy
		}
	}
	return h, records, err
}

// awaitRecords waits until a partition of a fetch request has records, its time is up, or the server is closed.
func (s *memoryLog) awaitRecords(closed <-chan struct{}, f wire.Frame) {
	m, err := wire.ParseFetchRequest(f.Payload)
	if err != nil {
		return
	}
	over := time.NewTimer(time.Duration(m.WaitMillis) * time.Millisecond)
	defer over.Stop()
	for {
		s.mu.Lock()
		grown := s.grown
		ready := slices.ContainsFunc(m.Partitions, func(p wire.FetchPartition) bool {
			end, err := s.end(p.Partition)
			return err != nil || p.Offset != end
		})
		s.mu.Unlock()
		if ready {
			return
		}
		select {
		case <-grown:
		case <-over.C:
			return
		case <-closed:
			return
		}
	}
}

// fetch returns one batch of each partition, or one entry of the whole log.
func (s *memoryLog) fetch(replies []byte, f wire.Frame) ([]byte, error) {
	m, err := wire.ParseFetchRequest(f.Payload)
	if err != nil {
		return nil, err
	}
	var response wire.FetchResponse
	left := int(m.MaxBytes)
	for _, p := range m.Partitions {
		out := wire.FetchedPartition{Partition: p.Partition, First: s.first[p.Partition]}
		out.End, err = s.end(p.Partition)
		if err == nil && (p.Offset > out.End || p.Offset < out.First) {
			err = &wire.Error{Code: wire.CodeInvalidOffset, Message: "beyond the end"}
		}
		if err != nil {
			out.Error = err.(*wire.Error)
		} else if p.Offset < out.End && left <= 0 {
			continue
		} else if p.Offset < out.End {
			s.read(&out, p.Offset, left)
		}
		if left -= len(out.Data); out.Error != nil || p.Offset < out.End {
			response.Partitions = append(response.Partitions, out)
		}
	}
	if len(response.Partitions) == 0 {
		p := m.Partitions[0].Partition
		end, _ := s.end(p)
		response.Partitions = []wire.FetchedPartition{{Partition: p, End: end}}
	}
	return response.AppendTo(replies), nil
}

// read sets the data of out.
func (s *memoryLog) read(out *wire.FetchedPartition, offset uint64, maxBytes int) {
	if out.Partition == wire.WholeLog {
		out.Format, out.Seed = wire.FormatEntries, EntrySeed
		var rows []batch.Row
		var batches []byte
		for i := offset; i < out.End && len(batches) < maxBytes; i++ {
			h := s.history[i]
			body := encode(h.record)
			rows = append(rows, batch.Row{Partition: h.partition, Offset: h.offset, Count: 1, Length: uint32(len(body)), Checksum: batch.Checksum(body)})
			batches = append(batches, body...)
		}
		out.Data = Entry(offset+1, offset, uint32(len(rows)), storage.KindBatches, append(batch.AppendTable(nil, rows), batches...))
		return
	}
	records := s.partitions[out.Partition][offset:]
	for len(records) > 0 && records[0].removed {
		records = records[1:]
		offset++
	}
	if len(records) == 0 {
		return
	}
	out.Format = wire.FormatBatches
	size := 0
	for i, r := range records {
		if size += len(r.Key) + len(r.Value); size >= maxBytes || i+1 < len(records) && records[i+1].removed {
			records = records[:i+1]
			break
		}
	}
	body := encode(records...)
	out.Data = append(batch.AppendFrame(nil, offset, batch.Checksum(body), len(body)), body...)
}

func encode(records ...Record) []byte {
	all := make([]batch.Record, len(records))
	for i, r := range records {
		all[i] = batch.Record{Key: r.Key, Value: r.Value}
	}
	return batch.Append(nil, all, 1)
}

func (s *memoryLog) changeTopics(replies []byte, f wire.Frame) ([]byte, error) {
	m, err := wire.ParseTopicChangeRequest(f.Payload)
	if err != nil {
		return nil, err
	}
	response := wire.TopicChangeResponse{Errors: make([]*wire.Error, len(m.Changes))}
	for i, c := range m.Changes {
		response.Errors[i] = s.changeTopic(c)
	}
	s.changed()
	return response.AppendTo(replies), nil
}

func (s *memoryLog) changeTopic(c wire.TopicChange) *wire.Error {
	old, exists := s.topics[c.Name]
	switch {
	case c.Op == wire.CreateTopic && exists:
		return &wire.Error{Code: wire.CodeTopicExists, Message: "the name is taken"}
	case c.Op != wire.CreateTopic && !exists:
		return &wire.Error{Code: wire.CodeUnknownTopic, Message: "there is no such topic"}
	case c.Op == wire.DeleteTopic && c.Name != "default":
		for _, p := range old {
			delete(s.partitions, p)
		}
		delete(s.topics, c.Name)
		delete(s.settings, c.Name)
		return nil
	}
	for _, set := range c.Settings {
		if _, err := catalog.ParseSetting(set.Name, set.Value); err != nil {
			return &wire.Error{Code: wire.CodeInvalidTopic, Message: err.Error()}
		}
	}
	switch {
	case c.Op == wire.AlterTopic:
	case c.Name == "" || c.Partitions == 0 || int(c.Partitions) < len(old):
		return &wire.Error{Code: wire.CodeInvalidTopic, Message: "not a valid topic"}
	}
	if s.settings[c.Name] == nil {
		s.settings[c.Name] = map[string]string{}
	}
	for _, set := range c.Settings {
		if s.settings[c.Name][set.Name] = set.Value; set.Value == "" {
			delete(s.settings[c.Name], set.Name)
		}
	}
	for range int(c.Partitions) - len(old) {
		s.topics[c.Name] = append(s.topics[c.Name], s.next)
		s.partitions[s.next] = []Record{}
		s.next++
	}
	return nil
}

// topicsInResponse is the number of topics in a response, so that tests get several ones.
const topicsInResponse = 1000

func (s *memoryLog) listTopics(replies []byte, f wire.Frame) ([]byte, error) {
	m, err := wire.ParseTopicsRequest(f.Payload)
	if err != nil {
		return nil, err
	}
	names := m.Names
	if len(names) == 0 {
		names = slices.DeleteFunc(slices.Sorted(maps.Keys(s.topics)), func(name string) bool { return name <= m.After })
	}
	response := wire.TopicsResponse{More: len(names) > topicsInResponse}
	for _, name := range names[:min(len(names), topicsInResponse)] {
		t := wire.Topic{Name: name}
		for _, p := range s.topics[name] {
			t.Partitions = append(t.Partitions, wire.TopicPartition{Number: p})
			if end := uint64(len(s.partitions[p])); m.Usage {
				t.Partitions[len(t.Partitions)-1] = wire.TopicPartition{Number: p, First: s.first[p], End: end, Bytes: 100 * end}
			}
		}
		if m.Usage && len(t.Partitions) > 0 {
			t.Settings = s.settingsOf(name)
		}
		response.Topics = append(response.Topics, t)
	}
	return response.AppendTo(replies), nil
}

// settingsOf returns two settings: retention.ms, which is -1 by default, and cleanup.policy.
func (s *memoryLog) settingsOf(topic string) (settings []wire.Setting) {
	for _, set := range []wire.Setting{{Name: "retention.ms", Value: "-1"}, {Name: "cleanup.policy", Value: "delete"}} {
		if value, own := s.settings[topic][set.Name]; own {
			set.Value, set.Own = value, true
		}
		settings = append(settings, set)
	}
	return settings
}

// EntrySeed is the seed of the segment that has the entries of [Entry].
const EntrySeed = 0x5eed

// Entry returns an encoded entry with correct checksums, in the format of storage/FORMAT.md. Its chain is 0, so it is
// valid only as the first entry of a response.
func Entry(index, offset uint64, span uint32, kind storage.Kind, body []byte) []byte {
	sum, err := storage.BodyChecksum(kind, body)
	if err != nil {
		panic(err) // a mistake in the test
	}
	le := binary.LittleEndian
	h := make([]byte, 64)
	le.PutUint32(h[4:], sum)
	le.PutUint64(h[8:], index)
	le.PutUint64(h[16:], offset)
	le.PutUint64(h[24:], 1)
	le.PutUint32(h[48:], uint32(len(body)))
	le.PutUint32(h[52:], span)
	h[60] = byte(kind)
	seed := batch.Checksum(le.AppendUint32(nil, EntrySeed))
	le.PutUint32(h, crc32.Update(seed, crc32.MakeTable(crc32.Castagnoli), h[4:64]))
	h = append(h, body...)
	for len(h)%8 != 0 {
		h = append(h, 0)
	}
	return h
}
