//go:build upgrade

package upgrade

import (
	"flag"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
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
		{"bucket without its volume", w.emptyBucket, w.nodes},
		{"hanging bucket", w.hangBucket, w.nodes},
		{"slow upload", w.delayUpload, w.nodes},
		{"read-only bucket", w.forbidWrites, w.nodes},
		{"kill -9 of both other nodes", w.killOthers, []*node{survivor}},
	}
}

// TestSoak injects faults into a cluster under load, and checks after every few of them that nothing is lost. Because a
// restart would hide a leak, one process lives through the whole test, and its use of resources must not grow.
func TestSoak(t *testing.T) {
	rng := newRandom(t)
	c := newCluster(t, 3, currentVersion("current"), "--pprof", "--max-memory=128MiB")
	c.network = network.New(t, c.harnessNodes())
	c.useObjectStore()
	c.bootstrap()
	survivor := c.nodes[0]
	w := c.startWorkload((*workload).addReminders)
	w.appendBallast()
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
		w.readBallast(survivor)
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

// The ballast is a tiered topic that is larger than a node's cache of tiered records, which has 16 MiB in this test.
// The workload alone would take hours to fill that cache, and until then, its growth would look like a leak.
const (
	ballastTopic                      = "ballast"
	ballastRecords, ballastRecordSize = 320, 64 << 10
)

func ballastValue(offset int) []byte {
	value := make([]byte, ballastRecordSize)
	_, _ = rand.NewChaCha8([32]byte{byte(offset), byte(offset >> 8)}).Read(value) // never fails
	return value
}

func (w *workload) appendBallast() {
	require.NoError(w.t, w.admin.CreateTopicsWith(w.t.Context(), 1, tieredSettings, ballastTopic))
	topic, err := w.app.Topic(w.t.Context(), ballastTopic)
	require.NoError(w.t, err)
	producer := w.app.AtomicProducer()
	for offset := range ballastRecords {
		r := client.Record{Value: ballastValue(offset)}
		require.NoError(w.t, appendOnce(w.t.Context(), producer, topic.Partitions()[0], r))
	}
}

// readBallast fills a node's cache of tiered records, and makes the cache evict what it held before.
func (w *workload) readBallast(n *node) {
	reader := w.dialOnly(w.t.Context(), n)
	defer reader.Close()
	topic, err := reader.Topic(w.t.Context(), ballastTopic)
	require.NoError(w.t, err)
	records, _, err := readTopic(w.t.Context(), topic)
	require.NoError(w.t, err)
	require.Equal(w.t, ballastRecords, len(records), "records of the ballast")
	for offset, r := range records {
		require.True(w.t, r.value == string(ballastValue(offset)), "record %d of the ballast has changed", offset)
	}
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
