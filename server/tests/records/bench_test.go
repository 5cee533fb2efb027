package records_test

import (
	"bytes"
	"fmt"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// readable returns a connection to a log whose partition 0 has 4,000 records. With others, the log also has another
// partition, to which each second batch belongs.
func readable(b *testing.B, others bool) *servertest.Peer {
	addr, _, _ := servertest.Start(b, storage.Options{Sync: storage.SyncNever()})
	p := servertest.NewPeer(b, addr)
	other := uint32(0)
	if others {
		other = p.Create("other", 1)[0]
		p.AppendTo(other, "v")
	}
	for range 400 {
		p.Batch(servertest.Encoded(batch.CodecNone,
			strings.Split(strings.Repeat(strings.Repeat("v", 100)+" ", 10), " ")[:10]...))
		if others {
			p.Batch(servertest.Encoded(batch.CodecNone, strings.Repeat("v", 1000)).To(other))
		}
	}
	return p
}

// BenchmarkRead reads records with the original message, 100 at a time.
func BenchmarkRead(b *testing.B) {
	for _, others := range []bool{false, true} {
		b.Run(fmt.Sprintf("others=%t", others), func(b *testing.B) {
			p := readable(b, others)
			var out []byte
			for i := range 100 {
				out = wire.ReadRequest{Offset: uint64(i * 40)}.AppendTo(out)
			}
			b.ReportAllocs()
			for b.Loop() {
				if _, err := p.Conn.Write(out); err != nil {
					b.Fatal(err)
				}
				for range 100 {
					if f := p.Frame(); f.Type != wire.TypeReadResponse {
						b.Fatal(f.Type)
					}
				}
			}
		})
	}
}

// BenchmarkFetch fetches records of partition 0.
func BenchmarkFetch(b *testing.B) {
	for _, others := range []bool{false, true} {
		p := readable(b, others)
		for _, size := range []uint32{1, 64 << 10, 1 << 20} {
			b.Run(fmt.Sprintf("others=%t/bytes=%d", others, size), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					p.Send(servertest.FetchOne{MaxBytes: size})
					f := p.Frame()
					if f.Type != wire.TypeFetchResponse {
						b.Fatal(f.Type)
					}
					b.SetBytes(int64(len(f.Payload)))
				}
			})
		}
	}
}

// BenchmarkAppendWithConsumers appends records to a partition for which 100 consumers wait: some for the next record,
// others for a megabyte of records.
func BenchmarkAppendWithConsumers(b *testing.B) {
	for _, minBytes := range []uint32{1, 1 << 20} {
		b.Run(fmt.Sprintf("min=%d", minBytes), func(b *testing.B) {
			addr, _, _ := servertest.Start(b, storage.Options{Sync: storage.SyncNever()})
			p := servertest.NewPeer(b, addr)
			a := p.Create("a", 1)[0]
			for range 100 {
				q := servertest.NewPeer(b, addr)
				go func() {
					m := servertest.FetchOne{Partition: a, MaxBytes: 1 << 20, MinBytes: minBytes, WaitMillis: 10_000}
					for next := uint64(0); ; {
						m.Offset = next
						if _, err := q.Conn.Write(m.AppendTo(nil)); err != nil {
							return
						}
						for {
							f, ok, err := q.Decoder.Next()
							if err == nil && !ok {
								err = q.Decoder.Fill()
							}
							if err != nil {
								return
							}
							if ok {
								if r, err := wire.Parse[wire.FetchResponse](f.Payload); err == nil {
									next = r.Partitions[0].End
								}
								break
							}
						}
					}
				}()
			}
			for b.Loop() {
				p.AppendTo(a, "v")
			}
		})
	}
}

// BenchmarkHTTPAppend appends one record with each request, on 64 connections. Only the server allocates.
func BenchmarkHTTPAppend(b *testing.B) {
	addr, _, _ := servertest.Start(b, storage.Options{})
	servertest.NewPeer(b, addr).Create("t", 1)
	body := `{"records":[{"value":"` + strings.Repeat("v", 100) + `"}]}`
	request := fmt.Appendf(nil, "POST /v1/topics/t/records HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s",
		len(body), body)
	b.ReportAllocs()
	b.SetParallelism(max(64/runtime.GOMAXPROCS(0), 1))
	b.RunParallel(func(pb *testing.PB) {
		c, response := servertest.Dial(b, addr), make([]byte, 1000)
		for pb.Next() {
			_, _ = c.Write(request) // Read fails, too
			if n, err := c.Read(response); !bytes.Contains(response[:n], []byte(`{"offsets":`)) {
				b.Errorf("%v: %s", err, response[:n])
				return
			}
		}
	})
}

// BenchmarkTLS compares synced appends with TLS and authentication to those with neither. Each iteration is a short run
// of both, so that noise affects them alike.
func BenchmarkTLS(b *testing.B) {
	for _, nodes := range []int{1, 3} {
		for _, load := range []struct{ clients, inFlight, records int }{{1, 1, 100}, {64, 1, 2048}, {1, 1024, 16384}} {
			b.Run(fmt.Sprintf("nodes=%d/clients=%d/each=%d", nodes, load.clients, load.inFlight), func(b *testing.B) {
				plain, secure := servertest.StartCluster(b, nodes).Nodes[0], servertest.StartSecure(b, nodes, true)
				if plain.AwaitWhole(0); nodes > 1 {
					plain = plain.Leader()
				}
				require.NoError(b, secure.Root.Grant(b.Context(), "User:writer",
					api.ACL{Permission: api.PermissionWrite, Pattern: "default"}))
				var conns [2][]net.Conn
				for range load.clients {
					conns[0], conns[1] = append(conns[0], servertest.Dial(b, plain.Address)), append(conns[1],
						secure.ConnectAs(secure.Led, "writer").Conn)
				}
				var rates [2][]float64
				b.ReportAllocs()
				for b.Loop() {
					for i := range conns {
						began := time.Now()
						appendOn(b, conns[i], load.inFlight, load.records)
						rates[i] = append(rates[i], float64(load.records)/time.Since(began).Seconds())
					}
				}
				require.GreaterOrEqual(b, int(secure.Led.Status().EndOffset), b.N*load.records)
				median := func(i int) float64 { return slices.Sorted(slices.Values(rates[i]))[b.N/2] }
				b.ReportMetric(median(0), "plain/s")
				b.ReportMetric(median(1)/median(0), "tls/plain")
			})
		}
	}
}
