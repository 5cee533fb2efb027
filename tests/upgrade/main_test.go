//go:build upgrade

// Package upgrade runs a cluster of real servers with all of Zue's features in use at once, and checks that faults lose
// nothing. In TestUpgrade, the faults include upgrades from an earlier release, and downgrades to it. TestSoak runs one
// version for a long time, and also looks for leaks. TestStandbyAfterUpgrade gives a cluster of release 0.9 a standby,
// and first_release_test.go has the other upgrades from format level 1.
//
// The tests share the workload (workload_test.go) and its checkers (check_test.go). The workload remembers the outcome
// of each change that it requests. From time to time, a test pauses it, reads the contents of each node, and has the
// checkers compare them with these outcomes.
package upgrade

import (
	"flag"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/zue-log/zue/tests/harness"
)

var (
	programsDir = flag.String("programs", "",
		"absolute path of the directory with zue-server and zue-client; by default, they are built")
	seed = flag.Uint64("seed", rand.Uint64(), "seed for the choice and the order of faults")
)

func TestMain(m *testing.M) {
	flag.Parse()
	if *programsDir == "" {
		os.Exit(harness.Main(m))
	}
	harness.Server = filepath.Join(*programsDir, "zue-server")
	harness.Client = filepath.Join(*programsDir, "zue-client")
	os.Exit(m.Run())
}

// newRandom returns a generator with the seed of this run. A seed repeats the faults, but not their timing.
func newRandom(t *testing.T) *rand.Rand {
	t.Logf("-seed %d", *seed)
	return rand.New(rand.NewPCG(*seed, 0))
}
