package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/fault"
)

// ConsumerGroupDescribe finds no group, because it describes only groups of KIP-848. Right: describe on each group.
//
//   - Clients use it together with DescribeGroups. Without it, franz-go calls the server too old if a group does not exist.
func init() {
	register(api{key: kmsg.ConsumerGroupDescribe, min: 0, max: 1, answer: reply(consumerGroupDescribe), layout: []field{values(text), fixed(1)}})
}

func consumerGroupDescribe(s *session, r *kmsg.ConsumerGroupDescribeRequest, a *kmsg.ConsumerGroupDescribeResponse) error {
	for _, name := range r.Groups {
		out := kmsg.NewConsumerGroupDescribeResponseGroup()
		out.Group, out.ErrorCode = name, code(s.caller.CheckGroup(wire.RightDescribe, name))
		switch {
		case out.ErrorCode != 0:
		case name == "":
			out.ErrorCode = code(fault.InvalidGroup)
		default:
			out.ErrorCode, out.ErrorMessage = groupNotFound(name) // Java shows the text if DescribeGroups finds no group either
		}
		a.Groups = append(a.Groups, out)
	}
	return nil
}
