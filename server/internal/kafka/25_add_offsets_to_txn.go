package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// AddOffsetsToTxn lets a transaction have offsets. Right: write on the transactional id, and read on the group.
func init() {
	register(requestType{key: kmsg.AddOffsetsToTxn, min: 0, max: 4, answer: reply(addOffsetsToTxn), streaming: true, layout: []field{text, fixed(10), text}})
}

func addOffsetsToTxn(s *session, r *kmsg.AddOffsetsToTxnRequest, a *kmsg.AddOffsetsToTxnResponse) error {
	err := s.options.Coordinator.AddGroup(&s.caller, transaction(r.TransactionalID, r.ProducerID, r.ProducerEpoch), r.Group)
	a.ErrorCode = fencedCode(err, r.Version >= 2)
	return nil
}
