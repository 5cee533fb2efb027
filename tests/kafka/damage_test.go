package kafka

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// TestDamagedBatch lets each client read past a batch that is damaged on the leader. The first response ends with a
// partial batch in its place, which the client must discard.
func TestDamagedBatch(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	producer := c.newClient(kgo.ProducerBatchCompression(kgo.NoCompression()))
	for _, d := range clients {
		t.Run(d.name, func(t *testing.T) {
			d.skipIfMissing(t)
			c.createTopic(d.name, 1)
			values := []string{"before", "damaged for " + d.name + "!", strings.Repeat("after", 20_000)}
			for _, value := range values {
				require.NoError(t, producer.ProduceSync(oneCall(t), &kgo.Record{Topic: d.name, Value: []byte(value)}).FirstErr())
			}
			damage(t, c.nodes[c.leader()].Dir, values[1])

			records, err := d.client.consume(oneCall(t), c.servers, d.name, len(values))
			require.NoError(t, err)
			var got []string
			for _, r := range records {
				got = append(got, string(r.Value))
			}
			require.Equal(t, values, got)
		})
	}
}

// damage changes a byte of a value in the log of a running node.
func damage(t *testing.T, dir, value string) {
	segments, err := filepath.Glob(filepath.Join(dir, "*.log"))
	require.NoError(t, err)
	for _, path := range segments {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		if at := bytes.Index(content, []byte(value)); at >= 0 {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			require.NoError(t, err)
			defer f.Close()
			_, err = f.WriteAt([]byte("?"), int64(at))
			require.NoError(t, err)
			return
		}
	}
	t.Fatalf("no segment has %q", value)
}
