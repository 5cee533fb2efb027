package importer

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// frame returns a batch with n records at an offset. change may modify its body.
func frame(offset uint64, n, valueBytes int, change func(body []byte) []byte) []byte {
	body := batch.Append(nil, slices.Repeat([]batch.Record{{Timestamp: 5, Value: make([]byte, valueBytes)}}, n), 0)
	if change != nil {
		body = change(body)
	}
	return append(batch.AppendFrame(nil, offset, batch.Checksum(body), len(body)), body...)
}

func of(producer int64, marker bool) func([]byte) []byte {
	return func(body []byte) []byte {
		batch.MarkTransactional(body)
		if marker {
			batch.MarkControl(body)
		}
		_ = batch.SetProducer(body, producer, 0, 0) // the numbers are valid
		return body
	}
}

// oldMessage returns a message in the format of Kafka 0.10, or for magic 0 in that of earlier versions.
func oldMessage(magic int8, offset int64) []byte {
	raw := (&kmsg.MessageV1{Offset: offset, Magic: 1, Timestamp: 7, Value: []byte("old")}).AppendTo(nil)
	if magic == 0 {
		raw = (&kmsg.MessageV0{Offset: offset, Value: []byte("old")}).AppendTo(nil)
	}
	binary.BigEndian.PutUint32(raw[lengthEnd-4:], uint32(len(raw)-lengthEnd))
	binary.BigEndian.PutUint32(raw[lengthEnd:], crc32.ChecksumIEEE(raw[magicAt:]))
	return raw
}

// decode returns the records of batches that Zue would admit.
func decode(t *testing.T, batches []batch.Framed) (records []batch.Record, offsets []uint64) {
	rules := batch.NoRules(32 << 20)
	rules.Lenient, rules.Imported = true, true
	for _, b := range batches {
		require.Equal(t, batch.Checksum(b.Body), b.Checksum)
		require.LessOrEqual(t, len(b.Body), wire.MaxBatchBody)
		_, err := b.Admit(rules)
		require.NoError(t, err)
		r, err := batch.Open(b.Body, b.Offset, rules.MaxBytes)
		require.NoError(t, err)
		for {
			var record batch.Record
			ok, err := r.Next(&record)
			require.NoError(t, err)
			if !ok {
				break
			}
			records, offsets = append(records, record), append(offsets, record.Offset)
		}
	}
	return records, offsets
}

func TestCommittedBatches(t *testing.T) {
	retain := func(keep ...bool) func([]byte) []byte {
		return func(body []byte) []byte {
			out, err := batch.Retain(nil, body, keep)
			require.NoError(t, err)
			return out
		}
	}
	for name, c := range map[string]struct {
		raw        [][]byte
		aborted    []kmsg.FetchResponseTopicPartitionAbortedTransaction
		from, next int64
		offsets    []uint64
	}{
		"a producer commits, aborts and commits": {
			raw: [][]byte{
				frame(0, 1, 0, of(1, false)), frame(1, 1, 0, of(1, true)), frame(2, 2, 0, of(1, false)), frame(4, 1, 0, of(2, false)), frame(5, 1, 0, nil),
				frame(6, 1, 0, of(1, true)), frame(7, 1, 0, of(1, false)), frame(8, 1, 0, of(3, false)),
			},
			aborted: []kmsg.FetchResponseTopicPartitionAbortedTransaction{
				{ProducerID: 3, FirstOffset: 8}, {ProducerID: 1, FirstOffset: 2},
			},
			next: 9, offsets: []uint64{0, 4, 5, 7},
		},
		"the abort began before the fetch": {
			raw:     [][]byte{frame(10, 2, 0, of(1, false))},
			aborted: []kmsg.FetchResponseTopicPartitionAbortedTransaction{{ProducerID: 1, FirstOffset: 3}},
			from:    11, next: 12,
		},
		"the fetch begins in a compacted batch": {
			raw: [][]byte{frame(10, 6, 0, retain(true, true, true, false, true, false))}, from: 11, next: 16, offsets: []uint64{11, 12, 14},
		},
		"compaction has left a header": {raw: [][]byte{frame(3, 2, 0, retain(false, false))}, next: 5},
		"the last batch is cut off": {
			raw: [][]byte{frame(0, 1, 0, nil), frame(1, 1, 9, nil)[:65]}, next: 1, offsets: []uint64{0},
		},
		"a batch is too large for Zue": {
			raw: [][]byte{frame(0, 3, 4<<20, nil)}, next: 3, offsets: []uint64{0, 1, 2},
		},
		"messages from before Kafka 0.11": {
			raw:     [][]byte{oldMessage(0, 1), oldMessage(1, 5), frame(6, 1, 0, nil)},
			next:    7,
			offsets: []uint64{1, 5, 6},
		},
	} {
		t.Run(name, func(t *testing.T) {
			batches, next, err := committedBatches(&fetched{RecordBatches: bytes.Join(c.raw, nil), AbortedTransactions: c.aborted}, c.from)
			require.NoError(t, err)
			_, offsets := decode(t, batches)
			require.Equal(t, c.offsets, offsets)
			require.Equal(t, c.next, next)
		})
	}
}

func TestTimestampsOfOldMessages(t *testing.T) {
	batches, _, err := committedBatches(&fetched{RecordBatches: append(oldMessage(0, 0), oldMessage(1, 1)...)}, 0)
	require.NoError(t, err)
	records, _ := decode(t, batches)
	require.Equal(t, []batch.Record{{Offset: 0, Timestamp: -1, Value: []byte("old")}, {Offset: 1, Timestamp: 7, Value: []byte("old")}}, records)
}

func TestBatchesThatStopTheImport(t *testing.T) {
	_, _, err := committedBatches(&fetched{RecordBatches: frame(7, 1, 11<<20, nil)}, 0)
	require.ErrorIs(t, err, batch.ErrTooLarge)
	require.ErrorContains(t, err, "offset 7")

	damaged := frame(0, 1, 0, nil)
	batch.MarkControl(damaged[batch.FrameSize:]) // it would become a gap
	_, _, err = committedBatches(&fetched{RecordBatches: damaged}, 0)
	require.ErrorContains(t, err, "wrong checksum")
}

func FuzzCommittedBatches(f *testing.F) {
	f.Add(slices.Concat(oldMessage(0, 0), oldMessage(1, 1), frame(2, 3, 1, nil), frame(5, 1, 0, of(1, true))), uint8(3))
	f.Fuzz(func(t *testing.T, raw []byte, from uint8) {
		batches, next, err := committedBatches(&fetched{RecordBatches: raw}, int64(from))
		for _, b := range batches {
			require.NoError(t, err)
			require.GreaterOrEqual(t, b.Offset, uint64(from))
			require.Less(t, b.Offset, uint64(next))
		}
	})
}
