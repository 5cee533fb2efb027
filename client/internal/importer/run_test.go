package importer

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/zue-log/zue/net/wire"
)

// A partition can wait several rounds for its first batch. Only a start that moves in the meantime has lost records.
func TestWarningOfExpiredRecords(t *testing.T) {
	var warnings []string
	im := New(Options{Warn: func(message string) { warnings = append(warnings, message) }})
	for _, start := range []int64{100, 100, 120, 120} {
		im.warnOfLostRecords(&partition{sourcePartition: &sourcePartition{topic: &sourceTopic{name: "a"}, logStart: start}})
	}
	require.Equal(t, []string{"the source has removed the offsets 100 to 119 of a/0 before they were copied"}, warnings)
}

// serveMetadata responds to each request on a connection with metadata in which the topic of the groups has this
// leader.
func serveMetadata(conn net.Conn, leader int32) {
	defer conn.Close()
	for size := make([]byte, 4); ; {
		if _, err := io.ReadFull(conn, size); err != nil {
			return
		}
		request := make([]byte, binary.BigEndian.Uint32(size))
		if _, err := io.ReadFull(conn, request); err != nil {
			return
		}
		response := kmsg.MetadataResponse{Topics: []kmsg.MetadataResponseTopic{{
			Topic: new(wire.OffsetsTopic), Partitions: []kmsg.MetadataResponseTopicPartition{{Partition: 3, Leader: leader}},
		}}}
		body := response.AppendTo(request[4:8:8]) // after the correlation id
		if _, err := conn.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...)); err != nil {
			return
		}
	}
}

func TestCoordinatorIsDown(t *testing.T) {
	check := func(leader int32) error {
		c, err := kgo.NewClient(kgo.MaxVersions(kversion.V0_9_0()), kgo.Dialer(func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			go serveMetadata(far, leader)
			return near, nil
		}))
		require.NoError(t, err)
		defer c.Close()
		return checkCoordinators(t.Context(), c)
	}
	require.NoError(t, check(1))
	require.ErrorContains(t, check(-1), "__consumer_offsets/3 has no leader")
}
