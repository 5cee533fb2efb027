package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
)

// ShareAcknowledge acknowledges records of a share group, and may close the share session. Required permission: read on
// the group, and on each topic.
func init() {
	register(requestType{
		key: kmsg.ShareAcknowledge, minVersion: 1, maxVersion: 2,
		handle: reply(shareAcknowledge), nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, member id, session epoch, renew flag, topics with acknowledgements.
		layout: []field{
			text,
			text,
			fixed(4),
			fixed(1).since(2),
			structs(fixed(16), structs(fixed(4), structs(fixed(16), values(fixed(1))))),
		},
	})
}

// shareAcknowledge handles ShareAcknowledge (KIP-932) as a ShareFetch that has acknowledgements but fetches no
// partitions.
func shareAcknowledge(s *session, r *kmsg.ShareAcknowledgeRequest, resp *kmsg.ShareAcknowledgeResponse) error {
	err := s.checkShareSender(r.GroupID, r.MemberID)
	if err == nil {
		err = s.continueShareSession(*r.GroupID, *r.MemberID, r.ShareSessionEpoch)
	}
	if err != nil {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	acks := shareAcks{mayRenew: r.IsRenewAck}
	for _, t := range r.Topics {
		for _, in := range t.Partitions {
			var batches []ackBatch
			for _, b := range in.AcknowledgementBatches {
				batches = append(batches, ackBatch{b.FirstOffset, b.LastOffset, b.AcknowledgeTypes})
			}
			if len(batches) > 0 {
				acks.add(sharePartition{t.TopicID, in.Partition}, batches)
			}
		}
	}
	f := coordinator.ShareFetch{Group: s.share.group, Holder: s.share.holder, Acks: acks.all}
	err = s.options.Coordinator.ShareFetch(&s.caller, &f)
	if r.ShareSessionEpoch == closeEpoch {
		s.endShareSession()
	}
	if errors.Is(err, errcode.GroupForbidden) { // any other error is reported for each partition
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	resp.AcquisitionLockTimeoutMillis = int32(f.Settings.LockDuration.Milliseconds())
	for _, t := range shareFetchTopics(&f, nil, nil) {
		out := kmsg.ShareAcknowledgeResponseTopic{TopicID: t.TopicID}
		for _, p := range t.Partitions {
			out.Partitions = append(out.Partitions, kmsg.ShareAcknowledgeResponseTopicPartition{
				Partition: p.Partition, ErrorCode: p.AcknowledgeErrorCode, ErrorMessage: p.AcknowledgeErrorMessage,
				CurrentLeader: kmsg.ShareAcknowledgeResponseTopicPartitionCurrentLeader(p.CurrentLeader),
			})
		}
		resp.Topics = append(resp.Topics, out)
	}
	return nil
}
