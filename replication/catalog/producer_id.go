package catalog

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage/batch"
)

// A producer id combines a 23-bit hash of its user's name (the owner) with a 40-bit serial number: it is
// (owner*numSerials + serial number) * scramble, modulo 2^63. The hash lets the leader refuse another user's id. The
// multiplication ensures that adding 1 to a valid id does not give another one. See docs/internals/replication.md.
const (
	numOwners  = 1 << 23
	numSerials = 1 << 40
	// Multiplying by unscramble undoes scramble, because their product is 1 modulo 2^64.
	scramble   = 0x9e3779b97f4a7c15
	unscramble = 0xf1de83e19937733d
)

// Owner is a hash of a user's name. Each producer id embeds one, so that the leader can reject an id that was issued to
// another user. The zero value stands for the empty name.
type Owner uint32

// OwnerOf returns the hash of a user's name that is embedded in the user's producer ids. Two names collide with a
// probability of 2^-23.
func OwnerOf(user string) Owner { return Owner(batch.Checksum([]byte(user)) % numOwners) }

// Bind ties a newly issued producer id, from [ProducerReader.ID], to user o. The result has the same serial number, and
// embeds the hash of the user's name.
func (o Owner) Bind(id int64) int64 { return o.id(serialOfID(id)) }

// id returns a producer id for user o. It puts o into the upper 23 bits and serial into the lower 40 (numSerials is
// 2^40). It then multiplies by the constant scramble, which mixes the bits in a way that ownerOfID can undo. The mask
// clears the sign bit.
func (o Owner) id(serial uint64) int64 {
	return int64((uint64(o)*numSerials + serial%numSerials) * scramble & math.MaxInt64)
}

// ownerOfID extracts the hash of the user's name from a producer id. An id is the number hash*numSerials + serial,
// scrambled by a multiplication. Multiplying by the modular inverse, unscramble, restores that number.
func ownerOfID(id int64) Owner { return Owner(uint64(id) * unscramble / numSerials % numOwners) }

// serialOfID extracts the serial number from a producer id. An id is the number userHash*numSerials + serial, scrambled
// by a multiplication. Multiplying by the modular inverse, unscramble, restores that number.
func serialOfID(id int64) uint64 { return uint64(id) * unscramble % numSerials }

// idSpace determines which producer ids a log issues. Each id is issued by one log entry, and has the serial number
//
//	origin + skipped + index of that entry
type idSpace struct {
	origin  uint64 // random, so that two logs issue different ids; 0 until the first id
	skipped uint64 // grows with each restore, so that ids issued by lost entries are not issued again
}

// IssueProducerID proposes an entry that issues a producer id. [ProducerReader.ID] computes the id from the index of
// the entry.
func IssueProducerID() *Proposal {
	return &Proposal{NeedsSpace: true, encode: func(c *Catalog, l Leader) ([]byte, error) {
		// Incarnation is a random number. The log's first id uses it as a seed, so that different logs issue different
		// ids.
		return c.producers.encodeID(l.Incarnation), nil
	}}
}

// encodeID returns the body of a log entry that issues a producer id. The id is not stored: each node computes it from
// the entry's index and the origin, a random non-zero number that makes different logs issue different ids. So the body
// holds only the origin. For the log's first id, the origin is made from the random number seed. A leader must pass the
// same seed in every call.
func (t *producerTable) encodeID(seed uint64) []byte {
	return binary.AppendUvarint([]byte{controlProducerID}, cmp.Or(t.ids.latest().origin, seed%numSerials, 1))
}

// addID processes a log entry that issues a producer id. The id follows from the entry's index, so there is nothing to
// store except the origin: the random number at which the log's ids begin.
func (t *producerTable) addID(e *entry) error {
	d := field.NewReader(e.Body[1:])
	origin := d.UvarintUpTo(numSerials - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: producer id", ErrMalformed)
	}
	if origin != t.ids.latest().origin {
		t.ids.change(e).origin = origin
	}
	return nil
}

// ID returns the producer id that the committed entry with this index has issued. An id consists of a serial number and
// a hash of its user's name. The result has no user yet: [Owner.Bind] adds one.
func (r ProducerReader) ID(index uint64) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	ids := r.producers.ids.committed
	// The serial number is the entry's index, plus a random start (origin), plus the numbers that restores have
	// skipped.
	return Owner(0).id(ids.origin + ids.skipped + index)
}

// issueOrder returns where a producer id comes in the order of issue, and whether this log can have issued it already.
func (t *producerTable) issueOrder(id int64) (position uint64, issued bool) {
	ids := t.ids.latest()
	// Each id contains a serial number: origin + skipped + the index of the entry that issued it, modulo numSerials.
	// origin is a random base, or 0 if no id was issued yet. skipped counts the ids that restores have left out.
	// Subtracting origin leaves skipped + index, and the id can exist only if that index is already in the log.
	position = (serialOfID(id) - ids.origin) % numSerials
	return position, ids.origin != 0 && position < ids.skipped+t.log.nextIndex
}

// BootstrapID returns a number that changes only when a new cluster is formed from the log, as in a restore.
func (r ProducerReader) BootstrapID() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.producers.ids.committed.skipped // each new cluster skips a random number of producer ids
}
