// These tests cover the settings of the cluster, and undoing the deletion of a topic. They run whole servers in their
// own process.
package operating_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
