package catalog

import (
	"encoding/hex"
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
)

// altered are settings, with one that is removed.
var altered = settingsOf(set(RetentionMillis, "-1"), set(CleanupPolicy, "compact"), unset(DeleteRetentionMillis))

var goldenChanges = []loggedChange{
	{Delete, "clicks", 0, settings{}, ""},
	{Create, "orders", 4, settings{}, ""},
	{Grow, "users", 1, settings{}, ""},
	{Alter, "views", 0, altered, ""},
}

var goldenTombstones = watermark.NewPerTopic(100, watermark.Exception{Topic: 3, Index: 30})

var goldenClockEntry = ClockEntry{
	1_800_000_004_000, 1_800_000_005_000, watermark.Grant{CleanableUpTo: 150, TombstoneLimit: goldenTombstones},
}

var goldenClock = clockState{1_800_000_004_000, 1_800_000_005_000, watermark.Limits{
	CleanableUpTo: 150, TombstoneLimit: goldenTombstones, TombstoneLimitVersion: 180,
}}

var update = flag.Bool("update", false, "write the golden files")

// reencode encodes decoded changes again.
func reencode(first uint32, changes []loggedChange) []byte {
	body := []byte{controlChange, byte(first), byte(first >> 8), byte(first >> 16), byte(first >> 24)}
	for i := range changes {
		body = appendChange(body, &changes[i])
	}
	return body
}

// encode encodes a part again.
func (p *checkpointPart) encode() []byte {
	body := p.appendHeader(nil)
	for i := range p.topics {
		body = appendTopic(body, &p.topics[i])
	}
	body = appendFloors(append(body, 0), p.evictionFloors)
	for i := range p.producers {
		body = appendProducer(body, &p.producers[i])
	}
	return body
}

func goldenTransactions() *transactionState {
	open := &openTransaction{
		producer:          3,
		epoch:             1,
		firstGlobalOffset: 1300,
		ranges:            []*openRange{{batchRange: batchRange{producerPartition{3, 7}, 0, 100, 200, 201}}},
	}
	return &transactionState{[]*openTransaction{open}, []batchRange{{producerPartition{4, 9}, 0, 0, 120, 120}}}
}

// TestGolden pins the bytes that FORMAT.md describes.
func TestGolden(t *testing.T) {
	changes := reencode(7, goldenChanges)
	first := checkpointPart{level: 1, nextPartition: 12, producerIDs: idSpace{3, 1 << 42}, clock: goldenClock,
		formerClusters: formerClusters{{0x1122334455667789, 9}},
		timeline:       timeline{{20, 1_800_000_000_000, 0, watermark.PerTopic{}}, {180, 1_800_000_005_000, 5000, goldenTombstones}}, topics: []checkpointTopic{
			{Default, settings{}, []uint32{0}, []Usage{{400, 1000, 70000}}},
			{"orders", settingsOf(set(RetentionMillis, "3600000")), []uint32{7, 8, 9, 10},
				[]Usage{{0, 300, 40000}, {}, {1, 1, 100}, {}}},
		}}
	last := checkpointPart{level: 1, number: 1, last: true, nextPartition: 12, producerIDs: idSpace{3, 1 << 42}, evictionFloors: []evictionFloor{{7, 5}}, producers: []producer{
		{
			producerPartition: producerPartition{3, 7},
			epoch:             1,
			batchCount:        2,
			batches:           [MaxBatches]storedBatch{{0, 100, 0, 200}, {100, 200, 100, 201}},
		},
	}}
	retention := DefaultRetention{Millis: 604_800_000, Bytes: 1 << 30, OffsetsMillis: 1000, TransactionalIDMillis: 2000}
	term := Term{Number: 7, FirstIndex: 200, ID: 0x0807060504030201}
	promoted := checkpointPart{level: StandbyLevel, last: true, nextPartition: 1, defaultRetention: retention,
		promotions: Promotions{goldenPromotion}, terms: Terms{term}, timeline: timeline{}}
	aborted := New(1, DefaultPolicy)
	aborted.transactions.restore(goldenTransactions())
	for name, body := range map[string][]byte{"changes": changes, "first_part": first.encode(), "last_part": last.encode(),
		"transactions": goldenTransactions().take(2, 1000), "forget": aborted.EncodeForgetAborts(200), "objects": goldenObjects(), "garbage-collection": encodeGC(150),
		"bucket": goldenBucketState.appendTo([]byte{controlBucket}), "promoted_part": promoted.encode(), "default-retention": retention.Encode(), "term": term.Encode(),
		"config":      goldenConfig.encode(),
		"hide":        reencode(12, []loggedChange{{opRename, "orders", 0, hiddenSince(1_800_000_000_000), HiddenName("orders", 7)}}),
		"generation":  Generation{Current: 300, Incomplete: true}.appendTo([]byte{controlGeneration}),
		"removals":    EncodeStarts([]Start{{Partition: 0, Offset: 400, GlobalEnd: 1000}, {Partition: 7, Offset: 250}}),
		"direct_part": (&checkpointPart{level: DirectLevel, generation: Generation{Current: 300}}).encode(),
		"level":       EncodeLevel(2), "id": New(1, DefaultPolicy).producers.encodeID(300), "clock-entry": goldenClockEntry.Encode(), "starts": EncodeStarts([]Start{{Partition: 7, Offset: 200}, {Partition: 0, Offset: 400}, {Partition: 7, Offset: 250}})} {
		require.True(t, IsControl(body))
		path := filepath.Join("testdata", "golden", name+".hex")
		if *update {
			require.NoError(t, os.WriteFile(path, []byte(hex.EncodeToString(body)+"\n"), 0o644))
		}
		want, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, string(want), hex.EncodeToString(body)+"\n")
	}
	number, decoded, err := parseChanges(changes)
	require.NoError(t, err)
	require.Equal(t, changes, reencode(number, decoded))
	p, err := parsePart(first.encode())
	require.NoError(t, err)
	require.Equal(t, &first, p)
	p, err = parsePart(last.encode())
	require.NoError(t, err)
	require.Equal(t, &last, p)
	p, err = parsePart(promoted.encode())
	require.NoError(t, err)
	require.Equal(t, &promoted, p)
}

var goldenPromotion = Promotion{
	Former: 0x1122334455667789, Cluster: 0x0102030405060708, Mode: Takeover, CommitIndex: 298, HadBucket: true,
	End: storage.Position{Index: 300, Term: 7, Offset: 900, ChainHash: 0x1234}, CompleteUpToMillis: 1_800_000_000_000,
}

// Other versions read this text in the bucket's mark, and in the refusal of a handshake.
func TestGoldenPromotionJSON(t *testing.T) {
	text, err := json.Marshal(goldenPromotion)
	require.NoError(t, err)
	require.JSONEq(t, `{"former":"1234605616436508553","cluster":"72623859790382856","mode":0,"commit_index":298,
		"end":{"Index":300,"Term":7,"Offset":900,"ChainHash":4660},"had_bucket":true,"complete_up_to":1800000000000}`,
		string(text))
}

func TestDrillReplacesNoCluster(t *testing.T) {
	all := Promotions{{Former: 1, Cluster: 2}, {Former: 2, Cluster: 4, Mode: Drill}, {Former: 4, Cluster: 6}}
	for length, want := range map[int][]uint64{1: {1}, 2: nil, 3: {4}} {
		for cluster := range uint64(7) {
			_, replaced := all[:length].Replacing(cluster)
			require.Equal(t, slices.Contains(want, cluster), replaced, "cluster %d after %d promotions", cluster, length)
		}
	}
}

// A point of the timeline stores its limit for removing tombstones only if the limit differs from that of the previous
// point. FuzzParsePart has found that a repeated limit was accepted, so that a checkpoint had two encodings.
func TestTimelineRefusesRepeatedLimit(t *testing.T) {
	point := func(limit ...byte) []byte { return append([]byte{1, 0, 0}, limit...) }
	unchanged, limit0, limit5 := point(0), point(1, 0, 0), point(1, 5, 0)
	for name, c := range map[string]struct {
		first, second []byte
		valid         bool
	}{
		"raised by the first point":  {limit5, unchanged, true},
		"raised by the second point": {unchanged, limit5, true},
		"repeated":                   {limit5, limit5, false},
		"initial limit repeated":     {limit0, unchanged, false},
	} {
		d := field.NewReader(slices.Concat([]byte{2}, c.first, c.second))
		readTimeline(&d)
		require.Equal(t, c.valid, d.End() == nil, name)
	}
}

func FuzzParseChanges(f *testing.F) {
	f.Add(reencode(7, goldenChanges)[1:])
	f.Fuzz(func(t *testing.T, body []byte) {
		body = append([]byte{controlChange}, body...)
		first, changes, err := parseChanges(body)
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		require.Equal(t, body, reencode(first, changes), "there is only one encoding")
	})
}

func FuzzParsePart(f *testing.F) {
	promoted := checkpointPart{level: StandbyLevel, last: true, nextPartition: 1, promotions: Promotions{goldenPromotion},
		terms: Terms{{Number: 7, FirstIndex: 200, ID: 1}}}
	f.Add(promoted.encode()[1:])
	c, _ := fuzzed(f)
	for first := true; ; first = false {
		body, last := c.CheckpointPart(first, 1)
		f.Add(body[1:])
		if last {
			break
		}
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		body = append([]byte{controlCheckpoint}, body...)
		p, err := parsePart(body)
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		require.Equal(t, body, p.encode(), "there is only one encoding")
	})
}

func FuzzParseClockEntry(f *testing.F) {
	f.Add(goldenClockEntry.Encode()[1:])
	f.Fuzz(func(t *testing.T, body []byte) {
		body = append([]byte{controlClock}, body...)
		if e, ok := ParseClockEntry(body); ok {
			require.Equal(t, body, e.Encode(), "there is only one encoding")
		}
	})
}

func FuzzParseStarts(f *testing.F) {
	f.Add(EncodeStarts([]Start{{Partition: 0, Offset: 400}, {Partition: 7, Offset: 250}})[1:])
	f.Fuzz(func(t *testing.T, body []byte) {
		body = append([]byte{controlStarts}, body...)
		if starts, _, err := parseStarts(&entry{Body: body}); err != nil {
			require.ErrorIs(t, err, ErrMalformed)
		} else {
			require.Equal(t, body, EncodeStarts(starts), "there is only one encoding")
		}
	})
}

// fuzzed returns a catalog with some topics, and the same catalog without its beginning.
func fuzzed(t testing.TB) (whole, part *Catalog) {
	whole, part = New(100, DefaultPolicy), New(100, DefaultPolicy)
	change(t, whole, changeOf(Create, "a", 2, nil), changeOf(Create, "b", 1, nil), changeOf(Create, "c", 3, nil))
	whole.Commit(appendTo(t, whole, 0, 2, 3, 2).Index)
	part.Reset(storage.Position{Index: 2, Offset: 4})
	for _, body := range [][]byte{
		ClockEntry{Earliest: 900, Latest: 1000, Grant: watermark.Grant{CleanableUpTo: 2, TombstoneLimit: watermark.NewPerTopic(1)}}.Encode(),
		EncodeStarts([]Start{{Partition: 2, Offset: 1}}),
	} {
		applyControl(t, whole, body)
		applyControl(t, part, body)
	}
	body, _ := whole.CheckpointPart(true, 1)
	applyControl(t, whole, body)
	applyControl(t, part, body)
	return whole, part
}

// addedState returns the versioned values of all tables after the added entries.
func addedState(c *Catalog) []any {
	return []any{*c.log.state.latest(), *c.topics.counters.latest(), *c.clock.state.latest(), *c.transactions.forgottenUpTo.latest(),
		*c.producers.ids.latest(), *c.bucket.latest(), c.BytesSinceCheckpoint()}
}

// FuzzAdd adds two entries with any bodies. An entry that is rejected must have no effect.
func FuzzAdd(f *testing.F) {
	whole, _ := fuzzed(f)
	body, last := whole.CheckpointPart(false, 1000)
	require.True(f, last)
	f.Add(reencode(7, []loggedChange{{Delete, "a", 0, settings{}, ""}, {Create, "d", 4, settings{}, ""}, {Grow, "b", 3, settings{}, ""}}), body)
	f.Add(reencode(7, []loggedChange{{opRename, "a", 0, hiddenSince(1), HiddenName("a", 1)}}), goldenConfig.encode())
	e := appendTo(f, whole, 2, 3)
	f.Add(body, e.Body)
	f.Add(goldenTransactions().take(2, 1000), body)
	f.Add(appendObject([]byte{controlObjects}, objectOf(2, 0, 1)), encodeGC(2))
	f.Add([]byte{controlForgetAborts, 1}, tableOf(whole, placed{2, markerBatch(Marker{Begin, 3, 1})}))
	f.Add(ClockEntry{Earliest: 2000, Latest: 2000, Grant: watermark.Grant{CleanableUpTo: 2, TombstoneLimit: watermark.NewPerTopic(1)}}.Encode(), EncodeStarts([]Start{{Partition: 1, Offset: 1}, {Partition: 2, Offset: 9}}))
	f.Fuzz(func(t *testing.T, one, two []byte) {
		whole, part := fuzzed(t)
		for _, c := range []*Catalog{whole, part} {
			for _, body := range [][]byte{one, two} {
				if len(body) > 0 && body[0] == controlChange {
					if _, changes, _ := parseChanges(body); len(changes) > 0 && changes[0].Partitions > 100 {
						continue // it only takes time
					}
				}
				for _, kind := range []storage.Kind{storage.KindControl, storage.KindBatches, storage.KindData} {
					before, topics := addedState(c), c.Reader().List("", 100)
					e := storage.NewEntry(c.NextIndex(), 1, kind, body)
					if err := c.Add(&e, 4); err != nil {
						require.Equal(t, before, addedState(c))
						require.Equal(t, e.Index, c.NextIndex())
						require.Equal(t, topics, c.Reader().List("", 100))
					}
				}
			}
			c.Truncate(c.NextIndex() - 1)
			c.Commit(c.NextIndex())
			for _, topic := range c.Reader().List("", 100) {
				for _, n := range topic.Partitions {
					u, err := c.Reader().Usage(n)
					require.NoError(t, err)
					require.LessOrEqual(t, u.Start, u.End)
				}
			}
			c.CheckpointPart(true, 10)
		}
	})
}

func TestFirstPartitionIn(t *testing.T) {
	c := New(20, DefaultPolicy)
	created, _ := c.Change([]Change{changeOf(Create, "a", 2, nil), changeOf(Create, "b", 2, nil)})
	applyControl(t, c, created)
	checkpoint, _ := c.CheckpointPart(true, 1000)
	for _, body := range [][]byte{created, checkpoint} {
		partition, found := FirstPartitionIn(body, "b")
		require.True(t, found)
		require.EqualValues(t, 3, partition)
	}
	grown, _ := c.Change([]Change{changeOf(Grow, "b", 3, nil)})
	for _, body := range [][]byte{nil, grown, created[:7], checkpoint[:7], encodeGC(0)} {
		_, found := FirstPartitionIn(body, "b")
		require.False(t, found, body)
	}
}
