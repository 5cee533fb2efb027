// These tests cover scheduled records, and share groups with order by key. They run whole servers in their own process.
package jobs_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
