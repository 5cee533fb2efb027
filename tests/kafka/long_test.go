package kafka

import (
	"flag"
	"testing"
)

var long = flag.Bool("long", false, "also run the programs that take too long for each run of CI")

// skipUnlessLong skips a test that takes too long for each run of CI.
func skipUnlessLong(t *testing.T) {
	t.Helper()
	if !*long {
		t.Skip("takes long: run it with -long")
	}
}
