package harness

import (
	"flag"
	"fmt"
	"os"
	"testing"
)

// Measure is the flag -measure. Without it, no test judges a speed or a latency, because the machine may be busy.
var Measure = flag.Bool("measure", false, "also run measurements, and judge speeds and latencies")

// SkipUnlessMeasuring skips a test that only measures.
func SkipUnlessMeasuring(t testing.TB) {
	t.Helper()
	if !*Measure {
		t.Skip("measures only: run it with -measure")
	}
}

// Missing skips a test because the machine lacks a tool or a permission, and adds the reason to the summary of tools/bazel.
// If TEST_NO_SKIPS is set, as in .ci/run, the test fails instead. missing.sh does the same for scripts.
func Missing(t testing.TB, format string, args ...any) {
	t.Helper()
	reason := fmt.Sprintf(format, args...)
	if os.Getenv("TEST_NO_SKIPS") != "" {
		t.Fatalf("%s, and TEST_NO_SKIPS is set", reason)
	}
	if path := os.Getenv("TEST_WARNINGS_OUTPUT_FILE"); path != "" {
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		if _, err := fmt.Fprintf(f, "skipped %s: %s\n", t.Name(), reason); err != nil {
			t.Fatal(err)
		}
	}
	t.Skip(reason)
}
