package cleaner

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// bomb creates a topic with 40 batches in one segment. Each has a key of 1 MiB, and overwrites the key "k".
func (d *timed) bomb() uint32 {
	partition := d.change(catalog.Create, "bomb", 1, compact)[0]
	for i := range 40 {
		records := []storage.Record{
			{Key: append(make([]byte, 1<<20), byte(i)), Value: []byte{}}, {Key: []byte("k"), Value: []byte{}},
		}
		d.append(storage.KindBatches, d.body(part{partition: partition, codec: batch.CodecZstd, records: records}))
	}
	return partition
}

// inPauses calls do at the beginning of each pause of a compaction in the background, with the number of the pause.
func (d *timed) inPauses(do func(pause int)) (pauses *int) {
	pauses = new(0)
	d.c.compactor.runAgain = func() error {
		*pauses++
		do(*pauses)
		return d.c.tryRun()
	}
	return pauses
}

// Each batch of the bomb takes five seconds, both when it is read and when it is rewritten. Meanwhile, another topic in
// the same segment loses its deleted keys on time.
func TestExpensiveTopicDelaysNoOther(t *testing.T) {
	d := newTimed(t)
	victim := d.change(catalog.Create, "victim", 1, compact,
		setting(catalog.MaxCompactionLagMillis, time.Minute), setting(catalog.DeleteRetentionMillis, time.Second))[0]
	key := func(pause int) string { return fmt.Sprint(secret, pause/20) }
	for pause := 0; pause < 80; pause += 20 {
		d.put(victim, key(pause), "v")
	}
	bomb := d.bomb()
	pauses := d.inPauses(func(pause int) {
		switch pause % 20 {
		case 1:
			d.put(victim, key(pause), "")
		case 15:
			require.False(t, d.has(key(pause)), "pause %d", pause)
			require.Equal(t, Delay{Topics: []SlowTopic{{"bomb", Expands}}}, d.c.Delay())
		}
		d.advance(5 * time.Second)
		d.respond()
	})
	require.NoError(t, d.pass(time.Minute))
	require.Greater(t, *pauses, 75)
	require.Equal(t, 1, d.keys(bomb)["k"])

	pauses = d.inPauses(func(int) {})
	d.put(victim, secret, "")
	d.rests()
	require.False(t, d.has(secret))
	require.Zero(t, *pauses, "an idle topic is not decompressed again")
	require.Zero(t, d.c.Progress().CompactedUpTo.NumExceptions())

	d.trim(bomb, 80)
	d.put(bomb, "k", "small")
	d.rests()
	require.Zero(t, d.c.Delay(), "the topic is no longer expensive")
}

func TestEventsDuringPause(t *testing.T) {
	for name, test := range map[string]struct {
		event func(d *timed, bomb uint32)
		left  int // records with the key "k"
	}{
		"compaction is turned off": {func(d *timed, _ uint32) { d.change(catalog.Alter, "bomb", 0, valueOf(catalog.CleanupPolicy, "delete")) }, 40},
		"the lag is raised": {func(d *timed, _ uint32) {
			d.change(catalog.Alter, "bomb", 0, setting(catalog.MinCompactionLagMillis, 99*day))
		}, 40},
		"the topic is deleted": {func(d *timed, _ uint32) { d.change(catalog.Delete, "bomb", 0) }, 0},
		"a batch is cut":       {func(d *timed, bomb uint32) { d.trim(bomb, 21); d.advance(day) }, 1},
		"a repair":             {func(d *timed, _ uint32) { d.c.NoteEntriesReplaced(compactedTo(0)) }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			d := newTimed(t)
			bomb := d.bomb()
			pauses := d.inPauses(func(pause int) {
				if pause == 20 {
					test.event(d, bomb)
				}
			})
			require.NoError(t, d.pass(2*day))
			d.rests()
			require.GreaterOrEqual(t, *pauses, 20)
			require.Equal(t, test.left, d.keys(bomb)["k"])
			require.Zero(t, d.c.Delay().Overdue)
		})
	}
}

// All nodes would read the deleted key from the bucket, although some have lost its tombstone.
func TestNoTieringBeforeFrozenLimit(t *testing.T) {
	n, _, _, tombstone := deletedKey(t)
	n.allow(tombstone)
	n.change(catalog.Alter, "t", 0, valueOf(catalog.CleanupPolicy, "delete"), valueOf(catalog.RemoteStorage, true),
		valueOf(catalog.LocalRetentionMillis, 1))
	c := n.smallCleaner(nil)
	require.Zero(t, n.startOf(c.ExpiredLocally(n.now+1000)))
	require.NoError(t, c.Run())
	require.NotZero(t, n.startOf(c.ExpiredLocally(n.now+1000)))
}

// A thousand of 100,000 compacted topics are held back. All others still lose their old values, and the progress stays
// small.
func TestHundredThousandTopics(t *testing.T) {
	const topics, lagging = 100_000, 1000
	d := newTimed(t)
	d.c.opts.SegmentBytes = storage.DefaultSegmentBytes
	changes := make([]catalog.Change, topics)
	for i := range changes {
		changes[i] = catalog.Change{
			Op: catalog.Create, Name: fmt.Sprintf("%06d", i), Partitions: 1, Settings: []catalog.SettingValue{compact},
		}
		if i < lagging {
			changes[i].Settings = append(changes[i].Settings, setting(catalog.MinCompactionLagMillis, day))
		}
	}
	body, errs := d.catalog.Change(changes)
	require.NoError(t, errors.Join(errs...))
	d.append(storage.KindControl, body)
	var parts []part
	for partition := uint32(1); partition <= topics; partition++ {
		parts = append(parts, part{
			partition: partition,
			records:   []storage.Record{{Key: []byte("k"), Value: []byte("v")}, {Key: []byte("k")}},
		})
	}
	for some := range slices.Chunk(parts, 1000) {
		d.append(storage.KindBatches, d.body(some...))
	}
	d.fill(0, 50, 1)
	d.allow(0)
	require.NoError(t, d.c.Run())
	require.Len(t, d.c.ledger.lagging, lagging)
	require.Equal(t, []int{2, 1, 1}, []int{d.keys(lagging)["k"], d.keys(lagging + 1)["k"], d.keys(topics)["k"]})
	require.Less(t, len(d.c.Progress().CompactedUpTo.AppendTo(nil)), 1<<10)
}

// A topic becomes compacted during a compaction, which finds that its new batches are expensive. Its old records must
// be compacted, too.
func TestExpensiveTopicBecomesCompacted(t *testing.T) {
	d := newTimed(t)
	other, p := d.change(catalog.Create, "other", 1, compact)[0], d.change(catalog.Create, "t", 1)[0]
	d.node.put(p, "alice", []byte(secret))
	d.node.put(p, "alice", nil)
	d.allow(0)
	require.NoError(t, d.c.Run())
	for range 4 {
		d.append(storage.KindBatches,
			d.body(part{partition: p, codec: batch.CodecGzip, records: []storage.Record{{Key: make([]byte, 1<<20)}}}))
		d.fill(other, 1, 10)
	}
	d.fill(other, 1500, 10) // Pace is called once per MiB
	d.allow(0)
	d.c.opts.Pace = func(int) error {
		d.change(catalog.Alter, "t", 0, compact)
		return nil
	}
	d.rests()
	require.False(t, d.has(secret))
}

// A record that arrives during a long compaction does not inherit the deadline of the earlier ones.
func TestBusyExpensiveTopicIsOnTime(t *testing.T) {
	d := newTimed(t)
	bomb, other := d.bomb(), d.change(catalog.Create, "other", 1, compact)[0]
	d.change(catalog.Alter, "bomb", 0, setting(catalog.MaxCompactionLagMillis, time.Hour))
	write := func() {
		d.put(bomb, "k", "v")
		d.fill(other, 100, 1)
		d.allow(0)
	}
	write()
	d.inPauses(func(pause int) {
		if pause == 5 {
			d.advance(50 * time.Minute)
			write()
		}
	})
	require.NoError(t, d.c.Run())
	require.Contains(t, d.c.ledger.lagging, bomb)
	d.advance(15 * time.Minute)
	require.Zero(t, d.c.Delay().Overdue)
	d.advance(time.Hour)
	require.NotZero(t, d.c.Delay().Overdue)
}

func TestTopicIsNotExpensiveWithoutCompaction(t *testing.T) {
	d := newTimed(t)
	p := d.change(catalog.Create, "t", 1, compact)[0]
	d.append(storage.KindBatches, d.body(part{
		partition: p, codec: batch.CodecZstd, records: []storage.Record{{Key: make([]byte, 1<<20), Value: []byte{}}},
	}))
	d.rests()
	require.Equal(t, []SlowTopic{{"t", Expands}}, d.c.Delay().Topics)
	d.change(catalog.Alter, "t", 0, valueOf(catalog.CleanupPolicy, "delete"))
	d.rests()
	require.Empty(t, d.c.Delay().Topics)
}
