package upload

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// changeByte damages the first object in a directory, and returns the intact one.
func (b *memBucket) changeByte(dir string) (key string, intact storedObject) {
	key = b.keys(dir)[0]
	intact = b.objects[key]
	data := bytes.Clone(intact.data)
	data[len(data)/2]++
	b.objects[key] = storedObject{data, intact.modified}
	return key, intact
}

func TestScrubFindsChangedTieredObject(t *testing.T) {
	for name, repair := range map[string]func(s *server, key string, intact storedObject){
		"put back": func(s *server, key string, intact storedObject) { s.bucket.objects[key] = intact },
		"former bucket": func(s *server, key string, intact storedObject) {
			s.former = []bucket.Bucket{&memBucket{objects: map[string]storedObject{key: intact}}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := startTiered(t)
			key, intact := s.bucket.changeByte("tier/")
			for range 31 { // elections neither restart the scrub nor forget its result
				s.restart()
				s.run(day)
			}
			s.restart()
			s.settle()
			require.ErrorIs(t, s.Status().Tier.Damage, repository.ErrDamaged)
			require.ErrorContains(t, s.Status().Tier.Damage, "offsets 0 to 0 of default/0")

			repair(s, key, intact)
			s.restart()
			s.settle()
			require.Zero(t, s.Status().Tier.Missing)
			require.Empty(t, s.bucket.keys("damaged/"))
			require.Equal(t, intact.data, s.bucket.objects[key].data)
		})
	}
}

// All later base backups would share the damaged segment.
func TestScrubReplacesChangedSegment(t *testing.T) {
	s := startTiered(t)
	key, _ := s.bucket.changeByte("segments/")
	s.run(DefaultScrubInterval + DefaultKeep + 2*day)
	require.NotContains(t, s.bucket.keys("segments/"), key)
	require.Empty(t, s.bucket.keys("damaged/"))
	require.NoError(t, s.Status().Damage)
	s.tierRecord()
}

func TestEachObjectHasOneTurn(t *testing.T) {
	const objects, days = 3000, 30
	start, turns := time.Unix(1_900_000_000, 0), map[string]int{}
	for d := range time.Duration(days) {
		before := len(turns)
		for i := range objects {
			if key := fmt.Sprint("tier/1/", i); scrubDueBetween(key, start.Add(d*day), start.Add((d+1)*day), days*day) {
				turns[key]++
				require.Equal(t, 1, turns[key])
			}
		}
		require.InEpsilon(t, objects/days, len(turns)-before, 0.5)
	}
	require.Len(t, turns, objects)
}

func TestScrubErrorEndsWithItsObject(t *testing.T) {
	s := startTiered(t).fork()
	s.settle()
	s.scrubber.due = []bucket.Object{{Key: repository.TieredID{Partition: 5, Term: 1}.Key(), Size: 1000}}
	s.bucket.fail("get tier/")
	s.settle()
	require.ErrorIs(t, s.Status().Err, errDown)
	s.run(day) // the next listing does not have the object
	require.NoError(t, s.Status().Err)
}
