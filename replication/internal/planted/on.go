//go:build planted

package planted

import (
	"os"
	"slices"
	"strings"
)

// Bug reports whether to run with this bug. ZUE_PLANTED lists the bugs, separated by commas.
func Bug(name string) bool {
	return slices.Contains(strings.Split(os.Getenv("ZUE_PLANTED"), ","), name)
}
