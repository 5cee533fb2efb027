package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// DeleteGroups deletes empty groups with their offsets. Right: delete on each group. Unless an ACL allows that, also read on the
// topics of its offsets.
func init() {
	register(requestType{key: kmsg.DeleteGroups, min: 0, max: 3, answer: reply(deleteGroups), layout: []field{values(text)}})
}

func deleteGroups(s *session, r *kmsg.DeleteGroupsRequest, a *kmsg.DeleteGroupsResponse) error {
	seen := map[string]bool{}
	for _, name := range r.Groups {
		if seen[name] {
			continue
		}
		seen[name] = true
		a.Groups = append(a.Groups, kmsg.DeleteGroupsResponseGroup{Group: name, ErrorCode: code(s.options.Coordinator.Delete(&s.caller, name))})
	}
	return nil
}
