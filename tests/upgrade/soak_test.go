//go:build upgrade

package upgrade

import (
	"flag"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/zue-log/zue/tests/harness/network"
)

var soak = flag.Duration("soak", 0, "how long TestSoak runs; by default, until it has injected each fault once")

// faultsPerRound is the number of faults between two checks of all nodes.
const faultsPerRound = 3

type soakFault struct {
	name    string
	inject  func(*node)
	victims []*node
}

// soakFaults returns the faults of TestSoak, none of which ends the survivor's process.
func (w *workload) soakFaults(survivor *node) []soakFault {
	others := w.others(survivor)
	return []soakFault{
		{"kill -9", w.kill, others},
		{"graceful restart", w.restart, others},
		{"wiped disk", w.wipe, others},
		{"damaged file", w.damage, others},
		{"SIGSTOP", w.pause, w.nodes},
		{"partition", w.partition, w.nodes},
		{"leader transfer", w.transfer, w.nodes},
		{"bucket outage", w.breakBucket, w.nodes},
		{"kill -9 of both other nodes", w.killOthers, []*node{survivor}},
	}
}

// TestSoak injects faults into a cluster under load, and checks after every few of them that nothing is lost. Because a
// restart would hide a leak, one process lives through the whole test, and its use of resources must not grow.
func TestSoak(t *testing.T) {
	rng := newRandom(t)
	c := newCluster(t, 3, currentVersion("current"), "--pprof")
	c.network = network.New(t, c.harnessNodes())
	c.bootstrap()
	survivor := c.nodes[0]
	w := c.startWorkload()
	w.awaitProgress()
	usage := &usageHistory{start: time.Now()}
	defer func() { t.Log(usage.table()) }()

	faults := w.soakFaults(survivor)
	var pending []soakFault // of the current shuffle, so that each fault gets its turn
	trim := func() {}
	for round := 0; round*faultsPerRound < len(faults) || time.Since(usage.start) < *soak; round++ {
		for range faultsPerRound {
			if len(pending) == 0 {
				pending = shuffled(rng, faults)
			}
			w.injectSoakFault(rng, pending[0])
			pending = pending[1:]
		}
		// A leader needs more resources than a follower, so samples are comparable only if the roles are the same.
		c.makeLeader(survivor)
		w.awaitProgress()
		usage.sample(c)
		w.whilePaused(func() {
			w.checkNodes(c, "during the soak")
			// Each record is checked in two rounds. Removing it then keeps the data bounded, so that growth is a leak.
			trim()
			trim = w.prepareTrim()
		})
	}

	w.awaitProgress()
	if *soak >= minimumForGrowth {
		c.checkGrowth(usage, survivor)
	} else {
		t.Logf("only a run of at least %v shows whether the use of resources grows", minimumForGrowth)
	}
	w.whilePaused(func() {
		w.checkNodes(c, "before planting losses")
		w.checkCheckers()
		w.checkEverything()
	})
}

// injectSoakFault injects a fault into a random node. In at least half of the cases, that node is the leader.
func (w *workload) injectSoakFault(rng *rand.Rand, f soakFault) {
	victim := f.victims[rng.IntN(len(f.victims))]
	if rng.IntN(2) == 0 {
		w.makeLeader(victim)
		w.awaitAppends()
	}
	w.inject(f.name, victim, f.inject)
}

func shuffled[T any](rng *rand.Rand, items []T) (result []T) {
	for _, i := range rng.Perm(len(items)) {
		result = append(result, items[i])
	}
	return result
}
