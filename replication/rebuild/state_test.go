package rebuild

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
	"github.com/zue-log/zue/storage/vfs"
)

// Whenever the power fails, the directory has either no log, or one with the carried state.
func TestCarrySurvivesPowerFailure(t *testing.T) {
	plan, err := PlanFor(t.Context(), newHistory(t).listing(t), "", Point{})
	require.NoError(t, err)
	carry := &ExtraRecords{
		Topic:    catalog.Change{Op: catalog.Create, Name: "state", Partitions: 1},
		Records:  []batch.Record{{Value: []byte("newest")}},
		FlagFile: "marker",
	}
	audit := TopicRecords{
		Topic:   catalog.Change{Op: catalog.Create, Name: "audit", Partitions: 1},
		Records: []batch.Record{{Value: []byte("restored")}},
	}
	for n, interrupted := 1, true; interrupted; n++ {
		disk := vfs.NewMem()
		require.NoError(t, disk.MkdirAll("data"))
		disk, interrupted = interrupt(t, disk, n, rand.New(rand.NewPCG(uint64(n), 1)), func(disk vfs.FS) error {
			_, err := Restore(t.Context(), plan, repository.Transfer{}, "data", options(disk, 1), func(s *Source) error {
				s.ExtraRecords = carry
				s.OtherRecords = []TopicRecords{audit}
				return nil
			})
			return err
		})
		if _, err := Resume(disk, "data"); err != nil {
			require.ErrorIs(t, err, ErrInterrupted)
		}
		if interrupted && CheckVacant(disk, "data") == nil {
			continue
		}
		require.Contains(t, contents(t, disk, "data"), "marker")
		start(t, disk, "data").stop()
		src, err := Open(t.Context(), "data", options(disk, 1))
		require.NoError(t, err)
		state, err := src.State(t.Context(), "state")
		require.NoError(t, err)
		require.Equal(t, "newest", string(state.Values[""]), "power failure before operation %d", n)
		state, err = src.State(t.Context(), "audit")
		require.NoError(t, err)
		require.Equal(t, "restored", string(state.Values[""]), "power failure before operation %d", n)
		require.NoError(t, src.Close())
	}
}

// Cleaning removes the entry that has created the topic, so only a checkpoint after the topic's records has its name.
func TestNewestStateInCleanedBase(t *testing.T) {
	s, backups := start(t, vfs.NewMem(), "data"), objects{}
	defer s.stop()
	backUp := func() string {
		snap, err := s.log.Snapshot(core.BackupState)
		require.NoError(t, err)
		defer snap.Release()
		base, _, err := backups.listing(t).WriteBaseBackup(t.Context(),
			repository.Source{Files: snap.Files(), ReadAt: snap.ReadAt}, repository.BaseBackupOptions{})
		require.NoError(t, err)
		return base.Name
	}
	s.write(1, 0)
	older := backUp()
	s.create("state", 1)
	s.write(3, 1)
	s.write(200, 0)
	s.do(core.NewControl(catalog.AdvanceLogStarts(s.Catalog().AppliedSettingsIndex(), catalog.Start{Offset: 200})))
	s.tick(10)
	s.clean()
	require.Greater(t, s.log.CleanedEnd().Index, uint64(10))
	backUp()

	plan, err := PlanFor(t.Context(), backups.listing(t), older, Point{})
	require.NoError(t, err)
	src, err := Inspect(t.Context(), plan, Options{})
	require.NoError(t, err)
	state, err := src.NewestState(t.Context(), "state", State{}, backups.listing(t), func(State) bool { return true })
	require.NoError(t, err)
	require.Contains(t, fmt.Sprintf("%s", state.Values), "2 in 1 ")
	require.False(t, state.MayBeOutdated)

	// The newer base backup has no tombstone for this key, as if compaction had removed it.
	restored := State{Values: map[string][]byte{"deleted": {1}}}
	again, err := src.NewestState(t.Context(), "state", restored, backups.listing(t),
		func(s State) bool { return s.Values["deleted"] == nil })
	require.NoError(t, err)
	require.Equal(t, state, again)
}
