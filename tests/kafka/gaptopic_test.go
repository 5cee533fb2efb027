package kafka

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	zue "github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// gapCause says how the gaps of a partition come about.
type gapCause string

const (
	byImport         gapCause = "import"
	byLongImport     gapCause = "import of more offsets than a batch can span"
	byCompaction     gapCause = "compaction"
	byCompactedBatch gapCause = "compaction within one batch"
	byCleanedAbort   gapCause = "abort that was cleaned"
	byFreshAbort     gapCause = "abort that is still stored"
)

const (
	// gapLength is large enough to show a client that passes a gap one offset at a time.
	gapLength = 300
	// removedKey is the key of the records that the cleaner must remove before the clients start.
	removedKey = "REMOVED"
)

// gapShapes has an r for each record of a partition, and an underscore for each gap. A group starts in the middle of a
// gap with a ^.
var gapShapes = []string{"_r", "r_r", "r_", "_", "^r", "^"}

// gapPartition is a partition of a gapTopic.
type gapPartition struct {
	index int32
	cause gapCause
	shape string
	end   int64
	// processed is the offset after the last record, or else the one at which the group starts.
	processed int64
}

func (p *gapPartition) String() string {
	return fmt.Sprintf("partition %d (%s, %s)", p.index, p.shape, p.cause)
}

// gapTopic has a partition for each cause and shape of gaps.
type gapTopic struct {
	name       string
	partitions []*gapPartition
	values     []string // of the records that remain, such as "2@17" for partition 2 and offset 17
}

// importGapTopic creates a compacted topic, and fills the partitions whose gaps come from an import.
func importGapTopic(t *testing.T, native *zue.Client, name string) *gapTopic {
	g := &gapTopic{name: name}
	for _, cause := range []gapCause{
		byImport, byLongImport, byCompaction, byCompactedBatch, byCleanedAbort, byFreshAbort,
	} {
		for _, shape := range gapShapes {
			g.partitions = append(g.partitions,
				&gapPartition{index: int32(len(g.partitions)), cause: cause, shape: shape})
		}
	}
	settings := zue.Settings{"cleanup.policy": "compact", "delete.retention.ms": "0"}
	require.NoError(t, native.BeginImport(t.Context(), name, "source/"+name, len(g.partitions), settings))
	topic, err := native.Topic(t.Context(), name)
	require.NoError(t, err)
	var batches []wire.ImportBatch
	for _, p := range g.partitions {
		length := map[gapCause]int64{byImport: gapLength, byLongImport: 3_000_000_000}[p.cause]
		if length == 0 {
			continue
		}
		for _, step := range p.shape {
			b := wire.ImportBatch{
				Partition: topic.Partitions()[p.index].Number(), EndOffset: uint64(p.end), Body: batch.Empty(),
			}
			if step == 'r' {
				r := g.nextRecord(p)
				b.Body = batch.Append(nil, []batch.Record{{Key: r.Key, Value: r.Value}}, 1)
			} else {
				p.end += length
			}
			b.Offset = uint64(p.end - 1)
			b.Checksum = batch.Checksum(b.Body)
			batches = append(batches, b)
		}
	}
	require.NoError(t, native.Import(t.Context(), batches...))
	require.NoError(t, native.FinishImports(t.Context(), map[string]uint32{name: topic.Partitions()[0].Number()}))
	return g
}

// nextRecord returns a record that consumers must get. The caller must append it.
func (g *gapTopic) nextRecord(p *gapPartition) *kgo.Record {
	value := fmt.Sprint(p.index, "@", p.end)
	g.values = append(g.values, value)
	p.end++
	p.processed = p.end
	return &kgo.Record{Topic: g.name, Partition: p.index, Key: []byte(value), Value: []byte(value)}
}

// nextGap returns records that will become a gap. The caller must append them.
func (g *gapTopic) nextGap(p *gapPartition) (records []*kgo.Record) {
	for range gapLength {
		records = append(records, &kgo.Record{
			Topic: g.name, Partition: p.index, Key: []byte(removedKey), Value: []byte(p.cause),
		})
	}
	if p.cause == byCompaction || p.cause == byCompactedBatch {
		records[gapLength-1].Value = nil // a tombstone
	}
	p.end += gapLength
	return records
}

// produceGaps fills the partitions with one cause in all topics.
func produceGaps(c *cluster, topics []*gapTopic, cause gapCause) {
	producer := c.newClient(kgo.TransactionalID(string(cause)), kgo.TransactionTimeout(timeout), kgo.ManualFlushing(),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MaxBufferedRecords(1<<20),
		kgo.ProducerBatchCompression(kgo.NoCompression()))
	transact := func(records []*kgo.Record, end kgo.TransactionEndTry) {
		require.NoError(c.t, producer.BeginTransaction())
		var failure kgo.FirstErrPromise
		for _, r := range records {
			producer.Produce(c.t.Context(), r, failure.Promise())
		}
		require.NoError(c.t, producer.Flush(oneCall(c.t)))
		require.NoError(c.t, failure.Err())
		require.NoError(c.t, producer.EndTransaction(oneCall(c.t), end))
	}
	var committed []*kgo.Record
	for step := range len("r_r") {
		var aborted []*kgo.Record
		for _, g := range topics {
			for _, p := range g.partitions {
				switch {
				case p.cause != cause || step >= len(p.shape):
				case p.shape[step] == 'r':
					committed = append(committed, g.nextRecord(p))
				case cause == byCleanedAbort || cause == byFreshAbort:
					aborted = append(aborted, g.nextGap(p)...)
				default:
					committed = append(committed, g.nextGap(p)...)
				}
			}
		}
		if cause != byCompactedBatch {
			transact(aborted, kgo.TryAbort)
			transact(committed, kgo.TryCommit)
			committed = nil
		}
	}
	transact(committed, kgo.TryCommit)
}
