package upload

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/repository"
)

func TestUnknownObjectStaysForKeep(t *testing.T) {
	s := startTiered(t)
	s.run(10 * day)
	key := repository.TieredID{Partition: 5, Term: 1}.Key()
	s.bucket.objects[key] = storedObject{[]byte("of another log"), s.clock.now()}
	s.restart()
	s.run(DefaultKeep - day/2)
	require.Contains(t, s.bucket.keys("tier/"), key)
	s.run(day)
	require.NotContains(t, s.bucket.keys("tier/"), key)
}

// An operator moves old objects into the prefix of a restored cluster, which knows only some of them.
func TestNewPrefixKeepsOldObjects(t *testing.T) {
	s := newServer(t)
	key := repository.TieredID{Partition: 5, Term: 1}.Key()
	s.bucket.objects[key] = storedObject{[]byte("of another log"), s.clock.now().Add(-100 * day)}
	s.run(DefaultKeep - day/2)
	require.Contains(t, s.bucket.keys("tier/"), key)
}

func TestMoveCopiesWhatRestoresNeed(t *testing.T) {
	s := startTiered(t)
	s.moveToNewPrefix()
	s.bucket.fail("put tier/")
	s.settle()
	s.trimAll()
	s.run(day)
	require.Equal(t, 1, s.Status().Tier.ObjectsToCopy)
	s.bucket.before = nil
	s.settle()
	require.Len(t, s.bucket.keys("tier/"), 1)
}

// A base backup from a boot with a slow clock looks older than all others.
func TestSlowClockKeepsTheWindow(t *testing.T) {
	s := startTiered(t)
	first := s.contents().BaseBackups[0].Name
	for _, s.clockError = range []time.Duration{-30 * day, 0} {
		s.restart()
		s.tierRecord()
	}
	require.Equal(t, first, s.contents().BaseBackups[0].Name)
}

// Until the operator has put a manifest back, its segments and the archived segments after it look unneeded.
func TestMissingManifestKeepsItsObjects(t *testing.T) {
	for _, age := range []int{0, 10} {
		s := startTiered(t)
		for range age + 2 {
			s.appendRecord()
			s.run(day)
		}
		baseBackups := s.contents().BaseBackups
		lost := baseBackups[len(baseBackups)-3]
		manifest := s.bucket.objects[lost.Key()]
		delete(s.bucket.objects, lost.Key())
		s.run(day)
		s.bucket.objects[lost.Key()] = manifest
		plan, err := s.contents().Plan(repository.Point{BaseBackup: lost.Name})
		require.NoError(t, err)
		require.Equal(t, s.log.LastPosition(), plan.End)
	}
}

func TestManyObjectsMustBeFull(t *testing.T) {
	s := startTiered(t)
	s.opts.Tier.ManyObjects, s.opts.Tier.ObjectBytes = 2, 10_000
	s.tierRecord()
	for range 25 {
		s.appendRecord()
		s.settle()
	}
	require.Equal(t, 4, s.Catalog().Objects().Count())
	require.EqualValues(t, 2+2*10, s.tieredEnd(), "ten records fill an object")
	require.Zero(t, s.Status().Tier.Lag)
}

func TestMissingObjectsAreCheckedAgain(t *testing.T) {
	for _, trims := range []bool{false, true} {
		s := startTiered(t)
		former := s.bucket
		s.moveToNewPrefix()
		s.Ship(t.Context(), true)
		mount := former.unmount()
		s.settle()
		require.Equal(t, 1, s.Status().Tier.Missing)
		if trims {
			s.trimAll()
		} else {
			mount()
		}
		s.settle()
		require.Zero(t, s.Status().Tier.Missing)
	}
}

func TestShorterKeepThanTheMajorityDeletesNothing(t *testing.T) {
	s := startTiered(t)
	s.othersKeepMore = true
	first := s.contents().BaseBackups[0].Name
	s.trimAll()
	s.run(3 * DefaultKeep)
	require.Equal(t, first, s.contents().BaseBackups[0].Name)
	require.Len(t, s.bucket.keys("tier/"), 1)

	s.othersKeepMore = false
	s.run(2 * DefaultKeep)
	require.NotEqual(t, first, s.contents().BaseBackups[0].Name)
	require.Empty(t, s.bucket.keys("tier/"))
}

func TestDisputedKeepDoesNotShortenTheHold(t *testing.T) {
	s := startTiered(t)
	s.opts.BackupRetention = 30 * time.Minute
	s.SetMajorityKeepsLonger(true)
	s.bucket.fail("put ")
	s.appendRecord()
	s.run(time.Hour)
	require.True(t, s.Status().BlocksCleaner)
	s.SetMajorityKeepsLonger(false)
	require.False(t, s.Status().BlocksCleaner)
}

func TestLongBacklogFillsSeveralObjects(t *testing.T) {
	s := newServer(t)
	s.opts.Tier.ObjectBytes = 2000
	for range 5 {
		s.appendRecord()
	}
	s.tierRecord()
	require.Len(t, s.bucket.keys("tier/"), 3)

	s.moveToNewPrefix()
	s.settle()
	require.InDelta(t, s.contents().Size(), s.Status().StoredBytes, 1000, "the copies count, too")
}
