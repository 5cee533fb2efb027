//go:build planted

package planted

import (
	"os"
	"sync"
)

// active is the name of the deliberate bug that is switched on. It is read only once, because Bug is called on hot
// paths.
var active = os.Getenv("ZUE_PLANTED")

// Bug reports whether the deliberate bug with this name is switched on by the environment variable ZUE_PLANTED.
func Bug(name string) bool { return name == active }

var (
	reachedMu sync.Mutex
	reached   = map[string]int{}
)

// Rare counts that the process has reached the branch with this name. It is safe for concurrent use.
func Rare(name string) {
	reachedMu.Lock()
	defer reachedMu.Unlock()
	reached[name]++
}

// TakeReached returns how often [Rare] was called with each name, and resets the counts.
func TakeReached() map[string]int {
	reachedMu.Lock()
	defer reachedMu.Unlock()
	counts := reached
	reached = map[string]int{}
	return counts
}
