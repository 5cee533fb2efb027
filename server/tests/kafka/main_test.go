// These tests cover Kafka's protocol: produce and fetch requests, metadata, leader epochs and reads from followers.
// They run whole servers in their own process.
package kafka_test

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
