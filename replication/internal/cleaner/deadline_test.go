package cleaner

import (
	"bytes"
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	day    = 24 * time.Hour
	secret = "SECRET"
)

// timed is a node with a cleaner and a clock. It answers the cleaner's needs as a leader does.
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
	d.restart()
	t.Cleanup(func() { require.NoError(t, d.log.Close()) })
	return d
}

// restart replaces the cleaner with one that has no timers.
func (d *timed) restart() {
	o := Options{Log: d.log, Catalog: d.catalog, SegmentBytes: storage.MinSegmentBytes, MinBound: time.Minute}
	if d.c != nil {
		o.Compacted = d.c.Compacted()
	}
	o.Now = func() time.Duration { return time.Duration(d.ex.Now().UnixNano()) }
	d.c = New(o)
}

// pass lets time pass in 12 steps, and runs the cleaner after each one. It returns the last error.
func (d *timed) pass(duration time.Duration) (err error) {
	for range 12 {
		d.ex.Advance(duration / 12)
		d.now += (duration / 12).Milliseconds()
		err = d.c.Run()
		needs, limits, compacted := d.c.Needs(), d.catalog.Limits(), d.c.Compacted().Index
		switch {
		case d.blocked:
		case needs.Wanted > 0:
			d.allow(compacted)
		case compacted > limits.Tombstones || needs.Wake > 0 && needs.Wake <= d.now:
			d.mark(0, compacted)
		}
	}
	return err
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

// erases checks that the secret stays for a third of a bound, and is gone after all of it. Then the log must come to rest.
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
		require.Equal(d.t, vfs.OpRead, op, name)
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
				records := []storage.Record{{Timestamp: 1, Value: []byte(secret)}, {Timestamp: 1, Value: []byte("second")}}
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

// large adds a compacted topic that lies in so many segments that the usual rule starts no compaction for a few records.
func (d *timed) large() uint32 {
	p := d.change(catalog.Create, "large", 1, compact)[0]
	d.fill(p, 400, 4000)
	d.rests()
	return p
}

func TestDeadlineOfCompaction(t *testing.T) {
	d := newTimed(t)
	d.large()
	p := d.change(catalog.Create, "t", 1, compact,
		setting(catalog.MaxCompactionLagMillis, time.Hour), setting(catalog.DeleteRetentionMillis, time.Minute))[0]
	d.put(p, "alice", secret)
	d.rests()
	d.put(p, "alice", "")
	d.erases(time.Hour)
	require.False(t, d.has("alice"))
}

// A short deadline of one topic neither reads nor compacts a large one, which keeps its own deadline.
func TestDeadlineSparesOtherTopics(t *testing.T) {
	d := newTimed(t)
	large := d.large()
	p := d.change(catalog.Create, "t", 1, compact, setting(catalog.MaxCompactionLagMillis, time.Minute))[0]
	d.put(large, "0", "OTHER")
	d.put(large, "0", "newer")
	for range 3 {
		d.put(p, "alice", secret)
		d.put(p, "alice", "")
		read := int64(0)
		for range 12 {
			require.NoError(t, d.pass(5*time.Second))
			read += d.c.work
		}
		require.False(t, d.has(secret))
		require.Less(t, read, int64(storage.MinSegmentBytes))
	}
	require.True(t, d.has("OTHER"))
	require.NoError(t, d.pass(day))
	require.False(t, d.has("OTHER"))
	d.rests()
	require.False(t, d.has("alice"))
}

func TestDeadlineAfterMinimumLag(t *testing.T) {
	d := newTimed(t)
	d.large()
	p := d.change(catalog.Alter, catalog.Default, 0, compact, setting(catalog.MinCompactionLagMillis, 8*day))[0]
	require.NoError(t, d.pass(day))
	d.put(p, "alice", secret)
	d.put(p, "alice", "newer")
	d.mark(0, 0)
	require.NoError(t, d.pass(8*day-time.Hour))
	require.True(t, d.has(secret))
	require.Zero(t, d.c.Delay())
	for range 2 {
		require.NoError(t, d.pass(day))
	}
	require.False(t, d.has(secret))
	d.rests()
}

// The marks for which a minimum lag has asked must not need further marks.
func TestMinimumLagComesToRest(t *testing.T) {
	d := newTimed(t)
	p := d.change(catalog.Alter, catalog.Default, 0, compact, setting(catalog.MinCompactionLagMillis, time.Minute))[0]
	d.put(p, "alice", "a")
	d.mark(0, 0)
	require.NoError(t, d.pass(12*time.Minute))
	last := d.log.LastPlace()
	require.NoError(t, d.pass(time.Hour))
	require.Equal(t, last, d.log.LastPlace())
}

func TestRestartsDoNotPostpone(t *testing.T) {
	d := newTimed(t)
	d.fill(0, 5, 1)
	p := d.change(catalog.Create, "t", 1)[0]
	d.put(p, "k", secret)
	d.trim(p, 1)
	for range 12 {
		d.restart()
		require.NoError(t, d.pass(day/12))
		require.Zero(t, d.c.Delay())
	}
	require.False(t, d.has(secret))
}

func TestDeadlineOfTruncatedEntries(t *testing.T) {
	d := newTimed(t)
	d.fill(0, 5, 1)
	last := d.log.LastPlace().Index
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

func TestDelay(t *testing.T) {
	d := newTimed(t)
	d.fill(0, 5, 1)
	p := d.change(catalog.Create, "t", 1)[0]
	d.put(p, "k", secret)
	d.trim(p, 1)
	d.blocked = true
	require.NoError(t, d.pass(day))
	require.Zero(t, d.c.Delay())
	require.NoError(t, d.pass(time.Hour))
	require.Equal(t, Delay{Overdue: time.Hour, Waiting: true}, d.c.Delay())

	d.allow(0)
	d.disk.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpCreate {
			return syscall.ENOSPC
		}
		return nil
	})
	require.Error(t, d.pass(time.Hour))
	delay := d.c.Delay()
	require.Equal(t, 2*time.Hour, delay.Overdue)
	require.True(t, storage.IsFull(delay.Err))

	d.disk.Inject(nil)
	require.NoError(t, d.pass(time.Second))
	require.Zero(t, d.c.Delay())
	require.False(t, d.has(secret))
}

// Damage keeps a record beyond its deadline, in a segment that must be rewritten or compacted.
func TestDelayByDamage(t *testing.T) {
	for _, compacted := range []bool{false, true} {
		d := newTimed(t)
		d.put(0, "k", "DAMAGED")
		p := d.change(catalog.Create, "t", 1, compact)[0]
		d.put(p, "k", secret)
		d.rests()
		name, content := d.fileWith("DAMAGED")
		f, err := d.disk.Open(name, true)
		require.NoError(t, err)
		at := int64(bytes.Index(content, []byte("DAMAGED")))
		_, err = f.WriteAt([]byte("?"), at)
		require.NoError(t, err)
		if compacted {
			d.put(p, "k", "")
		} else {
			d.trim(p, 1)
		}
		_ = d.pass(2 * day)
		require.True(t, d.has(secret))
		require.GreaterOrEqual(t, d.c.Delay().Overdue, day)
		require.Error(t, d.c.Delay().Err)

		_, err = f.WriteAt([]byte("D"), at)
		require.NoError(t, errors.Join(err, f.Close()))
		require.NoError(t, d.pass(3*day))
		require.False(t, d.has(secret))
		require.Zero(t, d.c.Delay())
	}
}

// While many segments are due, one with a shorter bound does not wait for them.
func TestShortBoundsFirst(t *testing.T) {
	d := newTimed(t)
	old := d.change(catalog.Create, "old", 1)[0]
	for range 60 {
		d.fill(0, 12, 1)
		d.put(old, "k", "OTHER")
	}
	p := d.change(catalog.Create, "t", 1, setting(catalog.SegmentMillis, time.Minute))[0]
	d.put(p, "k", secret)
	d.fill(0, 30, 1)
	d.allow(0)
	d.trim(old, 60)
	d.trim(p, 1)
	require.NoError(t, d.c.Run())
	d.ex.Advance(day / 2)
	require.NoError(t, d.c.runOnce())
	require.False(t, d.has(secret))
	require.True(t, d.has("OTHER"))
	require.NoError(t, d.c.Run())
	require.False(t, d.has("OTHER"))
}

// A topic with a short bound cannot keep the cleaner from the segments of other topics, however much it removes.
func TestShortBoundsLeaveRoom(t *testing.T) {
	d := newTimed(t)
	old := d.change(catalog.Create, "old", 1)[0]
	d.put(old, "k", secret)
	d.fill(0, 30, 1)
	const rounds = 3
	partitions := d.change(catalog.Create, "t", rounds, setting(catalog.SegmentMillis, time.Minute))
	for range 60 {
		d.fill(0, 12, 1)
		for _, p := range partitions {
			d.put(p, "k", "v")
		}
	}
	d.fill(0, 30, 1)
	d.allow(0)
	d.trim(old, 1)
	require.NoError(t, d.c.Run())
	d.ex.Advance(day/2 - time.Second)
	require.NoError(t, d.c.Run())
	require.True(t, d.has(secret))
	for _, p := range partitions {
		d.trim(p, 60)
		d.ex.Advance(time.Minute)
		require.NoError(t, d.c.runOnce())
	}
	require.False(t, d.has(secret))
}

// The minimum lag of one topic keeps the tombstones of another one.
func TestDelayOfTombstones(t *testing.T) {
	d := newTimed(t)
	lagging := d.change(catalog.Create, "lagging", 1, compact, setting(catalog.MinCompactionLagMillis, 8*day))[0]
	p := d.change(catalog.Create, "t", 1, compact, setting(catalog.DeleteRetentionMillis, time.Minute))[0]
	d.put(lagging, "k", "v")
	d.put(p, secret, "")
	d.mark(0, 0)
	require.NoError(t, d.pass(day))
	require.Zero(t, d.c.Delay())
	for range 3 {
		require.NoError(t, d.pass(day))
	}
	require.True(t, d.has(secret))
	require.Greater(t, d.c.Delay().Tombstones, 2*day)
	require.Zero(t, d.c.Delay().Overdue)
	for range 8 {
		require.NoError(t, d.pass(day))
	}
	require.False(t, d.has(secret))
	require.Zero(t, d.c.Delay())
}

func TestSize(t *testing.T) {
	d := newTimed(t)
	size := func(partition uint32) int {
		u, err := d.catalog.Usage(partition)
		require.NoError(t, err)
		return int(d.c.Size(partition, u))
	}
	p, table := d.change(catalog.Create, "t", 1)[0], d.change(catalog.Create, "table", 1, compact)[0]
	for range 100 {
		d.put(p, "k", "v")
	}
	small := size(p)
	d.fill(p, 10, 1)
	big := size(p) - small
	d.trim(p, 100)
	require.Equal(t, (small+big)/2, size(p), "the average")
	require.NoError(t, d.c.Run())
	require.Equal(t, big, size(p))
	d.trim(p, 105)
	require.NoError(t, d.c.Run())
	require.InDelta(t, big*95/100, size(p), 1)
	d.fill(p, 10, 1)
	require.InDelta(t, big*195/100, size(p), 1)
	d.trim(p, 300)
	require.Zero(t, size(p))

	d.fill(table, 10, 10)
	before := size(table)
	require.NoError(t, d.pass(day))
	require.Equal(t, before/10, size(table))
}
