// These tests cover the log of slow requests and the histograms of latency. They run whole servers in their own
// process.
package slow_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
