package rebuild

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/cleaner"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
)

// clean runs the cleaner until it has nothing left to do.
func (s *server) clean() {
	c := s.newCleaner()
	for range 5 {
		s.tick(3)
		s.run(c)
	}
}

// newCleaner returns a cleaner that continues with the saved state.
func (s *server) newCleaner() *cleaner.Cleaner {
	done := s.Watermarks().Current().CompactedUpTo
	return cleaner.New(cleaner.Options{
		Log: s.log, Catalog: s.Catalog(), SegmentBytes: storage.MinSegmentBytes, CompactedUpTo: done,
	})
}

// run runs a cleaner once, and saves its result.
func (s *server) run(c *cleaner.Cleaner) {
	require.NoError(s, c.Run())
	s.Core.ReportCleaning(core.CleanerReport{Progress: watermark.Progress{CompactedUpTo: c.Progress().CompactedUpTo}})
	s.settle()
}

// startRestored restores the log in "data" up to a point, and starts a server with the result, in "restored".
func startRestored(t *testing.T, disk vfs.FS, p Point) *server {
	o := options(disk, 1)
	o.Until = p
	src, err := Open(context.Background(), "data", o)
	require.NoError(t, err)
	_, err = src.Install(context.Background(), "restored")
	require.NoError(t, err)
	return start(t, disk, "restored")
}

// until restores the log in "data" up to a point, and returns the records.
func until(t *testing.T, disk vfs.FS, p Point) string {
	s := startRestored(t, disk, p)
	defer func() {
		s.stop()
		require.NoError(t, removeFiles(disk, "restored"))
	}()
	return s.records()
}

func TestUntil(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.write(3, 0)
	s.create("orders", 2)
	s.write(20, 0, 1, 2)
	s.tick(10)
	before, end, at := s.records(), s.log.EndOffset(), now
	s.tick(10)
	s.write(1, 1)
	between := s.records()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "orders"}))
	s.write(5, 0)
	s.tick(10)
	after := s.records()
	s.stop()
	require.Equal(t, before, until(t, disk, Point{BeforeGlobalOffset: end}))
	require.Equal(t, between, until(t, disk, Point{BeforeGlobalOffset: end + 1}))
	require.Equal(t, before, until(t, disk, Point{Time: time.Unix(0, int64(at)).Add(5 * time.Second)}))
	require.Equal(t, after, until(t, disk, Point{BeforeGlobalOffset: 1000}), "the log ends earlier")
	require.Equal(t, after, until(t, disk, Point{}))
	early := options(disk, 1)
	early.Until.Time = time.UnixMilli(-1)
	_, err := Open(context.Background(), "data", early)
	require.ErrorContains(t, err, "choose a later one", "no older backup can help")

	// When the records of the deleted topic are gone, the log cannot end before the deletion.
	s = start(t, disk, "data")
	s.write(300, 0)
	s.clean()
	require.True(t, s.log.Sealed()[0].Cleaned)
	s.stop()
	for _, p := range []Point{{BeforeGlobalOffset: end}, {Time: time.Unix(0, int64(at))}, {BeforeGlobalOffset: 1}} {
		o := options(disk, 1)
		o.Until = p
		_, err := Open(context.Background(), "data", o)
		require.ErrorIs(t, err, ErrIncomplete)
		require.ErrorContains(t, err, "use an older backup")
	}
}

// Compaction may have removed a record because of one after the point. Then the new log would have no value of its key.
func TestUntilBeforeCompaction(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.create("accounts", 1)
	s.write(5, 1)
	before := s.log.EndOffset()
	compact := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: "compact"}}
	s.do(core.NewChanges(catalog.Change{Op: catalog.Alter, Name: "accounts", Settings: compact}))
	s.write(100, 1)
	s.tick(10)
	s.stop()
	for _, offset := range []uint64{before, before + 1} { // before and after the change of the policy
		o := options(disk, 1)
		o.Until.BeforeGlobalOffset = offset
		_, err := Open(t.Context(), "data", o)
		require.ErrorContains(t, err, "was compacted since")
	}
}

// The cleaner may have removed only the last records of a deleted topic so far.
func TestUntilWithoutLastRecords(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.create("orders", 1)
	s.write(1, 1)
	s.write(40, 0)
	s.write(1, 1)
	last := s.log.LastPosition().Index
	s.write(100, 0)
	s.tick(10)
	s.write(1, 0)
	end := s.log.EndOffset()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "orders"}))
	var segment storage.Segment
	require.Eventually(t, func() bool {
		sealed := s.log.Sealed()
		i := slices.IndexFunc(sealed, func(s storage.Segment) bool { return s.EndLogPos.Index >= last })
		if i >= 0 {
			segment = sealed[i]
		}
		return i >= 0
	}, time.Minute, time.Millisecond)
	require.NoError(t, s.log.Clean(segment.StartLogPos.Index, segment.EndLogPos.Index, func(_ uint64, row batch.Row, body []byte) ([]byte, error) {
		if row.Partition == 1 {
			return nil, nil
		}
		return body, nil
	}))
	s.stop()
	o := options(disk, 1)
	o.Until.BeforeGlobalOffset = end
	src, err := Open(t.Context(), "data", o)
	require.NoError(t, err)
	require.Equal(t, []string{"orders"}, src.MaybeIncompleteTopics)
	records, err := src.CountRecords(t.Context(), "orders")
	require.NoError(t, err)
	require.EqualValues(t, 1, records)
}

// A trim into a batch removes only its first records, so the batch still covers all of its offsets.
func TestUntilBeforeTrimInBatch(t *testing.T) {
	for _, policy := range []string{"delete", "compact"} {
		t.Run(policy, func(t *testing.T) { testUntilBeforeTrimInBatch(t, policy) })
	}
}

func testUntilBeforeTrimInBatch(t *testing.T, policy string) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	settings := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: policy}}
	s.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "orders", Partitions: 1, Settings: settings}))
	body := batch.Append(nil, make([]batch.Record, 3), 0)
	a := core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body)}}, body)
	s.do(&a)
	s.write(300, 0)
	s.tick(10)
	s.write(1, 0)
	beforeTrim := s.log.EndOffset()
	s.do(core.NewControl(catalog.AdvanceLogStarts(0, catalog.Start{Partition: 1, Offset: 2})))
	s.write(1, 0)
	afterTrim := s.log.EndOffset()
	var clock time.Duration
	c := cleaner.New(cleaner.Options{
		Log: s.log, Catalog: s.Catalog(), SegmentBytes: storage.MinSegmentBytes, Now: func() time.Duration { return clock },
	})
	for range 2 {
		clock += 24 * time.Hour
		require.NoError(t, c.Run())
	}
	require.True(t, s.log.Sealed()[0].Cleaned)
	s.stop()
	for before, expired := range map[uint64][]string{beforeTrim: {"topic orders, partition 0"}, afterTrim: nil} {
		o := options(disk, 1)
		o.Until.BeforeGlobalOffset = before
		src, err := Open(t.Context(), "data", o)
		require.NoError(t, err)
		require.Equal(t, expired, src.ExpiredPartitions)
		_, err = src.Install(t.Context(), fmt.Sprint("restored", before))
		require.NoError(t, err)
	}
}

// Compaction ignores trimmed records. A restore to a point before the trim brings them back, so the cleaner must start
// again. Otherwise the cleaner removes a tombstone, and keeps the older value of its key.
func TestUntilBeforeTrimOfCompactedTopic(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "accounts", Partitions: 1, Settings: []catalog.SettingValue{
		{Setting: catalog.CleanupPolicy, Value: "compact"}, {Setting: catalog.DeleteRetentionMillis, Value: "0"},
	}}))
	for _, value := range [][]byte{[]byte("deleted"), nil} {
		body := batch.Append(nil, []batch.Record{{Key: []byte("k"), Value: value}}, 0)
		a := core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body)}}, body)
		s.do(&a)
		s.write(150, 0)
	}
	s.tick(10)
	s.write(1, 0)
	beforeTrim := s.log.EndOffset()
	s.do(core.NewControl(catalog.AdvanceLogStarts(0, catalog.Start{Partition: 1, Offset: 1})))
	s.run(s.newCleaner())
	s.stop()

	s = startRestored(t, disk, Point{BeforeGlobalOffset: beforeTrim})
	defer s.stop()
	require.True(t, strings.HasPrefix(s.records(), "0 deleted\n"), "the restored log has the trimmed record")
	s.clean()
	require.False(t, strings.HasPrefix(s.records(), "0 deleted\n"), "the deleted key has a value")
}

// A batch from which compaction removed records before the point is no reason to refuse it.
func TestUntilBeforeDeletionOfCompactedTopic(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	compact := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: "compact"}}
	s.do(core.NewChanges(catalog.Change{Op: catalog.Create, Name: "accounts", Partitions: 1, Settings: compact}))
	body := batch.Append(nil, slices.Repeat([]batch.Record{{Key: []byte("k"), Value: []byte("v")}}, 2), 0)
	a := core.NewAppend([]core.Batch{{Partition: 1, Checksum: batch.Checksum(body)}}, body)
	s.do(&a)
	s.write(300, 0)
	s.clean()
	require.True(t, s.log.Sealed()[0].Cleaned)
	s.write(1, 0)
	before, end := s.records(), s.log.EndOffset()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "accounts"}))
	s.stop()
	require.Equal(t, before, until(t, disk, Point{BeforeGlobalOffset: end}))
}

// openAt reads the log in "data" up to a point.
func openAt(t *testing.T, disk vfs.FS, p Point) (*Source, error) {
	o := options(disk, 1)
	o.Until = p
	src, err := Open(t.Context(), "data", o)
	if err == nil {
		require.NoError(t, src.Close())
	}
	return src, err
}

func TestBeforeDeletion(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	for _, name := range []string{"orders", "other", "kept"} {
		s.create(name, 1)
	}
	s.write(5, 1, 2, 3)
	s.tick(12)
	s.write(2, 1) // after the last mark
	first := s.records()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "orders"}, catalog.Change{Op: catalog.Delete, Name: "other"}))
	s.create("orders", 1)
	s.write(3, 4)
	s.create("empty", 1) // after the last record
	second := s.records()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "orders"}))
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "empty"}))
	s.create("other", 1)
	s.write(1, 3)
	s.stop()

	require.Equal(t, second, until(t, disk, Point{DeletionOf: "orders"}), "the last deletion")
	src, err := openAt(t, disk, Point{DeletionOf: "orders"})
	require.NoError(t, err)
	require.Equal(t, []uint64{17}, src.EarlierDeletions)
	require.False(t, src.Recreated)
	require.Equal(t, first, until(t, disk, Point{BeforeGlobalOffset: 17}))
	require.Equal(t, first, until(t, disk, Point{DeletionOf: "other"}), "one entry has deleted both")
	src, err = openAt(t, disk, Point{DeletionOf: "other"})
	require.NoError(t, err)
	require.Empty(t, src.EarlierDeletions)
	require.True(t, src.Recreated)
	require.Contains(t, until(t, disk, Point{DeletionOf: "empty"}), "empty 5 0 0")

	refused := func(advice map[string]string) {
		for topic, want := range advice {
			_, err := openAt(t, disk, Point{DeletionOf: topic})
			require.ErrorIs(t, err, ErrNoDeletion)
			require.ErrorContains(t, err, want)
		}
	}
	refused(map[string]string{
		"kept": "restore the whole log, or use a later backup", "order": "never had such a topic",
	})
	s = start(t, disk, "data")
	s.write(300, 0)
	s.clean()
	third := s.records()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "kept"}))
	s.stop()
	refused(map[string]string{
		"orders": "cleaned since the deletion, use an older backup",
		"other":  "to get an earlier one, use an older backup",
	})
	require.Equal(t, third, until(t, disk, Point{DeletionOf: "kept"}), "the log was cleaned before the deletion")
}

// The entry with the deletion is still there, but the records of the topic are not.
func TestBeforeDeletionOfCleanedTopic(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.create("orders", 1)
	s.write(100, 1)
	s.write(200, 0)
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "orders"}))
	s.clean()
	s.stop()
	_, err := openAt(t, disk, Point{DeletionOf: "orders"})
	require.ErrorIs(t, err, ErrIncomplete)
	require.ErrorContains(t, err, "use an older backup")
}

func TestUntilTimeNamesUndecidedRecords(t *testing.T) {
	disk := vfs.NewMem()
	s := start(t, disk, "data")
	s.create("orders", 1) // a log without topics gets no marks
	s.write(100, 0)
	s.tick(12)
	between := time.Unix(0, int64(now))
	s.write(10, 0)
	s.tick(12)
	s.write(5, 0)
	s.stop()

	src, err := openAt(t, disk, Point{Time: between})
	require.NoError(t, err)
	require.Equal(t, Range{100, 110}, src.MaybeBeforeTarget)
	require.WithinRange(t, src.ClockTime, between.Add(-12*time.Second), between)
	src, err = openAt(t, disk, Point{Time: between.Add(time.Hour)})
	require.NoError(t, err)
	require.Equal(t, Range{110, 115}, src.MaybeBeforeTarget, "no mark follows")

	s = start(t, disk, "data")
	s.tick(12)
	s.stop()
	src, err = openAt(t, disk, Point{Time: between.Add(time.Hour)})
	require.NoError(t, err)
	require.Equal(t, Range{115, 115}, src.MaybeBeforeTarget)
}
