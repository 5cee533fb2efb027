package catalog

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage/batch"
)

// A producer id is (owner*serials + serial number) * scramble, modulo 2^63. docs/internals/replication.md has the reasons.
const (
	owners  = 1 << 23
	serials = 1 << 40
	// The product of scramble and unscramble is 1 modulo 2^64.
	scramble   = 0x9e3779b97f4a7c15
	unscramble = 0xf1de83e19937733d
)

// Owner stands for a user in producer ids. The zero value is the owner without a name.
type Owner uint32

// OwnerOf returns the owner for a user's name. Two names have the same owner with a probability of 2^-23.
func OwnerOf(user string) Owner { return Owner(batch.Checksum([]byte(user)) % owners) }

// Claim turns a result of [ProducerReader.ID] into an id of this owner.
func (o Owner) Claim(id int64) int64 { return o.id(serialOfID(id)) }

// id returns the owner's id with a serial number.
func (o Owner) id(serial uint64) int64 {
	return int64((uint64(o)*serials + serial%serials) * scramble & math.MaxInt64)
}

func ownerOfID(id int64) Owner   { return Owner(uint64(id) * unscramble / serials % owners) }
func serialOfID(id int64) uint64 { return uint64(id) * unscramble % serials }

// idSpace says which serial numbers a log issues. The position of an id is the index of its entry plus skipped. Its serial
// number is the position plus origin.
type idSpace struct {
	origin  uint64 // random, so that two logs issue different ids; 0 until the first id
	skipped uint64 // see Refound
}

// IssueProducerID proposes an entry that issues a producer id. [ProducerReader.ID] computes the id from the index of the entry.
func IssueProducerID() *Proposal {
	return &Proposal{NeedsSpace: true, encode: func(c *Catalog, l Leader) ([]byte, error) { return c.producers.encodeID(l.Incarnation), nil }}
}

// encodeID returns the body of a control entry that issues a producer id. If it is the first one, the log takes its origin
// from random, which must be the same in all calls of one leader.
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

// ID returns the producer id that the committed entry with this index has issued. Its owner is the zero Owner: see
// [Owner.Claim].
func (r ProducerReader) ID(index uint64) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	ids := r.producers.ids.committed
	return Owner(0).id(ids.origin + ids.skipped + index)
}

// position returns the position of an id, and whether the log has reached it.
func (t *producerTable) position(id int64) (position uint64, issued bool) {
	ids := t.ids.added()
	position = (serialOfID(id) - ids.origin) % serials
	return position, ids.origin != 0 && position < ids.skipped+t.log.next
}

// BootstrapID returns a number that changes only with [Catalog.Rebootstrap].
func (r ProducerReader) BootstrapID() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.producers.ids.committed.skipped
}
