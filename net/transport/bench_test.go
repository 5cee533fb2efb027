package transport

import (
	"fmt"
	"net"
	"sync"
	"testing"

	"github.com/zue-log/zue/net/wire"
)

// BenchmarkLoopback sends frames over TCP within one process, with up to window frames in flight.
func BenchmarkLoopback(b *testing.B) {
	const window = 256
	for _, size := range []int{1 << 10, 64 << 10} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				b.Fatal(err)
			}
			inFlight := make(chan struct{}, window)
			receiver, err := New(Options{Self: 2, Cluster: Cluster{Peers: map[uint16][]string{1: {"127.0.0.1:1"}}}, Receive: func(uint16, wire.Frame) error {
				<-inFlight
				return nil
			}})
			if err != nil {
				b.Fatal(err)
			}
			var tasks sync.WaitGroup
			tasks.Go(func() {
				for range 2 {
					conn, err := listener.Accept()
					if err != nil {
						return
					}
					tasks.Go(func() { _ = serve(receiver, conn) })
				}
			})
			sender, err := New(Options{
				Self:    1,
				Cluster: Cluster{Peers: map[uint16][]string{2: {listener.Addr().String()}}},
				Receive: func(uint16, wire.Frame) error { return nil },
			})
			if err != nil {
				b.Fatal(err)
			}
			f := net.Buffers{make([]byte, 64), make([]byte, size-64)}
			if err := wire.SealPeerFrame(wire.TypeReplicate, f); err != nil {
				b.Fatal(err)
			}
			inFlight <- struct{}{}
			sender.Send(2, Bulk, f, nil) // connects
			for range window {
				inFlight <- struct{}{}
				sender.Send(2, Bulk, f, nil)
			}
			b.ReportAllocs()
			b.SetBytes(int64(size))
			for b.Loop() {
				inFlight <- struct{}{}
				if !sender.Send(2, Bulk, f, nil) {
					b.Fatal("dropped")
				}
			}
			b.StopTimer()
			sender.Close()
			close(inFlight)
			receiver.Close()
			listener.Close()
			tasks.Wait()
		})
	}
}
