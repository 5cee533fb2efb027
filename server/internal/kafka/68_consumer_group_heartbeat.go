package kafka

import (
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// ConsumerGroupHeartbeat refuses the protocol of KIP-848. If the server did not offer the request, librdkafka would look for
// another coordinator forever, without an error.
func init() {
	register(api{
		key: kmsg.ConsumerGroupHeartbeat, min: 0, max: 1, answer: reply(consumerGroupHeartbeat),
		layout: []field{text, text, fixed(4), text, text, fixed(4), values(text), text.since(1), text, structs(fixed(16), values(fixed(4)))},
	})
}

func consumerGroupHeartbeat(_ *session, _ *kmsg.ConsumerGroupHeartbeatRequest, a *kmsg.ConsumerGroupHeartbeatResponse) error {
	a.ErrorCode, a.ErrorMessage = kerr.UnsupportedVersion.Code, new("Zue has only classic consumer groups: set group.protocol=classic")
	return nil
}
