package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
)

// inventory returns a view of all topics and partitions, provided that the user has the given permission on the
// cluster. It first waits for this node to catch up with the leader.
func (s *session) inventory(permission api.Permission) (*admin.Inventory, error) {
	s.catchUp()
	return s.options.Topics.Inventory(&s.caller, permission)
}

// errNoPartition is the error for an unknown topic or partition. Its message advises the user to list the topics.
var errNoPartition = fmt.Errorf("%w: list the topics", kerr.UnknownTopicOrPartition)

// checkPartitionExists returns an error unless a partition exists.
func checkPartitionExists(v *admin.Inventory, topic string, index int32) error {
	if t, _ := v.Topic(topic); index < 0 || int(index) >= len(t.Partitions) {
		return errNoPartition
	}
	return nil
}
