package kafka_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
)

// importGaps creates topics that end with a gap, and returns their names.
func importGaps(t *testing.T, c *client.Client) []string {
	// The batch spans the offsets 0 to 3, and has records only at 0 and 1.
	body, err := batch.Retain(nil, batch.Append(nil, slices.Repeat([]batch.Record{{Value: make([]byte, 100)}}, 4), 1),
		[]bool{true, true, false, false})
	require.NoError(t, err)
	body, err = batch.Compress(nil, body, batch.CodecGzip)
	require.NoError(t, err)
	inBatch := servertest.BeginImport(t, c, "in-batch", nil)
	afterBatch := servertest.BeginImport(t, c, "after-batch", nil)
	empty := servertest.BeginImport(t, c, "empty", nil)
	long := servertest.BeginImport(t, c, "long", nil)
	gap := servertest.ImportBatch(afterBatch, 9, batch.Empty())
	gap.EndOffset = 4
	require.NoError(t, c.Import(t.Context(), servertest.ImportBatch(inBatch, 0, body),
		servertest.ImportBatch(afterBatch, 0, body), gap,
		servertest.ImportBatch(empty, 9, batch.Empty()), servertest.ImportBatch(long, 9_999_999_999, batch.Empty())))
	return []string{"in-batch", "after-batch", "empty", "long"}
}

// gapFetch returns a fetch that opens a session, if its version has sessions.
func gapFetch(version int16, topic string, offset int64, maxBytes int32) *kmsg.FetchRequest {
	p := kmsg.NewFetchRequestTopicPartition()
	p.FetchOffset, p.PartitionMaxBytes = offset, maxBytes
	r := servertest.IdleFetch(0)
	r.Version, r.MaxBytes = version, maxBytes
	r.Topics[0] = kmsg.FetchRequestTopic{Topic: topic, Partitions: []kmsg.FetchRequestTopicPartition{p}}
	return r
}

// describeBatches checks the batches of a response with one partition, and returns their kinds with their first and
// last offsets.
func describeBatches(t *testing.T, response *kmsg.FetchResponse) string {
	require.Zero(t, response.ErrorCode)
	p := response.Topics[0].Partitions[0]
	require.Zero(t, p.ErrorCode)
	var described []string
	for rest := p.RecordBatches; len(rest) > 0; {
		var b kmsg.RecordBatch
		require.NoError(t, b.ReadFrom(rest))
		end := batch.FrameSize + batch.HeaderSize + len(b.Records)
		body := rest[batch.FrameSize:end]
		require.Equal(t, batch.Checksum(body), uint32(b.CRC))
		kind := fmt.Sprint(b.NumRecords, " records")
		if batch.Control(body) {
			kind = "marker"
		}
		described = append(described, fmt.Sprintf("%s %d..%d", kind, b.FirstOffset, b.FirstOffset+int64(b.LastOffsetDelta)))
		rest = rest[end:]
	}
	return fmt.Sprint(described)
}

// docs/internals/gaps.md says why clients need exactly these batches.
func TestBatchesAtAGap(t *testing.T) {
	t.Parallel()
	o := server.MemberOptions{Dir: t.TempDir(), Listener: harness.Listen(t).(server.Listener)}
	o.Backup.Bucket = bucket.Dir{Path: t.TempDir()}
	o.Deadlines.Min = time.Second
	m, err := server.StartMember(o)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
	addr := m.Addr().String()
	c := servertest.Connect(t, addr, client.Options{})
	topics := importGaps(t, c)
	t.Run("local", func(t *testing.T) { checkBatchesAtAGap(t, addr) })

	tiering := client.Settings{"remote.storage.enable": "true", "local.retention.ms": "0", "segment.ms": "1000"}
	require.NoError(t, c.AlterTopics(t.Context(), tiering, topics...))
	system := servertest.InstanceOf(m).Broker.System()
	for _, topic := range topics[:2] { // those with records
		harness.AwaitCount(t, "tiered offsets", 4, func() uint64 {
			start, _ := system.LocalLogStartOffset(broker.Named(topic, 0))
			return start
		})
	}
	t.Run("tiered", func(t *testing.T) { checkBatchesAtAGap(t, addr) })
}

func checkBatchesAtAGap(t *testing.T, addr string) {
	conn := servertest.Dial(t, addr)
	// fetch repeats a request while the response is empty, as it is during a slow download from the bucket.
	fetch := func(r *kmsg.FetchRequest) (batches string) {
		harness.Eventually(t, "batches", func() error {
			if batches = describeBatches(t, servertest.AskKafka[*kmsg.FetchResponse](t, conn, r)); batches == "[]" {
				return fmt.Errorf("none for %+v", r)
			}
			return nil
		})
		return batches
	}
	for _, c := range []struct {
		topic           string
		offset          int64
		hiding, showing string // for a client that hides markers, and for one that may show them
	}{
		{"in-batch", 0, "[2 records 0..1]", "[2 records 0..3]"},
		{"in-batch", 1, "[2 records 0..1]", "[2 records 0..3]"},
		{"in-batch", 2, "[marker 3..3]", "[marker 1..3]"},
		{"after-batch", 4, "[marker 9..9]", "[marker 3..9]"},
		{"after-batch", 9, "[marker 9..9]", "[marker 8..9]"},
		{"empty", 0, "[marker 9..9]", "[marker -1..9]"},
		{"long", 1, "[marker 9999999999..9999999999]", "[marker 0..2147483646 0 records 9999999999..9999999999]"},
	} {
		for _, sender := range []struct {
			version int16
			level   int8
			want    string
		}{
			{4, 0, c.showing},
			{4, 1, c.hiding},
			{10, 0, c.showing},
			{10, 1, c.showing},
			{11, 0, c.hiding},
			{12, 1, c.hiding},
		} {
			for _, maxBytes := range []int32{1, 1 << 20} {
				r := gapFetch(sender.version, c.topic, c.offset, maxBytes)
				r.IsolationLevel = sender.level
				require.Equal(t, sender.want, fetch(r), "%+v", r)
			}
		}
	}
}

// A client that does not pass a gap at once must not spin, and its session must get the marker again.
func TestOldFetchWaitsAtAGap(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	importGaps(t, servertest.Connect(t, addr, client.Options{}))
	conn := servertest.Dial(t, addr)
	r := gapFetch(10, "after-batch", 2, 1<<20)
	r.MaxWaitMillis = 100
	for range 2 {
		began := time.Now()
		response := servertest.AskKafka[*kmsg.FetchResponse](t, conn, r)
		require.GreaterOrEqual(t, time.Since(began), 50*time.Millisecond) // a slow machine only adds to it
		require.Equal(t, "[marker 1..9]", describeBatches(t, response))
		r.SessionID, r.SessionEpoch, r.Topics = response.SessionID, 1, nil
	}
}

// Many clients commit the offset after their last record. If only a gap follows, the group must not seem stalled.
func TestGapIsNoLag(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	importGaps(t, servertest.Connect(t, addr, client.Options{}))
	admin := kadm.NewClient(servertest.KafkaClient(t, addr))
	for group, next := range map[string]int64{"finished": 2, "behind": 1} {
		var offsets kadm.Offsets
		offsets.AddOffset("in-batch", 0, next, -1)
		offsets.AddOffset("after-batch", 0, next, -1)
		require.NoError(t, admin.CommitAllOffsets(t.Context(), group, offsets))
	}
	lags := map[string]uint64{}
	for _, l := range servertest.LagsOf(s.Groups) {
		lags[l.Group+" "+l.Topic] = l.Lag
	}
	require.Equal(t, map[string]uint64{"finished in-batch": 0, "finished after-batch": 0, "behind in-batch": 3, "behind after-batch": 9}, lags)
}
