//go:build planted

package storage

import "os"

// plantedBug is read only once, because some switches are on the path of every record.
var plantedBug = os.Getenv("ZUE_PLANTED")

// planted reports whether to run with this bug, that is, whether the process was started with its name in ZUE_PLANTED.
func planted(bug string) bool { return bug == plantedBug }
