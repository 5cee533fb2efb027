package records_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

func TestFetchInOrder(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	p := servertest.NewPeer(t, addr)
	a := p.Create("a", 3)
	request := func(maxBytes uint32, offsets ...uint64) wire.FetchRequest {
		m := wire.FetchRequest{InOrder: true, MaxBytes: maxBytes, MinBytes: 1}
		for i, offset := range offsets {
			m.Partitions = append(m.Partitions, wire.FetchPartition{Partition: a[i], Offset: offset})
		}
		return m
	}
	// fetch describes each element of the response: its partition, and its error or the size of its data.
	fetch := func(m wire.FetchRequest) (runs []string) {
		for _, f := range p.FetchSeveral(m) {
			if f.Error != nil {
				runs = append(runs, fmt.Sprint(f.Partition-a[0], ":", f.Error.Code))
			} else {
				runs = append(runs, fmt.Sprint(f.Partition-a[0], ":", len(f.Data)))
			}
		}
		return runs
	}
	require.Equal(t, []string{"0:0"}, fetch(request(1000, 0, 0, 0)), "without records, the first partition")
	for _, i := range []int{2, 0, 0, 1, 2} {
		p.AppendTo(a[i], "v") // in a batch of 69 bytes
	}
	require.Equal(t, []string{"2:69", "0:138", "1:69", "2:69"}, fetch(request(1000, 0, 0, 0)))
	require.Equal(t, []string{"0:69", "1:69"}, fetch(request(1000, 1, 0)))
	require.Equal(t, []string{"2:69"}, fetch(request(0, 0, 0, 0)), "at least one batch")
	require.Equal(t, []string{"2:69", "0:138"}, fetch(request(300, 0, 0, 0)))

	p.Send(servertest.TrimOf("a", 0, 1))
	require.Equal(t, wire.TypeCallResponse, p.Frame().Type)
	require.Equal(t, []string{"0:invalid_offset", "2:invalid_offset"}, fetch(request(1000, 0, 0, 3)), "only the errors")

	waiting := request(1000, 2, 1, 2)
	waiting.WaitMillis = 60_000
	p.Send(waiting)
	servertest.NewPeer(t, addr).AppendTo(a[1], "new")
	response, err := wire.Parse[wire.FetchResponse](p.Frame().Payload)
	require.NoError(t, err)
	require.Equal(t, []string{"new"}, servertest.ValuesOf(t, response.Partitions[0], 1))
}
