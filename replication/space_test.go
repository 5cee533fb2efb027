package replication

import (
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// day is a node with a clock that the test sets, and topics whose records are kept for different times.
type day struct {
	*Node
	t      *testing.T
	log    *storage.Log
	now    atomic.Int64 // time since the start, in ns
	rng    *rand.Rand
	topics []*dayTopic
}

type dayTopic struct {
	name      string
	records   int           // appended in each step
	age       time.Duration // retention.ms
	keys      int           // of a compacted topic; otherwise 0
	partition uint32
}

const (
	daySegment = 128 << 10
	dayStep    = 20 * time.Minute
	dayRecord  = 1 << 10
)

func startDay(t *testing.T, topics ...*dayTopic) *day {
	t.Helper()
	d := &day{t: t, rng: rand.New(rand.NewPCG(1, 1)), topics: topics}
	var err error
	d.log, err = storage.Open("log", storage.Options{ManualCommit: true, SegmentBytes: daySegment, FS: vfs.NewMem()})
	require.NoError(t, err)
	d.Node, err = Start(Options{
		Tick: time.Millisecond, CleanInterval: 24 * time.Hour, Transport: noNetwork{}, // step removes old records
		Core: core.Config{
			Self: 1, Nodes: []core.Node{{ID: 1}}, Preferred: 1, Quorum: 1, MaxLag: 10, ElectionTicks: 3, ReportTicks: 1, TimeoutTicks: 100_000,
			RetentionTicks: 1, SegmentBytes: daySegment, CheckpointBytes: daySegment, Log: d.log, Rand: rand.New(rand.NewPCG(1, 2)),
			Now: func() (unix, uptime time.Duration) {
				now := time.Duration(d.now.Load()) + 1
				return 60*365*24*time.Hour + now, now
			},
		},
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		d.Stop()
		require.NoError(t, d.log.Close())
	})
	for _, topic := range topics {
		setting := catalog.SettingValue{Setting: catalog.RetentionMillis, Value: fmt.Sprint(topic.age.Milliseconds())}
		if topic.keys > 0 {
			setting = catalog.SettingValue{Setting: catalog.CleanupPolicy, Value: "compact"}
		}
		change := catalog.Change{
			Op: catalog.Create, Name: topic.name, Partitions: 1, Settings: []catalog.SettingValue{setting},
		}
		require.Eventually(t, func() bool {
			refused, err := d.ChangeTopics(t.Context(), []catalog.Change{change})
			return err == nil && refused[0] == nil
		}, time.Minute, time.Millisecond)
		found, _ := d.Catalog().Lookup(topic.name)
		topic.partition = found.Partitions[0]
	}
	return d
}

// step appends the records of a step in several entries, which have batches of all topics. Then it removes old records,
// as the node does it every CleanInterval.
func (d *day) step() {
	const entries = 8
	last := uint64(0)
	for range entries {
		var batches []core.Batch
		var bodies [][]byte
		for _, topic := range d.topics {
			records := make([]storage.Record, topic.records/entries)
			for i := range records {
				records[i] = storage.Record{
					Key: fmt.Append(nil, d.rng.IntN(max(topic.keys, 1))), Value: make([]byte, dayRecord-20),
				}
			}
			body := batch.Append(nil, records, 1)
			bodies = append(bodies, body)
			batches = append(batches, core.Batch{Partition: topic.partition, Checksum: batch.Checksum(body)})
		}
		a := core.NewAppend(batches, bodies...)
		require.NoError(d.t, d.Append(d.t.Context(), &a))
		last = a.Index
	}
	d.now.Add(int64(dayStep))
	require.Eventually(d.t, func() bool {
		now, _ := d.Catalog().Clock().Time()
		return d.Catalog().Clock().LastIndexOlderThan(now, 0) > last
	}, time.Minute, time.Millisecond)
	for range 2 { // the second time, the limit for cleaning has moved
		require.NoError(d.t, d.expire(d.t.Context()))
		require.NoError(d.t, d.cleaner.Run())
	}
}

// live returns the size of the records that must be left.
func (d *day) live() (bytes int64) {
	for _, topic := range d.topics {
		records := topic.keys
		if records == 0 {
			records = int(min(time.Duration(d.now.Load()), topic.age)/dayStep) * topic.records
		}
		bytes += int64(records) * dayRecord
	}
	return bytes
}

// The log takes little more disk space than the records that are left.
func TestSpaceOfADay(t *testing.T) {
	d := startDay(t,
		&dayTopic{name: "metrics", records: 192, age: time.Hour},
		&dayTopic{name: "logs", records: 80, age: 6 * time.Hour},
		&dayTopic{name: "orders", records: 16, age: 90 * 24 * time.Hour},
		&dayTopic{name: "accounts", records: 32, keys: 40},
	)
	for time.Duration(d.now.Load()) < 24*time.Hour {
		d.step()
		live, used := d.live(), d.log.Metrics().FileBytes
		require.LessOrEqual(t, used, live*3/2+3*daySegment, "after %v", time.Duration(d.now.Load()))
	}
	t.Logf("at the end, the log takes %.2f times the size of the records that are left",
		float64(d.log.Metrics().FileBytes)/float64(d.live()))
}
