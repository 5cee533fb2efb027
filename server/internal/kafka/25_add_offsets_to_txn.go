package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// AddOffsetsToTxn allows a transaction to commit a group's offsets. Required permission: write on the transactional id,
// and read on the group.
func init() {
	register(requestType{
		key: kmsg.AddOffsetsToTxn, minVersion: 0, maxVersion: 4,
		handle:          reply(addOffsetsToTxn),
		nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: transactional id, producer id and epoch, group.
		layout: []field{text, fixed(10), text},
	})
}

// addOffsetsToTxn handles AddOffsetsToTxn, which allows the transaction to commit offsets of the group.
func addOffsetsToTxn(s *session, r *kmsg.AddOffsetsToTxnRequest, resp *kmsg.AddOffsetsToTxnResponse) error {
	err := s.options.Coordinator.AddGroup(&s.caller, txnRequest(r.TransactionalID, r.ProducerID, r.ProducerEpoch),
		r.Group)
	knowsProducerFenced := r.Version >= 2
	resp.ErrorCode = fencedCode(err, knowsProducerFenced)
	return nil
}
