//go:build planted

package planted

import (
	"os"
	"sync"
)

// active is read only once, because some switches are on the path of every record.
var active = os.Getenv("ZUE_PLANTED")

// Bug reports whether to run with this bug, that is, whether the process was started with its name in ZUE_PLANTED.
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
