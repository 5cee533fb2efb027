package kafka

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
)

// inventory catches up, and returns all partitions if the client has a right on the cluster.
func (s *session) inventory(right api.Permission) (*broker.Inventory, error) {
	s.catchUp()
	return s.caller.Inventory(right)
}

var errNoPartition = fmt.Errorf("%w: list the topics", kerr.UnknownTopicOrPartition)

// checkPartition returns an error unless a partition exists.
func checkPartition(v *broker.Inventory, topic string, index int32) error {
	if t, _ := v.Topic(topic); index < 0 || int(index) >= len(t.Partitions) {
		return errNoPartition
	}
	return nil
}
