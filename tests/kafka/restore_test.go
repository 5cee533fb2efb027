package kafka

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/confluentinc/confluent-kafka-go/v2/kafka"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// truncated stands among the values of a consumer where it has reported that records are gone.
const truncated = "(truncated)"

// runningConsumers read a topic during a whole test.
type runningConsumers struct {
	*cluster
	topic string

	mu                sync.Mutex // guards the values
	franz, librdkafka []string
}

func startConsumers(c *cluster, topic string) *runningConsumers {
	r, ctx := &runningConsumers{cluster: c, topic: topic}, c.t.Context()
	cl := c.newClient(kgo.ConsumeTopics(topic), kgo.MetadataMinAge(100*time.Millisecond))
	rd, err := kafka.NewConsumer(&kafka.ConfigMap{
		"bootstrap.servers": strings.Join(c.servers, ","), "group.id": "unused", "enable.auto.commit": false,
		"reconnect.backoff.max.ms": 500, "log_level": 0,
	})
	require.NoError(c.t, err)
	require.NoError(c.t, rd.Assign([]kafka.TopicPartition{{Topic: &topic}}))
	var consumers sync.WaitGroup
	consumers.Go(func() {
		for ctx.Err() == nil {
			fetches := cl.PollFetches(ctx)
			if errors.As(fetches.Err(), new(*kgo.ErrDataLoss)) {
				r.add(&r.franz, truncated)
			}
			fetches.EachRecord(func(rec *kgo.Record) { r.add(&r.franz, string(rec.Value)) })
		}
	})
	consumers.Go(func() {
		for ctx.Err() == nil {
			if m, err := rd.ReadMessage(100 * time.Millisecond); err == nil {
				r.add(&r.librdkafka, string(m.Value))
			}
		}
		assert.NoError(c.t, rd.Close())
	})
	c.t.Cleanup(consumers.Wait)
	return r
}

func (r *runningConsumers) add(to *[]string, value string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	*to = append(*to, value)
}

// expect checks the values that the consumers get next. Only franz-go reports a truncation.
func (r *runningConsumers) expect(values ...string) {
	r.t.Helper()
	last := values[len(values)-1]
	r.eventually("both consumers have "+last, func(context.Context) error {
		r.mu.Lock()
		defer r.mu.Unlock()
		if !slices.Contains(r.franz, last) || !slices.Contains(r.librdkafka, last) {
			return fmt.Errorf("franz-go has %q, librdkafka %q", r.franz, r.librdkafka)
		}
		return nil
	})
	r.mu.Lock()
	defer r.mu.Unlock()
	require.Equal(r.t, values, r.franz)
	require.Equal(r.t, slices.DeleteFunc(values, func(v string) bool { return v == truncated }), r.librdkafka)
	r.franz, r.librdkafka = nil, nil
}

// append appends one batch for each value.
func (r *runningConsumers) append(servers []string, values ...string) {
	cl, err := kgo.NewClient(kgo.SeedBrokers(servers...), kgo.DefaultProduceTopic(r.topic),
		kgo.MetadataMinAge(100*time.Millisecond))
	require.NoError(r.t, err)
	defer cl.Close()
	ctx, cancel := context.WithTimeout(r.t.Context(), timeout)
	defer cancel()
	for _, v := range values {
		require.NoError(r.t, cl.ProduceSync(ctx, kgo.StringRecord(v)).FirstErr())
	}
}

func (r *runningConsumers) appendAndExpect(values ...string) {
	r.t.Helper()
	r.append(r.servers, values...)
	r.expect(values...)
}

// backUp returns the path of a new backup.
func (c *cluster) backUp() string {
	path, n := filepath.Join(c.t.TempDir(), "backup.tar"), c.nodes[c.leader()]
	result := harness.RunClient(c.t, nil, "backup", "--nodes", n.Address(), path)
	require.Zero(c.t, result.Code, result.Stderr)
	return path
}

// rebuild runs a command of zue-server that makes a new cluster in the directory of a node. The node gets these values
// at another port first, so that its partition is long enough again when the consumers come back.
func (r *runningConsumers) rebuild(n *harness.Node, command []string, values ...string) {
	r.t.Helper()
	out, err := exec.Command(harness.Server, command...).CombinedOutput()
	require.NoError(r.t, err, "%s", out)
	port := n.Port
	n.Port, n.Conf = harness.FreePorts(r.t, 1)[0], ""
	n.Start()
	r.append([]string{n.Address()}, values...)
	n.Stop()
	n.Port = port
	n.Start()
}

// restore replaces the cluster with one node that has the records of a backup, and then these values. The consumers
// must get them all.
func (r *runningConsumers) restore(backup string, values ...string) {
	r.t.Helper()
	for _, n := range r.nodes {
		n.Kill()
		n.Wipe()
	}
	r.rebuild(r.nodes[0], []string{"restore", backup, r.nodes[0].Dir}, values...)
	r.expect(append([]string{truncated}, values...)...)
}

func TestConsumersNoticeRestore(t *testing.T) {
	t.Parallel()
	r := startConsumers(newClusterOf(t, 1), "default") // its entries have no tables
	r.appendAndExpect("a1", "a2")
	backup := r.backUp()
	r.appendAndExpect("b1", "b2", "b3")
	r.restore(backup, "c1", "c2", "c3", "c4", "c5")
	second := time.Now().Unix()
	r.eventually("the next second, which has a higher epoch", func(context.Context) error {
		if time.Now().Unix() == second {
			return errors.New("not yet")
		}
		return nil
	})
	r.restore(backup, "d1", "d2", "d3", "d4", "d5", "d6")
}

func TestConsumersNoticeRestoreAfterElections(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.createTopic("orders", 1)
	r := startConsumers(c, "orders")
	r.appendAndExpect("a1", "a2")
	backup := c.backUp()
	for _, value := range []string{"b1", "b2", "b3"} { // a failover must not look like a truncation
		leader := c.nodes[c.leader()]
		leader.Kill()
		c.leader()
		leader.Start()
		r.appendAndExpect(value)
	}
	r.restore(backup, "c1", "c2", "c3", "c4", "c5")
}

func TestConsumersNoticeRecover(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.createTopic("orders", 1)
	r, survivor := startConsumers(c, "orders"), c.nodes[0]
	r.appendAndExpect("a1", "a2")
	c.eventually("node 1 has the records", func(ctx context.Context) error {
		_, err := c.client.Broker(survivor.ID).Request(ctx, kmsg.NewPtrListOffsetsRequest()) // waits for a read index
		return err
	})
	survivor.Kill()
	r.appendAndExpect("b1", "b2", "b3")
	for _, n := range c.nodes {
		n.Kill()
	}
	r.rebuild(survivor, []string{"recover", survivor.Dir, "--yes"}, "c1", "c2", "c3", "c4", "c5")
	r.expect(truncated, "c1", "c2", "c3", "c4", "c5")
}

// salvage uses no offset again, so the consumers just continue.
func TestConsumersContinueAfterSalvage(t *testing.T) {
	t.Parallel()
	c := newClusterOf(t, 1)
	c.createTopic("orders", 1)
	r, n := startConsumers(c, "orders"), c.nodes[0]
	r.appendAndExpect("a1", "damaged", "a3")
	n.Stop()
	segments, err := filepath.Glob(filepath.Join(n.Dir, "*.log"))
	require.NoError(t, err)
	damaged := 0
	for _, path := range segments { // the speed of the disk decides when the second one begins
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		if at := bytes.Index(data, []byte("damaged")); at >= 0 {
			data[at], damaged = 'D', damaged+1
			require.NoError(t, os.WriteFile(path, data, 0o600))
		}
	}
	require.Equal(t, 1, damaged)
	r.rebuild(n, []string{"salvage", n.Dir, "--yes"}, "b1", "b2")
	kept, _ := filepath.Glob(n.Dir + "/old/damaged-*")
	require.Len(t, kept, 1)
	r.expect("b1", "b2")
}
