package catalog

import (
	"encoding/binary"
	"fmt"
	"sort"

	"github.com/zue-log/zue/replication/internal/field"
)

// MaxAborted is the number of aborted ranges at which no transaction may begin: see [TransactionReader.MayBegin]. An aborted transaction has one
// range for each partition with its batches. A range takes up to 150 bytes of memory, and about 25 in a checkpoint.
const MaxAborted = 200_000

// maxShare is the share of the only owner. It can exceed that by the partitions that its open transactions have at this point.
const maxShare = MaxAborted / 4 * 3

// abortedSet has aborted ranges. It only grows: to forget ranges, the catalog replaces it. So a reader that got a set before
// it read a file knows all aborted batches in that file.
type abortedSet struct {
	all     []batchRange     // in the order of the aborts
	byPair  map[pair][]int32 // positions in all, in the order of offsets
	byOwner map[Owner]int    // number of ranges
	excess  int              // ranges beyond maxShare, of all owners
}

func newAbortedSet(ranges []batchRange) *abortedSet {
	s := &abortedSet{byPair: map[pair][]int32{}, byOwner: map[Owner]int{}}
	for _, r := range ranges {
		s.add(r)
	}
	return s
}

func (s *abortedSet) add(r batchRange) {
	s.byPair[r.pair], s.all = append(s.byPair[r.pair], int32(len(s.all))), append(s.all, r)
	s.byOwner[ownerOfID(r.id)]++
	if s.byOwner[ownerOfID(r.id)] > maxShare {
		s.excess++
	}
}

// has reports whether the batch of a pair at this offset is aborted.
func (s *abortedSet) has(k pair, offset uint64) bool {
	list := s.byPair[k]
	i := sort.Search(len(list), func(i int) bool { return s.all[list[i]].last >= offset })
	return i < len(list) && s.all[list[i]].first <= offset
}

// forget forgets the ranges that end at an index, or before.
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

// AddedForgotten returns what watermark.View.Forgotten will be when all added entries are committed.
func (c *Catalog) AddedForgotten() uint64 { return *c.transactions.forgottenUpTo.added() }

// KeepForgotten makes the catalog collect the ranges that later entries forget, without a limit. It is for a log whose aborted batches no
// node has removed.
func (c *Catalog) KeepForgotten() { c.transactions.forgotten = newAbortedSet(nil) }

// ForgottenOutcomes returns the ranges that were forgotten since [Catalog.KeepForgotten].
func (c *Catalog) ForgottenOutcomes() Outcomes { return Outcomes{&c.mu, c.transactions.forgotten} }

// AbortedRanges returns the number of aborted ranges that are not forgotten.
func (r TransactionReader) AbortedRanges() int {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return len(r.transactions.aborted.all)
}

// MayBegin reports whether there is room for a further transaction or partition of a producer. Its owner may have three quarters of
// what the other owners leave of [MaxAborted].
func (r TransactionReader) MayBegin(producer int64) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	s := r.transactions.aborted
	return s.byOwner[ownerOfID(producer)] < 3*(MaxAborted-len(s.all)+s.excess)
}

// EncodeForget returns the body of a control entry that forgets the ranges that end at index purged, or before. No member may have
// an aborted batch up to there. It returns nil if there is no such range.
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

// addForget adds an entry that forgets aborted ranges.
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
