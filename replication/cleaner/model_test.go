package cleaner

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/vfs"
)

// model has everything that was appended to a log.
type model struct {
	*node
	rng     *rand.Rand
	disk    *vfs.Mem
	cleaner *Cleaner
	o       Options
	records map[uint32][]appended // by partition and offset
	// allowed is the highest limit for tombstones that a clock entry had.
	allowed watermark.PerTopic
	// thinned says which partitions were compacted once, so that they may be missing records forever.
	thinned map[uint32]bool
}

type appended struct {
	storage.Record
	index uint64 // of the entry
}

var (
	errPaced = errors.New("paced")
	errPower = errors.New("power failure")
)

func newModel(t *testing.T, seed uint64) *model {
	rng := rand.New(rand.NewPCG(seed, 0))
	m := &model{rng: rng, records: map[uint32][]appended{}, thinned: map[uint32]bool{}}
	m.node, m.disk = testNode(t)
	m.o = Options{SegmentBytes: storage.MinSegmentBytes << rng.IntN(3)}
	if rng.IntN(2) == 0 {
		m.o.CompactionMemory = 1 // the minimum
	}
	m.o.Pace = func(int) error {
		if rng.IntN(200) == 0 {
			return errPaced
		}
		return nil
	}
	m.restart()
	return m
}

// restart starts a new cleaner.
func (m *model) restart() {
	m.o.Log, m.o.Catalog = m.log, m.catalog.Reader()
	m.cleaner = New(m.o)
}

// record returns a random record with one of few keys. Its value is unique.
func (m *model) record() storage.Record {
	r := storage.Record{Timestamp: m.rng.Int64N(1000) + 1, Value: fmt.Appendf(nil, "%d", m.rng.Uint64())}
	if m.rng.IntN(20) > 0 {
		r.Key = fmt.Appendf(nil, "key %d", m.rng.IntN(1+m.rng.IntN(200)))
	}
	if m.rng.IntN(5) == 0 {
		r.Value = nil
	}
	if m.rng.IntN(10) == 0 {
		r.Headers = []storage.RecordHeader{{Key: []byte("h"), Value: []byte("v")}}
	}
	return r
}

// parts returns random batches of the partitions.
func (m *model) parts(partitions []uint32) (parts []part) {
	for range 1 + m.rng.IntN(4) {
		p := part{partition: partitions[m.rng.IntN(len(partitions))], codec: batch.Codec(max(0, m.rng.IntN(10)-5))}
		for range 1 + m.rng.IntN(30) {
			p.records = append(p.records, m.record())
		}
		if p.codec == batch.CodecZstd && m.rng.IntN(20) == 0 { // the topic becomes expensive
			p.records[0].Value = make([]byte, 8*storage.MinSegmentBytes)
		}
		parts = append(parts, p)
	}
	return parts
}

// note adds records to the model.
func (m *model) note(index uint64, parts ...part) {
	for _, p := range parts {
		for _, r := range p.records {
			r.Offset = uint64(len(m.records[p.partition]))
			m.records[p.partition] = append(m.records[p.partition], appended{r, index})
		}
	}
}

// read returns the records of all partitions that the log has, in order.
func (m *model) read() map[uint32][]appended {
	m.t.Helper()
	found := map[uint32][]appended{}
	visit := func(index uint64, row batch.Row, body []byte) error {
		r, err := batch.Open(body, row.Offset, storage.MaxDecompressedBytes)
		require.NoError(m.t, err)
		require.EqualValues(m.t, row.Count, r.Header().LastOffsetDelta+1)
		for {
			var rec storage.Record
			ok, err := r.Next(&rec)
			if err != nil || !ok {
				return err
			}
			want := m.records[row.Partition][rec.Offset]
			if want.index != index || !reflect.DeepEqual(want.Record, rec) {
				require.Equal(m.t, want, appended{rec, index}, "partition %d", row.Partition)
			}
			found[row.Partition] = append(found[row.Partition], want)
		}
	}
	last := uint64(0)
	for _, s := range m.log.Sealed() {
		require.NoError(m.t, m.log.ReadBatches(s.EndLogPos.Index, visit))
		last = s.EndLogPos.Index
	}
	for _, p := range m.log.SegmentStarts() {
		if p.Index >= last {
			require.NoError(m.t, m.log.ReadBatches(p.Index+1, visit))
		}
	}
	return found
}

// check compares what readers see with the model.
func (m *model) check() {
	m.t.Helper()
	found := m.read()
	for partition, all := range m.records {
		p, start, exists := m.catalog.Reader().Policy(partition)
		if !exists {
			continue
		}
		got := slices.DeleteFunc(found[partition], func(r appended) bool { return r.Offset < start })
		all = all[start:]
		if !p.Compact {
			if !m.thinned[partition] {
				require.Equal(m.t, len(all), len(got), "partition %d", partition)
			}
			continue
		}
		m.thinned[partition] = true
		m.checkCompacted(partition, all, got)
	}
}

func (m *model) checkCompacted(partition uint32, all, got []appended) {
	m.t.Helper()
	last, seen, once := map[string]appended{}, map[string]appended{}, map[string]bool{}
	without := 0 // records without a key
	for _, r := range all {
		if r.Key == nil {
			without++
		} else {
			last[string(r.Key)] = r
		}
	}
	topic, err := m.catalog.Reader().Compaction().Partition(partition)
	require.NoError(m.t, err)
	compacted := topic.ResumeIndex(m.cleaner.Progress().CompactedUpTo.Of(topic.ID))
	for _, r := range got {
		if r.Key == nil {
			without--
			continue
		}
		seen[string(r.Key)] = r
		if r.index <= compacted {
			if once[string(r.Key)] {
				m.t.Fatalf("partition %d has several records of %s up to %d", partition, r.Key, compacted)
			}
			once[string(r.Key)] = true
		}
	}
	require.Zero(m.t, without)
	for key, want := range last {
		r, ok := seen[key]
		if ok || want.Value != nil {
			require.Equal(m.t, want, r, "partition %d, %s", partition, key)
		} else {
			require.LessOrEqual(m.t, want.index, m.allowed.Of(topic.ID), "tombstone of %s", key)
		}
	}
}

// checkFinishes lets days pass without appends. The cleaner must not have forgotten any overwritten record or
// tombstone.
func (m *model) checkFinishes() {
	d := &timed{node: m.node, c: m.cleaner, disk: m.disk, ex: m.node.o.Executor.(*executor.Manual)}
	d.c.opts.Pace = nil
	d.c.opts.Now = func() time.Duration { return time.Duration(d.ex.Now().UnixNano()) }
	d.addClockEntry(0, 0)
	require.NoError(m.t, d.pass(6*day))
	d.rests()
	m.allowed = m.catalog.Reader().Watermarks().TombstoneLimit
	m.check()
	for partition, records := range m.read() {
		p, _, _ := m.catalog.Reader().Policy(partition)
		seen := map[string]bool{}
		for _, r := range records {
			if p.Compact && r.Key != nil && (r.Value == nil || seen[string(r.Key)]) {
				m.t.Fatalf("partition %d has a tombstone or an old value of %s", partition, r.Key)
			}
			seen[string(r.Key)] = true
		}
	}
}

// run runs the cleaner, possibly until a power failure.
func (m *model) run() {
	m.t.Helper()
	crash := m.rng.IntN(4) == 0
	failed, left := false, m.rng.IntN(200)
	if crash {
		m.disk.Inject(func(op vfs.Op, _ string) error {
			if op != vfs.OpRead {
				left--
			}
			if failed = failed || left < 0; failed {
				return errPower
			}
			return nil
		})
	}
	err := m.cleaner.Run()
	m.disk.Inject(nil)
	if failed {
		m.crash()
		return
	}
	if err != nil {
		require.ErrorIs(m.t, err, errPaced)
	}
}

// crash cuts the power, and opens the log again.
func (m *model) crash() {
	m.t.Helper()
	m.disk = m.disk.Crash(m.rng)
	m.reopen()
}

func (m *model) reopen() {
	m.t.Helper()
	m.node.o.FS, m.node.o.Executor = m.disk, executor.NewManual(time.Unix(1, 0))
	m.open()
	m.restart()
}

// uncommitted appends entries that are never committed, and runs the cleaner before they are removed.
func (m *model) uncommitted(partitions []uint32) {
	m.t.Helper()
	last := m.log.LastPosition()
	for i := range uint64(3) {
		require.NoError(m.t, m.log.WriteEntries(storage.NewEntry(last.Index+1+i, 1, storage.KindBatches, m.body(m.parts(partitions)...))))
	}
	if err := m.cleaner.Run(); err != nil {
		require.ErrorIs(m.t, err, errPaced)
	}
	require.NoError(m.t, m.log.TruncateSuffix(last.Index))
}

// TestCompactRounds compacts a topic with more keys than fit into memory, with interruptions.
func TestCompactRounds(t *testing.T) {
	m := newModel(t, 1)
	m.o.CompactionMemory = 1 // the minimum
	interruptions := 5
	m.o.Pace = func(int) error { // about once per MiB
		if m.rng.IntN(10) == 0 && interruptions > 0 {
			interruptions--
			return errPaced
		}
		return nil
	}
	m.restart()
	partitions := m.change(catalog.Create, "t", 2, compact)
	for range 3 {
		for range 300 {
			p := part{partition: partitions[m.rng.IntN(2)]}
			for range 50 {
				r := m.record()
				r.Key = fmt.Appendf(nil, "a key %d", m.rng.IntN(10_000))
				p.records = append(p.records, r)
			}
			m.note(m.append(storage.KindBatches, m.body(p)), p)
		}
		m.checkpoint()
		m.settle()
		m.addClockEntry(m.catalog.KeepFromIndex()-1, 0)
		sealed := m.log.Sealed()
		for m.cleaner.Progress().CompactedUpTo.Of(1) < sealed[len(sealed)-1].EndLogPos.Index-50 {
			if err := m.cleaner.Run(); err != nil {
				require.ErrorIs(t, err, errPaced)
			}
			m.check()
		}
	}
	require.NoError(t, m.log.Close())
}

// TestModel does random things to a log with compacted and other topics, and cleans it. Readers must see the last value
// of each key at any time.
func TestModel(t *testing.T) {
	for seed := range uint64(12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			m := newModel(t, seed)
			set := func(s catalog.Setting, v any) catalog.SettingValue {
				return catalog.SettingValue{Setting: s, Value: fmt.Sprint(v)}
			}
			both := set(catalog.CleanupPolicy, "compact,delete")
			partitions := slices.Concat([]uint32{0},
				m.change(catalog.Create, "compact", 2, compact, set(catalog.DeleteRetentionMillis, 100)),
				m.change(catalog.Create, "both", 2, both, set(catalog.RetentionMillis, 500),
					set(catalog.DeleteRetentionMillis, 0), set(catalog.MinCompactionLagMillis, 50)),
				m.change(catalog.Create, "short", 1, set(catalog.RetentionMillis, 100)),
				m.change(catalog.Create, "small", 1, set(catalog.RetentionBytes, 5000)))
			for range 600 {
				switch n := m.rng.IntN(100); {
				case n < 60:
					parts := m.parts(partitions)
					m.note(m.append(storage.KindBatches, m.body(parts...)), parts...)
				case n < 70:
					m.now += m.rng.Int64N(40)
					tombstones := m.cleaner.Progress().CompactedUpTo
					m.allowed = m.allowed.Max(tombstones)
					m.grant(min(m.catalog.KeepFromIndex()-1, m.log.LastPosition().Index), tombstones)
				case n < 75:
					m.checkpoint()
				case n < 80:
					starts, err := m.cleaner.Expired(m.now)
					require.NoError(t, err)
					if len(starts) > 0 && m.rng.IntN(4) > 0 {
						m.append(storage.KindControl, catalog.EncodeStarts(starts))
					}
				case n < 92:
					m.settle()
					m.run()
					m.check()
				case n < 94:
					m.uncommitted(partitions)
					m.check()
				case n < 95:
					m.crash()
				case n < 96:
					require.NoError(t, m.log.Close())
					m.reopen()
				case n < 97 && m.rng.IntN(4) == 0:
					m.change(catalog.Alter, "default", 0,
						set(catalog.CleanupPolicy, []string{"delete", "compact", "compact,delete"}[m.rng.IntN(3)]))
					m.check()
				}
			}
			m.check()
			m.checkFinishes()
			require.NoError(t, m.log.Close())
		})
	}
}
