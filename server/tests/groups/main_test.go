// These tests cover consumer groups, their offsets and lags, and share groups, which serve as queues. They run whole
// servers in their own process.
package groups_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
