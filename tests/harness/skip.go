package harness

import (
	"flag"
	"fmt"
	"os"
	"testing"
)

// Measure is the flag -measure. Without it, no test asserts on throughput or latency, because the machine may be busy.
var Measure = flag.Bool("measure", false, "also run measurements, and judge speeds and latencies")

// SkipUnlessMeasuring skips a performance test unless the flag -measure is set.
func SkipUnlessMeasuring(t testing.TB) {
	t.Helper()
	if !*Measure {
		t.Skip("measures only: run it with -measure")
	}
}

// Missing skips the test because the machine does not have a program or a permission that the test needs.
// If TEST_NO_SKIPS is set, as in .ci/run, the test fails instead.
func Missing(t testing.TB, format string, args ...any) {
	t.Helper()
	reason := fmt.Sprintf(format, args...)
	if os.Getenv("TEST_NO_SKIPS") != "" {
		t.Fatalf("%s, and TEST_NO_SKIPS is set", reason)
	}
	t.Skip(reason)
}
