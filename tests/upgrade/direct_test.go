//go:build upgrade

package upgrade

import (
	"context"
	"fmt"
	"slices"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/client"
)

var directSettings = client.Settings{"storage": "direct"}

// directPartitions gives each node a partition of a direct topic.
const directPartitions = 3

// addDirectAppends adds an idempotent producer for a direct topic, and transactions that write to another one.
func (w *workload) addDirectAppends() {
	l, _ := w.addLedger("direct-appends", directPartitions, directSettings)
	produceDirect := func(ctx context.Context, k *kgo.Client) (err error) {
		write := l.begin(1)
		write.positions, err = produce(ctx, k, l, write)
		return err
	}
	w.direct = w.addTask("direct appends", changer, 5, withKafkaClient(w, kgo.NewClient, nil, produceDirect))
	w.addTransactions("direct-transactions", directSettings)
}

// useDirectTopic creates a direct topic, and writes to it through all nodes. From then on, each check reads it too.
func (u *upgradeTest) useDirectTopic() {
	u.createTopic("direct", directPartitions, directSettings)
	producer, err := kgo.NewClient(u.kafkaOptions()...)
	require.NoError(u.t, err)
	defer producer.Close()
	var want []string
	var records []*kgo.Record
	for i := range 10 * directPartitions {
		want = append(want, fmt.Sprintf("direct %02d", i))
		records = append(records, &kgo.Record{
			Topic: "direct", Partition: int32(i % directPartitions), Value: []byte(want[i]),
		})
	}
	require.NoError(u.t, producer.ProduceSync(u.t.Context(), records...).FirstErr())
	var bundles uint64
	for _, n := range u.nodes {
		bundles += u.currentStatus(n).Bucket.Tier.Direct.Bundles
	}
	require.NotZero(u.t, bundles)
	u.addChecker("direct topic", func(found *contents) error {
		var got []string
		for _, r := range found.topics["direct"] {
			got = append(got, r.value)
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			return fmt.Errorf("it has %q", got)
		}
		return nil
	})
}
