package catalog

import (
	"encoding/binary"
	"fmt"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
)

// MaxAborted limits the number of offset ranges of aborted transactions that the catalog tracks. At the limit, no
// transaction may begin: see [TransactionReader.MayBegin]. An aborted transaction has one range for each partition to
// which it wrote. A range takes up to 150 bytes of memory, and about 25 in a checkpoint.
const MaxAborted = 200_000

// maxAbortedPerUser keeps one user from filling the catalog's list of aborted transactions, which has one element per
// transaction and partition. A user with this many elements can begin no more transactions. Transactions that are
// already open can still take the user beyond the limit.
const maxAbortedPerUser = MaxAborted / 4 * 3

// abortedSet holds the offset ranges of aborted transactions. It only grows. Once the cleaner has removed the batches
// of some ranges, the catalog switches to a new set without them. A reader that still reads an old file keeps the old
// set, and so still recognizes the aborted batches in that file.
type abortedSet struct {
	all         []batchRange                  // in the order of the aborts
	byPair      map[producerPartition][]int32 // for each producer and partition: positions in all, by offset
	countByUser map[UserHash]int              // number of ranges of each user
	excess      int                           // ranges beyond maxAbortedPerUser, summed over all users
}

// newAbortedSet indexes the offset ranges of aborted transactions by producer and partition, and counts them by user.
func newAbortedSet(ranges []batchRange) *abortedSet {
	s := &abortedSet{byPair: map[producerPartition][]int32{}, countByUser: map[UserHash]int{}}
	for _, r := range ranges {
		s.add(r)
	}
	return s
}

// add records the offset range of an aborted transaction in one partition, and counts it against the quota of the user
// who owns the producer id.
func (s *abortedSet) add(r batchRange) {
	s.byPair[r.producerPartition] = append(s.byPair[r.producerPartition], int32(len(s.all)))
	s.all = append(s.all, r)
	s.countByUser[userOfID(r.id)]++
	if s.countByUser[userOfID(r.id)] > maxAbortedPerUser {
		s.excess++
	}
}

// has reports whether the batch that producer k.id wrote at this offset of k.partition is aborted.
func (s *abortedSet) has(k producerPartition, offset uint64) bool {
	list := s.byPair[k]
	i := sort.Search(len(list), func(i int) bool { return s.all[list[i]].lastBaseOffset >= offset })
	return i < len(list) && s.all[list[i]].firstOffset <= offset
}

// forget drops the offset ranges of aborted transactions whose last batch is in the entry with this index, or earlier.
func (t *transactionTable) forget(index uint64) {
	left := newAbortedSet(nil)
	for _, r := range t.aborted.all {
		if r.lastIndex > index {
			left.add(r)
		} else if t.abortArchive != nil { // Catalog.RememberAllAborts has asked for the dropped ranges
			t.abortArchive.add(r)
		}
	}
	t.aborted = left
}

// AbortsForgottenUpTo returns the entry index up to which the leader has told the nodes to forget aborted transactions,
// because their batches are gone from all disks. It includes instructions that are not committed yet.
func (c *Catalog) AbortsForgottenUpTo() uint64 { return *c.transactions.forgottenUpTo.latest() }

// RememberAllAborts turns on an archive of aborted transactions.
//
// The catalog forgets an aborted transaction when a log entry says that all nodes have removed its batches. But an
// older copy of the log may still have them. Call RememberAllAborts before replaying such a copy: the catalog then
// moves the transaction to the archive, where [Catalog.ForgottenOutcomes] finds it.
func (c *Catalog) RememberAllAborts() { c.transactions.abortArchive = newAbortedSet(nil) }

// ForgottenOutcomes returns the aborted transactions that the catalog has forgotten since [Catalog.RememberAllAborts].
func (c *Catalog) ForgottenOutcomes() Outcomes { return Outcomes{&c.mu, c.transactions.abortArchive} }

// AbortedRanges returns the number of aborted offset ranges that the catalog tracks: one per transaction and partition.
func (r TransactionReader) AbortedRanges() int {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return len(r.transactions.aborted.all)
}

// MayBegin reports whether a producer may begin a transaction, or add a partition to one. The catalog must remember an
// offset range for each partition of an aborted transaction, and has space for only [MaxAborted] ranges. So each user
// may fill only three quarters of the space that the other users leave.
func (r TransactionReader) MayBegin(producer int64) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	aborted := r.transactions.aborted
	// Transactions that were already open can push a user over its limit. That excess must not block other users.
	free := MaxAborted - (len(aborted.all) - aborted.excess)
	usedByUser := aborted.countByUser[userOfID(producer)]
	// For example, if the others leave 100 ranges, the user must stop at 75, which is three times the 25 still free.
	return usedByUser < 3*free
}

// EncodeForgetAborts returns the body of a log entry that tells all nodes to forget aborted transactions whose batches
// are gone. The caller guarantees that every node has removed the aborted batches in the entries up to purgedIndex. The
// result is nil if there is nothing new to forget.
func (c *Catalog) EncodeForgetAborts(purgedIndex uint64) []byte {
	// Find the entry index at which the newest of these transactions ends.
	last := uint64(0)
	for _, r := range c.transactions.aborted.all {
		if r.lastIndex <= purgedIndex {
			last = max(last, r.lastIndex)
		}
	}
	if last <= c.AbortsForgottenUpTo() {
		return nil // an earlier entry already tells the nodes to forget that far
	}
	return binary.AppendUvarint([]byte{controlForgetAborts}, last)
}

// addForget decodes a control entry that drops aborted transactions from the catalog, and queues it until its commit.
func (t *transactionTable) addForget(e *entry) error {
	d := field.NewReader(e.Body[1:])
	index := d.UvarintUpTo(e.Index)
	if d.End() != nil {
		return fmt.Errorf("%w: forgotten ranges", ErrMalformed)
	}
	upTo := t.forgottenUpTo.change(e)
	*upTo = max(*upTo, index)
	return nil
}
