package rebuild

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// objects is a bucket in memory, for one goroutine.
type objects map[string][]byte

func (objects) String() string                         { return "memory" }
func (objects) Delete(context.Context, []string) error { return fs.ErrPermission }

func (m objects) Put(_ context.Context, key string, _ int64, write func(io.Writer) error) error {
	var b bytes.Buffer
	err := write(&b)
	m[key] = b.Bytes()
	return err
}

func (m objects) Get(_ context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	data, found := m[key]
	if !found {
		return nil, fs.ErrNotExist
	}
	if length < 0 {
		length = math.MaxInt64
	}
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(data), offset, length)), nil
}

func (m objects) List(_ context.Context, dir, after string) (found []bucket.Object, err error) {
	for _, key := range slices.Sorted(maps.Keys(m)) {
		if strings.HasPrefix(key, dir+"/") && key > after {
			found = append(found, bucket.Object{Key: key, Size: int64(len(m[key]))})
		}
	}
	return found, nil
}

// history is a repository with two base backups, overlapping archived segments, a head, and an unconfirmed archived
// segment after it.
type history struct {
	objects
	points      map[Point]string // the records at some points
	confirmed   string           // the records without the last archived segment
	unconfirmed string           // the key of this archived segment
}

func newHistory(t *testing.T) *history {
	const cluster = 7
	h, s := &history{objects: objects{}, points: map[Point]string{}}, start(t, vfs.NewMem(), "data")
	defer s.stop()
	var confirmed uint64
	base := func() {
		snap, err := s.log.Snapshot(core.BackupState)
		require.NoError(t, err)
		defer snap.Release()
		_, _, err = h.listing(t).WriteBaseBackup(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
			repository.BaseBackupOptions{Cluster: cluster, Time: time.Unix(0, int64(now)), RestorableIndex: confirmed})
		require.NoError(t, err)
		confirmed = max(confirmed, s.log.LastPosition().Index)
	}
	archiveAfter := func(after uint64) {
		entries, err := s.log.Excerpt(after, math.MaxUint64, math.MaxInt, nil)
		require.NoError(t, err)
		defer entries.Release()
		upload := repository.Upload{
			ArchivedSegment: repository.ArchivedSegment{
				Cluster: cluster, RestorableIndex: confirmed, DeletesTopic: true,
			},
			Entries: entries,
		}
		_, err = repository.WriteArchivedSegments(t.Context(), h.objects, []repository.Upload{upload},
			repository.Transfer{})
		require.NoError(t, err)
		confirmed = entries.EndLogPos.Index
	}
	s.write(1, 0)
	base()
	s.create("orders", 1)
	s.write(1, 1)
	h.points[Point{BeforeGlobalOffset: 2}] = s.records()
	archiveAfter(confirmed - 1)
	s.write(1, 0)
	s.tick(10)
	h.points[Point{Time: time.Unix(0, int64(now))}] = s.records()
	s.tick(10)
	archiveAfter(confirmed)
	base()
	s.write(1, 1)
	h.points[Point{DeletionOf: "orders"}] = s.records()
	s.do(core.NewChanges(catalog.Change{Op: catalog.Delete, Name: "orders"}))
	archiveAfter(confirmed - 1)
	require.NoError(t, repository.WriteHead(t.Context(), h.objects, cluster, s.log.LastPosition()))
	h.confirmed = s.records()
	s.write(1, 0)
	archiveAfter(confirmed)
	h.points[Point{}] = s.records()
	segments, _ := h.List(t.Context(), "log", "")
	h.unconfirmed = segments[len(segments)-1].Key
	return h
}

func (m objects) listing(t *testing.T) *repository.Contents {
	c, err := repository.List(t.Context(), m, repository.Transfer{})
	require.NoError(t, err)
	return c
}

// restore restores to the directory "data".
func (m objects) restore(t *testing.T, disk vfs.FS, until Point) error {
	plan, err := PlanFor(t.Context(), m.listing(t), "", until)
	if err != nil {
		return err
	}
	o := options(disk, 1)
	o.Until = until
	_, err = Restore(t.Context(), plan, repository.Transfer{}, "data", o, func(*Source) error { return nil })
	return err
}

// recordsIn returns the records of a server in the directory "data".
func recordsIn(t *testing.T, disk vfs.FS) string {
	s := start(t, disk, "data")
	defer s.stop()
	return s.records()
}

func TestRestore(t *testing.T) {
	h := newHistory(t)
	for until, want := range h.points {
		disk := vfs.NewMem()
		require.NoError(t, h.restore(t, disk, until), "%+v", until)
		require.Zero(t, disk.InUse())
		names, err := disk.List("data")
		require.NoError(t, err)
		require.NotContains(t, names, downloadDir)
		require.Equal(t, want, recordsIn(t, disk), "%+v", until)
		require.ErrorIs(t, h.restore(t, disk, until), fs.ErrExist)
	}

	disk := vfs.NewMem()
	require.ErrorIs(t, h.restore(t, disk, Point{DeletionOf: "other"}), ErrNoDeletion)
	_, err := Resume(disk, "data")
	require.ErrorIs(t, err, ErrInterrupted, "a server would start with an empty log")
	left, err := disk.List("data/" + buildingDir)
	require.NoError(t, err)
	require.Empty(t, left)
	require.NoError(t, h.restore(t, disk, Point{}))
}

// Compaction may have removed values that were current at a point inside a base backup, so a restore must refuse that
// point.
func TestRestoreInsideCompactedBase(t *testing.T) {
	s := start(t, vfs.NewMem(), "data")
	defer s.stop()
	s.create("accounts", 1)
	compact := []catalog.SettingValue{{Setting: catalog.CleanupPolicy, Value: "compact"}}
	s.do(core.NewChanges(catalog.Change{Op: catalog.Alter, Name: "accounts", Settings: compact}))
	s.write(100, 1)
	s.tick(10)
	snap, err := s.log.Snapshot(core.BackupState)
	require.NoError(t, err)
	defer snap.Release()
	backup := objects{}
	_, _, err = backup.listing(t).WriteBaseBackup(t.Context(), repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt},
		repository.BaseBackupOptions{Cluster: 7, Time: time.Unix(0, int64(now))})
	require.NoError(t, err)

	require.ErrorContains(t, backup.restore(t, vfs.NewMem(), Point{BeforeGlobalOffset: 5}), "was compacted since")
	require.NoError(t, backup.restore(t, vfs.NewMem(), Point{}))
}

func TestInspect(t *testing.T) {
	h := newHistory(t)
	plan, err := PlanFor(t.Context(), h.listing(t), "", Point{})
	require.NoError(t, err)
	src, err := Inspect(t.Context(), plan, Options{})
	require.NoError(t, err)
	topics, err := src.Topics()
	require.NoError(t, err)
	require.Equal(t, []Topic{{"default", 1, 3}}, topics)
	require.Equal(t, plan.End, src.End)
	h.objects[h.unconfirmed][100] ^= 1
	_, err = Inspect(t.Context(), plan, Options{})
	require.ErrorIs(t, err, repository.ErrDamaged)
	delete(h.objects, h.unconfirmed)
	_, err = Inspect(t.Context(), plan, Options{})
	require.ErrorIs(t, err, repository.ErrMissing)
}

// TestDamagedRepository deletes, truncates and swaps all objects, and changes each byte. Verify finds the damage. A
// restore fails, or has the right records.
func TestDamagedRepository(t *testing.T) {
	h := newHistory(t)
	check := func(what string, m objects, found bool, points map[Point]string) {
		problems, err := m.listing(t).Verify(t.Context(), repository.Transfer{})
		require.NoError(t, err, what)
		require.Equal(t, found, len(problems) > 0, what)
		for until, want := range points {
			disk := vfs.NewMem()
			if err := m.restore(t, disk, until); err != nil {
				require.True(t, found, "%s: %v", what, err)
				require.Regexp(t, "^an object is (missing|damaged)", err.Error(), what)
			} else {
				require.Equal(t, want, recordsIn(t, disk), "%s, %+v", what, until)
			}
		}
	}
	for key, data := range h.objects {
		m := maps.Clone(h.objects)
		delete(m, key)
		switch {
		case key == h.unconfirmed:
			check("without "+key, m, false, map[Point]string{{}: h.confirmed})
		case strings.HasPrefix(key, "base/"): // as after a prune, or an interrupted base
			check("without "+key, m, false, map[Point]string{{}: h.points[Point{}]})
		default:
			check("without "+key, m, true, h.points)
		}
		for _, size := range []int{0, 1, len(data) / 2, len(data) - 9, len(data) - 1, len(data) + 1} {
			m[key] = append(bytes.Clone(data), 0)[:size]
			check(fmt.Sprint(size, " bytes of ", key), m, true, h.points)
		}
		for at := range data {
			if inState := strings.HasPrefix(key, "base/") && at > 500 && at < len(data)-50; inState && at%97 != 0 {
				continue // 11 KB of base64
			}
			m[key] = bytes.Clone(data)
			m[key][at] ^= 1 << (at % 8)
			var points map[Point]string
			if at%97 == 0 || at >= len(data)-9 { // one checksum covers all bytes, and restores are slow
				points = h.points
			}
			check(fmt.Sprint("byte ", at, " of ", key), m, true, points)
		}
		for other := range h.objects {
			if other < key {
				m := maps.Clone(h.objects)
				m[key], m[other] = m[other], m[key]
				check(key+" swapped with "+other, m, true, h.points)
			}
		}
	}
}

// TestInterruptedRestore kills a restore, or cuts the power, before each operation. No server starts with a part of the
// log.
func TestInterruptedRestore(t *testing.T) {
	h, outcomes := newHistory(t), map[string]bool{}
	for n, more := 0, true; more; n++ {
		for _, rng := range []*rand.Rand{
			nil, rand.New(rand.NewPCG(uint64(n), 1)), rand.New(rand.NewPCG(uint64(n), 2)),
		} {
			disk, left := vfs.NewMem(), n
			disk.Inject(func(vfs.Op, string) error {
				if left--; left < 0 {
					return errStopped
				}
				return nil
			})
			failed := h.restore(t, disk, Point{})
			more = left < 0
			disk.Inject(nil)
			disk.UnlockAll()
			if rng != nil {
				disk = disk.Crash(rng)
			}
			finished, err := Resume(disk, "data")
			names, _ := disk.List("data")
			begun := slices.ContainsFunc(names, func(name string) bool { return name != lockFile })
			outcomes[fmt.Sprint(finished, err == nil, begun)] = true
			if err != nil || !begun {
				require.Error(t, failed, "operation %d", n)
				require.ErrorIs(t, cmp.Or(err, ErrInterrupted), ErrInterrupted)
				require.NoError(t, h.restore(t, disk, Point{}), "operation %d", n)
			}
			require.Equal(t, h.points[Point{}], recordsIn(t, disk.Crash(nil)), "operation %d", n)
		}
	}
	require.Len(t, outcomes, 3, "repeated, resumed, and done")
}
