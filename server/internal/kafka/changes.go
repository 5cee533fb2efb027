package kafka

import (
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// changeError returns the Kafka error code and message for an admin request that changes a topic. Clients send most
// such requests to the controller, so a "not leader" error becomes NOT_CONTROLLER.
func changeError(err error) (int16, *string) {
	if errorCode(err) == kerr.NotLeaderForPartition.Code {
		return codeAndMessage(kerr.NotController) // clients try again
	}
	return codeAndMessage(err)
}

// codeAndOptionalMessage returns the Kafka error code and message for err. Like Kafka, it omits the message for an
// unknown topic.
func codeAndOptionalMessage(err error) (int16, *string) {
	if errors.Is(err, errcode.UnknownTopic) || errors.Is(err, errcode.UnknownTopicID) {
		return errorCode(err), nil
	}
	return codeAndMessage(err)
}

// errRepeated refuses all changes of a topic that a request names more than once.
var errRepeated = errcode.New(errcode.InvalidRequest, "the request names this topic more than once")

// deduplicate returns the first element for each distinct key. The returned map contains every key, with the value
// true if the key occurred more than once.
func deduplicate[T any, K comparable](all []T, key func(*T) K) (first []*T, repeated map[K]bool) {
	repeated = make(map[K]bool, len(all))
	for i := range all {
		k := key(&all[i])
		_, seen := repeated[k]
		repeated[k] = seen
		if !seen {
			first = append(first, &all[i])
		}
	}
	return first, repeated
}

// checkPartitionLimit returns POLICY_VIOLATION if count exceeds the partition limit of a topic. Kafka returns the same
// code when a request creates too many partitions.
func checkPartitionLimit(count int) error {
	if count > broker.MaxPartitions {
		return fmt.Errorf("%w: %s: a topic can have at most %d", kerr.PolicyViolation,
			units.Count(count, "partition"), broker.MaxPartitions)
	}
	return nil
}

// topicToChange looks up a topic that an admin request wants to change. Call catchUp first. It fails only if the topic
// certainly does not exist. After any other failure it returns the zero Topic, because the topic and the user's
// permissions are checked again when the change is applied.
func (s *session) topicToChange(name string) (broker.Topic, error) {
	t, err := s.caller.VisibleTopic(name)
	if errors.Is(err, errcode.UnknownTopic) && s.caller.CaughtUp() {
		return t, err
	}
	return t, nil
}
