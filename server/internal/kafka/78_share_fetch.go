package kafka

import (
	"cmp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/slow"
)

// ShareFetch acknowledges records of a share group, and locks and returns further ones (KIP-932). Required permission:
// read on the group, and on each topic.
//
//   - Only the leader serves it. sharesession.go has the sessions.
//   - The response never has more than MaxRecords, also in the mode batch_optimized. It does not wait for MinBytes.
//   - A batch has only the locked records, unless it is compressed or compacted.
//     Offsets without a record are not locked, so clients acknowledge no gaps.
func init() {
	register(requestType{
		key: kmsg.ShareFetch, minVersion: 1, maxVersion: 2,
		handle: reply(shareFetch), nextRequestSoon: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: group, member id, session epoch and limits, flags, topics with acks, forgotten topics.
		layout: []field{
			text, text, fixed(24), fixed(2).since(2),
			structs(fixed(16), structs(fixed(4), structs(fixed(16), values(fixed(1))))),
			structs(fixed(16), values(fixed(4))),
		},
	})
}

// shareErrorPause delays a ShareFetch response that has an error and no records, because some clients retry without a
// backoff.
const shareErrorPause = 100 * time.Millisecond

// shareFetch handles ShareFetch (KIP-932). It updates the connection's share session, applies the request's
// acknowledgements, and then acquires records from the session's partitions, unless the request closes the session.
func shareFetch(s *session, r *kmsg.ShareFetchRequest, resp *kmsg.ShareFetchResponse) error {
	requested, acks := parseShareFetch(r)
	added, err := s.updateShareSession(r, requested, len(acks.all) > 0)
	if err != nil {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
		return nil
	}
	current := s.share
	// Count the response against the memory limit.
	if err := s.Meter.Take(len(current.partitions) * elementMemory); err != nil {
		return err
	}
	f := coordinator.ShareFetch{
		Group: current.group, Holder: current.holder, Acks: acks.all,
		MaxRecords: int(r.MaxRecords), MaxBytes: int(r.MaxBytes),
		Wait: time.Duration(r.MaxWaitMillis) * time.Millisecond,
	}
	closesSession := r.ShareSessionEpoch == closeEpoch
	if !closesSession {
		for _, p := range current.partitions {
			f.Partitions = append(f.Partitions, coordinator.SharePartition{Ref: p.ref()})
		}
	}
	err = s.options.Coordinator.ShareFetch(&s.caller, &f)
	if closesSession {
		s.endShareSession()
	}
	if concernsGroup(err) {
		resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
	} else {
		resp.AcquisitionLockTimeoutMillis = int32(f.Settings.LockDuration.Milliseconds())
		resp.Topics = shareFetchTopics(&f, added, err)
	}
	throttle := s.caller.Rates().Throttle(api.ConsumerByteRate)
	resp.ThrottleMillis = int32(throttle.Milliseconds())
	if throttle > 0 && !slices.ContainsFunc(f.Partitions, hasRecords) {
		_ = s.caller.Pause(min(throttle, f.Wait, broker.ThrottlePause)) // the response is valid in any case
	}
	// Delay a response that has only errors, because some clients retry without a backoff. A shutdown ends the delay.
	if err != nil || hasErrorsButNoRecords(f.Partitions) {
		defer s.Meter.Timer.Begin(slow.Idle).End()
		_ = limit.Sleep(s.Limits().Stopping, min(f.Wait, shareErrorPause))
	}
	return nil
}

// parseShareFetch returns the partitions that a ShareFetch request lists, and their acknowledgements.
func parseShareFetch(r *kmsg.ShareFetchRequest) (requested []sharePartition, acks shareAcks) {
	acks.mayRenew = r.IsRenewAck
	for _, t := range r.Topics {
		for _, in := range t.Partitions {
			p := sharePartition{t.TopicID, in.Partition}
			requested = append(requested, p)
			var batches []ackBatch
			for _, b := range in.AcknowledgementBatches {
				batches = append(batches, ackBatch{b.FirstOffset, b.LastOffset, b.AcknowledgeTypes})
			}
			if len(batches) > 0 {
				acks.add(p, batches)
			}
		}
	}
	return requested, acks
}

// hasErrorsButNoRecords reports whether some partition of a ShareFetch has failed, and none has acquired records.
func hasErrorsButNoRecords(partitions []coordinator.SharePartition) bool {
	failed := func(p coordinator.SharePartition) bool { return p.Err != nil }
	return slices.ContainsFunc(partitions, failed) && !slices.ContainsFunc(partitions, hasRecords)
}

func hasRecords(p coordinator.SharePartition) bool { return len(p.Locked) > 0 }

// updateShareSession validates a ShareFetch request, and opens or updates the connection's share session (KIP-932).
// requested holds the partitions that the request lists. The result holds those that were not in the session yet.
func (s *session) updateShareSession(
	r *kmsg.ShareFetchRequest, requested []sharePartition, hasAcks bool,
) (added []sharePartition, err error) {
	if err := s.checkShareSender(r.GroupID, r.MemberID); err != nil {
		return nil, err
	}
	switch {
	case r.IsRenewAck && (r.MaxBytes != 0 || r.MinBytes != 0 || r.MaxRecords != 0 || r.MaxWaitMillis != 0):
		return nil, errcode.New(errcode.InvalidRequest,
			"maxBytes, minBytes, maxRecords and maxWaitMs must be set to 0 if isRenewAck is true.")
	case r.ShareSessionEpoch == openEpoch && hasAcks:
		return nil, errcode.New(errcode.InvalidRequest,
			"the first request of a share session cannot have acknowledgements")
	case r.ShareSessionEpoch == openEpoch:
		s.openShareSession(*r.GroupID, *r.MemberID)
		return s.changeShareSession(requested, nil)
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
	return s.changeShareSession(requested, forgotten)
}

// shareFetchTopics builds the topics of the ShareFetch response for the completed fetch f. It includes the partitions
// that were just added to the session, and those with acknowledgements, records or an error. If fetchErr is not nil, it
// is reported for every fetched partition that has no error of its own.
func shareFetchTopics(
	f *coordinator.ShareFetch, added []sharePartition, fetchErr error,
) (topics []kmsg.ShareFetchResponseTopic) {
	topicAt := map[broker.TopicID]int{}     // index in topics
	partitionAt := map[sharePartition]int{} // index in the topic's Partitions
	// responseFor returns the partition's element of the response, and adds it if it is missing.
	responseFor := func(p sharePartition) *kmsg.ShareFetchResponseTopicPartition {
		if _, known := topicAt[p.topic]; !known {
			topicAt[p.topic] = len(topics)
			topics = append(topics, kmsg.ShareFetchResponseTopic{TopicID: p.topic})
		}
		t := &topics[topicAt[p.topic]]
		if _, known := partitionAt[p]; !known {
			partitionAt[p] = len(t.Partitions)
			t.Partitions = append(t.Partitions, kmsg.ShareFetchResponseTopicPartition{
				Partition: p.index,
				Records:   []byte{},
			})
		}
		return &t.Partitions[partitionAt[p]]
	}
	for _, p := range added {
		responseFor(p)
	}
	for _, acks := range f.Acks {
		out := responseFor(sharePartition{acks.Partition.ID(), acks.Partition.Index()})
		out.AcknowledgeErrorCode, out.AcknowledgeErrorMessage = shareCode(acks.Err)
		clearLeaderHint(out, out.AcknowledgeErrorCode)
	}
	for _, p := range f.Partitions {
		if cmp.Or(p.Err, fetchErr) == nil && len(p.Locked) == 0 {
			continue
		}
		out := responseFor(sharePartition{p.Ref.ID(), p.Ref.Index()})
		out.ErrorCode, out.ErrorMessage = shareCode(cmp.Or(p.Err, fetchErr))
		clearLeaderHint(out, out.ErrorCode)
		for _, r := range p.Locked {
			out.Records = p.Batches
			out.AcquiredRecords = append(out.AcquiredRecords, kmsg.ShareFetchResponseTopicPartitionAcquiredRecord{
				FirstOffset: int64(r.First), LastOffset: int64(r.End - 1), DeliveryCount: int16(r.Deliveries),
			})
		}
	}
	return topics
}

// clearLeaderHint sets CurrentLeader to unknown (-1) if code is NOT_LEADER_OR_FOLLOWER, after which clients read that
// field. For other codes the field stays 0, as in Kafka.
func clearLeaderHint(out *kmsg.ShareFetchResponseTopicPartition, code int16) {
	if code == kerr.NotLeaderForPartition.Code {
		out.CurrentLeader.LeaderID, out.CurrentLeader.LeaderEpoch = -1, -1
	}
}
