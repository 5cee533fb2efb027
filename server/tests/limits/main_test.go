// These tests cover the limits on memory, connections and time, and quotas. They run whole servers in their own
// process.
package limits_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
