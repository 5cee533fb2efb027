package catalog

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage/batch"
)

// A producer id combines a 23-bit hash of its user's name with a 40-bit serial number: it is
// (hash*numSerials + serial number) * scramble, modulo 2^63. The hash lets the leader refuse another user's id. The
// multiplication ensures that adding 1 to a valid id does not give another one. See docs/internals/replication.md.
const (
	numUserHashes = 1 << 23
	numSerials    = 1 << 40
	// Multiplying by unscramble undoes scramble, because their product is 1 modulo 2^64.
	scramble   = 0x9e3779b97f4a7c15
	unscramble = 0xf1de83e19937733d
)

// UserHash is a hash of a user's name. Each producer id embeds one, so that the leader can reject an id that was issued
// to another user. The zero value stands for the empty name.
type UserHash uint32

// HashUser returns the hash of a user's name that is embedded in the user's producer ids. Two names collide with a
// probability of 2^-23.
func HashUser(user string) UserHash { return UserHash(batch.Checksum([]byte(user)) % numUserHashes) }

// Bind ties a newly issued producer id, from [ProducerReader.ID], to user o. The result has the same serial number, and
// embeds the hash of the user's name.
func (o UserHash) Bind(id int64) int64 { return o.id(serialOfID(id)) }

// id packs the hash of a user's name and a serial number into a non-negative producer id. It scrambles the bits
// reversibly, so that adding 1 to a valid id does not give another one.
func (o UserHash) id(serial uint64) int64 {
	packed := uint64(o)*numSerials + serial%numSerials
	return int64(packed * scramble & math.MaxInt64)
}

// userOfID extracts the hash of the user's name from a producer id. An id is the number hash*numSerials + serial,
// scrambled by a multiplication. Multiplying by the modular inverse, unscramble, restores that number.
func userOfID(id int64) UserHash {
	return UserHash(uint64(id) * unscramble / numSerials % numUserHashes)
}

// serialOfID extracts the serial number from a producer id. An id is the number userHash*numSerials + serial, scrambled
// by a multiplication. Multiplying by the modular inverse, unscramble, restores that number.
func serialOfID(id int64) uint64 { return uint64(id) * unscramble % numSerials }

// idSpace determines which producer ids a log issues. Each id is issued by one log entry, and has the serial number
//
//	randomBase + skipped + index of that entry
type idSpace struct {
	randomBase uint64 // random, so that two logs issue different ids; 0 until the first id
	skipped    uint64 // grows with each restore, so that ids issued by lost entries are not issued again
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

// encodeID returns the body of a log entry that issues a producer id. Each node computes the id from the entry's index
// and the log's random base, so the body holds only the base. A leader must pass the same random seed in every call.
func (t *producerTable) encodeID(seed uint64) []byte {
	base := t.ids.latest().randomBase
	if base == 0 { // the log's first id chooses the base
		base = max(seed%numSerials, 1)
	}
	return binary.AppendUvarint([]byte{controlProducerID}, base)
}

// addID processes a log entry that issues a producer id. The id follows from the entry's index, so there is nothing to
// store except the random base at which the log's ids begin.
func (t *producerTable) addID(e *entry) error {
	d := field.NewReader(e.Body[1:])
	base := d.UvarintUpTo(numSerials - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: producer id", ErrMalformed)
	}
	if base != t.ids.latest().randomBase {
		t.ids.change(e).randomBase = base
	}
	return nil
}

// ID returns the producer id that the committed entry with this index has issued. An id consists of a serial number and
// a hash of its user's name. The result has no user yet: [UserHash.Bind] adds one.
func (r ProducerReader) ID(index uint64) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	ids := r.producers.ids.committed
	const noUser UserHash = 0
	serial := ids.randomBase + ids.skipped + index
	return noUser.id(serial)
}

// issueOrder returns where a producer id comes in the order of issue, and whether this log can have issued it already.
func (t *producerTable) issueOrder(id int64) (position uint64, issued bool) {
	ids := t.ids.latest()
	// An id's serial number is the log's random base, plus the ids that restores have skipped, plus the index of the
	// entry that issued it.
	position = (serialOfID(id) - ids.randomBase) % numSerials
	nextPosition := ids.skipped + t.log.nextIndex
	anyIssued := ids.randomBase != 0 // the first id sets the base
	return position, anyIssued && position < nextPosition
}

// BootstrapID returns a number that changes only when a new cluster is formed from the log, as in a restore.
func (r ProducerReader) BootstrapID() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.producers.ids.committed.skipped // each new cluster skips a random number of producer ids
}
