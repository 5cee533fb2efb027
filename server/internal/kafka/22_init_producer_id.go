package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/fault"
)

// InitProducerID returns the id of an idempotent producer. Right: write on some topic.
//
//   - Each request gets a new id, as with Kafka. Any node answers.
//   - A transactional id is refused.
func init() {
	register(api{key: kmsg.InitProducerID, min: 0, max: 5, answer: reply(initProducerID), layout: []field{text, fixed(4), fixed(10).since(3)}})
}

func initProducerID(s *session, r *kmsg.InitProducerIDRequest, a *kmsg.InitProducerIDResponse) error {
	a.ProducerID, a.ProducerEpoch = -1, -1
	if (r.ProducerID == -1) != (r.ProducerEpoch == -1) || r.TransactionalID != nil && *r.TransactionalID == "" {
		a.ErrorCode = kerr.InvalidRequest.Code
		return nil
	}
	if r.TransactionalID != nil {
		a.ErrorCode = code(errTransactions)
		return nil
	}
	switch id, err := s.caller.NewProducerID(); {
	case err == nil:
		a.ProducerID, a.ProducerEpoch = id, 0
	case errors.Is(err, fault.ClusterForbidden):
		a.ErrorCode = code(err)
	default:
		a.ErrorCode = kerr.CoordinatorLoadInProgress.Code // clients try again, perhaps with another node
	}
	return nil
}
