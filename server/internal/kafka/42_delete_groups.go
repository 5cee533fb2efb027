package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// DeleteGroups deletes the offsets of groups without members. Right: read on each group, and on the topics of its offsets.
func init() {
	register(api{key: kmsg.DeleteGroups, min: 0, max: 2, answer: reply(deleteGroups), layout: []field{values(text)}})
}

func deleteGroups(s *session, r *kmsg.DeleteGroupsRequest, a *kmsg.DeleteGroupsResponse) error {
	for _, name := range r.Groups {
		a.Groups = append(a.Groups, kmsg.DeleteGroupsResponseGroup{Group: name, ErrorCode: code(s.options.Groups.Delete(&s.caller, name))})
	}
	return nil
}
