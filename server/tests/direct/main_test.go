// These tests cover direct topics and tiered reads, whose records are in the bucket. They run whole servers in their
// own process.
package direct_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
