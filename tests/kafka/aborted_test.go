package kafka

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// TestAbortedTail lets each client pass many aborted records at the end of a partition, and then get a committed
// record. Kafka would send the aborted batches and a marker. Zue sends only a marker, at the last aborted offset.
func TestAbortedTail(t *testing.T) {
	t.Parallel()
	const aborted = 20_000
	c := newCluster(t)
	for _, d := range clients {
		if d.uncommitted {
			continue
		}
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			d.skipIfMissing(t)
			g := newGroup(t, c, d.name)
			producer := g.newClient(kgo.TransactionalID(d.name), kgo.TransactionTimeout(timeout), kgo.DefaultProduceTopic(d.name),
				kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(4096))
			transact := func(value string, n int, end kgo.TransactionEndTry) {
				records := make([]*kgo.Record, n)
				for i := range records {
					records[i] = kgo.StringRecord(value)
				}
				require.NoError(t, producer.BeginTransaction())
				require.NoError(t, producer.ProduceSync(oneCall(t), records...).FirstErr())
				require.NoError(t, producer.EndTransaction(oneCall(t), end))
			}
			commit := func() {
				transact(fmt.Sprint(g.sent), 1, kgo.TryCommit)
				g.sent++
			}
			abort := func() { transact(abortedValue, aborted, kgo.TryAbort) }

			for range 2 { // the member finds these gaps before its first record, and between two records
				abort()
				commit()
			}
			g.join(longSession)
			g.awaitProcessed()
			abort()
			if slices.Contains([]string{"java", "kafka-python", "kafka-python-2.3", "kcat"}, d.name) {
				g.awaitCommitted(3*aborted + g.sent)
			} else {
				time.Sleep(2 * time.Second) // lets the member fetch the tail; it commits only the offsets of records
			}
			commit()
			g.awaitProcessed()
			require.Equal(t, "0\n1\n2\n", g.outputs[0].String())
		})
	}
}
