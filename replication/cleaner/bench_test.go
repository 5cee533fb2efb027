package cleaner

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
)

// BenchmarkCompact compacts a topic of 1 GiB, in batches of 1,000 records, that has ten records of each key.
func BenchmarkCompact(b *testing.B) {
	for _, size := range []int{100, 1024} {
		b.Run(fmt.Sprintf("record=%d", size), func(b *testing.B) {
			b.SetBytes(1 << 30)
			var work time.Duration
			for range b.N {
				b.StopTimer()
				n := newNode(b, b.TempDir(), storage.Options{Sync: storage.SyncNever()})
				partition := n.change(catalog.Create, "t", 1, compact)[0]
				rng := rand.New(rand.NewPCG(1, 1))
				records := make([]storage.Record, 1000)
				data := make([]byte, len(records)*size)
				for total := 0; total < 1<<30; total += len(data) {
					for i := range records {
						r := data[i*size:][:size-10]
						binary.LittleEndian.PutUint64(r, rng.Uint64N(uint64(1<<30/size/10)))
						records[i] = storage.Record{Timestamp: 1, Key: r[:16], Value: r[16:]}
					}
					n.append(storage.KindBatches, n.body(part{partition: partition, records: records}))
				}
				n.settle()
				n.addClockEntry(n.log.LastPosition().Index, 0)
				require.NoError(b, n.log.Sync())
				c := New(Options{Log: n.log, Catalog: n.catalog.Reader()})
				before := cpuTime()
				b.StartTimer()
				require.NoError(b, c.Run())
				b.StopTimer()
				work += cpuTime() - before
				live, _ := c.Usage()
				b.ReportMetric(float64(live>>20), "MiB-left")
				require.NoError(b, n.log.Close())
			}
			b.ReportMetric(work.Seconds()/float64(b.N), "cpu-s/op")
		})
	}
}

// cpuTime returns the time that the process has used all processors.
func cpuTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
