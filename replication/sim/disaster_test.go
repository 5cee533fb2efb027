package sim

import (
	"testing"
	"time"
)

// TestDisaster runs seeds with a disaster.
func TestDisaster(t *testing.T) {
	var sum Stats
	for seed := uint64(1); sum.Recovered < int(defaultSeeds)/10; seed++ {
		if drawDisaster(seed) == 0 {
			continue
		}
		r, err := Run(Options{Seed: seed, Duration: 30 * time.Second, Buckets: true})
		if err != nil {
			t.Error(err)
			return
		}
		sum.Add(&r.Stats)
	}
	t.Logf("%+v", sum)
}

// TestRareSeeds runs seeds that have failed once.
func TestRareSeeds(t *testing.T) {
	for seed, situation := range map[uint64]string{
		1227027206: "the survivor has copied segments without the records of a deleted topic, but not the deletion itself",
		1227025063: "a third of a cleaned segment may be dead, but is not; the cleaner must not rewrite it forever",
		1229004008: "a single server grows while a commit of offsets waits",
		1229006443: "a node that copies the log must not load its uncommitted entries into the catalog",
		1226595201: "a header is damaged just before the checkpoint, in an entry that the other node has cleaned",
		1226622261: "a repair makes the log of a leader fail, which then never writes",
		1226620906: "a duplicate is acknowledged after a node has cleaned its entry and then lost its disk",
		1228215504: "a learner has copied the log just before the leader forgets aborted ranges, and must start empty",
		1229112171: "a recovery copies an entry that was never synced, and a power failure then removes it from the old log",
		1229201773: "a restore undoes a trim, and brings back a value that compaction has ignored",
		1229307540: "no second disk may be lost until a new voter has saved the end of its joint membership",
		1229510327: "an append to a partition that a restore has lost is refused, and a new topic gets its number before the response",
	} {
		if _, err := Run(Options{Seed: seed, Duration: 30 * time.Second}); err != nil {
			t.Errorf("%s: %.200v", situation, err)
		}
	}
}
