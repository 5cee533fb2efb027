package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/zue-log/zue/storage/batch"
)

// ControlID is the body of a control entry that creates a producer id: see [Catalog.ProducerID].
const ControlID = "\x10"

// idRange is the number of producer ids of one life of a log: see [Catalog.Refound]. It exceeds the index of any
// entry.
const idRange = 1 << 42

// ProducerID returns the producer id that the entry with this index has created. It is the index plus a base. So ids grow
// with the log, and are unique in it. It is for readers.
func (c *Catalog) ProducerID(index uint64) int64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.applied.idBase + int64(index)
}

// Refound is called when the log becomes that of a new cluster. All added entries must be committed. The next checkpoint
// tells other nodes.
//
// It raises the base of producer ids by n+1 ranges of 2^42, where n is random: entries that the log has lost, and other logs
// that began with a copy of it, may have created ids, too. It forgets up to where the former members had one record of each
// key. And it lets nodes clean all entries so far, which new nodes get as one cleaned segment.
func (c *Catalog) Refound(n uint16) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.added.idBase += (int64(n) + 1) * idRange
	c.added.limits.Clean, c.added.limits.Tombstones, c.added.limits.Moved = c.next-1, 0, c.next
	for i := range c.marks {
		c.marks[i].tombstones = 0
	}
	c.applied = c.added
}

// Limits of the producers that the catalog remembers.
const (
	// MaxBatches is the number of batches that are remembered for each producer and partition.
	MaxBatches = 5
	// MaxProducers is the number of pairs of a producer and a partition that are remembered: those that have appended
	// last.
	MaxProducers = 100_000
)

// Errors of [Catalog.CheckProducer].
var (
	// ErrFenced is wrapped by the error for a batch whose epoch is older than the producer's current epoch.
	ErrFenced = errors.New("a newer epoch of the producer has appended")
	// ErrGap is wrapped by the error for a batch whose predecessor is missing.
	ErrGap = errors.New("an earlier batch of the producer is missing")
	// ErrForgotten is wrapped by the error for a batch that is older than all remembered batches of its producer. It is
	// in the log, unless it was never appended.
	ErrForgotten = errors.New("the batch is too old to tell whether it is a duplicate; it may be in the log")
)

// pair is a producer and a partition. Each pair has its own sequence numbers.
type pair struct {
	id        int64
	partition uint32
}

// storedBatch is a batch in the log.
type storedBatch struct {
	sequence int32 // of its first record
	count    int32
	first    uint64 // offset of its first record in the partition
	index    uint64 // of its entry
}

// producer has the latest batches of a pair.
type producer struct {
	pair
	epoch   int16
	n       uint8                   // number of batches; 0 only in the zero producer
	batches [MaxBatches]storedBatch // the newest comes last
}

// add adds a batch.
func (p *producer) add(epoch int16, b storedBatch) {
	if p.epoch != epoch {
		p.epoch, p.n = epoch, 0
	}
	if p.n == MaxBatches {
		copy(p.batches[:], p.batches[1:])
		p.n--
	}
	p.batches[p.n] = b
	p.n++
}

// last returns the newest batch.
func (p *producer) last() *storedBatch { return &p.batches[p.n-1] }

// remembered is a producer in a ring, which is sorted by the last appends.
type remembered struct {
	producer
	older, newer uint32 // positions in producers.ring
}

// addedProducer is a producer's batch that is not committed yet.
type addedProducer struct {
	pair
	epoch int16
	storedBatch
	previous uint64 // number of the pair's previous batch in the queue; less than queue.first if it has none
}

// producers has the latest batches of each pair.
type producers struct {
	limit int // maximum number of pairs in ring
	// ring has the committed batches. ring[0] is no producer: the newest producer comes before it, the oldest after it.
	ring  []remembered
	known map[pair]uint32 // positions in ring
	// complete reports that the catalog is complete. Until then, no pair is forgotten.
	complete bool
	// completeFrom is the producer id from which on no pair was forgotten: ids grow with the log.
	completeFrom int64
	added        queue[addedProducer]
	newest       map[pair]uint64 // number of each pair's newest batch in added
}

func newProducers(limit int) producers {
	return producers{limit: limit, ring: make([]remembered, 1), known: map[pair]uint32{}, newest: map[pair]uint64{}}
}

// add adds a batch of the entry with this index.
func (t *producers) add(r *batch.Row, h *batch.Header, index uint64) {
	k := pair{h.ProducerID, r.Partition}
	t.added.push(addedProducer{k, h.ProducerEpoch, storedBatch{h.BaseSequence, h.Count, r.Offset, index}, t.newest[k]})
	t.newest[k] = t.added.last()
}

// truncate removes the added batches from an index on.
func (t *producers) truncate(index uint64) {
	for t.added.len() > 0 {
		b := t.added.at(t.added.last())
		if b.index < index {
			return
		}
		if b.previous >= t.added.first() {
			t.newest[b.pair] = b.previous
		} else {
			delete(t.newest, b.pair)
		}
		t.added.popLast()
	}
}

// commit remembers the added batches up to an index.
func (t *producers) commit(index uint64) {
	for t.added.len() > 0 {
		number := t.added.first()
		b := t.added.at(number)
		if b.index > index {
			return
		}
		t.use(b.pair).add(b.epoch, b.storedBatch)
		if t.newest[b.pair] == number {
			delete(t.newest, b.pair)
		}
		t.added.popFirst()
	}
}

// use returns the committed batches of a pair, which becomes the newest one in the ring.
func (t *producers) use(k pair) *producer {
	at, ok := t.known[k]
	if ok {
		r := &t.ring[at]
		t.ring[r.older].newer, t.ring[r.newer].older = r.newer, r.older
	} else {
		if at = t.ring[0].newer; t.complete && len(t.known) >= t.limit {
			t.forget(at)
		} else {
			at = uint32(len(t.ring))
			t.ring = append(t.ring, remembered{})
		}
		t.ring[at] = remembered{producer: producer{pair: k}}
		t.known[k] = at
	}
	t.link(at)
	return &t.ring[at].producer
}

// forget removes the oldest producer, which is at this position, from the ring.
func (t *producers) forget(at uint32) {
	r := &t.ring[at]
	t.ring[0].newer, t.ring[r.newer].older = r.newer, 0
	delete(t.known, r.pair)
	t.completeFrom = max(t.completeFrom, r.id+1)
}

// link makes the producer at this position the newest one.
func (t *producers) link(at uint32) {
	newest := t.ring[0].older
	t.ring[at].older, t.ring[at].newer = newest, 0
	t.ring[newest].newer, t.ring[0].older = at, at
}

// set replaces the batches of a pair with those in a checkpoint.
func (t *producers) set(p *producer) {
	if at, ok := t.known[p.pair]; ok {
		t.ring[at].producer = *p
	} else {
		*t.use(p.pair) = *p
	}
}

// finish is called when the catalog becomes complete. Until then, the ring is in the order in which the pairs became
// known.
func (t *producers) finish(completeFrom int64) {
	t.complete, t.completeFrom = true, completeFrom
	all := make([]remembered, 0, len(t.ring))
	for at := t.ring[0].newer; at != 0; at = t.ring[at].newer {
		all = append(all, t.ring[at])
	}
	slices.SortStableFunc(all, func(a, b remembered) int { return cmp.Compare(a.last().index, b.last().index) })
	t.ring, t.known = make([]remembered, 1, len(all)+1), make(map[pair]uint32, len(all))
	for i := range all {
		*t.use(all[i].pair) = all[i].producer
	}
}

// latest returns the latest batches of a pair, committed or not. They are the zero producer if there are none.
func (t *producers) latest(k pair) (p producer) {
	if at, ok := t.known[k]; ok {
		p = t.ring[at].producer
	}
	var newest [MaxBatches]uint64 // their numbers
	n := 0
	for number := t.newest[k]; number >= t.added.first() && n < MaxBatches; number = t.added.at(number).previous {
		newest[n] = number
		n++
	}
	for ; n > 0; n-- {
		b := t.added.at(newest[n-1])
		p.add(b.epoch, b.storedBatch)
	}
	p.pair = k
	return p
}

// pairs returns all pairs, committed or not. The pair that has appended last comes last.
func (t *producers) pairs() []pair {
	pairs := make([]pair, 0, len(t.known)+len(t.newest))
	for at := t.ring[0].newer; at != 0; at = t.ring[at].newer {
		if k := t.ring[at].pair; t.newest[k] == 0 {
			pairs = append(pairs, k)
		}
	}
	for number := t.added.first(); number <= t.added.last(); number++ {
		if k := t.added.at(number).pair; t.newest[k] == number {
			pairs = append(pairs, k)
		}
	}
	return pairs
}

// CheckProducer decides about a batch with this header, which must have a producer id. It considers all added entries,
// committed or not, but no reservations. If the log already has the batch, duplicate is true, first is the offset of
// its first record in the partition, and index is the index of its entry. If duplicate is false, append the batch. If
// the batch must be rejected, the error wraps [ErrFenced], [ErrGap] or [ErrForgotten].
//
// Each producer has separate sequence numbers in each partition. They start at 0, also in each new epoch. A producer
// that was forgotten, because it has not appended for a long time, may continue with any number.
func (c *Catalog) CheckProducer(partition uint32, h *batch.Header) (first, index uint64, duplicate bool, err error) {
	p := c.producers.latest(pair{h.ProducerID, partition})
	fail := func(err error, format string, args ...any) (uint64, uint64, bool, error) {
		return 0, 0, false, fmt.Errorf("producer %d, partition %d, sequence %d: %w%s", h.ProducerID, partition, h.BaseSequence, err, fmt.Sprintf(format, args...))
	}
	switch {
	case p.n == 0 && c.producers.complete && h.ProducerID >= c.producers.completeFrom && h.BaseSequence != 0:
		return fail(ErrGap, ": the producer has appended nothing yet")
	case p.n == 0:
		return 0, 0, false, nil
	case h.ProducerEpoch < p.epoch:
		return fail(ErrFenced, " (epoch %d, not %d)", p.epoch, h.ProducerEpoch)
	case h.ProducerEpoch > p.epoch && h.BaseSequence != 0:
		return fail(ErrGap, ": epoch %d starts with sequence 0", h.ProducerEpoch)
	case h.ProducerEpoch > p.epoch:
		return 0, 0, false, nil
	}
	for _, b := range p.batches[:p.n] {
		if b.sequence == h.BaseSequence && b.count == h.Count {
			return b.first, b.index, true, nil
		}
	}
	next := wrap(int64(p.last().sequence) + int64(p.last().count))
	if h.BaseSequence == next {
		return 0, 0, false, nil
	}
	if end := wrap(int64(h.BaseSequence) + int64(h.Count)); distance(p.batches[0].sequence, end) <= 0 {
		return fail(ErrForgotten, " (next sequence: %d)", next)
	}
	return fail(ErrGap, ", or the batch was sent before with other records (next sequence: %d)", next)
}

// wrap returns the sequence number n modulo 2^31: 0 follows the largest.
func wrap(n int64) int32 { return int32(n & math.MaxInt32) }

// distance returns the difference b-a of two sequence numbers that may have wrapped. It is negative if b comes before
// a.
func distance(a, b int32) int64 {
	d := (int64(b) - int64(a)) & math.MaxInt32
	if d > math.MaxInt32/2 {
		d -= math.MaxInt32 + 1
	}
	return d
}
