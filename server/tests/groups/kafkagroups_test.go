package groups_test

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// consumer reads as a member of a group.
type consumer struct {
	*kgo.Client
	mu    sync.Mutex
	found map[string]int // values, and how often each came
	done  sync.WaitGroup
	stop  context.CancelFunc
}

func consume(t *testing.T, addr string) *consumer {
	c := &consumer{found: map[string]int{}, Client: servertest.KafkaClient(t, addr, kgo.ConsumerGroup("g"),
		kgo.ConsumeTopics("orders"), kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(),
		kgo.HeartbeatInterval(200*time.Millisecond))}
	var ctx context.Context
	ctx, c.stop = context.WithCancel(t.Context())
	c.done.Go(func() {
		for ctx.Err() == nil {
			c.PollRecords(ctx, 100).EachRecord(func(r *kgo.Record) {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.found[string(r.Value)]++
			})
			_ = c.CommitUncommittedOffsets(context.WithoutCancel(ctx)) // the next member would read the records again
			c.AllowRebalance()
		}
	})
	return c
}

func (c *consumer) count() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.found)
}

// leave leaves the group in order.
func (c *consumer) leave() {
	c.stop()
	c.done.Wait()
	c.Close()
}

// Members join and leave in order, and the leader changes. Together, they read each record.
func TestKafkaGroup(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	led := k.Leader()
	led.Dial().Create("orders", 6)
	addr := k.Followers(led)[0].Address
	c := servertest.KafkaClient(t, addr, kgo.RecordPartitioner(kgo.RoundRobinPartitioner()))
	sent := 0
	produce := func() {
		var records []*kgo.Record
		for range 300 {
			records = append(records, &kgo.Record{Value: fmt.Append(nil, sent)})
			sent++
		}
		require.NoError(t, c.ProduceSync(t.Context(), records...).FirstErr())
	}
	produce()
	a, b := consume(t, addr), consume(t, addr)
	require.Eventually(t, func() bool { return a.count()+b.count() >= sent }, time.Minute, time.Millisecond)
	a.leave()
	produce()
	require.Eventually(t, func() bool { return a.count()+b.count() >= sent }, time.Minute, time.Millisecond)

	led.Shutdown() // it was the coordinator
	produce()
	d := consume(t, addr)
	all := func() map[string]int {
		found := map[string]int{}
		for _, m := range []*consumer{a, b, d} {
			m.mu.Lock()
			for v, n := range m.found {
				found[v] += n
			}
			m.mu.Unlock()
		}
		return found
	}
	require.Eventually(t, func() bool { return len(all()) == sent }, time.Minute, time.Millisecond)
	b.leave()
	d.leave()
}

// Offsets belong to a topic, not to its name, and only members may commit while there are any.
func TestKafkaOffsets(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	own := servertest.NewPeer(t, addr)
	own.Create("orders", 2)
	c := servertest.KafkaClient(t, addr)
	commit := func(offset int64) error {
		r := kmsg.NewPtrOffsetCommitRequest()
		r.Group, r.Generation = "g", -1
		topic, p := kmsg.NewOffsetCommitRequestTopic(), kmsg.NewOffsetCommitRequestTopicPartition()
		topic.Topic, p.Partition, p.Offset, p.Metadata = "orders", 1, offset, new("note")
		topic.Partitions = append(topic.Partitions, p)
		r.Topics = append(r.Topics, topic)
		a, err := r.RequestWith(t.Context(), c)
		require.NoError(t, err)
		return kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
	}
	committed := func() int64 {
		r := kmsg.NewPtrOffsetFetchRequest()
		r.Group = "g"
		topic := kmsg.NewOffsetFetchRequestTopic()
		topic.Topic, topic.Partitions = "orders", []int32{0, 1}
		r.Topics = append(r.Topics, topic)
		in := kmsg.NewOffsetFetchRequestGroup()
		in.Group, in.Topics = "g", []kmsg.OffsetFetchRequestGroupTopic{{Topic: "orders", Partitions: []int32{0, 1}}}
		r.Groups = append(r.Groups, in)
		a, err := r.RequestWith(t.Context(), c)
		require.NoError(t, err)
		require.NoError(t, kerr.ErrorForCode(a.ErrorCode))
		require.EqualValues(t, -1, a.Topics[0].Partitions[0].Offset)
		return a.Topics[0].Partitions[1].Offset
	}
	require.EqualValues(t, -1, committed())
	require.NoError(t, commit(7))
	require.NoError(t, commit(5)) // a client may go back
	require.EqualValues(t, 5, committed())

	_, err := kmsg.NewPtrDeleteTopicsRequest().RequestWith(t.Context(), c)
	require.NoError(t, err)
	r := kmsg.NewPtrDeleteTopicsRequest()
	r.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: new("orders")}}
	_, err = r.RequestWith(t.Context(), c)
	require.NoError(t, err)
	own.Create("orders", 2)
	require.EqualValues(t, -1, committed())
}

// A committed offset never goes back when the leader changes.
func TestKafkaOffsetsAndLeaders(t *testing.T) {
	t.Parallel()
	k := servertest.StartCluster(t, 3)
	led := k.Leader()
	led.Dial().Create("orders", 1)
	var seeds []string
	for _, n := range k.Nodes {
		seeds = append(seeds, n.Address)
	}
	c := kadm.NewClient(servertest.KafkaClient(t, seeds[0], kgo.SeedBrokers(seeds...),
		kgo.RetryTimeout(servertest.Patience)))
	committed := int64(0)
	for round := range 5 {
		done := make(chan struct{})
		go func() {
			defer close(done)
			if round == 3 {
				led.Shutdown()
				led.Start()
				return
			}
			p := led.Dial()
			p.Send(servertest.CallOf(api.Transfer, api.NodeID{}))
			p.Frame()
		}()
		k.Eventually("20 more commits", func() error {
			offsets := kadm.Offsets{}
			offsets.AddOffset("orders", 0, committed+1, -1)
			err := c.CommitAllOffsets(t.Context(), "g", offsets)
			if err == nil {
				committed++
			}
			found, failed := c.FetchOffsets(t.Context(), "g")
			if o, ok := found.Lookup("orders", 0); failed == nil && ok {
				require.GreaterOrEqual(t, o.At, committed)
			}
			if committed < int64(20*(round+1)) {
				return fmt.Errorf("%d: %w", committed, cmp.Or(err, errors.New("more to come")))
			}
			return nil
		})
		<-done
		led = k.Leader()
	}
}

// BenchmarkOffsetCommits measures 64 clients that commit one offset at a time. Compare it with BenchmarkAppends.
func BenchmarkOffsetCommits(b *testing.B) {
	addr, _, _ := servertest.Start(b, storage.Options{})
	var commits [][]byte
	for i := range 64 {
		r := kmsg.NewPtrOffsetCommitRequest()
		r.SetVersion(7)
		r.Group, r.Generation = fmt.Sprint("g", i), -1
		topic, p := kmsg.NewOffsetCommitRequestTopic(), kmsg.NewOffsetCommitRequestTopicPartition()
		topic.Topic, topic.Partitions = "default", append(topic.Partitions, p)
		r.Topics = append(r.Topics, topic)
		body := r.AppendTo([]byte{0, 8, 0, 7, 0, 0, 0, 1, 255, 255})
		commits = append(commits, append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...))
	}
	var clients sync.WaitGroup
	var left atomic.Int64
	left.Store(int64(b.N))
	b.ReportAllocs()
	for _, commit := range commits {
		c, err := net.Dial("tcp", addr)
		require.NoError(b, err)
		defer c.Close()
		clients.Go(func() {
			response := make([]byte, 100)
			for left.Add(-1) >= 0 {
				_, err := c.Write(commit)
				if err == nil {
					_, err = io.ReadFull(c, response[:4])
				}
				if err == nil {
					_, err = io.ReadFull(c, response[:binary.BigEndian.Uint32(response)])
				}
				if err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	clients.Wait()
}

// A new leader loads the longest metadata in full.
func TestKafkaOffsetMetadata(t *testing.T) {
	t.Parallel()
	n := servertest.StartCluster(t, 1).Nodes[0]
	n.Dial().Create("orders", 1)
	want := kadm.Offset{Topic: "orders", At: 1, Metadata: strings.Repeat("m", 4096)}
	require.NoError(t, kadm.NewClient(servertest.KafkaClient(t, n.Address)).CommitAllOffsets(t.Context(), "g",
		kadm.OffsetsList{want}.Offsets()))
	n.Shutdown()
	n.Start()
	found, err := kadm.NewClient(servertest.KafkaClient(t, n.Address)).FetchOffsets(t.Context(), "g")
	require.NoError(t, err)
	require.Equal(t, len(want.Metadata), len(found["orders"][0].Metadata))
}
