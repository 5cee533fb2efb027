package kafka

import (
	"crypto/rand"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
)

// TestImportSpeed compares an import with a producer of the same records, which works like cold-100-fill of
// tools/compare.
func TestImportSpeed(t *testing.T) {
	harness.SkipUnlessMeasuring(t)
	const partitions, batch, size, total = 100, 16, 1 << 10, 2 << 30
	value := make([]byte, size)
	rand.Read(value)
	fill := func(c *cluster) time.Duration {
		producer := c.producer(kgo.MaxBufferedRecords(partitions*batch+1),
			kgo.ProducerBatchCompression(kgo.NoCompression()))
		began := time.Now()
		for range total / (partitions * batch * size) {
			for i := range partitions * batch {
				producer.Produce(t.Context(), &kgo.Record{Topic: "cold", Partition: int32(i % partitions), Value: value}, func(_ *kgo.Record, err error) {
					assert.NoError(t, err)
				})
			}
			require.NoError(t, producer.Flush(t.Context()))
		}
		return time.Since(began)
	}
	m := newMove(t, nil, nil)
	m.create("cold", partitions)
	fill(m.source)
	measure := func(command string) time.Duration {
		syscall.Sync()
		began, p := time.Now(), m.start(command)
		<-p.Done
		took, memory := time.Since(began), p.Cmd.ProcessState.SysUsage().(*syscall.Rusage).Maxrss>>10 // Linux counts KiB
		require.True(t, p.Cmd.ProcessState.Success(), "%s", p.Log)
		t.Logf("import %s: %v, %d MiB", command, took, memory)
		assert.Less(t, memory, int64(200))
		return took
	}
	var ratios []float64
	for range 3 {
		m.zue = newClusterOf(t, 1)
		m.zue.createTopic("cold", partitions)
		syscall.Sync()
		produced := fill(m.zue)
		t.Logf("a producer: %v", produced)
		m.zue.nodes[0].Kill()
		m.zue.nodes[0].Wipe()

		m.zue = newClusterOf(t, 1)
		ratios = append(ratios, produced.Seconds()/measure("run").Seconds())
		measure("finish")
		m.zue.nodes[0].Kill()
		m.zue.nodes[0].Wipe()
	}
	slices.Sort(ratios)
	t.Logf("the import is %.2f times as fast as a producer", ratios)
	require.GreaterOrEqual(t, ratios[1], 1.0)
}
