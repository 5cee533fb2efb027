package servertest

import (
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// The topic "history" has HistoryPartitions partitions, each with HistoryRecords records of HistoryRecordSize bytes.
// Together that is enough for a replay, but half of it is not.
const (
	HistoryPartitions = 6
	HistoryRecords    = 16
	HistoryRecordSize = 512 << 10
)

// Stays is the preferred read replica of a partition that is not redirected.
const Stays = -1

// AllFrom returns the same offset, or the same replica, for all partitions of "history".
func AllFrom[T int32 | int64](value T) []T { return slices.Repeat([]T{value}, HistoryPartitions) }

// Replayer is a connection of a consumer of the topic "history".
type Replayer struct {
	T     *testing.T
	Conn  net.Conn
	Rack  string
	Epoch int32
}

// Request returns a request for one batch of each of the first partitions, from the given offsets, without a wait.
func (r *Replayer) Request(offsets ...int64) *kmsg.FetchRequest {
	topic := kmsg.FetchRequestTopic{Topic: "history"}
	for i, offset := range offsets {
		p := kmsg.NewFetchRequestTopicPartition()
		p.Partition, p.FetchOffset, p.CurrentLeaderEpoch = int32(i), offset, r.Epoch
		p.PartitionMaxBytes = HistoryRecordSize * 3 / 2
		topic.Partitions = append(topic.Partitions, p)
	}
	return &kmsg.FetchRequest{
		Version: 12, ReplicaID: -1, SessionEpoch: -1, MaxBytes: 50 << 20, Rack: r.Rack,
		Topics: []kmsg.FetchRequestTopic{topic},
	}
}

// Fetch sends a [Replayer.Request], and returns the response for each partition.
func (r *Replayer) Fetch(offsets ...int64) []kmsg.FetchResponseTopicPartition {
	return AskKafka[*kmsg.FetchResponse](r.T, r.Conn, r.Request(offsets...)).Topics[0].Partitions
}

// Replicas fetches, and returns the preferred read replica of each partition. It checks that there is no error, and
// that a partition has records unless it is redirected or at its end.
func (r *Replayer) Replicas(offsets ...int64) (replicas []int32) {
	r.T.Helper()
	for i, p := range r.Fetch(offsets...) {
		require.Zero(r.T, p.ErrorCode)
		wantsRecords := p.PreferredReadReplica == Stays && offsets[i] < HistoryRecords
		require.Equal(r.T, wantsRecords, len(p.RecordBatches) > 0, "records of partition %d", i)
		replicas = append(replicas, p.PreferredReadReplica)
	}
	return replicas
}

// Spread starts a replay, and returns the replicas in the response to its second fetch. The first is always served.
func (r *Replayer) Spread(offsets ...int64) []int32 {
	r.T.Helper()
	first := r.Replicas(offsets...)
	if r.Rack == "" {
		require.Equal(r.T, AllFrom[int32](Stays), first)
	}
	return r.Replicas(offsets...)
}
