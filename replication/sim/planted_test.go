//go:build planted

package sim

import (
	"regexp"
	"testing"
	"time"
)

// TestPlantedBugs tests the simulator: it must find each planted bug within the given number of seeds.
func TestPlantedBugs(t *testing.T) {
	for _, b := range []struct {
		bug    string
		first  uint64 // first seed; for rare bugs, shortly before one that finds it
		within uint64
		nodes  int
	}{
		{"acknowledge before fsync", 1, 5, 0},
		{"serve above commit", 1, 5, 0},
		{"membership at append", 1, 20, 0},
		{"chain lost at install", 1, 20, 0},
		{"vote not saved", 1, 60, 0},
		{"old incarnation", 1, 60, 0},
		{"vote while blank", 1, 60, 0},
		{"no catalog rollback", 1, 100, 3},
		{"stale checkpoint", 1, 60, 0},
		{"boundary term lost", 1, 200, 0},
		{"suffix stays", 3930, 100, 3},
		{"stale partition index", 485, 150, 3},
		{"recovery not synced", 165, 300, 0},
		{"barrier before commit", 1, 300, 1},
		{"loss not noticed", 11500, 100, 3},
		{"unfinished copy", 90001, 100, 0},
		{"one wrong clock", 805, 100, 0},
		{"uncommitted value kills", 5001, 100, 0},
		{"tombstone goes early", 5001, 100, 0},
		{"removed node joins", 1, 200, 0},
		{"second voter alone", 1, 20, 0},
		{"list lost at snapshot", 1, 300, 0},
		{"grown server stays solo", 1, 60, 3},
		{"uncommitted backup", 1, 20, 3},
		{"same producer ids", 1970, 100, 0},
		{"deadline ignored", 1, 60, 0},
		{"end not recovered", 1, 300, 0},
	} {
		t.Run(b.bug, func(t *testing.T) {
			t.Setenv("ZUE_PLANTED", b.bug)
			for n := range b.within {
				if _, err := Run(Options{Seed: b.first + n, Nodes: b.nodes, Duration: 30 * time.Second}); err != nil {
					t.Logf("found by seed %d from %d: %.200v", n+1, b.first, err)
					return
				}
			}
			t.Errorf("not found by %d seeds from %d", b.within, b.first)
		})
	}
}

// TestPlantedImportBugs is like TestPlantedBugs, for the seeds with imports.
func TestPlantedImportBugs(t *testing.T) {
	const within = 200
	for _, b := range []struct{ bug, violation string }{
		{"import during change", "is not importing|a batch at offset"},
		{"gap not reserved", "the append before it has succeeded"},
		{"import end ignored", "has expired after"},
		{"retention while importing", "has expired after .* Importing:true"},
		{"timestamps ignored", "have not expired"},
		{"tombstone goes while importing", "imported-"},
	} {
		t.Run(b.bug, func(t *testing.T) {
			t.Setenv("ZUE_PLANTED", b.bug)
			for seed := uint64(1); seed <= within; seed++ {
				if !HasImports(seed) {
					continue
				}
				if _, err := Run(Options{Seed: seed, Nodes: 3, Duration: 30 * time.Second, Imports: true}); err != nil {
					t.Logf("found by seed %d: %.200v", seed, err)
					if !regexp.MustCompile(b.violation).MatchString(err.Error()) {
						t.Errorf("the violation does not match %q", b.violation)
					}
					return
				}
			}
			t.Errorf("not found by %d seeds", within)
		})
	}
}
