package groups

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// PendingOffset is the record of an offset that waits for the commit of its transaction.
type PendingOffset struct{ Key, Value, Header []byte }

// Prepare validates a transactional offset commit (KIP-447), and returns the records to append if the transaction
// commits. It changes nothing. position is the end offset of __consumer_offsets, which orders this commit among others.
// As in Kafka, a sender without a member id may commit for any group, and a member may commit during a rebalance.
func (m *Machine) Prepare(
	now time.Time, group string, r *CommitRequest, position uint64,
) (pending []PendingOffset, err error) {
	claimsMembership := r.ID != "" || r.Instance != nil
	switch meta, state := m.metaOf(group); {
	case group == "":
		err = errcode.InvalidGroup
	case meta.kind == Share:
		err = errcode.UnknownGroup
	case r.Generation < 0 && (state == Empty || state == Dead || !claimsMembership):
	// A sender without a generation is accepted if the group has no members, or if it does not claim to be one.
	case state == Dead:
		err = errcode.UnknownGroup
	case meta.kind == Consumer:
		err = m.groups[group].checkCommit(r)
	default:
		_, err = m.find(group, r.Sender)
	}
	if err != nil {
		return nil, err
	}
	if err := m.checkGrowth(group, r); err != nil {
		return nil, err
	}
	for p := range r.Offsets {
		record := r.record(group, p, now, m.clock.latest(now))
		// Store position after the other fields in the record's header.
		header := kbin.AppendInt64(record.Headers[0].Value, int64(position))
		pending = append(pending, PendingOffset{record.Key, record.Value, header})
	}
	// Map order is random, but a simulation must be repeatable.
	slices.SortFunc(pending, func(a, b PendingOffset) int { return bytes.Compare(a.Key, b.Key) })
	return pending, nil
}

// CommitPending returns the records that store a transaction's offsets when it commits. As in Kafka, an offset is
// skipped if the group already has one for that partition that was sent later.
func (m *Machine) CommitPending(now time.Time, pending []PendingOffset) (records []batch.Record) {
	for _, p := range pending {
		key := kbin.Reader{Src: p.Key}
		key.Int16() // offsetKind
		group := key.String()
		offset, _ := parseOffset(p.Value, p.Header, 0) // the header has the commit order, so the 0 is unused
		v := mover{m, group, now}
		target := Partition{key.String(), key.Int32(), offset.partitionNumber}
		target.Topic = cmp.Or(v.topicOf(target), target.Topic) // the topic may have been hidden or undeleted since
		stored := m.stored(group)[target.name()]
		if sentEarlier := offset.commitOrder < stored.commitOrder; sentEarlier && stored.partitionNumber == target.Number {
			continue
		}
		var ok bool
		if records, ok = v.vacate(records, target); !ok {
			continue
		}
		// A group without members needs a metadata record once it has offsets.
		m.scheduleSave(now, group)
		headers := []batch.RecordHeader{{Key: headerKey, Value: p.Header}}
		records = append(records, batch.Record{Key: OffsetKey(group, target), Value: p.Value, Headers: headers})
	}
	return records
}
