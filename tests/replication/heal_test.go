//go:build faults

package replication

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
)

// table is a compacted topic in a cluster.
type table struct {
	*cluster
	partition *client.Partition
	values    map[string]string // of the keys that are not deleted
	offsets   []uint64          // of the last records of the keys "0", "1" and so on
}

const tableKeys = 300

// startTable fills a compacted topic, and deletes each tenth key. It returns when all nodes have removed the
// tombstones.
func startTable(t *testing.T) *table {
	c := newCluster(t, 3, "heartbeat 200\ntimeout 20000\n", "--segment-size", "1MiB", "--retention-size", "4MiB",
		"--clean-interval", "100ms")
	c.waitHealthy()
	cl := c.dial()
	settings := client.Settings{"cleanup.policy": "compact", "delete.retention.ms": "0", "retention.bytes": "-1"}
	require.NoError(t, cl.CreateTopicsWith(t.Context(), 1, settings, "table"))
	topic, err := cl.Topic(t.Context(), "table")
	require.NoError(t, err)
	b := &table{cluster: c, partition: topic.Partitions()[0], values: map[string]string{}}
	for key := range tableKeys {
		b.put(fmt.Sprint(key), "old")
		b.offsets = append(b.offsets, b.put(fmt.Sprint(key), fmt.Sprintf("%-12000d", key)))
	}
	for key := 0; key < tableKeys; key += 10 {
		b.put(fmt.Sprint(key), "")
	}
	tombstone := b.offsets[tableKeys-1] + tableKeys/10
	c.eventually("the removal of the tombstones", func() error {
		b.put("filler", strings.Repeat("v", 200_000))
		for _, n := range c.nodes {
			if records, err := b.read(n); err != nil || records[tombstone] != nil {
				return errors.Join(fmt.Errorf("node %d has a tombstone", n.ID), err)
			}
		}
		return nil
	})
	c.waitEqual()
	return b
}

// put appends a record, and returns its offset. An empty value deletes the key.
func (b *table) put(key, value string) uint64 {
	b.t.Helper()
	var v []byte
	delete(b.values, key)
	if value != "" {
		v, b.values[key] = []byte(value), value
	}
	encoded, err := client.EncodeBatch([]client.Record{{Key: []byte(key), Value: v}}, batch.CodecNone)
	require.NoError(b.t, err)
	receipt, err := b.partition.AppendBatch(b.t.Context(), encoded)
	require.NoError(b.t, err)
	return receipt.First
}

// read returns the records that a node has, by offset.
func (b *table) read(n *node) (map[uint64]*client.Record, error) {
	ctx := b.t.Context()
	cl, err := client.Dial(ctx, []string{n.Address()}, client.Options{NoRetry: true, Dial: n.connect})
	if err != nil {
		return nil, err
	}
	defer cl.Close()
	topic, err := cl.Topic(ctx, "table")
	if err != nil {
		return nil, err
	}
	ends, err := topic.EndOffsets(ctx)
	if err != nil {
		return nil, err
	}
	tail := topic.Tail([]uint64{0}, client.TailOptions{To: ends})
	defer tail.Close()
	records := map[uint64]*client.Record{}
	for tail.Next(ctx) {
		records[tail.Record().Offset] = new(tail.Record())
	}
	return records, tail.Err()
}

// requireValues waits until a node responds to all reads, and requires that it has the last value of each key.
func (b *table) requireValues(n *node) {
	b.t.Helper()
	var records map[uint64]*client.Record
	b.eventually(fmt.Sprint("all records of node ", n.ID), func() (err error) {
		records, err = b.read(n)
		return err
	})
	values := map[string]string{}
	for _, offset := range slices.Sorted(maps.Keys(records)) {
		r := records[offset]
		values[string(r.Key)] = string(r.Value)
	}
	require.True(b.t, maps.Equal(b.values, values), "node %d has %d keys, of %d", n.ID, len(values), len(b.values))
}

// All nodes have damage in cleaned segments. Each record has a good copy, so all are repaired, and no deleted key comes
// back.
func TestDamageOnAllNodes(t *testing.T) {
	t.Parallel()
	b := startTable(t)
	for _, damage := range []struct {
		name  string
		keys  [3][]int // by node
		wiped bool     // node 3 loses its disk
	}{
		{name: "three segments", keys: [3][]int{{11}, {151}, {281}}},
		{name: "one good copy each", keys: [3][]int{{21, 22}, {22, 23}, {21, 23}}},
		{name: "a wiped node", keys: [3][]int{{31, 202}, {32, 201}}, wiped: true},
	} {
		t.Log(damage.name)
		var logged [3]int
		for _, n := range b.nodes {
			n.Kill()
		}
		for i, n := range b.nodes {
			for _, key := range damage.keys[i] {
				n.flipBit(b.offsets[key])
			}
			logged[i] = len(n.Log.String())
		}
		if damage.wiped {
			b.nodes[2].Wipe()
		}
		for _, n := range b.nodes {
			n.Start()
		}
		b.waitHealthy()
		for i, n := range b.nodes {
			b.requireValues(n)
			if len(damage.keys[i]) == 0 {
				continue
			}
			b.eventually("a line about the repair", func() error {
				if log := n.Log.String()[logged[i]:]; !strings.Contains(log, "repaired damage") {
					return errors.New(log)
				}
				return nil
			})
			require.NotContains(t, n.Log.String(), "has put it aside")
		}
	}
	b.put("after", "the repairs")
}
