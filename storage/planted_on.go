//go:build planted

package storage

import "os"

// plantedBug names the deliberate bug that this test build runs with. It is read once, because hot paths check it.
var plantedBug = os.Getenv("ZUE_PLANTED")

// planted reports whether ZUE_PLANTED has switched on this deliberate bug, to test that the simulator finds it.
func planted(bug string) bool { return bug == plantedBug }
