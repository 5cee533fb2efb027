package repository

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/internal/layout"
)

// requireParts writes a base backup, and checks it and the number of objects of its open segment.
func (f *fixture) requireParts(end uint64, parts int) (sent int64) {
	f.Helper()
	base, sent := f.base(end, 0)
	require.Equal(f, parts, base.manifest.ActiveSegment.Parts)
	plan, err := f.plan(Point{})
	require.NoError(f, err)
	require.Equal(f, end, plan.End.Index)
	return sent
}

func TestOpenSegmentIsSentInParts(t *testing.T) {
	f := newFixture(t, 0, storage.MinSegmentBytes)
	f.requireParts(0, 0)
	small := f.requireParts(1, 1)
	for n := 2; n <= maxParts; n++ {
		require.Equal(t, small, f.requireParts(uint64(n), n))
	}
	require.Zero(t, f.requireParts(maxParts, maxParts))
	f.requireParts(maxParts+1, 1)
	f.requireParts(maxParts+2, 2)

	keys := f.keys("")
	_, _, err := f.writeBase(f.listing(), BaseBackupOptions{IfChanged: true})
	require.NoError(t, err)
	require.Equal(t, keys, f.keys(""))

	parts := f.keys("segments/")
	delete(f.objects, parts[len(parts)-1])
	f.requireParts(maxParts+2, 1)

	other := newFixture(t, 0, storage.MinSegmentBytes) // its segment has the same name
	other.memory, other.padding = f.memory, 1
	other.requireParts(maxParts+9, 1)
}

func TestLargePartIsSentWhole(t *testing.T) {
	f := newFixture(t, 0, 2*maxPartBytes)
	f.requireParts(1, 1)
	f.padding = maxPartBytes / 32
	f.requireParts(33, 1)
}

func TestCleanedSegmentIsSentAgain(t *testing.T) {
	f := newFixture(t, 0, storage.MinSegmentBytes)
	f.requireParts(5, 1)
	_, err := f.log.Roll()
	require.NoError(t, err)
	f.requireParts(6, 1)
	f.background.Advance(0) // seals the segment
	require.NoError(t, f.log.Clean(0, 5, func(uint64, batch.Row, []byte) ([]byte, error) { return nil, nil }))
	base, sent := f.base(6, 0)
	require.Equal(t, base.manifest.Files[0].Size, sent)
	require.NotContains(t, string(f.objects[base.manifest.Files[0].Key]), "record")
	f.requireParts(7, 2)
}

func TestInterruptedBaseIsResumed(t *testing.T) {
	f := newFixture(t, 0, storage.MinSegmentBytes)
	f.padding = storage.MinSegmentBytes / 4
	f.position(12)
	for stored := 1; ; stored++ {
		c := f.listing()
		require.Equal(t, stored > 1, c.Interrupted())
		require.Empty(t, c.BaseBackups)
		c.bucket = failAfter(f.memory, 1)
		base, sent, err := f.writeBase(c, BaseBackupOptions{})
		require.Len(t, f.keys(""), stored)
		if err == nil {
			require.Greater(t, stored, 3)
			require.Len(t, base.manifest.Files, stored-1, "no segment was sent twice")
			require.Zero(t, sent)
			break
		}
		require.ErrorIs(t, err, io.ErrClosedPipe)
	}
	require.NoError(t, f.listing().Prune(t.Context(), 0, minute(0)))
	require.False(t, f.listing().Interrupted())
	require.Equal(t, "12", f.describe(Point{}))
}

func TestDamagedPartIsNotSent(t *testing.T) {
	f := newFixture(t, 0, storage.MinSegmentBytes)
	f.base(3, 0)
	f.position(6)
	file, err := f.disk.Open("d/"+layout.SegmentName(1), true)
	require.NoError(t, err)
	defer file.Close()
	data, err := io.ReadAll(io.NewSectionReader(file, 0, 4096))
	require.NoError(t, err)
	require.NoError(t, file.WriteSync([]byte("x"), int64(bytes.Index(data, []byte("record 5")))))
	keys := f.keys("")
	_, _, err = f.writeBase(f.listing(), BaseBackupOptions{})
	require.ErrorAs(t, err, new(*storage.CorruptionError))
	require.Equal(t, keys, f.keys(""))
}

func TestSourceCheck(t *testing.T) {
	const log = "00000000000000000001.log"
	for names, valid := range map[string]bool{
		"state": true, log + " state": true, log + " 00000000000000000001.index state": true,
		"": false, log: false, "state state": false, "../x.log state": false, "/etc/1.log state": false, "lock state": false, "1.log/../../2.log state": false,
	} {
		var s Source
		for name := range strings.FieldsSeq(names) {
			s.Files = append(s.Files, storage.SnapshotFile{Name: name, Size: 1})
		}
		require.Equal(t, valid, s.Check() == nil, names)
	}
	require.Error(t, (&Source{Files: []storage.SnapshotFile{{Name: "state", Size: 1 << 30}}}).Check())
}

func TestCutBase(t *testing.T) {
	for before, want := range map[string]string{
		"": ".", "/": "/", "a/": "a", "/a/base/": "/a/base", "s3://b/": "s3://b", "file:///a/": "file:///a",
	} {
		repository, name := SplitLocation(before + "base/" + firstBase)
		require.Equal(t, []string{want, firstBase}, []string{repository, name})
	}
	for _, location := range []string{"", "base", "a/base/x", firstBase, "database/" + firstBase} {
		repository, name := SplitLocation(location)
		require.Equal(t, []string{location, ""}, []string{repository, name})
	}
}

func TestOwner(t *testing.T) {
	f := example(t)
	keys := f.keys("")
	require.NoError(t, CheckAccess(t.Context(), f.memory))
	require.NoError(t, Acquire(t.Context(), f.memory, f.cluster))
	require.Equal(t, f.position(30), f.listing().headPosition, "the claim keeps the head")
	for _, f.cluster = range []Cluster{0, 2} {
		require.ErrorContains(t, CheckOwner(t.Context(), f.memory, f.cluster), "belongs to cluster 00000000000000c1")
		require.ErrorIs(t, Acquire(t.Context(), f.memory, f.cluster), ErrForeign)
		_, _, err := f.writeBase(f.listing(), BaseBackupOptions{})
		require.ErrorIs(t, err, ErrForeign)
	}
	require.Equal(t, keys, f.keys(""))

	f = newFixture(t, 0, storage.MinSegmentBytes)
	f.base(1, 0)
	require.ErrorContains(t, Acquire(t.Context(), f.memory, 1), "backups that zue-client has made")
}

// TestClaimRace tries all orders of the requests of two clusters. Each bit of order chooses the cluster that makes the
// next request.
func TestClaimRace(t *testing.T) {
	outcomes := map[int]bool{}
	for order := range 1 << 12 {
		m := &memory{objects: map[string][]byte{}}
		var errs [2]error
		turns, paused := [2]chan bool{make(chan bool), make(chan bool)}, make(chan bool)
		var running [2]bool
		for i := range 2 {
			go func() {
				errs[i] = Acquire(t.Context(), hooked{m, func() error {
					paused <- true
					<-turns[i]
					return nil
				}}, Cluster(i+1))
				paused <- false
			}()
			running[i] = <-paused
		}
		for bits := order; running[0] || running[1]; bits >>= 1 {
			i := bits & 1
			if !running[i] {
				i = 1 - i
			}
			turns[i] <- true
			running[i] = <-paused
		}
		winner := slices.Index(errs[:], nil)
		outcomes[winner] = true
		if winner < 0 {
			require.Empty(t, m.keys(""), "so that a retry succeeds")
			continue
		}
		require.ErrorIs(t, errs[1-winner], ErrForeign)
		require.Equal(t, []string{headKey(Cluster(winner + 1))}, m.keys(""))
	}
	require.Len(t, outcomes, 3)
}

// The owner may have acknowledged records of direct topics already, which the rival would later delete as garbage.
func TestLateReservationDoesNotDisplaceOwner(t *testing.T) {
	const owner, rival = 1, 2
	ctx, b := t.Context(), bucket.Dir{Path: t.TempDir()}
	require.NoError(t, Acquire(ctx, b, owner))
	require.NoError(t, WriteClaim(ctx, b, owner, Claim{Serial: 1}))
	require.NoError(t, WriteHead(ctx, b, rival, storage.Position{})) // a request that had timed out
	require.NoError(t, Acquire(ctx, b, owner), "the owner's next leader")
	require.ErrorIs(t, Acquire(ctx, b, rival), ErrForeign)
}
