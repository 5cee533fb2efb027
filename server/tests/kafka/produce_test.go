package kafka_test

import (
	"encoding/binary"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Small requests share entries. They keep their order, also around large and refused ones.
func TestKafkaRequestsShareEntries(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	servertest.NewPeer(t, addr).Create("orders", 1)
	const requests = 300
	refused := func(i int) bool { return i%7 == 3 }
	var stream []byte
	for i := range requests {
		body := batch.Append(nil, []storage.Record{{}}, 1)
		if refused(i) {
			body = servertest.ProducedBy(t, 1234, 0)
		} else if i%100 == 50 {
			body = batch.Append(nil, []storage.Record{{Value: make([]byte, 50_000)}}, 1)
		}
		r := servertest.ProduceRequest("orders", body)
		r.SetVersion(7)
		stream = append(stream, new(kmsg.RequestFormatter).AppendRequest(nil, r, int32(i))...)
	}
	c := servertest.Dial(t, addr)
	_, err := c.Write(stream)
	require.NoError(t, err)
	next := int64(0)
	for i := range requests {
		var header struct{ Size, Correlation int32 }
		require.NoError(t, binary.Read(c, binary.BigEndian, &header))
		require.EqualValues(t, i, header.Correlation)
		body, a := make([]byte, header.Size-4), kmsg.ProduceResponse{Version: 7}
		_, err := io.ReadFull(c, body)
		require.NoError(t, err)
		require.NoError(t, a.ReadFrom(body))
		p := a.Topics[0].Partitions[0]
		if refused(i) {
			require.Equal(t, kerr.UnknownProducerID.Code, p.ErrorCode, i)
			continue
		}
		require.Equal(t, next, p.BaseOffset, i)
		next++
	}
	require.Less(t, log.Metrics().LastIndex, uint64(next))
}

// A large request becomes several entries. Each batch keeps its outcome, wherever an entry ends.
func TestKafkaRequestInSeveralEntries(t *testing.T) {
	t.Parallel()
	addr, _, log := servertest.Start(t, storage.Options{})
	servertest.NewPeer(t, addr).Create("orders", 10)
	good := batch.Append(nil, []storage.Record{{Value: make([]byte, 500_000)}}, 1)
	bad := good[:len(good)-1]
	before := log.Metrics().LastIndex
	_, errs := servertest.ProduceResults(t, servertest.KafkaClient(t, addr, servertest.ByName()),
		servertest.ProduceRequest("orders", bad, good, good, bad, good, bad, good, good, bad, bad))
	invalid := kerr.InvalidRecord
	require.Equal(t, []error{invalid, nil, nil, invalid, nil, invalid, nil, nil, invalid, invalid}, errs)
	require.EqualValues(t, 5, log.EndOffset())
	require.GreaterOrEqual(t, log.Metrics().LastIndex, before+3)
}
