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
		TieredID: repository.TieredID{Partition: partition, First: first, Term: 1, Serial: end}, Reach: repository.Reach{End: end}, Size: 1000, Blocks: 1,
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
	e := storage.NewEntry(c.Next(), 1, storage.KindControl, body)
	require.NoError(t, c.Add(&e, 0))
	return e
}

func proposeObject(t *testing.T, c *Catalog, partition uint32, first, end uint64) storage.Entry {
	body, err := c.EncodeObject(objectOf(partition, first, end))
	require.NoError(t, err)
	return propose(t, c, body)
}

func liveIDs(t *testing.T, c *Catalog) (ids []repository.TieredID) {
	all, err := c.AllObjects()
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
		{values{set(RetentionBytes, "5"), set(LocalRetentionBytes, "-1")}, Tiering{}, "must not exceed retention.bytes"},
		{values{set(CleanupPolicy, "compact,delete")}, Tiering{}, "compacted topics stay local"},
		{values{set(RemoteCopyDisable, "true")}, Tiering{}, "it must be -2"},
		{values{set(RemoteCopyDisable, "true"), set(RetentionMillis, "0")}, Tiering{Enabled: true}, ""},
		{values{unset(RemoteStorage)}, Tiering{}, "needs remote.log.delete.on.disable=true"},
		{values{unset(RemoteStorage), set(RemoteDeleteOnDisable, "true")}, Tiering{DeleteOnDisable: true}, ""},
	} {
		c, alter := tieredCatalog(t), changeOf(Alter, "a", 0, test.change)
		if test.err != "" {
			require.ErrorContains(t, c.Check([]Change{alter})[0], test.err)
			continue
		}
		change(t, c, alter)
		p, _, _ := c.Policy(1)
		require.Equal(t, test.want, p.Tiering, "%v", test.change)
		require.Equal(t, !test.want.Enabled, p.DropsObjects())
	}
}

func TestEncodeObject(t *testing.T) {
	c := tieredCatalog(t)
	refused := func(partition uint32, first, end uint64, why string) {
		_, err := c.EncodeObject(objectOf(partition, first, end))
		require.ErrorIs(t, err, ErrOrphan, why)
	}
	refused(0, 0, 5, "not tiered")
	refused(3, 0, 5, "no such partition")
	refused(1, 0, 0, "empty")
	refused(1, 1, 5, "leaves a gap")
	refused(1, 0, 11, "beyond the end")
	proposeObject(t, c, 1, 0, 3)
	refused(1, 0, 5, "overlaps an object in flight")
	c.Commit(proposeObject(t, c, 1, 3, 5).Index)
	refused(1, 4, 6, "overlaps an object")
	applyControl(t, c, EncodeStarts([]Start{{1, 7}}))
	refused(1, 8, 9, "leaves a gap after the start")
	e := proposeObject(t, c, 1, 7, 9)
	c.Truncate(e.Index)
	proposeObject(t, c, 1, 6, 9)
	for _, ch := range []Change{changeOf(Alter, "a", 0, []SettingValue{unset(RemoteStorage), set(RemoteDeleteOnDisable, "true")}), {Op: Delete, Name: "a"}} {
		body, _ := c.Change([]Change{ch})
		e := propose(t, c, body)
		refused(2, 0, 5, "a change is in flight")
		c.Truncate(e.Index)
	}
}

func TestSweep(t *testing.T) {
	c := tieredCatalog(t)
	proposeObject(t, c, 1, 0, 3)
	c.Commit(proposeObject(t, c, 1, 3, 6).Index)
	ids := liveIDs(t, c)
	unknown := func() []repository.TieredID {
		found, err := c.Unknown(ids, c.Next()-1)
		require.NoError(t, err)
		return found
	}
	require.False(t, c.NeedsSweep(c.Next()))
	applyControl(t, c, EncodeStarts([]Start{{1, 5}}))
	require.Equal(t, ids[1:], liveIDs(t, c))
	require.True(t, c.NeedsSweep(0))
	stamp := c.Next()
	for range 2 {
		applyControl(t, c, EncodeSweep(stamp-1))
		require.Empty(t, unknown(), "a base from before the stamp needs the object")
		require.False(t, c.NeedsSweep(stamp-1))
	}
	change(t, c, Change{Op: Delete, Name: "a"})
	applyControl(t, c, EncodeSweep(stamp))
	require.Equal(t, ids[:1], unknown())
	applyControl(t, c, EncodeSweep(c.Next()-1))
	require.Equal(t, ids, unknown())
	require.Zero(t, c.ObjectCount())
	_, err := c.Unknown(ids, c.Next())
	require.ErrorIs(t, err, ErrIncomplete)
}

// A catalog that begins at a checkpoint has the leader's live objects, although objects, trims and sweeps are in flight at its
// first part, and go on between its parts.
func TestCheckpointBetweenObjects(t *testing.T) {
	for seed := range uint64(300) {
		rng, led := rand.New(rand.NewPCG(seed, 0)), tieredCatalog(t)
		var log []storage.Entry
		var ends [3]uint64
		step := func() {
			switch p := 1 + rng.Uint32N(2); rng.IntN(6) {
			case 0:
				log = append(log, propose(t, led, EncodeStarts([]Start{{p, rng.Uint64N(ends[p] + 1)}})))
			case 1:
				log = append(log, propose(t, led, EncodeSweep(led.Next()-1)))
			case 2:
				led.Commit(led.Next() - 1)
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
			body, last = led.Part(first, 1+rng.IntN(60))
			log = append(log, propose(t, led, body))
			step()
		}
		late := New(10, DefaultPolicy)
		late.Reset(storage.Place{Index: log[0].Index - 1, Offset: 1})
		for _, e := range log {
			require.NoError(t, late.Add(&e, 0))
			late.Commit(e.Index)
		}
		led.Commit(led.Next() - 1)
		require.True(t, late.Complete())
		require.Equal(t, liveIDs(t, led), liveIDs(t, late), "seed %d", seed)
	}
}

// Otherwise the object would come back without its stamp on some nodes, and the leader would append no sweep that forgets it there.
func TestCheckpointDoesNotReviveForgottenObject(t *testing.T) {
	c := tieredCatalog(t)
	c.Commit(proposeObject(t, c, 1, 0, 3).Index)
	applyControl(t, c, EncodeStarts([]Start{{1, 3}}))
	applyControl(t, c, EncodeSweep(0))
	for first, last := true, false; !last; first = false {
		var body []byte
		body, last = c.Part(first, 1000)
		applyControl(t, c, body)
		if first {
			applyControl(t, c, EncodeSweep(c.Next()-1))
		}
		require.Zero(t, c.ObjectCount())
	}
}

// A node refuses reads until it knows the objects on which the cleaning of its files has relied.
func TestLacksObjects(t *testing.T) {
	c := tieredCatalog(t)
	c.KeepRoomFor([]string{"__reserved"})
	change(t, c, changeOf(Create, "__reserved", 1, nil))
	e := proposeObject(t, c, 1, 0, 3)
	c.SetTiered(e.Index)
	_, err := c.Objects(1)
	require.ErrorIs(t, err, ErrIncomplete)
	_, err = c.AllObjects()
	require.ErrorIs(t, err, ErrIncomplete)
	require.False(t, c.CoversLog())
	_, err = c.Objects(3)
	require.NoError(t, err, "reserved topics are never tiered")
	c.Commit(e.Index)
	require.Len(t, liveIDs(t, c), 1)
	require.True(t, c.CoversLog())
	c.Reset(storage.Place{Index: 100, Offset: 1})
	_, err = c.Objects(1)
	require.ErrorIs(t, err, ErrIncomplete)
}

func TestBatchesStayUntilTieredIsSaved(t *testing.T) {
	c := tieredCatalog(t)
	one, two := proposeObject(t, c, 1, 0, 3), proposeObject(t, c, 1, 3, 6)
	c.Commit(two.Index)
	require.Equal(t, two.Index, c.Recorded())
	for saved, want := range map[uint64]uint64{0: 0, one.Index: 3, two.Index: 6} {
		c.SetTiered(saved)
		_, first, _ := c.Stored(1)
		require.Equal(t, want, first)
	}
}

func goldenObjects() []byte {
	return appendObject([]byte{controlObjects}, &Object{Index: 90, stamp: 120, Tiered: repository.Tiered{
		TieredID: repository.TieredID{Partition: 7, First: 100, Term: 6, Serial: 42}, FirstTerm: 4, Size: 1000, Blocks: 2, Checksum: 0x11223344,
		Reach: repository.Reach{End: 109, GlobalEnd: 1022, LastTerm: 5, MaxTime: 1_800_000_000_000},
	}})
}

func FuzzAddObjects(f *testing.F) {
	f.Add(goldenObjects()[1:])
	f.Add(appendObject(goldenObjects()[1:], objectOf(7, 0, 105)))
	f.Fuzz(func(t *testing.T, body []byte) {
		c := New(10, DefaultPolicy)
		c.Reset(storage.Place{Index: 199, Offset: 1})
		e := storage.NewEntry(200, 1, storage.KindControl, append([]byte{controlObjects}, body...))
		if err := c.Add(&e, 0); err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		again := []byte{controlObjects}
		for _, o := range c.notCommitted().objects {
			again = appendObject(again, &o)
		}
		require.Equal(t, e.Body, again, "there is only one encoding")
		c.Commit(e.Index)
		for _, l := range c.tier.objects {
			for i := range l {
				require.LessOrEqual(t, l[:i].End(), l[i].First)
			}
		}
	})
}

// The new cluster of a recover must not rely on an object that was never committed, but a checkpoint may be all that it has of another one.
func TestUnrecord(t *testing.T) {
	c := tieredCatalog(t)
	committed := proposeObject(t, c, 1, 0, 5).Index
	proposeObject(t, c, 1, 5, 10)
	c.Commit(proposeObject(t, c, 2, 0, 5).Index)
	c.Unrecord(committed)
	kept := []repository.TieredID{objectOf(1, 0, 5).TieredID}
	require.Equal(t, kept, liveIDs(t, c))
	require.Equal(t, 1, c.ObjectCount())

	later := New(10, DefaultPolicy)
	later.Reset(storage.Place{Index: c.Next() - 1, Offset: 30})
	for first, last := true, false; !last; first = false {
		var body []byte
		body, last = c.Part(first, 1000)
		later.Commit(propose(t, later, body).Index)
	}
	later.Unrecord(0)
	require.Equal(t, kept, liveIDs(t, later))
}
