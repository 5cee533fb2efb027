package catalog

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// A producer id is (owner*serials + serial number) * scramble, modulo 2^63. README.md has the reasons.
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

// Claim turns a result of [Catalog.ProducerID] into an id of this owner.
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

// EncodeID returns the body of a control entry that issues a producer id. If it is the first one, the log takes its origin
// from random, which must be the same in all calls of one leader.
func (c *Catalog) EncodeID(random uint64) []byte {
	return binary.AppendUvarint([]byte{controlID}, cmp.Or(c.added.ids.origin, random%serials, 1))
}

// addID adds an entry that issues a producer id.
func (c *Catalog) addID(e *storage.Entry) error {
	d := field.NewReader(e.Body[1:])
	origin := d.UvarintUpTo(serials - 1)
	if d.End() != nil {
		return fmt.Errorf("%w: producer id", ErrMalformed)
	}
	if origin != c.added.ids.origin {
		c.added.ids.origin = origin
		c.addControl(e.Index)
	}
	return nil
}

// ProducerID returns the producer id that the committed entry with this index has issued. Its owner is the zero Owner: see
// [Owner.Claim]. It is for readers.
func (c *Catalog) ProducerID(index uint64) int64 {
	ids := c.committed().ids
	return Owner(0).id(ids.origin + ids.skipped + index)
}

// position returns the position of an id, and whether the log has reached it.
func (c *Catalog) position(id int64) (position uint64, issued bool) {
	ids := c.added.ids
	position = (serialOfID(id) - ids.origin) % serials
	return position, ids.origin != 0 && position < ids.skipped+c.next
}

// Founding returns a number that changes only with [Catalog.Refound]. It is for readers.
func (c *Catalog) Founding() uint64 { return c.committed().ids.skipped }

// Refound is called when the log becomes that of a new cluster. All added entries must be committed. The next checkpoint
// tells other nodes. Topics keep their ids, for which the catalog needs [Catalog.SetCluster] with the former cluster.
//
// It skips 2^32+n producer ids, where n is random: entries that the log has lost, and other logs that began with a copy of it,
// may have issued ids, too. It forgets up to where the former members had one record of each key. And it lets nodes clean all
// entries so far, which new nodes get as one cleaned segment. It aborts the open transactions. The log has at least this level afterwards.
func (c *Catalog) Refound(n uint32, level Level) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.added.ids.skipped += 1<<32 + uint64(n)
	c.retireCluster()
	c.added.bucket = BucketState{} // the new cluster needs a new prefix
	c.transactions.abortAll()
	c.added.level = max(c.added.level, level, FirstLevel)
	l := &c.added.limits
	l.Clean, l.Tombstones, l.Moved, l.Highest, l.MovedSince = c.next-1, 0, c.next, 0, 0
	for i := range c.marks {
		c.marks[i].tombstones = 0
	}
	c.applied = c.added
}
