package kafka

import (
	"cmp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// ShareFetch acknowledges records of a share group, and locks and returns further ones (KIP-932). Right: read on the group, and on each topic.
//
//   - Only the leader answers. sharesession.go has the sessions.
//   - The answer never has more than MaxRecords, also in the mode batch_optimized. It does not wait for MinBytes.
//   - A batch has only the locked records, unless it is compressed or compacted.
//     Offsets without a record are not locked, so clients acknowledge no gaps.
func init() {
	register(requestType{
		key: kmsg.ShareFetch, min: 1, max: 2, answer: reply(shareFetch), streaming: true,
		layout: []field{
			text, text, fixed(24), fixed(2).since(2),
			structs(fixed(16), structs(fixed(4), structs(fixed(16), values(fixed(1))))), structs(fixed(16), values(fixed(4))),
		},
	})
}

// shareErrorPause is how long an answer without records waits if it has an error. Some clients repeat their request at once.
const shareErrorPause = 100 * time.Millisecond

func shareFetch(s *session, r *kmsg.ShareFetchRequest, a *kmsg.ShareFetchResponse) error {
	acks, named := shareAcks{mayRenew: r.IsRenewAck}, []sharePartition{}
	for _, t := range r.Topics {
		for _, in := range t.Partitions {
			p, batches := sharePartition{t.TopicID, in.Partition}, []ackBatch{}
			for _, b := range in.AcknowledgementBatches {
				batches = append(batches, ackBatch{b.FirstOffset, b.LastOffset, b.AcknowledgeTypes})
			}
			named = append(named, p)
			if len(batches) > 0 {
				acks.add(p, batches)
			}
		}
	}
	added, err := s.updateShareSession(r, named, len(acks.all) > 0)
	if err != nil {
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
		return nil
	}
	o := s.share
	if err := s.Meter.Take(len(o.partitions) * elementMemory); err != nil {
		return err
	}
	f := coordinator.ShareFetch{
		Group: o.group, Holder: o.holder, Acks: acks.all, MaxRecords: int(r.MaxRecords), MaxBytes: int(r.MaxBytes),
		Wait: time.Duration(r.MaxWaitMillis) * time.Millisecond,
	}
	for i := 0; i < len(o.partitions) && r.ShareSessionEpoch != closeEpoch; i++ { // each request begins with another partition
		f.Partitions = append(f.Partitions, coordinator.SharePartition{Ref: o.partitions[(int(o.epoch)+i)%len(o.partitions)].ref()})
	}
	err = s.options.Coordinator.ShareFetch(&s.caller, &f)
	if r.ShareSessionEpoch == closeEpoch {
		s.endShareSession()
	}
	if concernsGroup(err) {
		a.ErrorCode, a.ErrorMessage = codeAndText(err)
	} else {
		a.AcquisitionLockTimeoutMillis, a.Topics = int32(f.Settings.Lock.Milliseconds()), sharedTopics(&f, added, err)
	}
	failed := func(p coordinator.SharePartition) bool { return p.Err != nil }
	delivers := func(p coordinator.SharePartition) bool { return len(p.Locked) > 0 }
	if err != nil || slices.ContainsFunc(f.Partitions, failed) && !slices.ContainsFunc(f.Partitions, delivers) {
		_ = limit.Sleep(s.Limits().Stopping, min(f.Wait, shareErrorPause))
	}
	return nil
}

// updateShareSession checks a request, and opens or changes its session. It returns the partitions that are new in the session.
func (s *session) updateShareSession(r *kmsg.ShareFetchRequest, named []sharePartition, hasAcks bool) (added []sharePartition, err error) {
	if err := s.checkShareSender(r.GroupID, r.MemberID); err != nil {
		return nil, err
	}
	switch {
	case r.IsRenewAck && (r.MaxBytes != 0 || r.MinBytes != 0 || r.MaxRecords != 0 || r.MaxWaitMillis != 0):
		return nil, errcode.New(errcode.InvalidRequest, "maxBytes, minBytes, maxRecords and maxWaitMs must be set to 0 if isRenewAck is true.")
	case r.ShareSessionEpoch == openEpoch && hasAcks:
		return nil, errcode.New(errcode.InvalidRequest, "the first request of a share session cannot have acknowledgements")
	case r.ShareSessionEpoch == openEpoch:
		s.openShareSession(*r.GroupID, *r.MemberID)
		return s.changeShareSession(named, nil)
	}
	if err := s.continueShareSession(*r.GroupID, *r.MemberID, r.ShareSessionEpoch); err != nil {
		return nil, err
	}
	var forgotten []sharePartition
	for _, t := range r.ForgottenTopicsData {
		for _, index := range t.Partitions {
			forgotten = append(forgotten, sharePartition{t.TopicID, index})
		}
	}
	return s.changeShareSession(named, forgotten)
}

// sharedTopics returns the added partitions, and the partitions with acknowledgements, records or an error. failed applies to each fetched one.
func sharedTopics(f *coordinator.ShareFetch, added []sharePartition, failed error) (topics []kmsg.ShareFetchResponseTopic) {
	type place struct{ topic, partition int }
	topicAt, places := map[[16]byte]int{}, map[sharePartition]place{}
	answer := func(p sharePartition) *kmsg.ShareFetchResponseTopicPartition {
		at, known := places[p]
		if !known {
			if at.topic, known = topicAt[p.topic]; !known {
				at.topic, topics = len(topics), append(topics, kmsg.ShareFetchResponseTopic{TopicID: p.topic})
			}
			t := &topics[at.topic]
			at.partition, t.Partitions = len(t.Partitions), append(t.Partitions, kmsg.ShareFetchResponseTopicPartition{Partition: p.index, Records: []byte{}})
			topicAt[p.topic], places[p] = at.topic, at
		}
		return &topics[at.topic].Partitions[at.partition]
	}
	for _, p := range added {
		answer(p)
	}
	for _, acks := range f.Acks {
		out := answer(sharePartition{acks.Partition.ID(), acks.Partition.Index()})
		out.AcknowledgeErrorCode, out.AcknowledgeErrorMessage = shareCode(acks.Err)
		denyLeader(out, out.AcknowledgeErrorCode)
	}
	for _, p := range f.Partitions {
		if cmp.Or(p.Err, failed) == nil && len(p.Locked) == 0 {
			continue
		}
		out := answer(sharePartition{p.Ref.ID(), p.Ref.Index()})
		out.ErrorCode, out.ErrorMessage = shareCode(cmp.Or(p.Err, failed))
		denyLeader(out, out.ErrorCode)
		for _, r := range p.Locked {
			out.Records, out.AcquiredRecords = p.Batches, append(out.AcquiredRecords, kmsg.ShareFetchResponseTopicPartitionAcquiredRecord{
				FirstOffset: int64(r.First), LastOffset: int64(r.End - 1), DeliveryCount: int16(r.Deliveries),
			})
		}
	}
	return topics
}

// denyLeader says that the answer names no leader, if a client would look for one after this code. As in Kafka, the field is 0 otherwise.
func denyLeader(out *kmsg.ShareFetchResponseTopicPartition, code int16) {
	if code == kerr.NotLeaderForPartition.Code {
		out.CurrentLeader.LeaderID, out.CurrentLeader.LeaderEpoch = -1, -1
	}
}
