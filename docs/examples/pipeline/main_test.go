package main

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/server/zuetest"
)

// interruption is a hook that cancels a run when the server has stored a number of its invoices. Their transaction
// stays open.
type interruption struct {
	left   int
	cancel func()
}

func (i *interruption) OnProduceRecordUnbuffered(*kgo.Record, error) {
	i.left--
	if i.left == 0 {
		i.cancel()
	}
}

// Two runs end between storing invoices and committing them. The third run must complete the work.
func TestInterruptions(t *testing.T) {
	const orders = 500
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	node := zuetest.Start(t, zuetest.Topic("orders", 1), zuetest.Topic("invoices", 1)).Addrs()[0]
	kafka, err := kgo.NewClient(kgo.SeedBrokers(node), kgo.DefaultProduceTopic("orders"),
		kgo.ConsumeTopics("invoices"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	require.NoError(t, err)
	defer kafka.Close()
	var records []*kgo.Record
	var want []string
	for i := range orders {
		records = append(records, kgo.StringRecord(fmt.Sprint("order ", i)))
		want = append(want, fmt.Sprint("invoice for order ", i))
	}
	require.NoError(t, kafka.ProduceSync(ctx, records...).FirstErr())

	for range 2 {
		short, interrupt := context.WithCancel(ctx)
		session, err := connect(node, "billing-1", kgo.WithHooks(&interruption{150, interrupt}))
		require.NoError(t, err)
		require.Error(t, run(short, session))
		require.Error(t, short.Err(), "the run must end by its interruption")
		session.Close()
	}
	session, err := connect(node, "billing-1")
	require.NoError(t, err)
	running.Go(func() {
		defer session.Close()
		err := run(ctx, session)
		assert.Error(t, ctx.Err(), "the run has ended early: %v", err)
	})

	var got []string
	var last *kgo.Record
	for len(got) < orders {
		invoices := kafka.PollFetches(ctx)
		require.NoError(t, invoices.Err())
		for last = range invoices.RecordsAll() {
			got = append(got, string(last.Value))
		}
	}
	assert.Equal(t, want, got)
	assert.Greater(t, last.Offset, int64(orders), "aborted invoices must have left gaps")
}
