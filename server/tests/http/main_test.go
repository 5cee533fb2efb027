// These tests cover the HTTP API, the health checks, the metrics and the schema registry. They run whole servers in
// their own process.
package http_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
