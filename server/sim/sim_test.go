package sim

import (
	"runtime/debug"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// defaultSeeds is what fits into the first tier of tests. .ci/run adds 150 new seeds, and its suite "planted" 2,000
// more.
const defaultSeeds = 48

func TestMain(m *testing.M) {
	debug.SetGCPercent(800) // the heap is small, so this doubles the speed
	m.Run()
}

// TestSeeds runs simulations. An error names its seed, which "go run ./tools/sim --seed N" repeats.
func TestSeeds(t *testing.T) {
	var sum Stats
	for seed := uint64(1); seed <= defaultSeeds; seed++ {
		r, err := Run(Options{Seed: seed, Duration: 30 * time.Second})
		if err != nil {
			t.Error(err)
		}
		sum.Add(&r.Stats)
	}
	t.Logf("%+v", sum)
}

// Any 16 consecutive seeds have each combination of groups and transactions.
func TestSameSeedGivesTheSameTrace(t *testing.T) {
	for seed := uint64(1); seed <= 16; seed++ {
		one, err1 := Run(Options{Seed: seed, Duration: 20 * time.Second})
		two, err2 := Run(Options{Seed: seed, Duration: 20 * time.Second})
		require.Equal(t, err1, err2)
		require.Equal(t, one, two)
	}
}

// The times of a fault depend neither on other streams, nor on how many values the fault itself draws.
func TestStreamsAreIndependent(t *testing.T) {
	crashTimes := func(seed uint64, extraDraws int) (times []time.Duration) {
		w := &world{opts: Options{Seed: seed}, streams: map[string]*stream{}}
		w.every("crashes", time.Second, func(rng *stream) {
			times = append(times, w.now)
			for range extraDraws {
				rng.Uint64()
				w.random("lost messages").Uint64()
			}
		})
		w.runUntil(time.Minute)
		return times
	}
	require.Equal(t, crashTimes(1, 0), crashTimes(1, 3))
	require.NotEqual(t, crashTimes(1, 0), crashTimes(2, 0))
}

func TestUnknownProfile(t *testing.T) {
	_, err := Run(Options{Profile: "bogus"})
	require.ErrorContains(t, err, `profile "bogus": must be one of`)
}
