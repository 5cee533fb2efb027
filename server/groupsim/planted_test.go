//go:build planted

package groupsim

import (
	"strings"
	"testing"
	"time"

	"github.com/zue-log/zue/replication/sim"
)

// TestPlantedBugs requires that the check of committed offsets finds each bug of package statelog, and not another check.
func TestPlantedBugs(t *testing.T) {
	for bug, first := range map[string]uint64{ // the first seed finds the bug
		"read without barrier": 88, "read before commit": 76, "load without barrier": 52, "machine of an old term": 88,
	} {
		t.Run(bug, func(t *testing.T) {
			t.Setenv("ZUE_PLANTED", bug)
			const within = 400 // in case a change of the core makes the seed useless
			for n := range uint64(within) {
				if _, err := sim.Run(sim.Options{Seed: first + n*sim.GroupSeeds, Nodes: 3, Duration: 30 * time.Second, NewGroups: New}); err != nil {
					t.Logf("%.200v", err)
					if !strings.Contains(err.Error(), "the offset of group") {
						t.Error("found by another check")
					}
					return
				}
			}
			t.Errorf("not found by %d runs from seed %d", within, first)
		})
	}
}
