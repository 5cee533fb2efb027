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

// maxAbortedPerOwner is the number of aborted offset ranges at which a user can begin no more transactions, even if no
// other user has any. Transactions that are already open can still take the user beyond it.
const maxAbortedPerOwner = MaxAborted / 4 * 3

// abortedSet holds the offset ranges of aborted transactions. It only grows: to forget ranges, the catalog replaces the
// whole set. So a reader that obtains the set before it reads a file can recognize all aborted batches in that file.
type abortedSet struct {
	all     []batchRange     // in the order of the aborts
	byPair  map[pair][]int32 // positions in all, in the order of offsets
	byOwner map[Owner]int    // number of ranges
	excess  int              // ranges beyond maxAbortedPerOwner, summed over all users
}

func newAbortedSet(ranges []batchRange) *abortedSet {
	s := &abortedSet{byPair: map[pair][]int32{}, byOwner: map[Owner]int{}}
	for _, r := range ranges {
		s.add(r)
	}
	return s
}

func (s *abortedSet) add(r batchRange) {
	s.byPair[r.pair] = append(s.byPair[r.pair], int32(len(s.all)))
	s.all = append(s.all, r)
	s.byOwner[ownerOfID(r.id)]++
	if s.byOwner[ownerOfID(r.id)] > maxAbortedPerOwner {
		s.excess++
	}
}

// has reports whether the batch that producer k.id wrote at this offset of k.partition is aborted.
func (s *abortedSet) has(k pair, offset uint64) bool {
	list := s.byPair[k]
	i := sort.Search(len(list), func(i int) bool { return s.all[list[i]].last >= offset })
	return i < len(list) && s.all[list[i]].first <= offset
}

// forget drops the offset ranges of aborted transactions whose last batch is in the entry with this index, or earlier.
func (t *transactionTable) forget(index uint64) {
	left := newAbortedSet(nil)
	for _, r := range t.aborted.all {
		if r.lastIndex > index {
			left.add(r)
		} else if t.forgotten != nil {
			t.forgotten.add(r)
		}
	}
	t.aborted = left
}

// AddedForgotten returns the entry index up to which the catalog will have forgotten aborted transactions once all
// added entries are committed.
func (c *Catalog) AddedForgotten() uint64 { return *c.transactions.forgottenUpTo.added() }

// KeepForgotten makes the catalog retain, without a limit, the aborted transactions that later entries tell it to
// forget. Use it to replay a log that still contains their batches: see [Catalog.ForgottenOutcomes].
func (c *Catalog) KeepForgotten() { c.transactions.forgotten = newAbortedSet(nil) }

// ForgottenOutcomes returns the aborted transactions that the catalog has forgotten since [Catalog.KeepForgotten].
func (c *Catalog) ForgottenOutcomes() Outcomes { return Outcomes{&c.mu, c.transactions.forgotten} }

// AbortedRanges returns the number of aborted offset ranges that the catalog tracks: one per transaction and partition.
func (r TransactionReader) AbortedRanges() int {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return len(r.transactions.aborted.all)
}

// MayBegin reports whether a producer may begin a transaction or add a partition to one, given that the catalog can
// track only [MaxAborted] aborted ranges. The producer's user may take three quarters of what the other users leave.
func (r TransactionReader) MayBegin(producer int64) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	s := r.transactions.aborted
	return s.byOwner[ownerOfID(producer)] < 3*(MaxAborted-len(s.all)+s.excess)
}

// EncodeForget returns the body of a control entry that makes all nodes forget the ranges of aborted transactions that
// end at or before index purged, or nil if there are none. Every node must have removed its aborted batches that far.
func (c *Catalog) EncodeForget(purged uint64) []byte {
	last := uint64(0)
	for _, r := range c.transactions.aborted.all {
		if r.lastIndex <= purged {
			last = max(last, r.lastIndex)
		}
	}
	if last <= c.AddedForgotten() {
		return nil
	}
	return binary.AppendUvarint([]byte{controlForget}, last)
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
