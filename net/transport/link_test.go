package transport

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// gate blocks Receive for frames of one type until it is open.
type gate struct {
	typ  wire.Type
	open chan struct{}
}

func (g *gate) wrap(receive func(uint16, wire.Frame) error) func(uint16, wire.Frame) error {
	return func(from uint16, f wire.Frame) error {
		if f.Type == g.typ {
			<-g.open
		}
		return receive(from, f)
	}
}

// startGated starts node a, which queues up to maxQueueBytes, and node b, whose Receive blocks on frames of type typ
// until the gate is open.
func (f *fabric) startGated(typ wire.Type, maxQueueBytes int) (a, b *node, g *gate) {
	a, b, g = &node{}, &node{}, &gate{typ, make(chan struct{})}
	oa, ob := f.options(a, 1, 2), f.options(b, 2, 1)
	oa.MaxQueueBytes = maxQueueBytes
	ob.Receive = g.wrap(ob.Receive)
	f.start(b, ob)
	f.start(a, oa)
	wait(3 * time.Second)
	return a, b, g
}

// A node that accepts no entries still receives heartbeats. Entries beyond the limit are dropped, and Unreachable is
// called for them, at a limited rate.
func TestUrgentDoesNotWaitForBulk(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b, g := f.startGated(wire.TypeReplicate, 64<<10)
		before := a.lost(2)
		entry := frame(wire.TypeReplicate, string(make([]byte, 1<<10)))
		sent := 0
		for a.Send(2, Bulk, entry, nil) {
			synctest.Wait() // the first frames are written, up to the size of the reader's buffer
			sent++
		}
		require.Greater(t, sent, 40)
		synctest.Wait()
		require.Equal(t, before+1, a.lost(2))
		for range 1000 {
			require.False(t, a.Send(2, Bulk, entry, nil))
		}
		require.True(t, a.Send(2, Urgent, frame(wire.TypeHeartbeat, "heartbeat"), nil))
		synctest.Wait()
		require.Equal(t, []got{{1, wire.TypeHeartbeat, "heartbeat"}}, b.received())
		require.Equal(t, before+1, a.lost(2), "too early for another call")
		wait(reportPause)
		require.Equal(t, before+2, a.lost(2))
		require.EqualValues(t, 1001, a.Links()[0].Bulk.Dropped)
		close(g.open)
		synctest.Wait()
		require.Len(t, b.received(), 1+sent, "every accepted frame has arrived")
	})
}

func TestFullQueueDropsTheOldestUrgentFrames(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b, g := f.startGated(wire.TypeHeartbeat, 16*10*(frameCost+10))
		for i := range 1000 {
			require.True(t, a.Send(2, Urgent, frame(wire.TypeHeartbeat, fmt.Sprintf("%5d", i)), nil))
			synctest.Wait()
		}
		require.EqualValues(t, 100, a.Links()[0].Urgent.QueuedBytes)
		close(g.open)
		synctest.Wait()
		all := b.received()
		require.Greater(t, len(all), 10)
		for i, got := range all[len(all)-10:] {
			require.Equal(t, fmt.Sprintf("%5d", 990+i), got.payload)
		}
		require.EqualValues(t, 1000, len(all)+int(a.Links()[0].Urgent.Dropped))
		require.Positive(t, a.lost(2))
	})
}

func TestEmptyQueueAcceptsAFrameBeyondTheLimit(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a := &node{}
		o := f.options(a, 1, 2)
		o.MaxQueueBytes = 1
		o.Dial = func(ctx context.Context, address string) (net.Conn, error) {
			<-time.After(time.Second)
			return nil, errRefused
		}
		f.start(a, o)
		require.True(t, a.Send(2, Bulk, frame(wire.TypeReplicate, "one"), nil))
		require.False(t, a.Send(2, Bulk, frame(wire.TypeReplicate, "two"), nil))
		require.True(t, a.Send(2, Urgent, frame(wire.TypeHeartbeat, "one"), nil))
		require.True(t, a.Send(2, Urgent, frame(wire.TypeHeartbeat, "two"), nil))
		require.Equal(t, 8, a.Links()[0].Bulk.QueuedBytes)
		wait(time.Second)
		link := a.Links()[0]
		require.EqualValues(t, 2, link.Bulk.Dropped, "dropped after the failed dial")
		require.EqualValues(t, 2, link.Urgent.Dropped)
		require.Zero(t, link.Bulk.QueuedBytes)
		require.Equal(t, errRefused.Error(), link.Bulk.LastError)
	})
}

func TestPausesBetweenDialsDouble(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a := &node{}
		f.start(a, f.options(a, 1, 2))
		wait(time.Second)
		early := f.dialed("2")
		// The pauses are 20, 40, ... ms, each at least half of that. So 1 s is over before the eighth dial. There are
		// two connections.
		require.GreaterOrEqual(t, early, 2*5)
		require.LessOrEqual(t, early, 2*7)
		wait(time.Minute)
		late := f.dialed("2") - early
		require.GreaterOrEqual(t, late, 2*55)
		require.LessOrEqual(t, late, 2*121)
		require.LessOrEqual(t, a.lost(2), 2*130)
	})
}

// Two nodes with the same number replace each other's connections, but only slowly, and they log little.
func TestTwoNodesWithTheSameNumber(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, twin, b := &node{}, &node{}, &node{}
		f.start(b, f.options(b, 2, 1))
		f.start(a, f.options(a, 1, 2))
		f.start(twin, f.options(twin, 1, 2), "twin")
		wait(time.Minute)
		require.Less(t, f.dialed("2"), 2*2*130)
		require.LessOrEqual(t, a.log.count("\n")+twin.log.count("\n"), 20)
	})
}

// The sender closes a connection to a peer that accepts no data for 10 s, but not to a slow peer.
func TestStalledPeer(t *testing.T) {
	for _, pause := range []time.Duration{9 * time.Second, 0} {
		t.Run(pause.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				x, y := net.Pipe()
				first := make(chan net.Conn, 1)
				first <- x
				a := &node{}
				f := newFabric(t)
				o := f.options(a, 1, 2)
				o.Cluster.Peers[2] = []string{"2"}
				ends := make(chan struct{})
				o.Dial = func(context.Context, string) (net.Conn, error) {
					select {
					case conn := <-first:
						return conn, nil
					default:
						return nil, errRefused
					}
				}
				tr, err := New(o)
				require.NoError(t, err)
				a.Transport = tr
				acceptor := &Transport{opts: Options{Self: 2}, peers: map[uint16]*peer{1: {}}}
				dec := wire.NewDecoder(y, 0)
				hello, err := dec.Read()
				require.NoError(t, err)
				_, err = acceptor.acceptHandshake(y, dec, hello)
				require.NoError(t, err)
				_, err = y.Write(wire.PeerWelcome{}.AppendTo(nil))
				require.NoError(t, err)
				stopKeepAlives := startKeepAlives(y)
				defer stopKeepAlives()
				go func() {
					defer close(ends)
					b := make([]byte, 1)
					for pause > 0 {
						<-time.After(pause)
						if _, err := y.Read(b); err != nil {
							return
						}
					}
				}()
				synctest.Wait()
				require.True(t, a.Links()[0].Urgent.Connected || a.Links()[0].Bulk.Connected)
				priority := Urgent
				if a.Links()[0].Bulk.Connected {
					priority = Bulk
				}
				up := func() bool { l := a.Links()[0]; return l.Urgent.Connected || l.Bulk.Connected }
				require.True(t, a.Send(2, priority, frame(wire.TypeHeartbeat, "takes its time"), nil))
				wait(9 * time.Second)
				require.True(t, up())
				wait(2 * time.Second)
				require.Equal(t, pause > 0, up())
				wait(30 * time.Second)
				require.Equal(t, pause > 0, up())
				a.Close()
				y.Close()
				<-ends
			})
		})
	}
}

// mutedConn discards its writes while muted is set. To the other end, it looks like a process that hangs.
type mutedConn struct {
	net.Conn
	muted *atomic.Bool
}

func (c mutedConn) Write(b []byte) (int, error) {
	if c.muted.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// An idle link stays up. It is down while the peer hangs, although the peer's kernel accepts connections and data.
func TestHungPeer(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		var hung atomic.Bool
		a, b := &node{}, &node{}
		o := f.options(a, 1, 2)
		o.Dial = func(context.Context, string) (net.Conn, error) {
			dialer, acceptor := net.Pipe()
			f.tasks.Go(func() { serve(b.Transport, mutedConn{acceptor, &hung}) })
			return dialer, nil
		}
		f.start(b, f.options(b, 2, 1))
		f.start(a, o)
		requireConnected := func(want bool) {
			t.Helper()
			require.Equal(t, want, a.Links()[0].Urgent.Connected)
			require.Equal(t, want, a.Links()[0].Bulk.Connected)
		}
		wait(time.Minute)
		requireConnected(true)
		require.Zero(t, a.lost(2))

		hung.Store(true)
		wait(stallTimeout / 2)
		requireConnected(true)
		wait(stallTimeout / 2)
		requireConnected(false)
		require.Equal(t, "timed out waiting for node 2", a.Links()[0].Urgent.LastError)
		for range 60 {
			wait(time.Second)
			requireConnected(false)
		}

		hung.Store(false)
		wait(handshakeTimeout + maxBackoff)
		requireConnected(true)
	})
}

// With TLS, Dial waits for a peer that hangs, and returns the error of its context.
func TestDialTimesOut(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a := &node{}
		o := f.options(a, 1, 2)
		o.Dial = func(ctx context.Context, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		f.start(a, o)
		wait(dialTimeout)
		require.Equal(t, "timed out waiting for node 2", a.Links()[0].Urgent.LastError)
	})
}

// While Receive blocks, connections do not accumulate although the sender reconnects. Afterwards frames arrive in
// order.
func TestBlockedReceiverIsBounded(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, b := &node{}, &node{}
		g := gate{wire.TypeReplicate, make(chan struct{})}
		oa, ob := f.options(a, 1, 2), f.options(b, 2, 1)
		ob.Receive = g.wrap(ob.Receive)
		f.start(b, ob)
		f.start(a, oa)
		wait(3 * time.Second)
		dialed := f.dialed("2")
		large := string(make([]byte, 100<<10)) // more than the reader's buffer takes
		for i := range 60 {
			a.Send(2, Bulk, frame(wire.TypeReplicate, fmt.Sprint(i), large), nil)
			wait(5 * time.Second)
			b.Transport.mu.Lock()
			// Two dialed connections, one accepted for urgent frames, and two for bulk frames: one blocked, one
			// waiting.
			require.LessOrEqual(t, len(b.conns), 5)
			b.Transport.mu.Unlock()
		}
		require.Greater(t, f.dialed("2"), dialed+10)
		close(g.open)
		wait(20 * time.Second)
		last := -1
		for _, got := range b.received() {
			var i int
			_, err := fmt.Sscan(strings.TrimRight(got.payload, "\x00"), &i)
			require.NoError(t, err)
			require.Greater(t, i, last)
			last = i
		}
		require.Equal(t, 59, last)
	})
}

// The done function of a frame is called once if Send accepts the frame, and never otherwise.
func TestDoneIsCalledOnce(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fabric) {
		a, _, g := f.startGated(wire.TypeHeartbeat, 16*10*(frameCost+10))
		defer close(g.open)
		var mu sync.Mutex
		ended := map[int]int{}
		sent := 0
		send := func(priority Priority, typ wire.Type) bool {
			i := sent
			sent++
			return a.Send(2, priority, frame(typ, fmt.Sprintf("%5d", i)), func() {
				mu.Lock()
				defer mu.Unlock()
				ended[i]++
			})
		}
		count := func() (n int) {
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			for i, times := range ended {
				require.Equal(t, 1, times, i)
			}
			return len(ended)
		}
		require.False(t, a.Send(3, Bulk, frame(wire.TypeReplicate), func() {
			t.Error("done was called for an unknown node")
		}))
		require.False(t, a.Send(2, Bulk, nil, func() { t.Error("done was called for an invalid frame") }))
		require.True(t, send(Bulk, wire.TypeReplicate))
		require.Equal(t, 1, count(), "it was written")
		for range 1000 {
			require.True(t, send(Urgent, wire.TypeHeartbeat))
			synctest.Wait()
		}
		waiting := sent - count()
		require.Equal(t, 11, waiting, "one frame is being written, ten are queued")
		a.Close()
		require.Equal(t, sent, count(), "Close drops the queued frames")
		require.False(t, a.Send(2, Bulk, frame(wire.TypeReplicate), func() { t.Error("done was called after Close") }))
	})
}
