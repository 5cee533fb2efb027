package kafka

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

var streamsJob = &javaProgram{
	name:      "streams",
	classes:   []string{"StreamsJob"},
	artifacts: []string{"org.apache.kafka:kafka-streams:" + apache.New},
}

var streamsTopics = []string{"orders", "payments", "addresses", "by-customer", "by-minute", "paid", "shipped", "counts"}

func init() {
	programs = append(programs, program{
		name: "Kafka Streams", checks: "grouping, windows, joins, restoring state after a crash; at least once, and exactly once", version: streamsJob.longVersion,
	})
}

// shop produces the input of Streams and Flink, and knows the results. An order has its number as key, and its customer
// as value.
type shop struct {
	*cluster
	start  time.Time
	orders int
}

const customers = 7

func newShop(t *testing.T, topics ...string) *shop {
	s := &shop{cluster: newCluster(t), start: time.Now().Add(-time.Hour)}
	for _, topic := range topics {
		s.createTopic(topic, 3)
	}
	return s
}

// order returns the record of an order.
func (s *shop) order(i int) *kgo.Record {
	return &kgo.Record{
		Topic: "orders", Key: fmt.Appendf(nil, "%04d", i), Value: fmt.Append(nil, "customer", i%customers),
		Timestamp: s.start.Add(time.Duration(i) * time.Second),
	}
}

// sell produces 100 orders.
func (s *shop) sell() (orders []*kgo.Record) {
	for range 100 {
		orders = append(orders, s.order(s.orders))
		s.orders++
	}
	s.produce(orders)
	return orders
}

func (s *shop) produce(records []*kgo.Record) {
	ctx, cancel := context.WithTimeout(s.t.Context(), timeout)
	defer cancel()
	require.NoError(s.t, s.client.ProduceSync(ctx, records...).FirstErr())
}

// awaitTable reads a topic until the last values of its keys are want.
func (c *cluster) awaitTable(topic string, want map[string]string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()
	reader, got := c.newClient(kgo.ConsumeTopics(topic), readCommitted), map[string]string{}
	defer reader.Close()
	for includes(got, want) != nil && ctx.Err() == nil {
		for r := range reader.PollFetches(ctx).RecordsAll() {
			got[string(r.Key)] = string(r.Value)
		}
	}
	require.Equal(c.t, want, got, topic)
}

// includes returns an error unless got has each key of want, with the same value.
func includes(got, want map[string]string) error {
	for key, value := range want {
		if got[key] != value {
			return fmt.Errorf("%s is %q, not %q", key, got[key], value)
		}
	}
	return nil
}

// TestStreams runs java/StreamsJob.java with two instances. Leaders are killed, and then both instances. A third one
// starts with an empty directory, so its results are right only if it restores the state from the changelogs.
func TestStreams(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s := newShop(t, streamsTopics...)
	start := func() *harness.Process {
		return streamsJob.start(t, strings.Join(s.servers, ","), t.TempDir(), "at_least_once")
	}
	instances := []*harness.Process{start(), start()}
	s.move("Rome")
	unpaid := s.sell()
	for range 2 {
		s.awaitStreams("Rome", s.orders-len(unpaid))
		s.pay(unpaid)
		unpaid = s.sell()
		s.killLeader()()
	}
	s.awaitStreams("Rome", s.orders-len(unpaid))
	s.eventually("Streams to trim a topic for repartitioning", func(ctx context.Context) error {
		starts, err := s.admin.ListStartOffsets(ctx, "shop-customers-repartition")
		for _, partition := range starts["shop-customers-repartition"] {
			if partition.Offset > 0 {
				return nil
			}
		}
		return fmt.Errorf("it starts at %v: %v", starts, err)
	})

	for _, instance := range instances {
		require.NotRegexp(t, "state (PENDING_)?ERROR", instance.Log.String())
		_ = instance.End(syscall.SIGKILL) // its error says "killed"
	}
	last := start()
	s.killLeader()()
	s.pay(unpaid)
	s.pay(s.sell())
	s.move("Oslo")
	s.awaitStreams("Oslo", s.orders)
	last.Await(`restored [1-9]\d* records of customers`)
}

// TestStreamsExactlyOnce runs java/StreamsJob.java with exactly_once_v2.
func TestStreamsExactlyOnce(t *testing.T) {
	skipUnlessLong(t)
	t.Parallel()
	s, dir := newShop(t, streamsTopics...), t.TempDir()
	s.move("Rome")
	s.countExactlyOnce(func() *harness.Process {
		return streamsJob.start(t, strings.Join(s.servers, ","), dir, "exactly_once_v2")
	})
	s.awaitStreams("Rome", 0)
}

// countExactlyOnce sells while it kills leaders, and an application that counts the orders of each customer. The topic
// "counts" must have 1, 2, 3, ... for each customer.
func (s *shop) countExactlyOnce(start func() *harness.Process) {
	reader, counts, counted := s.newClient(kgo.ConsumeTopics("counts"), readCommitted), map[string]int{}, 0
	await := func(orders int64) {
		for ctx := oneCall(s.t); int64(counted) < orders; {
			require.NoError(s.t, ctx.Err(), "counted %d of %d orders", counted, orders)
			for r := range reader.PollFetches(ctx).RecordsAll() {
				counted++
				counts[string(r.Key)]++
				require.Equal(s.t, fmt.Sprint(counts[string(r.Key)]), string(r.Value), "%s at offset %d",
					r.Key, r.Offset)
			}
		}
	}
	application := start()
	var sold atomic.Int64
	stop := every(s.t, 50*time.Millisecond, func(context.Context) {
		assert.NoError(s.t, s.client.ProduceSync(context.Background(), s.order(int(sold.Load()))).FirstErr())
		sold.Add(1)
	})
	for _, kill := range []struct{ application, leader bool }{{false, true}, {true, false}, {true, true}} {
		await(sold.Load() + 20)
		time.Sleep(rand.N(time.Second)) // await returns right after a commit
		if kill.application {
			_ = application.End(syscall.SIGKILL) // its error says "killed"
		}
		if kill.leader {
			s.killLeader()()
		}
		if kill.application {
			application = start()
		}
	}
	await(sold.Load() + 20)
	stop()
	s.orders = int(sold.Load())
	await(sold.Load())
	require.Equal(s.t, fmt.Sprint(s.counts()), fmt.Sprint(counts))
	s.t.Logf("counted %d orders", s.orders)
}

func (s *shop) pay(orders []*kgo.Record) {
	var payments []*kgo.Record
	for _, o := range orders {
		payments = append(payments, &kgo.Record{
			Topic: "payments", Key: o.Key, Value: o.Key, Timestamp: o.Timestamp.Add(time.Second),
		})
	}
	s.produce(payments)
}

// move gives each customer an address in a town.
func (s *shop) move(town string) {
	var addresses []*kgo.Record
	for i := range customers {
		customer := s.order(i).Value
		addresses = append(addresses, &kgo.Record{
			Topic: "addresses", Key: customer, Value: slices.Concat(customer, []byte(" in "+town)),
		})
	}
	s.produce(addresses)
}

// awaitStreams waits for the results of all orders. The first ones are paid.
func (s *shop) awaitStreams(town string, paid int) {
	s.t.Helper()
	want := map[string]map[string]string{"by-customer": {}, "by-minute": {}, "paid": {}, "shipped": {}}
	add := func(topic, key, word string) { want[topic][key] = strings.TrimSpace(want[topic][key] + " " + word) }
	for i := range s.orders {
		o := s.order(i)
		order, customer := string(o.Key), string(o.Value)
		add("by-customer", customer, order)
		add("by-minute", fmt.Sprint(customer, "@", o.Timestamp.Truncate(time.Minute).UnixMilli()), order)
		add("shipped", order, customer+" in "+town)
		if i < paid {
			add("paid", order, customer+" pays "+order)
		}
	}
	for topic, table := range want {
		s.awaitTable(topic, table)
	}
}
