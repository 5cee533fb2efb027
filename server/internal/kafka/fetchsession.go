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

// fetchSession remembers the partitions that a client fetches, so that its requests and their answers have only changes
// (KIP-227). It belongs to the connection, and ends with it. The zero value is no session.
type fetchSession struct {
	id         int32
	epoch      int32 // of the next request
	topicIDs   bool
	partitions []sessionPartition
}

// sessionPartition is a partition of a session.
type sessionPartition struct {
	broker.FetchPartition        // its Ref is not resolved, so that a name can refer to a topic that is created again
	start, stable, end    uint64 // in the last answer
	topic                 string // the name for the id in Ref, once it is known
}

const (
	// A request with one of these epochs lists all its partitions. initialEpoch asks for a new session, and finalEpoch for none.
	initialEpoch = 0
	finalEpoch   = -1
	// sessionMemory is the memory, in bytes, for a sessionPartition without its topic's name. A session also pays for spare capacity.
	sessionMemory = 128
	// notSent is the end of a partition about which the client knows nothing.
	notSent = math.MaxUint64
)

// updateSession applies a request to the connection's session. It returns the partitions to fetch, and whether they belong to
// the session. If the memory for sessions is used up, a client that wants one gets none, as with Kafka.
func (s *session) updateSession(r *kmsg.FetchRequest) (partitions []sessionPartition, inSession bool, err error) {
	current, byID := &s.fetchSession, r.Version >= fetchByID
	switch {
	case r.SessionEpoch == initialEpoch:
		next := fetchSession{id: 1 + rand.Int32N(math.MaxInt32), epoch: 1, topicIDs: byID, partitions: mergePartitions(nil, r)}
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
	partitions = forgetPartitions(mergePartitions(current.partitions, r), r)
	if len(partitions) == 0 {
		s.endSession()
		return mergePartitions(nil, r), false, nil
	}
	if !s.keepSession(fetchSession{current.id, current.epoch%math.MaxInt32 + 1, current.topicIDs, partitions}) {
		return nil, false, kerr.FetchSessionIDNotFound // the client starts again, and then fetches without a session
	}
	return partitions, true, nil
}

// keepSession replaces the connection's session. If the new one finds no memory, it returns false, and leaves none.
func (s *session) keepSession(next fetchSession) bool {
	s.fetchSession = next
	if !s.holdSessions() {
		s.fetchSession = fetchSession{}
		s.holdSessions()
		return false
	}
	return true
}

// holdSessions pays for the connection's fetch session and share session. If it returns false, the connection holds no memory for them.
func (s *session) holdSessions() bool {
	partitions := s.fetchSession.partitions
	size := s.share.memory() + cap(partitions)*sessionMemory
	for i := range partitions {
		size += max(len(partitions[i].Ref.Topic()), len(partitions[i].topic))
	}
	return s.Meter.HoldSession(size)
}

func (s *session) endSession() { s.keepSession(fetchSession{}) }

// mergePartitions applies the offsets and limits of a request to partitions, and appends new partitions. If the request names
// a partition more than once, the last entry counts.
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

// forgetPartitions removes the partitions that a request wants to forget.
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
	return slices.Clone(slices.DeleteFunc(partitions, func(p sessionPartition) bool { return forgotten[p.Ref] })) // frees the spare room
}

// news takes the answer for all partitions of the session, and returns only the partitions that have changed for the client.
// It moves partitions with records to the end of the session, so that the other partitions come first in the next answer.
// If the answer sends the client to another node, that is a change of all partitions.
func (f *fetchSession) news(c *broker.Caller, answer []broker.Fetched, redirected bool) []broker.Fetched {
	var served []sessionPartition
	news, waiting := answer[:0], f.partitions[:0]
	for i, p := range f.partitions {
		a := answer[i]
		p.topic = cmp.Or(a.Ref.Topic(), p.topic)
		if p.topic != "" && errors.Is(a.Err, errcode.UnknownTopicID) { // the topic was deleted during the session
			_, a.Err = c.Topic(p.topic)
			a.Err = cmp.Or(a.Err, error(kerr.InconsistentTopicID))
		}
		moved := a.Start != p.start || a.Stable != p.stable || a.End != p.end
		if a.Next > a.Offset || a.Err != nil || a.Diverged || moved || redirected {
			news = append(news, a)
		}
		p.start, p.stable, p.end = a.Start, a.Stable, a.End
		if a.Err != nil {
			p.end = notSent
		}
		if a.Bytes > 0 {
			served = append(served, p)
		} else {
			waiting = append(waiting, p)
		}
	}
	f.partitions = append(waiting, served...)
	return news
}
