//go:build planted

package groupsim

import (
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/sim"
	"github.com/zue-log/zue/replication/statelog"
)

// TestPlantedBugs requires that the check of committed offsets finds each bug of package statelog, and not another check.
func TestPlantedBugs(t *testing.T) {
	for bug, first := range map[string]uint64{ // the first seed finds the bug
		"read without barrier": 872, "read before commit": 148, "load without barrier": 252, "machine of an old term": 212,
	} {
		t.Run(bug, func(t *testing.T) {
			t.Setenv("ZUE_PLANTED", bug)
			const within = 400 // in case a change of the core makes the seed useless
			for n := range uint64(within) {
				seed := first + n*sim.GroupSeeds
				if sim.HasTransactions(seed) {
					continue // these runs have other checks of statelog
				}
				if _, err := sim.Run(sim.Options{Seed: seed, Nodes: 3, Duration: 30 * time.Second, NewGroups: New}); err != nil {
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

// TestPlantedBugsOfTransactions requires that each bug is found by a check of the promise that it breaks.
func TestPlantedBugsOfTransactions(t *testing.T) {
	for _, b := range []struct {
		bug       string
		first     uint64 // this seed finds the bug
		violation string
	}{
		{"late batch accepted", 2, "outside of a transaction"},
		{"open records visible", 2, "reader of committed records .* gets"},
		{"aborted records visible", 2, "gets .* aborted"},
		{"checkpoint without aborts", 10, "(gets|has) .* aborted"},
		{"range forgotten early", 10, "are forgotten, but"},
		{"aborted batches copied", 26, "is purged up to"},
		{"open record kills", 2, "lacks"},
		{"aborted record kills", 2, "lacks"},
		{"tombstone ages from append", 54, "lacks .* committed"},
		{"later commit ignored", 630, "lacks"},
		{"transaction survives restore", 16, "stops at"},
		{"abort needs room", 2, "does not time out"},
		// The bugs of faultyMachine.
		{"producer survives restore", 16, "a fenced producer"},
		{"epoch ignored", 2, "a fenced producer"},
		{"commit without offsets", 2, "without its offset"},
		{"offsets before commit", 2, "but the commits have"},
		{"refused commit succeeds", 22, "has succeeded, but"},
		{"timeout ignores election", 6, "before its timeout"},
		{"timeout too late", 6, "open after its timeout"},
	} {
		t.Run(b.bug, func(t *testing.T) {
			t.Setenv("ZUE_PLANTED", b.bug)
			const within = 4000 // in case a change of the core makes the seed useless
			for seed := b.first; seed < b.first+within; seed++ {
				if !sim.HasTransactions(seed) {
					continue
				}
				if _, err := sim.Run(sim.Options{Seed: seed, Duration: 30 * time.Second, NewGroups: withBug(b.bug)}); err != nil {
					t.Logf("%.250v", err)
					if regexp.MustCompile(b.violation).MatchString(err.Error()) {
						return
					}
				}
			}
			t.Errorf("not found by the seeds from %d to %d", b.first, b.first+within)
		})
	}
}

// TestPlantedBugsOfBucket requires that each bug of the continuous backup and of tiering is found by a check of the promise that it breaks.
func TestPlantedBugsOfBucket(t *testing.T) {
	for _, b := range []struct {
		bug       string
		first     uint64 // this seed finds the bug
		violation string
	}{
		{"cleaning ignores upload", 75, "no hold has expired"},
		{"uncommitted upload", 6, "was confirmed, but|is not committed"},
		{"gap without base", 45, "was confirmed, but"},
		{"failed piece counts", 9, "was confirmed, but"},
		{"deposed leader prunes", 843, "after a listing in term"},
		{"base before window deleted", 6, "inside the window"},
		{"forgotten batches restored", 114, "restore .* gets .* aborted"},
		{"base cut freely", 612, "restore .* lacks"},
		// The bugs of tiering.
		{"gap before objects are known", 123, `node \d lacks`},
		{"cleaned before tiered is saved", 3, "as tiered, but lacks"},
		{"tiered not copied", 6, "as tiered, but lacks"},
		{"checkpoint lacks objects in flight", 189, "has the objects"},
		{"object forgotten at once", 6, "which a restore before entry"},
		{"object of an old term", 9405, "of another term"},
		{"failed object counts", 9, "lacks the live object"},
		{"aborted batches tiered", 6, "gets .* aborted"},
		{"retention ignores objects", 9, "has expired after"},
	} {
		t.Run(b.bug, func(t *testing.T) {
			t.Setenv("ZUE_PLANTED", b.bug)
			const within = 3000 // in case a change of the core makes the seed useless
			for seed := b.first; seed < b.first+within; seed++ {
				if !sim.HasBucket(seed) {
					continue
				}
				_, err := sim.Run(sim.Options{Seed: seed, Duration: 30 * time.Second, NewGroups: New, Buckets: true})
				if err != nil && regexp.MustCompile(b.violation).MatchString(err.Error()) {
					t.Logf("%.250v", err)
					return
				}
			}
			t.Errorf("not found by the seeds from %d to %d", b.first, b.first+within)
		})
	}
}

// faultyMachine plants the bugs of package txn, which cannot import package planted.
type faultyMachine struct {
	machine
	bug string
}

func withBug(bug string) func(sim.MachineConfig) sim.Groups {
	return func(c sim.MachineConfig) sim.Groups {
		switch bug {
		case "producer survives restore":
			c.Catalog = catalog.New(1, catalog.DefaultPolicy) // its founding never changes
		case "timeout ignores election":
			c.Elected = time.Unix(0, 0)
		case "timeout too late":
			c.Elected = c.Elected.Add(time.Second)
		}
		return faultyMachine{New(c).(machine), bug}
	}
}

func (g faultyMachine) Decide(now time.Time, r sim.Request) (statelog.Change, sim.Producer, error) {
	if d, exists := g.Transaction(now, strconv.Itoa(r.ID)); exists && g.bug == "epoch ignored" && r.Op == sim.OpCommit {
		r.Producer.Epoch = d.Producer.Epoch
	}
	c, next, err := g.machine.Decide(now, r)
	switch {
	case g.bug == "commit without offsets":
		c.Records = nil
	case g.bug == "refused commit succeeds" && r.Op == sim.OpCommit:
		err = nil
	case g.bug == "offsets before commit" && r.Op == sim.OpOffset && err == nil:
		early, _ := g.Commit(now, sim.Member{Group: r.ID, Generation: -1}, r.Offset, 0)
		c.Records = early.Records
	}
	return c, next, err
}
