package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// DeleteTopics deletes topics with their records, by name or by id. Required permission: delete on each topic.
//
//   - All topics of a request are changed in one log entry.
//   - The topic "default" and the reserved topics cannot be deleted.
func init() {
	register(requestType{
		key: kmsg.DeleteTopics, minVersion: 0, maxVersion: 6,
		handle: reply(deleteTopics),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: topic names, topics by name or id, timeout.
		layout: []field{values(text).until(5), structs(text, fixed(16)).since(6), fixed(4)},
	})
}

// deletedTopic identifies a topic in a DeleteTopics request: by name if named is true, and otherwise by id.
type deletedTopic struct {
	name  string
	named bool
	id    broker.TopicID
}

// deleteTopics handles DeleteTopics, which names each topic either by name or by id.
func deleteTopics(s *session, r *kmsg.DeleteTopicsRequest, resp *kmsg.DeleteTopicsResponse) error {
	var all []deletedTopic
	for _, name := range r.TopicNames {
		all = append(all, deletedTopic{name: name, named: true})
	}
	for _, in := range r.Topics {
		hasID, hasName := in.TopicID != [16]byte{}, in.Topic != nil
		if hasID != hasName { // exactly one of them is required
			all = append(all, deletedTopic{name: orEmpty(in.Topic), named: hasName, id: in.TopicID})
			continue
		}
		out := kmsg.DeleteTopicsResponseTopic{Topic: in.Topic, TopicID: in.TopicID}
		out.ErrorCode, out.ErrorMessage = codeAndMessage(errNameOrID)
		resp.Topics = append(resp.Topics, out)
	}
	// Wait briefly until this node has the leader's latest topic changes.
	s.catchUp()
	changes, responses := s.deletions(all)
	const dryRun = false
	_ = s.options.Topics.Change(&s.caller, changes, dryRun) // errors are stored in each change
	for i := range changes {
		responses[i].ErrorCode, responses[i].ErrorMessage = changeError(changes[i].Err)
	}
	resp.Topics = append(resp.Topics, responses...)
	return nil
}

var errNameOrID = errcode.New(errcode.InvalidRequest, "a topic to delete must have either a name or an id")

// deletions returns two parallel slices with an element for each distinct topic in all: the change that deletes the
// topic, and its part of the response. The caller fills in the error codes after applying the changes.
func (s *session) deletions(all []deletedTopic) (changes []admin.Change, responses []kmsg.DeleteTopicsResponseTopic) {
	topics, repeated := deduplicate(all, func(t *deletedTopic) deletedTopic { return *t })
	inRequest := func(t deletedTopic) bool {
		_, found := repeated[t]
		return found
	}
	for _, in := range topics {
		c := admin.Change{Op: api.DeleteTopic, Name: in.name, ID: in.id}
		out := kmsg.DeleteTopicsResponseTopic{TopicID: in.id}
		if in.named {
			out.Topic = &in.name
		}
		var t broker.Topic
		switch {
		case repeated[*in]:
			c.Err = errRepeated
		case in.named:
			t, c.Err = s.topicToChange(in.name)
			if c.Err == nil && s.caller.Allows(api.PermissionDelete, in.name) {
				// As in Kafka, an ACL that denies describe also prevents the deletion.
				c.Err = s.caller.CheckTopic(api.PermissionDescribe, in.name)
			}
			out.TopicID = s.caller.TopicID(t)
			if alsoByID := inRequest(deletedTopic{id: out.TopicID}); alsoByID {
				c.Err = errRepeated
			}
		default:
			if t, c.Err = s.caller.TopicByID(in.id); c.Err != nil {
				break
			}
			byName := deletedTopic{name: t.Name, named: true}
			if inRequest(byName) && !repeated[byName] {
				continue // the request also gives this topic by name, and the case above reports that error
			}
			c.Name, out.Topic = t.Name, &t.Name
		}
		changes = append(changes, c)
		responses = append(responses, out)
	}
	return changes, responses
}
