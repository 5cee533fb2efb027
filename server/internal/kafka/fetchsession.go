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
	// The log start offset, last stable offset and high watermark that the client was last sent.
	start, stable, end uint64
	topic              string // the name for the id in Ref, once it is known
}

const (
	// A Fetch request with one of these session epochs is a full fetch. initialEpoch asks for a new session, and
	// finalEpoch for none.
	initialEpoch = 0
	finalEpoch   = -1
	// sessionMemory is the memory, in bytes, for a sessionPartition without its topic name. Unused slice capacity is
	// counted too.
	sessionMemory = 128
	// notSent is the value of sessionPartition.end until the client has been sent the partition's offsets. It differs
	// from every real offset, so the next response includes the partition.
	notSent = math.MaxUint64
)

// updateSession applies a Fetch request to the connection's fetch session (KIP-227). It returns the partitions to
// fetch, and whether they belong to the session. If the memory for sessions is used up, the client fetches without one,
// as in Kafka.
func (s *session) updateSession(r *kmsg.FetchRequest) (partitions []sessionPartition, inSession bool, err error) {
	current, byID := &s.fetchSession, r.Version >= fetchByID
	switch {
	case r.SessionEpoch == initialEpoch:
		next := fetchSession{
			id:         1 + rand.Int32N(math.MaxInt32),
			epoch:      1,
			topicIDs:   byID,
			partitions: mergePartitions(nil, r),
		}
		return next.partitions, s.keepSession(next), nil
	case r.SessionEpoch == finalEpoch:
		if r.SessionID != 0 && r.SessionID == current.id {
			s.endSession()
		}
		return mergePartitions(nil, r), false, nil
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
		s.endSession()
		return mergePartitions(nil, r), false, nil
	}
	// The epoch increases by one, and wraps from MaxInt32 to 1.
	if !s.keepSession(fetchSession{current.id, current.epoch%math.MaxInt32 + 1, current.topicIDs, partitions}) {
		return nil, false, kerr.FetchSessionIDNotFound // the client starts again, and then fetches without a session
	}
	return partitions, true, nil
}

// keepSession replaces the connection's fetch session (KIP-227). If there is not enough memory for the new one, it
// returns false and leaves the connection without a fetch session.
func (s *session) keepSession(next fetchSession) bool {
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

// endSession discards the connection's fetch session and releases its memory.
func (s *session) endSession() { s.keepSession(fetchSession{}) }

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
	added := make([]sessionPartition, 0, n)
	at := make(map[broker.PartitionRef]int, n) // in added
	for i := range r.Topics {
		t := &r.Topics[i]
		for j := range t.Partitions {
			p := sessionPartition{FetchPartition: fetchPartition(r.Version, t, &t.Partitions[j]), end: notSent}
			if k, twice := at[p.Ref]; twice {
				added[k] = p
			} else {
				at[p.Ref], added = len(added), append(added, p)
			}
		}
	}
	if len(partitions) == 0 {
		return added
	}
	// Update the partitions that the session already has. Those that remain in the map are new.
	for i := range partitions {
		if k, changed := at[partitions[i].Ref]; changed {
			partitions[i].FetchPartition = added[k].FetchPartition
			delete(at, partitions[i].Ref)
		}
	}
	for _, p := range added {
		if _, isNew := at[p.Ref]; isNew {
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
			forgotten[partitionRef(r.Version >= fetchByID, t.Topic, t.TopicID, index)] = true
		}
	}
	// Cloning frees the unused capacity.
	return slices.Clone(slices.DeleteFunc(partitions, func(p sessionPartition) bool { return forgotten[p.Ref] }))
}

// incrementalResponse filters fetched, which has a result for each partition of the session, down to the partitions
// that have changed since the last response. If the client is being redirected to another node, all count as changed.
//
// For fairness, it also moves the partitions that returned records to the end of the session, so that the others are
// read first next time.
func (f *fetchSession) incrementalResponse(
	c *broker.Caller, fetched []broker.Fetched, redirected bool,
) []broker.Fetched {
	var served []sessionPartition
	changed, waiting := fetched[:0], f.partitions[:0]
	for i, p := range f.partitions {
		a := fetched[i]
		p.topic = cmp.Or(a.Ref.Topic(), p.topic)
		if p.topic != "" && errors.Is(a.Err, errcode.UnknownTopicID) { // the topic was deleted during the session
			// If the name still exists, the topic was recreated with another id.
			_, a.Err = c.Topic(p.topic)
			a.Err = cmp.Or(a.Err, error(kerr.InconsistentTopicID))
		}
		moved := a.Start != p.start || a.Stable != p.stable || a.End != p.end
		if a.Next > a.Offset || a.Err != nil || a.Diverged || moved || redirected {
			changed = append(changed, a)
		}
		p.start, p.stable, p.end = a.Start, a.Stable, a.End
		if a.Err != nil {
			// Make the next response include the partition again.
			p.end = notSent
		}
		if a.Bytes > 0 {
			served = append(served, p)
		} else {
			waiting = append(waiting, p)
		}
	}
	f.partitions = append(waiting, served...)
	return changed
}
