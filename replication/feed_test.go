package replication

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// heldTransport is a transport that keeps messages until the test calls their done functions.
type heldTransport struct {
	sent []*core.Message
	done []func()
}

func (h *heldTransport) Send(messages []*core.Message, done func()) {
	h.sent = append(h.sent, messages...)
	if done != nil {
		h.done = append(h.done, done)
	}
}

// A feed sends messages in order, whether or not it must load them. It limits the bytes that are not sent yet. It drops
// queued messages when others were lost.
func TestFeed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, err := storage.Open("log",
			storage.Options{FS: vfs.NewMem(), ManualCommit: true, Sync: storage.SyncNever()})
		require.NoError(t, err)
		value := []byte(strings.Repeat("v", 1<<20))
		for i := range uint64(20) {
			body := batch.Append(nil, []storage.Record{{Value: value}}, 1)
			_, err := log.AppendEntries(storage.NewEntry(i+1, 1, storage.KindData, body)).Wait()
			require.NoError(t, err)
		}
		to := &heldTransport{}
		n := &Node{
			opts:     Options{Transport: to},
			coreLock: make(chan struct{}, 1),
			log:      log,
			inputs:   make(chan func(*core.Core), 10),
			limiter:  limiter{rate: 1 << 30},
		}
		n.coreLock <- struct{}{} // locked for good, because this node has no core
		f := newFeed(n)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			f.run(ctx)
		}()
		stored := func(index uint64) *core.Message {
			return &core.Message{Kind: core.KindRaft, To: 2, Raft: &raftpb.Message{Type: raftpb.MsgApp.Enum(), Index: new(index - 1), Entries: []*raftpb.Entry{
				core.Placeholder(index, 1, len(value)),
			}}}
		}
		inMemory := &core.Message{
			Kind: core.KindRaft, To: 2, Raft: &raftpb.Message{Type: raftpb.MsgApp.Enum(), Index: new(uint64(99))},
		}
		require.True(t, stored(1).NeedsLoad())
		indexes := func() (is []uint64) {
			synctest.Wait()
			for _, m := range to.sent {
				is = append(is, m.Raft.GetIndex()+1)
				require.False(t, m.NeedsLoad())
			}
			return is
		}
		for i := range uint64(3) {
			require.True(t, f.put(stored(i+1)))
		}
		require.True(t, f.put(inMemory))
		require.Equal(t, []uint64{1, 2, 3, 100}, indexes())
		require.Zero(t, f.queued.Load())
		for i := range uint64(6) {
			require.True(t, f.put(stored(i+4)))
		}
		require.True(t, f.put(inMemory))
		require.Equal(t, []uint64{1, 2, 3, 100, 4}, indexes(), "more than 4 MiB are unsent")
		require.EqualValues(t, 6, f.queued.Load())
		to.done[0]()
		require.Equal(t, []uint64{1, 2, 3, 100, 4, 5}, indexes())
		f.lossCount.Add(1)
		require.True(t, f.put(stored(11)))
		for _, done := range to.done[1:] {
			done()
		}
		require.Equal(t, []uint64{1, 2, 3, 100, 4, 5, 6, 11}, indexes(), "6 was being sent, the others were dropped")
		require.True(t, f.put(stored(21)))
		require.Len(t, indexes(), 8)
		require.Len(t, n.inputs, 1, "the core is told about the error")

		for i := range maxFeedMessages + 20 {
			if !f.put(stored(12)) {
				require.Greater(t, i, maxFeedMessages)
				cancel() // the feed is waiting for the transport
				close(f.queue)
				<-ended
				break
			}
		}
		require.Error(t, ctx.Err(), "the queue was never full")
		require.Zero(t, f.queued.Load())
		require.NoError(t, log.Close())
	})
}

// Lagging followers get the configured rate, or twice the appended bytes if that is more, or everything if no client
// appends.
func TestLimiter(t *testing.T) {
	const step, size = 10 * time.Millisecond, 100 << 10
	for _, c := range []struct {
		rate, appends int64 // bytes per second
		want          float64
	}{
		{10 << 20, 1, 10 << 20},
		{10 << 20, 2 << 20, 10 << 20},
		{10 << 20, 20 << 20, 40 << 20},
		{10 << 20, 200 << 20, 400 << 20},
	} {
		t.Run(fmt.Sprint(c.rate, c.appends), func(t *testing.T) {
			p := limiter{rate: c.rate}
			now := time.Now()
			run := func(d time.Duration) (sent int64) {
				for end := now.Add(d); now.Before(end); now = now.Add(step) {
					p.appendedBytes.Add(max(c.appends*int64(step)/int64(time.Second), 1))
					for p.pause(now) == 0 {
						p.spend(size)
						sent += size
					}
				}
				return sent
			}
			run(time.Second)
			require.InEpsilon(t, c.want*10, float64(run(10*time.Second)), 0.05)
			// An unused budget does not accumulate.
			p.appendedBytes.Add(1 << 40)
			now = now.Add(time.Hour)
			require.InEpsilon(t, c.want*10, float64(run(10*time.Second)), 0.05)
			now = now.Add(limiterInterval)
			p.pause(now) // sees the last appends
			now = now.Add(2 * idleAfter)
			for range 1000 {
				require.Zero(t, p.pause(now), "no client appends")
				p.spend(size)
			}
			now = now.Add(limiterInterval)
			run(100 * time.Millisecond)
			require.InEpsilon(t, c.want*10, float64(run(10*time.Second)), 0.05, "the limit applies again")
		})
	}
	p := limiter{rate: 1}
	p.appendedBytes.Add(1)
	ctx, cancel := context.WithCancel(t.Context())
	require.NoError(t, p.wait(ctx))
	p.spend(1 << 30)
	cancel()
	require.ErrorIs(t, p.wait(ctx), context.Canceled)
}
