package catalog

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

var tiered = []SettingValue{set(RemoteStorage, "true"), set(LocalRetentionMillis, "0")}

func objectOf(partition uint32, first, end uint64) *Object {
	return &Object{Index: 1, Tiered: repository.Tiered{
		TieredID: repository.TieredID{Partition: partition, First: first, Term: 1, Serial: end}, BatchBounds: repository.BatchBounds{End: end}, Size: 1000, Blocks: 1,
	}}
}

// tieredCatalog returns a catalog with the tiered partitions 1 and 2, and 10 records in each partition.
func tieredCatalog(t *testing.T) *Catalog {
	c := New(10, DefaultPolicy)
	change(t, c, changeOf(Create, "a", 2, tiered))
	for range 10 {
		c.Commit(appendTo(t, c, 0, 1, 2).Index)
	}
	return c
}

// propose adds a control entry without a commit.
func propose(t *testing.T, c *Catalog, body []byte) storage.Entry {
	e := storage.NewEntry(c.NextIndex(), 1, storage.KindControl, body)
	require.NoError(t, c.Add(&e, 0))
	return e
}

func proposeObject(t *testing.T, c *Catalog, partition uint32, first, end uint64) storage.Entry {
	body, err := c.objects.encodeObject(objectOf(partition, first, end))
	require.NoError(t, err)
	return propose(t, c, body)
}

func liveIDs(t *testing.T, c *Catalog) (ids []repository.TieredID) {
	all, err := c.Reader().Objects().AllLive()
	require.NoError(t, err)
	for _, o := range slices.Concat(all...) {
		ids = append(ids, o.TieredID)
	}
	return ids
}

func TestTieringSettings(t *testing.T) {
	type values = []SettingValue
	uploads := func(millis, bytes int64) Tiering { return Tiering{true, true, false, millis, bytes, 1 << 30} }
	for _, test := range []struct {
		change values
		want   Tiering
		err    string
	}{
		{values{set(RetentionMillis, "0")}, uploads(0, -1), ""},
		{values{unset(LocalRetentionMillis)}, Tiering{Enabled: true}, ""},
		{values{unset(LocalRetentionMillis), set(LocalRetentionBytes, "5")}, uploads(-1, 5), ""},
		{values{set(RetentionMillis, "5"), set(LocalRetentionMillis, "6")}, Tiering{}, "must not exceed retention.ms"},
		{values{set(RetentionBytes, "5"), set(LocalRetentionBytes, "-1")}, Tiering{},
			"must not exceed retention.bytes"},
		{values{set(CleanupPolicy, "compact,delete")}, Tiering{}, "compacted topics stay local"},
		{values{set(RemoteCopyDisable, "true")}, Tiering{}, "it must be -2"},
		{values{set(RemoteCopyDisable, "true"), set(RetentionMillis, "0")}, Tiering{Enabled: true}, ""},
		{values{unset(RemoteStorage)}, Tiering{}, "needs remote.log.delete.on.disable=true"},
		{values{unset(RemoteStorage), set(RemoteDeleteOnDisable, "true")}, Tiering{DeleteOnDisable: true}, ""},
	} {
		c, alter := tieredCatalog(t), changeOf(Alter, "a", 0, test.change)
		if test.err != "" {
			require.ErrorContains(t, c.Reader().Check([]Change{alter})[0], test.err)
			continue
		}
		change(t, c, alter)
		p, _, _ := c.Reader().Policy(1)
		require.Equal(t, test.want, p.Tiering, "%v", test.change)
		require.Equal(t, !test.want.Enabled, p.DropsObjects())
	}
}

// A catalog that begins at a checkpoint has the leader's live objects, although objects, trims and garbage collections
// are in flight at its first part, and continue between its parts.
func TestCheckpointBetweenObjects(t *testing.T) {
	for seed := range uint64(300) {
		rng, led := rand.New(rand.NewPCG(seed, 0)), tieredCatalog(t)
		var log []storage.Entry
		var ends [3]uint64
		step := func() {
			switch p := 1 + rng.Uint32N(2); rng.IntN(6) {
			case 0:
				log = append(log, propose(t, led, EncodeStarts([]Start{{Partition: p, Offset: rng.Uint64N(ends[p] + 1)}})))
			case 1:
				log = append(log, propose(t, led, encodeGC(led.NextIndex()-1)))
			case 2:
				led.Commit(led.NextIndex() - 1)
			default:
				log = append(log, appendTo(t, led, p), proposeObject(t, led, p, ends[p], ends[p]+1))
				ends[p]++
			}
		}
		for range 20 {
			step()
		}
		log = log[rng.IntN(len(log)+1):]
		for first, last := true, false; !last; first = false {
			var body []byte
			body, last = led.CheckpointPart(first, 1+rng.IntN(60))
			log = append(log, propose(t, led, body))
			step()
		}
		late := New(10, DefaultPolicy)
		late.Reset(storage.Position{Index: log[0].Index - 1, Offset: 1})
		for _, e := range log {
			require.NoError(t, late.Add(&e, 0))
			late.Commit(e.Index)
		}
		led.Commit(led.NextIndex() - 1)
		require.True(t, late.Reader().FullyLoaded())
		require.Equal(t, liveIDs(t, led), liveIDs(t, late), "seed %d", seed)
	}
}

func goldenObjects() []byte {
	return appendObject([]byte{controlObjects}, &Object{Index: 90, expiredAtIndex: 120, Tiered: repository.Tiered{
		TieredID: repository.TieredID{Partition: 7, First: 100, Term: 6, Serial: 42}, FirstTerm: 4, Size: 1000, Blocks: 2, Checksum: 0x11223344,
		BatchBounds: repository.BatchBounds{End: 109, GlobalEnd: 1022, LastTerm: 5, MaxTime: 1_800_000_000_000},
	}})
}

func FuzzAddObjects(f *testing.F) {
	f.Add(goldenObjects()[1:])
	f.Add(appendObject(goldenObjects()[1:], objectOf(7, 0, 105)))
	f.Fuzz(func(t *testing.T, body []byte) {
		c := New(10, DefaultPolicy)
		c.Reset(storage.Position{Index: 199, Offset: 1})
		e := storage.NewEntry(200, 1, storage.KindControl, append([]byte{controlObjects}, body...))
		if err := c.Add(&e, 0); err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		again := []byte{controlObjects}
		for _, o := range c.objects.additions.queue.back().value {
			again = appendObject(again, &o)
		}
		require.Equal(t, e.Body, again, "there is only one encoding")
		c.Commit(e.Index)
		for _, l := range c.objects.byPartition {
			for i := range l {
				require.LessOrEqual(t, l[:i].End(), l[i].First)
			}
		}
	})
}

// If the garbage collection took effect, this node would forget an object that the other nodes and their backups still
// know.
func TestTruncatedGarbageCollectionHasNoEffect(t *testing.T) {
	c := tieredCatalog(t)
	proposeObject(t, c, 1, 0, 1)
	applyControl(t, c, EncodeStarts([]Start{{Partition: 1, Offset: 1}}))
	applyControl(t, c, encodeGC(0))
	forgets := encodeGC(c.Reader().AppliedIndex())
	c.Truncate(propose(t, c, forgets).Index)
	applyControl(t, c, ClockEntry{}.Encode())
	require.Equal(t, 1, c.Reader().Objects().Count())
	applyControl(t, c, forgets)
	require.Zero(t, c.Reader().Objects().Count())
}
