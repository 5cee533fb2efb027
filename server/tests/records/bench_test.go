package server

import (
	"bytes"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// readable returns a connection to a log whose partition 0 has 4,000 records. With others, the log also has another
// partition, to which each second batch belongs.
func readable(b *testing.B, others bool) *peer {
	addr, _, _ := start(b, storage.Options{Sync: storage.SyncNever()})
	p := newPeer(b, addr)
	other := uint32(0)
	if others {
		other = p.create("other", 1)[0]
		p.appendTo(other, "v")
	}
	for range 400 {
		p.batch(encoded(batch.CodecNone, strings.Split(strings.Repeat(strings.Repeat("v", 100)+" ", 10), " ")[:10]...))
		if others {
			p.batch(encoded(batch.CodecNone, strings.Repeat("v", 1000)).to(other))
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
				if _, err := p.c.Write(out); err != nil {
					b.Fatal(err)
				}
				for range 100 {
					if f := p.frame(); f.Type != wire.TypeReadResponse {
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
					p.send(fetchOne{MaxBytes: size})
					f := p.frame()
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
			addr, _, _ := start(b, storage.Options{Sync: storage.SyncNever()})
			p := newPeer(b, addr)
			a := p.create("a", 1)[0]
			for range 100 {
				q := newPeer(b, addr)
				go func() {
					m := fetchOne{Partition: a, MaxBytes: 1 << 20, MinBytes: minBytes, WaitMillis: 10_000}
					for next := uint64(0); ; {
						m.Offset = next
						if _, err := q.c.Write(m.AppendTo(nil)); err != nil {
							return
						}
						for {
							f, ok, err := q.d.Next()
							if err == nil && !ok {
								err = q.d.Fill()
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
				p.appendTo(a, "v")
			}
		})
	}
}

// BenchmarkHTTPAppend appends one record with each request, on 64 connections. Only the server allocates.
func BenchmarkHTTPAppend(b *testing.B) {
	addr, _, _ := start(b, storage.Options{})
	newPeer(b, addr).create("t", 1)
	body := `{"records":[{"value":"` + strings.Repeat("v", 100) + `"}]}`
	request := fmt.Appendf(nil, "POST /v1/topics/t/records HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s",
		len(body), body)
	b.ReportAllocs()
	b.SetParallelism(max(64/runtime.GOMAXPROCS(0), 1))
	b.RunParallel(func(pb *testing.PB) {
		c, response := dial(b, addr), make([]byte, 1000)
		for pb.Next() {
			_, _ = c.Write(request) // Read fails, too
			if n, err := c.Read(response); !bytes.Contains(response[:n], []byte(`{"offsets":`)) {
				b.Errorf("%v: %s", err, response[:n])
				return
			}
		}
	})
}
