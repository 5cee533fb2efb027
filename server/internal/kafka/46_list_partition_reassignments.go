package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// ListPartitionReassignments lists the partitions that are moving. Required permission: describe on the cluster.
//
//   - The list is empty, because each reassignment is complete at once. DescribeQuorum shows a new node as an observer.
func init() {
	register(requestType{
		key: kmsg.ListPartitionReassignments, minVersion: 0, maxVersion: 0,
		handle: reply(listReassignments),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: timeout, topics with their partitions.
		layout: []field{fixed(4), structs(text, values(fixed(4)))},
	})
}

// listReassignments handles ListPartitionReassignments. Zue never moves partitions, so a successful response is empty.
func listReassignments(
	s *session, r *kmsg.ListPartitionReassignmentsRequest, resp *kmsg.ListPartitionReassignmentsResponse,
) error {
	resp.ErrorCode, resp.ErrorMessage = codeAndMessage(s.caller.CheckCluster(api.PermissionDescribe))
	if resp.ErrorCode == 0 {
		return nil
	}
	for _, t := range r.Topics { // Kafka's refusal repeats the request
		out := kmsg.ListPartitionReassignmentsResponseTopic{Topic: t.Topic}
		for _, index := range t.Partitions {
			out.Partitions = append(out.Partitions,
				kmsg.ListPartitionReassignmentsResponseTopicPartition{Partition: index})
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}
