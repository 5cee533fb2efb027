package schedule

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/server/internal/top"
	"github.com/zue-log/zue/storage/batch"
)

func TestIndexAgainstAMap(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	var x index
	model := map[id]entry{}
	for step := range uint64(60_000) {
		// Few values of the first word make long probes that wrap around, and the index grows and shrinks in turn.
		key := id{-uint32(rng.IntN(40)), uint32(rng.IntN(10)) << 29}
		if growing := step/5000%2 == 0; growing && rng.IntN(4) > 0 {
			model[key] = entry{position: position{rng.Int64N(100), step}, id: key}
			x.put(model[key])
		} else {
			e, found := x.remove(key)
			want, exists := model[key]
			require.True(t, found == exists && e.position == want.position, "step %d", step)
			delete(model, key)
		}
		if step%100 != 0 {
			continue
		}
		now, n := rng.Int64N(100), 1+rng.IntN(100)
		due := slices.DeleteFunc(slices.SortedFunc(maps.Values(model), compareEntries), func(e entry) bool { return e.at > now })
		require.Equal(t, len(due), x.countBefore(now+1, 0))
		require.Zero(t, slices.CompareFunc(due[:min(n, len(due))], x.dueBy(now, n), compareEntries), "step %d", step)

		after, page := position{now, step / 2}, top.New(n, compareEntries)
		x.collect(page, after, 0)
		later := slices.DeleteFunc(slices.Collect(maps.Values(model)), func(e entry) bool { return !after.before(e.position) })
		require.Zero(t, slices.CompareFunc(top.Of(later, n, compareEntries), page.Sorted(), compareEntries), "step %d", step)
	}
	require.Empty(t, x.heap.pages)
	require.Len(t, x.slots, minSlots)
}

func TestIndexOfSeveralPages(t *testing.T) {
	var x index
	const n = 3*pageSize + 1
	for _, unordered := range []bool{false, true} {
		x.unordered = unordered
		for i := range n {
			x.put(entry{position: position{at: int64(i * 7 % n)}, id: id{uint32(i) * 2654435761}})
		}
		x.restoreOrder()
		for at := range int64(n) {
			first := x.dueBy(n, 1)[0]
			require.Equal(t, at, first.at)
			x.remove(first.id)
			require.LessOrEqual(t, len(x.heap.pages), x.heap.len/pageSize+2)
		}
	}
}

// record returns a record of a schedule topic with the id "x". A time of 0 makes it a tombstone.
func record(offset uint64, at int64) *batch.Record {
	r := batch.Record{Key: []byte("x")}
	if at != 0 {
		r = new(scheduled.Record{ID: r.Key, At: 1e12 + at, Partition: scheduled.AnyPartition}).Encode()
	}
	r.Offset = offset
	return &r
}

func TestTheLaterOffsetWins(t *testing.T) {
	for name, test := range map[string]struct {
		story func(*book)
		want  []uint64 // the offsets that may fire afterwards
	}{
		"open replacement":      {func(b *book) { b.noteOpen(record(1, 2)); b.settle(1) }, nil},
		"aborted replacement":   {func(b *book) { b.noteOpen(record(1, 2)); b.settle(2) }, []uint64{0}},
		"committed replacement": {func(b *book) { b.noteOpen(record(1, 2)); b.applyCommitted(record(1, 2)); b.settle(2) }, []uint64{1}},
		"committed tombstone":   {func(b *book) { b.noteOpen(record(1, 0)); b.applyCommitted(record(1, 0)); b.settle(2) }, nil},
		"cancelled while open": {func(b *book) {
			b.noteOpen(record(1, 2))
			b.apply(record(2, 0))
			b.noteOpen(record(3, 3)) // it aborts
			b.applyCommitted(record(1, 2))
			b.settle(4)
		}, nil},
		"second transaction still open": {func(b *book) {
			b.noteOpen(record(1, 2))
			b.noteOpen(record(2, 3))
			b.applyCommitted(record(1, 2))
			b.settle(2)
			b.releaseRefused()
		}, nil},
	} {
		var b book
		b.apply(record(0, 1))
		test.story(&b)
		var offsets []uint64
		for _, e := range b.waiting.dueBy(2e12, 10) {
			offsets = append(offsets, e.offset)
		}
		require.Equal(t, test.want, offsets, name)
	}
}
