package kafka

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
)

// A share session has the partitions that a member of a share group fetches (KIP-932). Unlike in Kafka, it belongs to its connection,
// which has one at most. Its locks end with it.

const (
	// The epochs with which a request opens and closes a share session.
	openEpoch, closeEpoch = 0, -1
	// Memory, in bytes, for a share session without the name of its group, and for each of its partitions.
	shareSessionMemory, sharePartitionMemory = 200, 40
)

type shareSession struct {
	group      string
	holder     share.Holder
	epoch      int32 // of the next request
	partitions []sharePartition
}

type sharePartition struct {
	topic broker.TopicID
	index int32
}

func (p sharePartition) ref() broker.PartitionRef { return broker.Identified(p.topic, p.index) }

// shareSessions counts the share sessions of the program.
var shareSessions atomic.Uint64

// memory returns the bytes for a session, which may be nil.
func (o *shareSession) memory() int {
	if o == nil {
		return 0
	}
	return shareSessionMemory + len(o.group) + len(o.partitions)*sharePartitionMemory
}

// checkShareSender checks the group and the member that a request names.
func (s *session) checkShareSender(group, member *string) error {
	if group == nil {
		return errcode.New(errcode.InvalidRequest, "Invalid group id in the request.")
	}
	if err := s.caller.CheckGroup(api.PermissionRead, *group); err != nil {
		return err
	}
	if id := orEmpty(member); id == "" || len(id) > share.MaxMemberID {
		return errcode.New(errcode.InvalidRequest, "Invalid member id in the request.")
	}
	return nil
}

func (o *shareSession) belongsTo(group, member string) bool {
	return o != nil && o.group == group && o.holder.Name == member
}

// openShareSession replaces the connection's session by an empty one. The same member keeps its locks.
func (s *session) openShareSession(group, member string) {
	if !s.share.belongsTo(group, member) {
		s.endShareSession()
		s.share = &shareSession{group: group, holder: share.Holder{Name: member, Session: shareSessions.Add(1)}}
	}
	s.share.epoch, s.share.partitions = 1, nil
}

// continueShareSession checks a later request of the connection's session, and counts it.
func (s *session) continueShareSession(group, member string, epoch int32) error {
	switch {
	case epoch == openEpoch:
		return fmt.Errorf("%w: only ShareFetch can open a share session", kerr.InvalidShareSessionEpoch)
	case !s.share.belongsTo(group, member):
		return fmt.Errorf("%w: the member has no share session on this connection: open one", kerr.ShareSessionNotFound)
	case epoch != closeEpoch && epoch != s.share.epoch:
		return fmt.Errorf("%w: the share session has epoch %d, not %d: open it again", kerr.InvalidShareSessionEpoch, s.share.epoch, epoch)
	}
	s.share.epoch = s.share.epoch%math.MaxInt32 + 1
	return nil
}

// changeShareSession adds and removes partitions, and returns the new ones. Without the memory for them, the session ends.
func (s *session) changeShareSession(named, forgotten []sharePartition) (added []sharePartition, err error) {
	o, skip := s.share, map[sharePartition]bool{}
	for _, p := range forgotten {
		skip[p] = true
	}
	skips := func(p sharePartition) bool {
		skipped := skip[p]
		skip[p] = true
		return skipped
	}
	kept := slices.DeleteFunc(o.partitions, skips)
	added = slices.DeleteFunc(named, skips)
	o.partitions = append(kept, added...)
	if cap(o.partitions) > 2*len(o.partitions) {
		o.partitions = slices.Clone(o.partitions)
	}
	if len(o.partitions) <= broker.MaxPartitions && s.holdSessions() {
		return added, nil
	}
	s.fetchSession = fetchSession{}
	s.endShareSession()
	return nil, fmt.Errorf("%w: a session can have %d partitions, and needs memory: raise --max-memory",
		kerr.ShareSessionLimitReached, broker.MaxPartitions)
}

// endShareSession ends the connection's session, if it has one, and its locks.
func (s *session) endShareSession() {
	if s.share == nil {
		return
	}
	s.options.Coordinator.EndShareSession(s.share.group, s.share.holder)
	s.share = nil
	s.holdSessions()
}

// ackBatch has the outcomes of the offsets from first to last: one for all, or one for each.
type ackBatch struct {
	first, last int64
	types       []int8
}

// shareAcks collects the acknowledgements of a request.
type shareAcks struct {
	mayRenew bool
	all      []coordinator.ShareAcks
	at       map[sharePartition]int // position in all
}

// add adds the batches of a partition. A partition that the request names twice has one result.
func (a *shareAcks) add(p sharePartition, batches []ackBatch) {
	at, known := a.at[p]
	if !known {
		if a.at == nil {
			a.at = map[sharePartition]int{}
		}
		at = len(a.all)
		a.at[p], a.all = at, append(a.all, coordinator.ShareAcks{Partition: p.ref()})
	}
	acks := &a.all[at]
	for _, b := range batches {
		if acks.Err = cmp.Or(acks.Err, b.check(acks.List, a.mayRenew)); acks.Err != nil {
			return
		}
		acks.List = b.appendTo(acks.List)
	}
}

// check returns an error unless the batch is valid, and follows the earlier acknowledgements.
func (b *ackBatch) check(earlier []share.Ack, mayRenew bool) error {
	from, highest := int64(0), int8(share.Reject)
	if len(earlier) > 0 {
		from = int64(earlier[len(earlier)-1].End)
	}
	if mayRenew {
		highest = int8(share.Renew)
	}
	switch {
	case b.first < from || b.first > b.last || b.last == math.MaxInt64:
		return errcode.New(errcode.InvalidRequest, "the offsets of the acknowledgements must ascend")
	case len(b.types) != 1 && int64(len(b.types)) != b.last-b.first+1:
		return errcode.New(errcode.InvalidRequest, "an acknowledgement must have one type, or one for each offset")
	case slices.Min(b.types) < 0 || slices.Max(b.types) > highest:
		return errcode.New(errcode.InvalidRequest, "the type of an acknowledgement must be from 0 to %d in this request", highest)
	}
	return nil
}

// appendTo appends a valid batch. The type 0 says that an offset has no record. It counts as an acceptance.
func (b *ackBatch) appendTo(list []share.Ack) []share.Ack {
	for i, kind := range b.types {
		a := share.Ack{First: uint64(b.first) + uint64(i), End: uint64(b.last) + 1, Outcome: max(share.Outcome(kind), share.Accept)}
		if n := len(list); i > 0 && list[n-1].Outcome == a.Outcome {
			continue
		}
		if i > 0 {
			list[len(list)-1].End = a.First
		}
		list = append(list, a)
	}
	return list
}

// shareCode is like codeAndText for a partition of a share group. Java's client fails on a code that it does not expect there.
func shareCode(err error) (int16, *string) {
	errorCode, text := codeAndText(err)
	switch {
	case err == nil, errors.Is(err, errcode.NotLocked), errors.Is(err, errcode.InvalidRequest), errors.Is(err, errcode.TopicForbidden):
	case errors.Is(err, errcode.UnknownTopic), errors.Is(err, errcode.UnknownTopicID):
	case errorCode != kerr.KafkaStorageError.Code:
		errorCode = kerr.NotLeaderForPartition.Code
	}
	return errorCode, text
}

// concernsGroup reports whether an error of [coordinator.Coordinator.ShareFetch] is for the whole answer. Clients look for the leader only
// after an error of a partition.
func concernsGroup(err error) bool {
	return errors.Is(err, errcode.GroupForbidden) || errors.Is(err, errcode.UnknownGroup) || errors.Is(err, errcode.InvalidGroup) || errors.Is(err, errcode.GroupFull)
}
