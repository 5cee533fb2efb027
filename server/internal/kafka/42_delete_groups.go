package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// DeleteGroups deletes empty groups with their offsets. Required permission: delete on each group. Unless that
// permission comes from a Kafka ACL, the user also needs read on the topics in which the group has offsets.
func init() {
	register(requestType{
		key: kmsg.DeleteGroups, minVersion: 0, maxVersion: 3,
		handle: reply(deleteGroups),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{values(text)},
	})
}

func deleteGroups(s *session, r *kmsg.DeleteGroupsRequest, resp *kmsg.DeleteGroupsResponse) error {
	seen := map[string]bool{}
	for _, name := range r.Groups {
		if seen[name] {
			continue
		}
		seen[name] = true
		resp.Groups = append(resp.Groups, kmsg.DeleteGroupsResponseGroup{
			Group:     name,
			ErrorCode: errorCode(s.options.Coordinator.Delete(&s.caller, name)),
		})
	}
	return nil
}
