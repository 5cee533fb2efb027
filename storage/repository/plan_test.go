package repository

import (
	"io"
	"io/fs"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/internal/layout"
)

const firstBase, secondBase = "000001-20270115T081000.000Z", "000002-20270115T082200.000Z"

func TestPlan(t *testing.T) {
	f := example(t)
	for p, want := range map[Point]string{
		{}:                      "22 25 30 35",
		{GlobalOffset: 5}:       "10 inside",
		{GlobalOffset: 10}:      "10 inside",
		{GlobalOffset: 15}:      "10 15",
		{GlobalOffset: 22}:      "10 15 20 25",
		{GlobalOffset: 23}:      "22 25",
		{GlobalOffset: 99}:      "22 25 30 35",
		{Index: 16}:             "10 15 20",
		{Index: 26}:             "22 25 30",
		{Time: minute(9)}:       "10 inside",
		{Time: minute(10)}:      "10 15",
		{Time: minute(15)}:      "10 15 20",
		{Time: minute(22)}:      "22 25",
		{Time: minute(99)}:      "22 25 30 35",
		{BaseBackup: firstBase}: "10 15 20 25 30 35",
		{BaseBackup: firstBase, GlobalOffset: 27}:  "10 15 20 25 30",
		{BaseBackup: secondBase, GlobalOffset: 12}: "22 inside",
		{BaseBackup: "other"}:                      "there is no backup other in memory",
	} {
		require.Equal(t, want, f.describe(p), "%+v", p)
	}
	c := f.listing()
	require.Equal(t, []Range{{c.BaseBackups, f.position(35), minute(22)}}, c.Ranges())
}

func TestPlanWithLostArchivedSegment(t *testing.T) {
	f := example(t)
	delete(f.objects, f.archivedSegmentKey(20))
	require.Equal(t, "22 25 30 35", f.describe(Point{}))
	require.Equal(t, "10 15", f.describe(Point{GlobalOffset: 15}))
	for _, p := range []Point{{GlobalOffset: 16}, {Time: minute(17)}, {BaseBackup: firstBase}} {
		_, err := f.plan(p)
		require.Equal(t, &GapError{f.position(15)}, err)
	}
	require.Len(t, f.listing().Ranges(), 2)
	delete(f.objects, f.archivedSegmentKey(30))
	require.Equal(t, []error{&GapError{f.position(15)}, &GapError{f.position(25)}}, f.listing().Problems())
	delete(f.objects, f.archivedSegmentKey(35))
	_, err := f.plan(Point{})
	require.Equal(t, &GapError{f.position(25)}, err, "only the head confirms it")
}

// Parallel uploads leave gaps after the confirmed index.
func TestGapIsNoLoss(t *testing.T) {
	f := example(t)
	f.archive(40, 45, 35)
	require.Empty(t, f.listing().Problems())
	require.Equal(t, "22 25 30 35 not 45", f.describe(Point{}))
	tail, err := FindRestorableEnd(t.Context(), f.memory, f.cluster)
	require.NoError(t, err)
	require.Equal(t, f.position(35), tail)

	f.base(47, 35)
	f.archive(45, 50, 47)
	f.head(50)
	require.Empty(t, f.listing().Problems())
	require.Equal(t, "47 50", f.describe(Point{}))
	require.Equal(t, "47 inside", f.describe(Point{GlobalOffset: 38}))
	require.Len(t, f.listing().Ranges(), 2)
}

func TestPlanReplacesDamagedBase(t *testing.T) {
	for _, prefix := range []string{"base/", "segments/"} {
		f := example(t)
		key := f.keys(prefix + secondBase)[0]
		f.objects[key] = f.objects[key][1:]
		require.Equal(t, "10 15 20 25 30 35", f.describe(Point{}))
		require.Contains(t, f.describe(Point{BaseBackup: secondBase}), "an object is damaged: "+key)
		delete(f.objects, f.archivedSegmentKey(20))
		_, err := f.plan(Point{})
		require.True(t, isDamage(err), "%v", err)
	}

	f := newFixture(t, 0, storage.MinSegmentBytes) // without archived segments, an earlier base backup has fewer records
	f.base(10, 0)
	f.base(22, 0)
	f.objects["base/"+secondBase] = nil
	require.Contains(t, f.describe(Point{}), "damaged")
	require.Equal(t, "10", f.describe(Point{BaseBackup: firstBase}))
}

func TestPlanWithoutBase(t *testing.T) {
	f := newFixture(t, 1, storage.MinSegmentBytes)
	require.Equal(t, "there is no backup in memory", f.describe(Point{}))
	f.head(0)
	require.Contains(t, f.describe(Point{}), "the cluster has not finished its first base")
	f.head(3)
	require.Contains(t, f.describe(Point{}), "all base backups are gone")
}

func TestWriteArchivedSegmentsCountsUpToTheFirstFailure(t *testing.T) {
	f, requests := example(t), 0
	second := hooked{f.memory, func() error {
		if requests++; requests == 2 {
			return io.ErrClosedPipe
		}
		return nil
	}}
	stored, err := WriteArchivedSegments(t.Context(), second,
		[]Upload{f.upload(35, 36, 35), f.upload(36, 37, 35), f.upload(37, 38, 35)}, Transfer{})
	require.ErrorIs(t, err, io.ErrClosedPipe)
	require.Equal(t, 1, stored)
	require.Equal(t, "22 25 30 35 36 not 38", f.describe(Point{}))
}

func TestView(t *testing.T) {
	f := newFixture(t, 1, 1<<20)
	f.padding = copyBytes / 2
	f.base(3, 0)
	f.archive(2, 5, 3)
	plan, err := f.plan(Point{})
	require.NoError(t, err)
	v := plan.View(t.Context())
	names, err := v.List("any")
	require.NoError(t, err)
	require.Equal(t, []string{layout.SegmentName(1), layout.SegmentName(4), "state"}, names)
	_, err = v.Open("any/other", false)
	require.ErrorIs(t, err, fs.ErrNotExist)
	describe := func(name string) (storage.Segment, error) {
		file, err := v.Open(name, false)
		require.NoError(t, err)
		size, _ := file.Size()
		return storage.DescribeSegment(file, size)
	}
	s, err := describe(names[1])
	require.NoError(t, err)
	require.Equal(t, f.position(3), s.StartLogPos, "without the overlap")

	key := f.keys("segments/")[0]
	f.objects[key][1000] ^= 1
	_, err = describe(names[0])
	require.NoError(t, err, "it reads only the ends")
	file, err := v.Open(names[0], false)
	require.NoError(t, err)
	_, err = file.ReadAt(make([]byte, 4096), 0)
	require.ErrorIs(t, err, ErrDamaged)
	require.ErrorIs(t, v.Err(), ErrDamaged)

	delete(f.objects, key)
	v = plan.View(t.Context())
	_, err = describe(names[0])
	require.ErrorIs(t, err, ErrMissing)
}

func TestPrune(t *testing.T) {
	unknown := []string{"README", "base/notes", "check/mine", "head/1", "log/00000000000000c1/1-2", "segments/x/00000000000000000001.log-0000000000000000", "tiered/x"}
	strays := []string{"check/ABCDEFGHIJKLMNOPQRSTUVWXYZ", "base/" + firstBase + ".unfinished-A"}
	for requests, done := 0, false; !done; requests++ {
		f := example(t)
		_, err := f.log.Roll()
		require.NoError(t, err)
		newest, _ := f.base(37, 35)
		f.archive(35, 40, 37)
		f.position(41)
		_, _, err = f.writeBase(f.listing(), BaseBackupOptions{BeforeManifest: func() error { return io.EOF }})
		require.ErrorIs(t, err, io.EOF)
		want := slices.Concat(unknown, f.keys("head/"), f.keys("segments/000004"),
			[]string{newest.Key(), f.archivedSegmentKey(40)})
		for _, file := range newest.manifest.Files {
			want = append(want, file.Key)
		}
		for _, key := range slices.Concat(unknown, strays) {
			f.objects[key] = []byte("x")
		}
		all := f.keys("")
		require.NoError(t, f.listing().Prune(t.Context(), 0, minute(0).Add(StrayAge-time.Second)))
		require.Equal(t, all, f.keys(""))

		f.cluster++ // a cluster that has lost the race for the repository
		f.head(0)
		f.archive(0, 40, 0)
		want = append(want, f.keys("log/"+f.cluster.String())...) // they may be its only copy
		c := f.listing()
		c.bucket = failAfter(f.memory, requests)
		done = c.Prune(t.Context(), 2, minute(0).Add(StrayAge)) == nil
		require.Empty(t, f.listing().Problems())
		require.Equal(t, "37 40", f.describe(Point{}))
		if done {
			require.ElementsMatch(t, want, f.keys(""))
			require.Equal(t, f.listing().Size(), c.Size())
		}
	}
}

func TestPruneKeepsSharedSegments(t *testing.T) {
	f := example(t)
	require.NoError(t, f.listing().Prune(t.Context(), 1, minute(0)))
	require.Len(t, f.keys("segments/"+firstBase), 1)
	require.Len(t, f.keys("log/"), 3)
	require.Equal(t, "22 25 30 35", f.describe(Point{}))
}

// Two copies of a data directory have one cluster id, so both upload.
func TestVerifyFindsArchivedSegmentsOfAnotherHistory(t *testing.T) {
	for _, after := range []uint64{33, 35} { // with and without an overlap
		f := example(t)
		twin := newFixture(t, f.cluster, storage.MinSegmentBytes)
		twin.memory, twin.padding = f.memory, 1
		twin.archive(after, 40, after)
		c := f.listing()
		problems, err := c.Verify(t.Context(), Transfer{})
		require.NoError(t, err)
		require.Len(t, problems, 1)
		require.ErrorIs(t, problems[0], ErrDamaged)
		require.ErrorContains(t, problems[0], f.archivedSegmentKey(40))
		require.Equal(t, f.position(35), c.Ranges()[0].End)
	}
}

func TestChooseHistory(t *testing.T) {
	for _, twinEnd := range []uint64{38, 40, 42} { // a plan would silently take the longer one
		f := example(t)
		require.NoError(t, f.listing().ChooseHistory(t.Context(), "", Transfer{}))
		twin := newFixture(t, f.cluster, storage.MinSegmentBytes)
		require.Equal(t, f.position(35), twin.position(35))
		twin.memory, twin.padding = f.memory, 1
		twin.archive(35, twinEnd, 35)
		twin.head(twinEnd)
		f.archive(35, 40, 35)
		f.base(41, 40)
		f.archive(40, 45, 40)
		var fork *ForkError
		require.ErrorAs(t, f.listing().ChooseHistory(t.Context(), "", Transfer{}), &fork)
		require.Len(t, fork.Histories, 2)
		for named, end := range map[storage.Position]storage.Position{
			f.position(40): f.position(45), twin.position(twinEnd): twin.position(twinEnd),
		} {
			c := f.listing()
			require.NoError(t, c.ChooseHistory(t.Context(), historyID(named), Transfer{}))
			problems, err := c.Verify(t.Context(), Transfer{})
			require.NoError(t, err)
			require.Empty(t, problems)
			plan, err := c.Plan(Point{})
			require.NoError(t, err)
			require.Equal(t, end, plan.End)
		}
	}
}
