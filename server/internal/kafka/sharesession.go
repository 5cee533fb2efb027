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

const (
	// The epochs with which a request opens and closes a share session.
	openEpoch, closeEpoch = 0, -1
	// Memory, in bytes, for a share session without the name of its group, and for each of its partitions.
	shareSessionMemory, sharePartitionMemory = 200, 40
)

// shareSession holds the partitions that a member of a share group is fetching (KIP-932). Unlike in Kafka, a session
// belongs to its connection, which has at most one. When the session ends, its record locks are released.
type shareSession struct {
	group      string
	holder     share.Holder
	epoch      int32 // of the next request
	partitions []sharePartition
}

// sharePartition identifies a partition in the requests of share groups (KIP-932).
type sharePartition struct {
	topic broker.TopicID
	index int32
}

func (p sharePartition) ref() broker.PartitionRef { return broker.Identified(p.topic, p.index) }

// shareSessions generates session numbers that are unique within the process.
var shareSessions atomic.Uint64

// memory estimates the bytes of memory that the session uses. It returns 0 if o is nil.
func (o *shareSession) memory() int {
	if o == nil {
		return 0
	}
	return shareSessionMemory + len(o.group) + len(o.partitions)*sharePartitionMemory
}

// checkShareSender validates the group id and member id of a ShareFetch or ShareAcknowledge request, and checks that
// the user has the read permission on the group.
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

// belongsTo reports whether o, which may be nil, is the session of the given member of a share group.
func (o *shareSession) belongsTo(group, member string) bool {
	return o != nil && o.group == group && o.holder.Name == member
}

// openShareSession replaces the connection's share session with an empty one. If the old session belonged to the same
// member, the member keeps its record locks.
func (s *session) openShareSession(group, member string) {
	if !s.share.belongsTo(group, member) {
		s.endShareSession()
		s.share = &shareSession{group: group, holder: share.Holder{Name: member, Session: shareSessions.Add(1)}}
	}
	s.share.epoch, s.share.partitions = 1, nil
}

// continueShareSession checks that a request matches the connection's share session and its epoch, and then advances
// the epoch.
func (s *session) continueShareSession(group, member string, epoch int32) error {
	switch {
	case epoch == openEpoch:
		return fmt.Errorf("%w: only ShareFetch can open a share session", kerr.InvalidShareSessionEpoch)
	case !s.share.belongsTo(group, member):
		return fmt.Errorf("%w: the member has no share session on this connection: open one", kerr.ShareSessionNotFound)
	case epoch != closeEpoch && epoch != s.share.epoch:
		return fmt.Errorf("%w: the share session has epoch %d, not %d: open it again", kerr.InvalidShareSessionEpoch,
			s.share.epoch, epoch)
	}
	s.share.epoch = nextSessionEpoch(s.share.epoch)
	return nil
}

// updatePartitions adds the requested partitions to the session, removes the forgotten ones, and returns those that
// are new. It overwrites requested.
func (o *shareSession) updatePartitions(requested, forgotten []sharePartition) (added []sharePartition) {
	seen := map[sharePartition]bool{}
	for _, p := range forgotten {
		seen[p] = true
	}
	forgottenOrDuplicate := func(p sharePartition) bool {
		wasSeen := seen[p]
		seen[p] = true
		return wasSeen
	}
	kept := slices.DeleteFunc(o.partitions, forgottenOrDuplicate)
	added = slices.DeleteFunc(requested, forgottenOrDuplicate)
	o.partitions = append(kept, added...)
	// Free unused capacity.
	if cap(o.partitions) > 2*len(o.partitions) {
		o.partitions = slices.Clone(o.partitions)
	}
	return added
}

// changeShareSession updates the partitions of the share session, and returns those that are new. If the session then
// exceeds the partition limit or the memory limit, it ends the session and returns an error.
func (s *session) changeShareSession(requested, forgotten []sharePartition) (added []sharePartition, err error) {
	added = s.share.updatePartitions(requested, forgotten)
	if len(s.share.partitions) <= broker.MaxPartitions && s.reserveSessionMemory() {
		return added, nil
	}
	// The fetch session shares its memory reservation with the share session, so it is dropped too.
	s.fetchSession = fetchSession{}
	s.endShareSession()
	return nil, fmt.Errorf("%w: a session can have %d partitions, and needs memory: raise --max-memory",
		kerr.ShareSessionLimitReached, broker.MaxPartitions)
}

// endShareSession ends the connection's share session, if any, and releases its record locks.
func (s *session) endShareSession() {
	if s.share == nil {
		return
	}
	s.options.Coordinator.EndShareSession(s.share.group, s.share.holder)
	s.share = nil
	s.reserveSessionMemory()
}

// ackBatch is a share group's acknowledgement of the offsets from first to last, inclusive. types holds either one
// acknowledge type for all offsets, or one for each.
type ackBatch struct {
	first, last int64
	types       []int8
}

// shareAcks collects the acknowledgements of a ShareFetch or ShareAcknowledge request, by partition.
type shareAcks struct {
	mayRenew bool // the request may use the acknowledge type RENEW
	all      []coordinator.ShareAcks
	indexOf  map[sharePartition]int // position in all
}

// add validates and records the acknowledgement batches of partition p. If a request names a partition twice, its
// batches are merged, and share one result.
func (a *shareAcks) add(p sharePartition, batches []ackBatch) {
	at, known := a.indexOf[p]
	if !known {
		if a.indexOf == nil {
			a.indexOf = map[sharePartition]int{}
		}
		at = len(a.all)
		a.indexOf[p] = at
		a.all = append(a.all, coordinator.ShareAcks{Partition: p.ref()})
	}
	acks := &a.all[at]
	for _, b := range batches {
		if acks.Err = cmp.Or(acks.Err, b.check(acks.List, a.mayRenew)); acks.Err != nil {
			return
		}
		acks.List = b.appendTo(acks.List)
	}
}

// check validates an acknowledgement batch of a share group. Its offsets must come after those in previousAcks.
// mayRenew allows the acknowledge type RENEW.
func (b *ackBatch) check(previousAcks []share.Ack, mayRenew bool) error {
	minOffset, maxType := int64(0), int8(share.Reject)
	if len(previousAcks) > 0 {
		minOffset = int64(previousAcks[len(previousAcks)-1].End)
	}
	if mayRenew {
		maxType = int8(share.Renew)
	}
	switch {
	case b.first < minOffset || b.first > b.last || b.last == math.MaxInt64:
		return errcode.New(errcode.InvalidRequest, "the offsets of the acknowledgements must ascend")
	case len(b.types) != 1 && int64(len(b.types)) != b.last-b.first+1:
		return errcode.New(errcode.InvalidRequest, "an acknowledgement must have one type, or one for each offset")
	case slices.Min(b.types) < 0 || slices.Max(b.types) > maxType:
		return errcode.New(errcode.InvalidRequest,
			"the type of an acknowledgement must be from 0 to %d in this request", maxType)
	}
	return nil
}

// appendTo appends b, which must be valid, to list as offset ranges with one outcome each. Acknowledge type 0 (a gap:
// the offset has no record) is treated as accept.
func (b *ackBatch) appendTo(list []share.Ack) []share.Ack {
	// b.types has one type for all offsets, or one for each. For example, accept, accept, reject for the offsets 5 to 7
	// become the ranges [5, 7) and [7, 8).
	for i, kind := range b.types {
		// Each range first extends to the end of the batch, and is shortened when a different outcome follows.
		a := share.Ack{
			First:   uint64(b.first) + uint64(i),
			End:     uint64(b.last) + 1,
			Outcome: max(share.Outcome(kind), share.Accept),
		}
		if i > 0 {
			previous := &list[len(list)-1]
			if previous.Outcome == a.Outcome {
				continue
			}
			previous.End = a.First
		}
		list = append(list, a)
	}
	return list
}

// shareCode returns the Kafka error code and message for a partition in a ShareFetch or ShareAcknowledge response. The
// Java client fails on codes that it does not expect there, so those become NOT_LEADER_OR_FOLLOWER.
func shareCode(err error) (int16, *string) {
	result, message := codeAndMessage(err)
	clientExpectsCode := err == nil || result == kerr.KafkaStorageError.Code ||
		errors.Is(err, errcode.NotLocked) || errors.Is(err, errcode.InvalidRequest) ||
		errors.Is(err, errcode.TopicForbidden) ||
		errors.Is(err, errcode.UnknownTopic) || errors.Is(err, errcode.UnknownTopicID)
	if !clientExpectsCode {
		result = kerr.NotLeaderForPartition.Code
	}
	return result, message
}

// concernsGroup reports whether err belongs in the top-level error code of a ShareFetch response. All other errors are
// reported per partition, because only those make clients look up the leader again.
func concernsGroup(err error) bool {
	return errors.Is(err, errcode.GroupForbidden) || errors.Is(err, errcode.UnknownGroup) ||
		errors.Is(err, errcode.InvalidGroup) || errors.Is(err, errcode.GroupFull)
}
