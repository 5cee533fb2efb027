package kafka

import (
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
)

// InitProducerID returns the id of an idempotent or a transactional producer. Required permission: write on some topic,
// or on the transactional id.
//
//   - Without a transactional id, each request gets a new id, as with Kafka. Any node serves it.
//   - With a transactional id, the request aborts that id's open transaction at once. Unlike in Kafka, a request from a
//     fenced producer does not.
func init() {
	register(requestType{
		key: kmsg.InitProducerID, minVersion: 0, maxVersion: 5,
		handle: reply(initProducerID),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: transactional id, timeout, producer id and epoch.
		layout: []field{text, fixed(4), fixed(10).since(3)},
	})
}

// initProducerID handles InitProducerID. A producer without a transactional id always gets a new id, with epoch 0.
func initProducerID(s *session, r *kmsg.InitProducerIDRequest, resp *kmsg.InitProducerIDResponse) error {
	if r.TransactionalID != nil {
		timeout := time.Duration(r.TransactionTimeoutMillis) * time.Millisecond
		next, err := s.options.Coordinator.InitTransactions(&s.caller,
			txnRequest(*r.TransactionalID, r.ProducerID, r.ProducerEpoch), timeout)
		resp.ProducerID, resp.ProducerEpoch = next.ID, next.Epoch
		knowsProducerFenced := r.Version >= 4
		resp.ErrorCode = fencedCode(err, knowsProducerFenced)
		return nil
	}
	resp.ProducerID, resp.ProducerEpoch = -1, -1
	// The client must send both its previous id and epoch, or neither.
	if (r.ProducerID == -1) != (r.ProducerEpoch == -1) {
		resp.ErrorCode = kerr.InvalidRequest.Code
		return nil
	}
	switch id, err := s.caller.NewProducerID(""); {
	case err == nil:
		resp.ProducerID, resp.ProducerEpoch = id, 0
	case errors.Is(err, errcode.ClusterForbidden):
		resp.ErrorCode = errorCode(err)
	default:
		resp.ErrorCode = kerr.CoordinatorLoadInProgress.Code // clients try again, perhaps with another node
	}
	return nil
}
