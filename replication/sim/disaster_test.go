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
		r, err := Run(Options{Seed: seed, Duration: 30 * time.Second})
		if err != nil {
			t.Error(err)
			return
		}
		sum.Add(&r.Stats)
	}
	t.Logf("%+v", sum)
}

// The survivor has copied segments without the records of a deleted topic, but has not received the deletion itself.
func TestSurvivorMissesDeletion(t *testing.T) {
	if _, err := Run(Options{Seed: 1227027206, Duration: 30 * time.Second}); err != nil {
		t.Errorf("%.200v", err)
	}
}
