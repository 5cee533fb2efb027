package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/txn"
)

// EndTxn commits or aborts a transaction, in one log entry. Required permission: write on the transactional id.
//
//   - Readers on the leader see the outcome before the response, and the next transaction can begin at once.
//   - From version 5 on, it raises the producer's epoch.
func init() {
	register(requestType{
		key: kmsg.EndTxn, minVersion: 0, maxVersion: 5,
		handle:          reply(endTxn),
		nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: transactional id, then producer id, epoch and commit flag.
		layout: []field{text, fixed(11)},
	})
}

// endTxn handles EndTxn. It commits or aborts the transaction, and returns the producer id and epoch to use next.
func endTxn(s *session, r *kmsg.EndTxnRequest, resp *kmsg.EndTxnResponse) error {
	t := txnRequest(r.TransactionalID, r.ProducerID, r.ProducerEpoch)
	// Transaction version 2 (KIP-890) bumps the epoch after each transaction.
	t.V2 = r.Version >= 5
	outcome := txn.Aborted
	if r.Commit {
		outcome = txn.Committed
	}
	next, err := s.options.Coordinator.EndTransaction(&s.caller, t, outcome)
	resp.ProducerID, resp.ProducerEpoch = next.ID, next.Epoch
	knowsProducerFenced := r.Version >= 2
	resp.ErrorCode = fencedCode(err, knowsProducerFenced)
	return nil
}
