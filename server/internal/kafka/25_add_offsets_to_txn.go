package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// AddOffsetsToTxn allows a transaction to commit a group's offsets. Required permission: write on the transactional id,
// and read on the group.
func init() {
	register(requestType{
		key: kmsg.AddOffsetsToTxn, min: 0, max: 4, handle: reply(addOffsetsToTxn),
		streaming: true, // the client's next request usually follows at once
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{text, fixed(10), text},
	})
}

func addOffsetsToTxn(s *session, r *kmsg.AddOffsetsToTxnRequest, resp *kmsg.AddOffsetsToTxnResponse) error {
	err := s.options.Coordinator.AddGroup(&s.caller, transaction(r.TransactionalID, r.ProducerID, r.ProducerEpoch),
		r.Group)
	resp.ErrorCode = fencedCode(err, r.Version >= 2)
	return nil
}
