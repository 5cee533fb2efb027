// These tests cover Zue's own protocol, and the rules for topics, producers, imports, backups and repairs. They run
// whole servers in their own process.
package records_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
