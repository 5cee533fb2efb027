package catalog

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

func header(id int64, epoch int16, sequence, count int32) *batch.Header {
	return &batch.Header{
		ProducerID: id, ProducerEpoch: epoch, BaseSequence: sequence, Count: count, LastOffsetDelta: count - 1,
	}
}

// producerLog is a catalog to which the test adds ids, and batches of producers.
type producerLog struct {
	*testing.T
	*Catalog
}

// newProducerLog returns a catalog with the topics "default" (partition 0), "a" (1 to 1,000) and "b" (1,001 to 1,003).
func newProducerLog(t *testing.T) *producerLog {
	p := &producerLog{t, New(2000, DefaultPolicy)}
	change(t, p.Catalog, changeOf(Create, "a", 1000, nil), changeOf(Create, "b", 3, nil))
	p.Commit(p.NextIndex())
	return p
}

const inA, inB = 1, 1001

// issue returns a new id.
func (p *producerLog) issue(o UserHash) int64 {
	index := p.NextIndex()
	applyControl(p.T, p.Catalog, p.producers.encodeID(12345))
	p.Commit(index)
	return o.Bind(p.Reader().Producers().ID(index))
}

// has adds an entry with a batch, and returns its index.
func (p *producerLog) has(partition uint32, first uint64, h *batch.Header) uint64 {
	p.producers.addBatch(&batch.Row{Partition: partition, Offset: first}, h, p.log.nextIndex)
	p.log.nextIndex++
	return p.log.nextIndex - 1
}

// check requires a result of CheckProducer in words, for a batch from the owner of its id.
func (p *producerLog) check(want string, partition uint32, h *batch.Header) {
	p.Helper()
	first, index, duplicate, err := p.CheckProducer(userOfID(h.ProducerID), partition, h)
	got := "new"
	if err != nil {
		got = strings.TrimPrefix(err.Error(), fmt.Sprintf("producer %d, sequence %d: ", h.ProducerID, h.BaseSequence))
	} else if duplicate {
		got = fmt.Sprintf("duplicate of offset %d in entry %d", first, index)
	}
	require.Equal(p, want, got)
}

// reloaded returns the catalog of a node that has read only a new checkpoint.
func (p *producerLog) reloaded() *producerLog {
	other := New(2000, DefaultPolicy)
	other.Reset(storage.Position{Index: p.NextIndex() - 1, Offset: 1})
	for first, last := true, false; !last; first = false {
		var body []byte
		body, last = p.CheckpointPart(first, 1000)
		applyControl(p.T, p.Catalog, body)
		applyControl(p.T, other, body)
	}
	other.Commit(other.NextIndex())
	require.True(p, other.Reader().FullyLoaded())
	return &producerLog{p.T, other}
}

const notStarted = "an earlier batch of the producer is missing: the producer has appended nothing yet"

func TestCheckProducer(t *testing.T) {
	p := newProducerLog(t)
	id, other := p.issue(0), p.issue(0)
	p.check(notStarted, 0, header(id, 0, 70, 3))
	p.has(0, 100, header(id, 0, 70, 3))
	for range 2 { // before the commit, and after it
		p.check("duplicate of offset 100 in entry 4", 0, header(id, 0, 70, 3))
		p.check("new", 0, header(id, 0, 73, 1))
		for _, h := range []*batch.Header{
			header(id, 0, 74, 1), header(id, 0, 70, 2), header(id, 0, 72, 3), header(id, 0, 68, 4),
		} {
			p.check("an earlier batch of the producer is missing, or the batch was sent before with other records (next sequence: 73)", 0, h)
		}
		p.check("the batch is too old to tell whether it is a duplicate; it may be in the log (next sequence: 73)", 0,
			header(id, 0, 68, 2))
		p.Commit(4)
	}
	p.check("new", 0, header(other, 0, 0, 1))
	p.check("new", 1, header(id, 0, 0, 1)) // another partition
	for i := range int32(5) {
		p.has(0, 200+uint64(i), header(id, 0, 73+i, 1))
		p.has(1, uint64(i), header(id, 0, i, 1))
	}
	p.Commit(8)
	_, _, _, err := p.CheckProducer(0, 0, header(id, 0, 70, 3))
	require.ErrorIs(t, err, ErrSequenceTooOld)
	p.check("duplicate of offset 200 in entry 5", 0, header(id, 0, 73, 1))
	p.check("duplicate of offset 4 in entry 14", 1, header(id, 0, 4, 1))
	p.Truncate(14)
	p.check("new", 1, header(id, 0, 4, 1))

	p.check("new", 0, header(id, 1, 0, 1)) // a new epoch
	p.check("an earlier batch of the producer is missing: epoch 1 starts with sequence 0", 0, header(id, 1, 78, 1))
	p.has(0, 300, header(id, 1, 0, 1))
	p.check("a newer epoch of the producer has appended (epoch 1, not 0)", 0, header(id, 0, 78, 1))
	p.check("new", 0, header(id, 1, 1, 1))
}

func TestSequencesWrap(t *testing.T) {
	p := newProducerLog(t)
	id := p.issue(0)
	p.has(0, 0, header(id, 0, math.MaxInt32-1, 3)) // the last two, and 0
	p.check("new", 0, header(id, 0, 1, 1))
	p.check("duplicate of offset 0 in entry 3", 0, header(id, 0, math.MaxInt32-1, 3))
	_, _, _, err := p.CheckProducer(0, 0, header(id, 0, math.MaxInt32-5, 1))
	require.ErrorIs(t, err, ErrSequenceTooOld)
	_, _, _, err = p.CheckProducer(0, 0, header(id, 0, 5, 1))
	require.ErrorIs(t, err, ErrGap)
}

// The bytes of ids are part of the format.
func TestGoldenProducerID(t *testing.T) {
	require.EqualValues(t, int64(5807809114305104087), newProducerLog(t).issue(HashUser("alice")))
	require.Zero(t, HashUser(""))
}

func TestInventedIDsAreRefused(t *testing.T) {
	p := newProducerLog(t)
	id := p.issue(0)
	p.log.nextIndex += 1_000_000
	for _, p := range []*producerLog{p, p.reloaded()} {
		for n := int64(1); n <= 10_000; n++ {
			for _, invented := range []int64{n, id - n, id + n, math.MaxInt64 - n} {
				for epoch := range int16(2) {
					if _, _, _, err := p.CheckProducer(0, 0, header(invented, epoch, 0, 1)); !errors.Is(err, ErrUnknownProducer) {
						t.Fatalf("id %d, epoch %d: %v", invented, epoch, err)
					}
				}
			}
		}
		p.check(ErrUnknownProducer.Error(), 0, header(p.Reader().Producers().ID(p.NextIndex()), 0, 0, 1))
		p.check("new", 0, header(id, 0, 0, 1))
	}
}

func TestIDOfAnotherUserIsRefused(t *testing.T) {
	p := newProducerLog(t)
	id := p.issue(HashUser("alice"))
	p.has(0, 0, header(id, 0, 0, 1))
	for _, h := range []*batch.Header{header(id, 0, 0, 1), header(id, 0, 1, 1), header(id, 1, 0, 1)} {
		for partition := range uint32(2) {
			_, _, _, err := p.CheckProducer(HashUser("mallory"), partition, h)
			require.ErrorIs(t, err, ErrUnknownProducer)
		}
	}
}

func TestIDOfAnotherLogNeedsANewEpoch(t *testing.T) {
	p := newProducerLog(t)
	foreign := HashUser("alice").id(1 << 30)
	for range 2 { // before the log's first id, and after it
		p.check(ErrUnknownProducer.Error(), 0, header(foreign, 0, 0, 1))
		p.check(ErrUnknownProducer.Error(), 0, header(foreign, 1, 7, 1))
		p.check("new", 0, header(foreign, 1, 0, 1))
		p.issue(0)
	}
	p.has(0, 0, header(foreign, 1, 0, 1))
	p.check("new", 0, header(foreign, 1, 1, 1))
}

func TestFloodsSpareOtherProducers(t *testing.T) {
	alice, mallory := HashUser("alice"), HashUser("mallory")
	for name, flood := range map[string]struct {
		owner        UserHash
		first, width uint32 // each id appends to these partitions
		foreign      bool
	}{
		"another user in the same partition": {mallory, inB, 1, false},
		"another user in two topics":         {mallory, inA, 1003, false},
		"another user with computed ids":     {mallory, inB, 3, true},
		"the same user in another partition": {alice, 0, 1, false},
		"the same user in a large topic":     {alice, inA, 1000, false},
	} {
		t.Run(name, func(t *testing.T) {
			p := newProducerLog(t)
			p.producers.maxPairs = 2000
			victims := map[int64]uint64{} // the indexes of their batches
			for range 100 {
				id := p.issue(alice)
				victims[id] = p.has(inB, 0, header(id, 0, 0, 1))
			}
			first := p.issue(flood.owner)
			p.has(flood.first, 0, header(first, 0, 0, 1))
			for n := range 10_000 / flood.width {
				id := p.issue(flood.owner)
				if flood.foreign {
					id = flood.owner.id(numSerials - uint64(n))
				}
				for i := range flood.width {
					p.Commit(p.has(flood.first+i, 0, header(id, 1, 0, 1)))
				}
				require.LessOrEqual(t, len(p.producers.byPair), p.producers.maxPairs)
			}
			require.Positive(t, p.Reader().Producers().Evicted())
			for _, p := range []*producerLog{p, p.reloaded()} {
				for id, index := range victims {
					p.check(fmt.Sprint("duplicate of offset 0 in entry ", index), inB, header(id, 0, 0, 1))
					p.check(notStarted, inB+1, header(id, 0, 1, 1))
				}
				p.check("new", flood.first, header(first, 0, 70, 1)) // it was forgotten
				p.check(notStarted, flood.first, header(p.issue(flood.owner), 0, 1, 1))
			}
		})
	}
}

// Without a flood, the pairs that have appended last remain, even if they are all in one topic.
func TestOldestProducersAreForgotten(t *testing.T) {
	p := newProducerLog(t)
	p.producers.maxPairs = 1000
	old, busy := p.issue(0), p.issue(0)
	p.has(inB, 0, header(busy, 0, 0, 1))
	for i := range uint32(450) {
		p.has(inA+i, 0, header(old, 0, 0, 1))
	}
	for range 300 {
		p.has(0, 0, header(p.issue(0), 0, 0, 1))
	}
	last := p.has(inB, 1, header(busy, 0, 1, 1))
	for range 250 {
		p.Commit(p.has(inB, 0, header(p.issue(0), 0, 0, 1)))
	}
	require.EqualValues(t, 101, p.Reader().Producers().Evicted())
	p.check("new", inA+100, header(old, 0, 70, 1))
	p.check("duplicate of offset 0 in entry 106", inA+101, header(old, 0, 0, 1))
	p.check(fmt.Sprint("duplicate of offset 1 in entry ", last), inB, header(busy, 0, 1, 1))
}

// A user may have more than a fair share, if other users' producers are idle or their topics are deleted.
func TestUnusedProducersAreForgottenFirst(t *testing.T) {
	for _, idle := range []bool{false, true} {
		p := newProducerLog(t)
		p.producers.maxPairs = 100
		for o := range UserHash(50) {
			p.has(inA, 0, header(p.issue(1+o), 0, 0, 1))
		}
		if idle {
			for _, now := range []int64{1, 1 + idleAge.Milliseconds()} {
				applyControl(t, p.Catalog, ClockEntry{Earliest: now, Latest: now}.Encode())
			}
		} else {
			change(t, p.Catalog, changeOf(Delete, "a", 0, nil))
		}
		for range 100 {
			p.Commit(p.has(0, 0, header(p.issue(0), 0, 0, 1)))
		}
		require.Len(t, p.producers.byPair, 100)
		require.Zero(t, p.Reader().Producers().Evicted())
		require.Equal(t, idle, p.producers.evictionFloors[inA] > 0)
	}
}

func TestProducerIDsAreNotUsedAgain(t *testing.T) {
	p := newProducerLog(t)
	id := p.issue(0)
	lost := p.Reader().Producers().ID(100) // from an entry that the log has lost
	p.Rebootstrap(5, FirstLevel)
	require.EqualValues(t, 1<<32+5, serialOfID(p.Reader().Producers().ID(100))-serialOfID(lost))
	other := p.reloaded()
	require.Equal(t, p.Reader().Producers().ID(100), other.Reader().Producers().ID(100))
	other.check("new", 0, header(id, 0, 0, 1))
	other.check("new", 0, header(lost, 0, 0, 1))
}
