package kafka

import (
	"cmp"
	"errors"
	"math"
	"math/rand/v2"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// fetchSession remembers the partitions that a client fetches, so that its requests and their responses have only
// changes (KIP-227). It belongs to the connection, and ends with it. The zero value is no session.
type fetchSession struct {
	id         int32
	epoch      int32 // of the next request
	topicIDs   bool  // the session identifies topics by id
	partitions []sessionPartition
}

// sessionPartition is the state that a fetch session keeps for one partition.
type sessionPartition struct {
	// The Ref in FetchPartition is resolved anew for each fetch, so that a name can refer to a recreated topic.
	broker.FetchPartition
	// lastSent holds the offsets that the client already knows. A change puts the partition in the next response.
	lastSent partitionOffsets
	topic    string // the name for the topic id in Ref, once it is known
}

// partitionOffsets holds the offsets that a Fetch response reports for each partition.
type partitionOffsets struct {
	logStart, lastStable, highWatermark uint64
}

const (
	// A Fetch request with one of these session epochs is a full fetch. initialEpoch asks for a new session, and
	// finalEpoch for none.
	initialEpoch = 0
	finalEpoch   = -1
	// sessionMemory is the memory, in bytes, for a sessionPartition without its topic name. Unused slice capacity is
	// counted too.
	sessionMemory = 128
	// notSent is a high watermark that no partition has. Storing it in sessionPartition.lastSent forces the next
	// response to include the partition.
	notSent = math.MaxUint64
)

// updateFetchSession applies a Fetch request to the connection's fetch session (KIP-227). It returns the partitions to
// fetch, and whether they belong to the session. If the memory for sessions is used up, the client fetches without one,
// as in Kafka.
func (s *session) updateFetchSession(r *kmsg.FetchRequest) (partitions []sessionPartition, inSession bool, err error) {
	current, byID := &s.fetchSession, r.Version >= fetchByIDVersion
	switch {
	case r.SessionEpoch == initialEpoch:
		next := fetchSession{
			id:         1 + rand.Int32N(math.MaxInt32),
			epoch:      1,
			topicIDs:   byID,
			partitions: requestedPartitions(r),
		}
		inSession = s.storeFetchSession(next)
		return next.partitions, inSession, nil
	case r.SessionEpoch == finalEpoch:
		if r.SessionID != 0 && r.SessionID == current.id {
			s.endFetchSession()
		}
		return requestedPartitions(r), false, nil
	case r.SessionID == 0 || r.SessionID != current.id:
		return nil, false, kerr.FetchSessionIDNotFound
	case r.SessionEpoch != current.epoch:
		return nil, false, kerr.InvalidFetchSessionEpoch
	case current.topicIDs != byID:
		return nil, false, kerr.FetchSessionTopicIDError
	}
	// This is an incremental fetch. If it removes the last partition, the session ends.
	partitions = forgetPartitions(mergePartitions(current.partitions, r), r)
	if len(partitions) == 0 {
		s.endFetchSession()
		return requestedPartitions(r), false, nil
	}
	next := *current
	next.epoch = nextSessionEpoch(current.epoch)
	next.partitions = partitions
	if !s.storeFetchSession(next) {
		return nil, false, kerr.FetchSessionIDNotFound // the client starts again, and then fetches without a session
	}
	return partitions, true, nil
}

// nextSessionEpoch increments the epoch of a fetch session or a share session, wrapping from MaxInt32 to 1.
func nextSessionEpoch(epoch int32) int32 { return epoch%math.MaxInt32 + 1 }

// requestedPartitions returns the partitions that a Fetch request lists, without duplicates.
func requestedPartitions(r *kmsg.FetchRequest) []sessionPartition { return mergePartitions(nil, r) }

// storeFetchSession replaces the connection's fetch session (KIP-227). If there is not enough memory for the new one,
// it returns false and leaves the connection without a fetch session.
func (s *session) storeFetchSession(next fetchSession) bool {
	s.fetchSession = next
	if !s.reserveSessionMemory() {
		s.fetchSession = fetchSession{}
		// The failed attempt released the share session's memory too, so reserve that again.
		s.reserveSessionMemory()
		return false
	}
	return true
}

// reserveSessionMemory sets the connection's memory reservation to the current size of its fetch session and share
// session. If that much is not available, it returns false and nothing remains reserved.
func (s *session) reserveSessionMemory() bool {
	partitions := s.fetchSession.partitions
	size := s.share.memory() + cap(partitions)*sessionMemory
	for i := range partitions {
		size += max(len(partitions[i].Ref.Topic()), len(partitions[i].topic))
	}
	return s.Meter.HoldSession(size)
}

// endFetchSession discards the connection's fetch session and releases its memory.
func (s *session) endFetchSession() { s.storeFetchSession(fetchSession{}) }

// mergePartitions updates the partitions of a fetch session (KIP-227) with the offsets and limits in a Fetch request,
// and appends the partitions that are new. If the request names a partition more than once, the last entry counts.
func mergePartitions(partitions []sessionPartition, r *kmsg.FetchRequest) []sessionPartition {
	if len(r.Topics) == 0 {
		return partitions
	}
	n := 0
	for i := range r.Topics {
		n += len(r.Topics[i].Partitions)
	}
	requested := make([]sessionPartition, 0, n)
	indexInRequested := make(map[broker.PartitionRef]int, n)
	for i := range r.Topics {
		t := &r.Topics[i]
		for j := range t.Partitions {
			p := sessionPartition{FetchPartition: fetchPartition(r.Version, t, &t.Partitions[j])}
			p.lastSent.highWatermark = notSent
			if k, twice := indexInRequested[p.Ref]; twice {
				requested[k] = p
			} else {
				indexInRequested[p.Ref] = len(requested)
				requested = append(requested, p)
			}
		}
	}
	if len(partitions) == 0 {
		return requested
	}
	// Update the partitions that the session already has. Those that remain in the map are new.
	for i := range partitions {
		if k, changed := indexInRequested[partitions[i].Ref]; changed {
			partitions[i].FetchPartition = requested[k].FetchPartition
			delete(indexInRequested, partitions[i].Ref)
		}
	}
	for _, p := range requested {
		if _, isNew := indexInRequested[p.Ref]; isNew {
			partitions = append(partitions, p)
		}
	}
	return partitions
}

// forgetPartitions returns partitions without those that r lists in ForgottenTopics.
func forgetPartitions(partitions []sessionPartition, r *kmsg.FetchRequest) []sessionPartition {
	if len(r.ForgottenTopics) == 0 {
		return partitions
	}
	forgotten := map[broker.PartitionRef]bool{}
	for _, t := range r.ForgottenTopics {
		for _, index := range t.Partitions {
			forgotten[partitionRef(r.Version >= fetchByIDVersion, t.Topic, t.TopicID, index)] = true
		}
	}
	// Cloning frees the unused capacity.
	return slices.Clone(slices.DeleteFunc(partitions, func(p sessionPartition) bool { return forgotten[p.Ref] }))
}

// incrementalResponse filters fetched, which has a result for each partition of the session, down to the partitions
// that have changed since the last response. A partition that is redirected to another node counts as changed.
//
// For fairness, it also moves the partitions that returned records to the end of the session, so that the others are
// read first next time.
func (f *fetchSession) incrementalResponse(c *broker.Caller, fetched []broker.Fetched) []broker.Fetched {
	var served []sessionPartition
	changed, waiting := fetched[:0], f.partitions[:0]
	for i, p := range f.partitions {
		result := fetched[i]
		p.topic = cmp.Or(result.Ref.Topic(), p.topic)
		deletedDuringSession := p.topic != "" && errors.Is(result.Err, errcode.UnknownTopicID)
		if deletedDuringSession {
			// If the name still exists, the topic was recreated with another id.
			_, lookupErr := c.Topic(p.topic)
			result.Err = cmp.Or(lookupErr, error(kerr.InconsistentTopicID))
		}
		offsets := partitionOffsets{logStart: result.Start, lastStable: result.Stable, highWatermark: result.End}
		advanced := result.Next > result.Offset
		if advanced || result.Err != nil || result.Diverged || offsets != p.lastSent || result.Replica != 0 {
			changed = append(changed, result)
		}
		p.lastSent = offsets
		if result.Err != nil {
			// Make the next response include the partition again.
			p.lastSent.highWatermark = notSent
		}
		if result.Bytes > 0 {
			served = append(served, p)
		} else {
			waiting = append(waiting, p)
		}
	}
	f.partitions = append(waiting, served...)
	return changed
}
