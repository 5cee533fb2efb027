package replication

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/gather"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

// A single server grows to a cluster of three, and shrinks again. No append fails in the meantime.
func TestServerGrowsUnderLoad(t *testing.T) {
	h := &hub{nodes: map[core.NodeID]chan *core.Message{}}
	var members []*member
	for id := range core.NodeID(3) {
		m := &member{t: t, hub: h, id: id + 1, disk: vfs.NewMem(), grown: true}
		m.start()
		t.Cleanup(m.stop)
		members = append(members, m)
	}
	one := members[0]
	var appended atomic.Uint64
	var clients sync.WaitGroup
	stop := make(chan struct{})
	for i := range 4 {
		clients.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				done := make(chan error, 1)
				if i == 0 {
					done <- one.Append(context.Background(), newAppend([]byte("value")))
				} else {
					one.AppendRecords(0, []storage.Record{{Value: []byte("value")}}, gather.NextWhenDone,
						func(_ uint64, _ core.NodeID, err error) { done <- err })
				}
				if err := <-done; err != nil {
					t.Errorf("after %d appends: %v", appended.Load(), err)
					return
				}
				appended.Add(1)
			}
		})
	}
	change := func(do func() error, nodes, voters int) {
		t.Helper()
		before := appended.Load()
		require.Eventually(t, func() bool {
			err := do()
			if err != nil && !errors.Is(err, core.ErrChanging) {
				t.Error(err)
			}
			return err == nil
		}, time.Minute, time.Millisecond)
		require.Eventually(t, func() bool {
			s, err := one.Status(t.Context())
			list, failed := one.Nodes(t.Context())
			return err == nil && failed == nil && len(s.Voters) == voters && len(list) == nodes && !s.MembershipChanging && appended.Load() > before+100
		}, time.Minute, time.Millisecond)
	}
	change(func() error { return one.AddNode(t.Context(), core.Node{ID: 2, Address: "two:1"}, "one:1") }, 2, 1)
	change(func() error { return one.AddNode(t.Context(), core.Node{ID: 3, Address: "three:1"}, "one:1") }, 3, 3)
	list, err := members[2].Nodes(t.Context())
	require.NoError(t, err)
	require.True(t, slices.Equal([]core.Node{{ID: 1, Address: "one:1"}, {ID: 2, Address: "two:1"}, {ID: 3, Address: "three:1"}}, list), "%v", list)
	change(func() error { return one.Remove(t.Context(), 2, 3) }, 1, 1)
	close(stop)
	clients.Wait()
	end, err := one.ReadIndex(t.Context())
	require.NoError(t, err)
	require.Equal(t, appended.Load(), end)
	s, err := one.Status(t.Context())
	require.NoError(t, err)
	require.True(t, s.Alone)
}
