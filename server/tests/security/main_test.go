// These tests cover authentication, permissions, TLS and the audit log. They run whole servers in their own process.
package security_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
