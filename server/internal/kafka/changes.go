package kafka

import (
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// changeError is like codeAndText for a change of a topic. Clients send most of them to the controller, which is the leader.
func changeError(err error) (int16, *string) {
	if code(err) == kerr.NotLeaderForPartition.Code {
		return codeAndText(kerr.NotController) // clients try again
	}
	return codeAndText(err)
}

// codeAndReason is like codeAndText, but as with Kafka there is no text for a missing topic.
func codeAndReason(err error) (int16, *string) {
	if errors.Is(err, errcode.UnknownTopic) || errors.Is(err, errcode.UnknownTopicID) {
		return code(err), nil
	}
	return codeAndText(err)
}

// errRepeated refuses all changes of a topic that a request names more than once.
var errRepeated = errcode.New(errcode.InvalidRequest, "the request names this topic more than once")

// withoutRepeats returns the first element for each key, and the keys that several elements have.
func withoutRepeats[T any, K comparable](all []T, key func(*T) K) (first []*T, repeated map[K]bool) {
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

// checkPartitions refuses too many partitions for one topic, with Kafka's error for too many in one request.
func checkPartitions(count int) error {
	if count > broker.MaxPartitions {
		return fmt.Errorf("%w: %s: a topic can have at most %d", kerr.PolicyViolation, units.Count(count, "partition"), broker.MaxPartitions)
	}
	return nil
}

// changedTopic returns the topic for a change, after catchUp. If this node could not catch up, only the leader can tell that a topic
// is missing: then changedTopic returns the zero Topic without an error.
func (s *session) changedTopic(name string) (broker.Topic, error) {
	t, err := s.caller.Topic(name)
	if errors.Is(err, errcode.UnknownTopic) && s.caller.CaughtUp() {
		return t, err
	}
	return t, nil // the change checks the rights
}
