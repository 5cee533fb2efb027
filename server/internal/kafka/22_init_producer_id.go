package kafka

import (
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
)

// InitProducerID returns the id of an idempotent or a transactional producer. Right: write on some topic, or on the transactional id.
//
//   - Without a transactional id, each request gets a new id, as with Kafka. Any node answers.
//   - With one, the request aborts the id's open transaction at once. Unlike in Kafka, the request of a fenced producer does not.
func init() {
	register(requestType{key: kmsg.InitProducerID, min: 0, max: 5, answer: reply(initProducerID), layout: []field{text, fixed(4), fixed(10).since(3)}})
}

func initProducerID(s *session, r *kmsg.InitProducerIDRequest, a *kmsg.InitProducerIDResponse) error {
	if r.TransactionalID != nil {
		timeout := time.Duration(r.TransactionTimeoutMillis) * time.Millisecond
		next, err := s.options.Coordinator.InitTransactions(&s.caller, transaction(*r.TransactionalID, r.ProducerID, r.ProducerEpoch), timeout)
		a.ProducerID, a.ProducerEpoch, a.ErrorCode = next.ID, next.Epoch, fencedCode(err, r.Version >= 4)
		return nil
	}
	a.ProducerID, a.ProducerEpoch = -1, -1
	if (r.ProducerID == -1) != (r.ProducerEpoch == -1) {
		a.ErrorCode = kerr.InvalidRequest.Code
		return nil
	}
	switch id, err := s.caller.NewProducerID(); {
	case err == nil:
		a.ProducerID, a.ProducerEpoch = id, 0
	case errors.Is(err, errcode.ClusterForbidden):
		a.ErrorCode = code(err)
	default:
		a.ErrorCode = kerr.CoordinatorLoadInProgress.Code // clients try again, perhaps with another node
	}
	return nil
}
