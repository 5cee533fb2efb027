package cleaner

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	day    = 24 * time.Hour
	secret = "SECRET"
)

// timed is a node with a cleaner and a clock. It responds to the cleaner's needs as a leader does.
type timed struct {
	*node
	c       *Cleaner
	disk    *vfs.Mem
	ex      *executor.Manual
	blocked bool // the leader permits nothing
}

func newTimed(t *testing.T) *timed {
	n, disk := testNode(t)
	d := &timed{node: n, disk: disk, ex: n.o.Executor.(*executor.Manual)}
	d.start(watermark.PerTopic{})
	t.Cleanup(func() { require.NoError(t, d.log.Close()) })
	return d
}

// restart replaces the cleaner with one that has no timers.
func (d *timed) restart() { d.start(d.c.Progress().CompactedUpTo) }

func (d *timed) start(saved watermark.PerTopic) {
	d.c = New(Options{
		Log: d.log, Catalog: d.catalog.Reader(), SegmentBytes: storage.MinSegmentBytes, MinBound: time.Minute, CompactedUpTo: saved,
		Now: func() time.Duration { return time.Duration(d.ex.Now().UnixNano()) },
	})
}

func (d *timed) advance(duration time.Duration) {
	d.ex.Advance(duration)
	d.now += duration.Milliseconds()
}

// pass lets time pass in 12 steps, and runs the cleaner after each one. It returns the last error.
func (d *timed) pass(duration time.Duration) (err error) {
	for range 12 {
		d.advance(duration / 12)
		err = d.c.Run()
		d.respond()
	}
	return err
}

// respond appends what a leader would append after the report of the cleaner.
func (d *timed) respond() {
	needs, limits, compacted := d.c.Needs(), d.catalog.Reader().Watermarks(), d.c.Progress().CompactedUpTo
	switch {
	case d.blocked:
	case needs.CleanUpToIndex > 0:
		d.checkpoint()
		d.settle()
		d.grant(d.catalog.KeepFromIndex()-1, compacted)
	case !limits.TombstoneLimit.AllAtLeast(compacted) || needs.ClockEntryAtMillis > 0 && needs.ClockEntryAtMillis <= d.now:
		d.grant(0, compacted)
	}
}

func (d *timed) put(partition uint32, key, value string) {
	r := storage.Record{Timestamp: 1, Key: []byte(key)}
	if value != "" {
		r.Value = []byte(value)
	}
	d.append(storage.KindBatches, d.body(part{partition: partition, records: []storage.Record{r}}))
}

func (d *timed) trim(partition uint32, offset uint64) {
	d.append(storage.KindControl, catalog.EncodeStarts([]catalog.Start{{Partition: partition, Offset: offset}}))
}

// has reports whether a file has a text.
func (d *timed) has(text string) bool {
	name, _ := d.fileWith(text)
	return name != ""
}

// fileWith returns the path and the contents of the first file with a text, or nothing.
func (d *timed) fileWith(text string) (path string, content []byte) {
	names, err := d.disk.List(d.dir)
	require.NoError(d.t, err)
	for _, name := range names {
		f, err := d.disk.Open(d.dir+"/"+name, false)
		require.NoError(d.t, err)
		size, err := f.Size()
		require.NoError(d.t, err)
		b := make([]byte, size)
		_, _ = f.ReadAt(b, 0)
		require.NoError(d.t, f.Close())
		if bytes.Contains(b, []byte(text)) {
			return d.dir + "/" + name, b
		}
	}
	return "", nil
}

// erases checks that the secret stays for a third of a bound, and is gone after all of it. Then the log must come to
// rest.
func (d *timed) erases(bound time.Duration) {
	d.t.Helper()
	require.NoError(d.t, d.pass(bound/3))
	require.True(d.t, d.has(secret), "the cleaner has not waited for more work")
	require.NoError(d.t, d.pass(bound/3*2))
	require.False(d.t, d.has(secret))
	require.Zero(d.t, d.c.Delay())
	d.rests()
}

// rests checks that the cleaner soon stops to write.
func (d *timed) rests() {
	d.t.Helper()
	require.NoError(d.t, d.pass(6*day))
	d.disk.Inject(func(op vfs.Op, name string) error {
		assert.Equal(d.t, vfs.OpRead, op, name) // not require, because the log must finish the operation before it can be closed
		return nil
	})
	defer d.disk.Inject(nil)
	require.NoError(d.t, d.pass(6*day))
}

func setting(s catalog.Setting, d time.Duration) catalog.SettingValue {
	return catalog.SettingValue{Setting: s, Value: fmt.Sprint(d.Milliseconds())}
}

func TestDeadlineOfRemovedRecords(t *testing.T) {
	for name, test := range map[string]struct{ setting, bound time.Duration }{
		"an hour": {time.Hour, time.Hour}, "below the minimum": {time.Millisecond, time.Minute}, "a day": {day, day},
	} {
		for _, how := range []string{"trim", "trim in a batch", "delete"} {
			t.Run(name+", "+how, func(t *testing.T) {
				d := newTimed(t)
				p := d.change(catalog.Create, "t", 1, setting(catalog.SegmentMillis, test.setting))[0]
				records := []storage.Record{
					{Timestamp: 1, Value: []byte(secret)}, {Timestamp: 1, Value: []byte("second")},
				}
				d.fill(0, 5, 1)
				d.append(storage.KindBatches, d.body(part{partition: p, records: records}))
				d.put(p, "k", "third")
				d.rests()
				require.NoError(t, d.pass(time.Second))
				switch how {
				case "trim":
					d.trim(p, 2)
				case "trim in a batch":
					d.trim(p, 1)
				default:
					d.change(catalog.Delete, "t", 0)
				}
				d.erases(test.bound)
				require.Equal(t, how == "trim in a batch", d.has("second"))
				require.Equal(t, how != "delete", d.has("third"))
			})
		}
	}
}

func TestTrimInCompressedBatch(t *testing.T) {
	d := newTimed(t)
	records := []storage.Record{{Timestamp: 1, Value: make([]byte, 1000)}, {Timestamp: 1, Value: make([]byte, 1000)}}
	d.append(storage.KindBatches, d.body(part{records: records, codec: batch.CodecZstd}))
	d.trim(0, 1)
	d.rests()
	found, lease, err := d.log.ReadPartition(nil, 0, 1, 2, storage.Limit{Bytes: 1})
	require.NoError(t, err)
	defer lease.Release()
	require.True(t, beginsAt(&found[0], lease, 1))
}

// large adds a compacted topic that lies in so many segments that the usual rule starts no compaction for a few
// records.
func (d *timed) large() uint32 {
	p := d.change(catalog.Create, "large", 1, compact)[0]
	d.put(p, "first", "INTACT")
	d.fill(p, 400, 4000)
	d.rests()
	return p
}

// A short deadline of one topic neither reads nor compacts a large one, which keeps its own deadline.
func TestDeadlineSparesOtherTopics(t *testing.T) {
	d := newTimed(t)
	large := d.large()
	p := d.change(catalog.Create, "t", 1, compact, setting(catalog.MaxCompactionLagMillis, time.Minute))[0]
	d.put(large, "0", "OTHER")
	d.put(large, "0", "newer")
	d.overwrite("INTACT", "BROKEN")
	d.c.opts.Damaged = func(*storage.CorruptionError) { t.Error("the cleaner has read the large topic") }
	for range 3 {
		d.put(p, "alice", secret)
		d.put(p, "alice", "")
		for range 12 {
			require.NoError(t, d.pass(5*time.Second))
		}
		require.False(t, d.has(secret))
	}
	require.True(t, d.has("OTHER"))
	d.overwrite("BROKEN", "INTACT")
	require.NoError(t, d.pass(day))
	require.False(t, d.has("OTHER"))
	d.rests()
	require.False(t, d.has("alice"))
}

func TestDeadlineOfTruncatedEntries(t *testing.T) {
	d := newTimed(t)
	d.fill(0, 5, 1)
	last := d.log.LastPosition().Index
	body := d.body(part{records: []storage.Record{{Timestamp: 1, Value: []byte(secret)}}})
	require.NoError(t, d.log.WriteEntries(storage.NewEntry(last+1, 1, storage.KindBatches, body)))
	_, err := d.log.Roll()
	require.NoError(t, err)
	require.NoError(t, d.log.WriteEntries(storage.NewEntry(last+2, 1, storage.KindControl, []byte{1})))
	require.NoError(t, d.pass(time.Second)) // the cleaner sees the sealed segment before it is truncated
	require.NoError(t, d.log.TruncateSuffix(last))
	d.fill(0, 1, 1)
	d.erases(day)
}
