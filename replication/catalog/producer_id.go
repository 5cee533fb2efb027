package catalog

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage/batch"
)

// A producer id combines a hash of its user's name (the owner) with a serial number: it is
// (owner*serials + serial number) * scramble, modulo 2^63. docs/internals/replication.md gives the reasons.
const (
	owners  = 1 << 23
	serials = 1 << 40
	// The product of scramble and unscramble is 1 modulo 2^64.
	scramble   = 0x9e3779b97f4a7c15
	unscramble = 0xf1de83e19937733d
)

// Owner is a hash of a user's name. Each producer id embeds one, so that the leader can reject an id that was issued to
// another user. The zero value stands for the empty name.
type Owner uint32

// OwnerOf returns the owner for a user's name. Two names have the same owner with a probability of 2^-23.
func OwnerOf(user string) Owner { return Owner(batch.Checksum([]byte(user)) % owners) }

// Bind returns the producer id that has the serial number of id, a result of [ProducerReader.ID], and belongs to user
// o.
func (o Owner) Bind(id int64) int64 { return o.id(serialOfID(id)) }

// id returns the producer id that combines user o with a serial number.
func (o Owner) id(serial uint64) int64 {
	return int64((uint64(o)*serials + serial%serials) * scramble & math.MaxInt64)
}

// ownerOfID extracts the hash of the user's name from a producer id.
func ownerOfID(id int64) Owner { return Owner(uint64(id) * unscramble / serials % owners) }

// serialOfID extracts the serial number from a producer id.
func serialOfID(id int64) uint64 { return uint64(id) * unscramble % serials }

// idSpace determines which producer ids a log issues. Each id is issued by one log entry. The id's position in the
// order of issue is that entry's index plus skipped, and its serial number is the position plus origin.
type idSpace struct {
	origin  uint64 // random, so that two logs issue different ids; 0 until the first id
	skipped uint64 // grows with each Catalog.Rebootstrap, so that a restored cluster reuses no id
}

// IssueProducerID proposes an entry that issues a producer id. [ProducerReader.ID] computes the id from the index of
// the entry.
func IssueProducerID() *Proposal {
	return &Proposal{NeedsSpace: true, encode: func(c *Catalog, l Leader) ([]byte, error) {
		return c.producers.encodeID(l.Incarnation), nil
	}}
}

// encodeID returns the body of a control entry that issues a producer id. If the log has issued none yet, random
// determines where its serial numbers begin. A leader must pass the same value of random in every call.
func (t *producerTable) encodeID(random uint64) []byte {
	return binary.AppendUvarint([]byte{controlID}, cmp.Or(t.ids.added().origin, random%serials, 1))
}

// addID adds an entry that issues a producer id.
func (t *producerTable) addID(e *entry) error {
	d := field.NewReader(e.Body[1:])
	origin := d.UvarintUpTo(serials - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: producer id", ErrMalformed)
	}
	if origin != t.ids.added().origin {
		t.ids.change(e).origin = origin
	}
	return nil
}

// ID returns the producer id that the committed entry with this index has issued. The id does not belong to a user yet:
// see [Owner.Bind].
func (r ProducerReader) ID(index uint64) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	ids := r.producers.ids.committed
	return Owner(0).id(ids.origin + ids.skipped + index)
}

// position returns where a producer id comes in the order of issue, and whether this log can have issued it already.
func (t *producerTable) position(id int64) (position uint64, issued bool) {
	ids := t.ids.added()
	position = (serialOfID(id) - ids.origin) % serials
	return position, ids.origin != 0 && position < ids.skipped+t.log.next
}

// BootstrapID returns a number that changes only when a new cluster is formed from the log, as in a restore.
func (r ProducerReader) BootstrapID() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.producers.ids.committed.skipped
}
