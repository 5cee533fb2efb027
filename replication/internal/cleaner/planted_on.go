//go:build planted

package cleaner

import (
	"os"
	"slices"
	"strings"
)

// planted reports whether to run with this bug, which the simulator must then find. ZUE_PLANTED lists the bugs,
// separated by commas.
func planted(bug string) bool {
	return slices.Contains(strings.Split(os.Getenv("ZUE_PLANTED"), ","), bug)
}
