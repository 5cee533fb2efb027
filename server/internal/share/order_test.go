package share

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/keyorder"
)

// keyed is a story whose records have keys. It plays the part of the fetch, which reads keys and records.
type keyed struct {
	*story
	keys    []string // by offset; "" is no key
	removed map[uint64]bool
}

func newKeyed(t testing.TB, keys ...string) *keyed {
	k := &keyed{story: newStory(t, 0), removed: map[uint64]bool{}}
	k.settings.Ordering = Ordering{ByKey: true, BlockOnFailure: true}
	k.receipts = true
	k.append(keys...)
	return k
}

func (k *keyed) append(keys ...string) {
	k.keys = append(k.keys, keys...)
	k.partition.End, k.partition.Stable = uint64(len(k.keys)), uint64(len(k.keys))
}

func (k *keyed) has(offset uint64) bool { return offset >= k.partition.Start && !k.removed[offset] }

// read fills in a read of keys, of at most limit records if the read allows that.
func (k *keyed) read(r *KeyRead, limit int) {
	r.LogStart = k.partition.Start
	for _, wanted := range r.Ranges {
		for offset := wanted.First; offset < wanted.End; offset++ {
			if r.MaxKeys > 0 && len(r.Keys) == min(r.MaxKeys, limit) {
				return
			}
			if r.ReadUpTo = offset + 1; k.has(offset) {
				r.Keys = append(r.Keys, OffsetKey{offset, keyorder.Of([]byte(k.keys[offset]))})
			}
		}
	}
}

// settle returns the locked offsets that have records, and gives the others back.
func (k *keyed) settle(holder string, a *Acquisition) (offsets []uint64) {
	for i := range a.Deliveries {
		d := &a.Deliveries[i]
		require.True(k.t, slices.IsSortedFunc(d.Locked, func(a, b Range) int { return int(a.First) - int(b.First) }))
		d.ReadUpTo, d.LogStart = d.Locked[len(d.Locked)-1].End, k.partition.Start
		for _, r := range d.Locked {
			for offset := r.First; offset < r.End; offset++ {
				if k.has(offset) {
					offsets = append(offsets, offset)
					d.Found = AppendRange(d.Found, Range{offset, offset + 1, r.Deliveries})
				}
			}
		}
	}
	k.commit(k.Settle("g", Holder{Name: holder, IsHTTPWorker: k.receipts}, a.Deliveries))
	return offsets
}

// fetch returns up to n jobs, as soon as there is one.
func (k *keyed) fetch(holder string, n int) []uint64 {
	for {
		a := k.acquire(holder, n)
		offsets, again := k.settle(holder, &a), len(a.Deliveries) > 0
		for i := range a.KeyReads {
			k.read(&a.KeyReads[i], keysPerRead)
			again = LearnKeys(k.Machine, "g", &a.KeyReads[i]) || again
		}
		if len(offsets) > 0 || !again {
			return offsets
		}
	}
}

func (k *keyed) end(holder string, offset uint64, o Outcome) {
	require.NoError(k.t, k.ack(holder, Ack{offset, offset + 1, o}))
}

func (k *keyed) redrive(offset uint64) {
	c, _ := k.Redrive("g", 1, []Range{{First: offset, End: offset + 1}})
	k.commit(c)
}

func (k *keyed) forget(offset uint64) {
	c, _ := k.ForgetFailures("g", 1, false, &offset)
	k.commit(c)
}

func (k *keyed) blocked() (all []BlockedKey) {
	BlockedKeys(k.Machine, "g", 1, 100, func(b BlockedKey) { all = append(all, b) })
	return all
}

func TestAKeyWaitsForItsJobWhileOthersPass(t *testing.T) {
	k := newKeyed(t, "a", "a", "b", "", "", "a", "b")
	require.Equal(t, []uint64{0, 2, 3, 4}, k.fetch("w", 10))
	require.Empty(t, k.fetch("w", 10))
	k.load(nil)
	require.Empty(t, k.fetch("w", 10), "a new leader must read the keys of the locked jobs")
	k.end("w", 0, Release)
	k.end("w", 2, Accept)
	require.Equal(t, []uint64{0, 6}, k.fetch("w", 10))
	require.Equal(t, []BlockedKey{{0, "retrying", false, 2}}, k.blocked())
	k.end("w", 0, Accept)
	require.Equal(t, []uint64{1}, k.fetch("w", 10))
	require.Equal(t, uint64(5), new(k.progress()).Backlog(7))
}

func TestAFailedJobBlocksItsKey(t *testing.T) {
	k := newKeyed(t, "a", "a", "a")
	k.end("w", k.fetch("w", 10)[0], Reject)
	k.load(nil)
	require.Equal(t, Blockage{Keys: 1}, BlockageOf(k.Machine, "g", 1), "before any worker has asked")
	require.Empty(t, k.fetch("w", 10))
	require.Equal(t, Unfinished{Delayed: 2, Blocked: 2}, k.acquire("w", 1).Unfinished)
	require.Equal(t, []BlockedKey{{0, "rejected", true, 2}}, k.blocked())

	k.redrive(0)
	require.Equal(t, []uint64{0}, k.fetch("w", 10))
	k.end("w", 0, Reject)
	k.forget(0)
	require.Equal(t, []uint64{1}, k.fetch("w", 10))
	k.end("w", 1, Reject)
	k.partition.Start = 2
	require.Equal(t, []uint64{2}, k.fetch("w", 10), "a job whose record is gone cannot be redriven")
}

func TestARedriveUnblocksAKeyWhoseFailedJobWasCompactedAway(t *testing.T) {
	k := newKeyed(t, "a", "a")
	k.end("w", k.fetch("w", 10)[0], Reject)
	k.removed[0] = true
	c, _ := k.Redrive("g", 1, nil)
	k.commit(c)
	require.Equal(t, []uint64{1}, k.fetch("w", 10))
}

func TestARedrivenJobWaitsForTheRunningOne(t *testing.T) {
	k := newKeyed(t, "a", "a", "a")
	k.settings.Ordering.BlockOnFailure = false
	k.end("w", k.fetch("w", 10)[0], Reject)
	require.Equal(t, []uint64{1}, k.fetch("w", 10))
	k.redrive(0)
	require.Empty(t, k.fetch("w", 10))
	k.end("w", 1, Accept)
	require.Equal(t, []uint64{0}, k.fetch("w", 10))
}

func TestARetryKeepsItsDelayBehindARedrivenJob(t *testing.T) {
	for _, delayEndsFirst := range []bool{false, true} {
		k := newKeyed(t, "a", "a")
		k.settings.Ordering.BlockOnFailure = false
		k.settings.LockDuration, k.settings.Backoff = time.Hour, Backoff{First: time.Minute, Max: time.Minute}
		k.end("w", k.fetch("w", 10)[0], Reject)
		k.end("w", k.fetch("w", 10)[0], Release)
		k.redrive(0)
		require.Equal(t, []uint64{0}, k.fetch("w", 10))
		if delayEndsFirst {
			k.wait(2 * time.Minute)
			require.Empty(t, k.fetch("w", 10), "the redriven job is running")
			k.end("w", 0, Accept)
		} else {
			k.end("w", 0, Accept)
			require.Empty(t, k.fetch("w", 10), "the delay has not ended")
			k.wait(2 * time.Minute)
		}
		require.Equal(t, []uint64{1}, k.fetch("w", 10))
	}
}

func TestALockedJobWithoutARecordStopsANewLeader(t *testing.T) {
	k := newKeyed(t, "a", "a")
	require.Equal(t, []uint64{0}, k.fetch("w", 10))
	k.removed[0] = true // by compaction
	k.load(nil)
	require.Empty(t, k.fetch("w", 10))
	woken := k.acquire("w", 1).Freed
	k.end("w", 0, Accept)
	require.Error(t, woken.Err())
	require.Equal(t, []uint64{1}, k.fetch("w", 10))
}

func TestAHotKeyDoesNotStopTheOthers(t *testing.T) {
	k := newKeyed(t)
	for i := range 100_000 {
		k.append("hot", fmt.Sprint(i%100))
	}
	require.Equal(t, []uint64{0}, k.fetch("slow", 1))
	for passed := 0; passed < 100_000; {
		offsets := k.fetch("w", 100)
		require.NotEmpty(t, offsets, "after %d jobs", passed)
		var acks []Ack
		for _, offset := range offsets {
			acks = append(acks, Ack{offset, offset + 1, Accept})
		}
		require.NoError(t, k.ack("w", acks...))
		passed += len(offsets)
		k.log = nil
	}
	require.Equal(t, []BlockedKey{{0, "running", false, 99_999}}, k.blocked())
	require.Less(t, k.config.Queues.Taken(), int64(10<<20))

	// Beyond the bound, all keys wait.
	k.append(slices.Repeat([]string{"hot"}, maxLined)...)
	k.append("other")
	require.Empty(t, k.fetch("w", 100))
	require.Equal(t, Blockage{Full: true}, BlockageOf(k.Machine, "g", 1))
	k.settings.Ordering = Ordering{}
	require.Len(t, k.fetch("w", 100), 100, "without the order, the queued jobs must run")
}

func TestFailuresThatBlockAreNotEvicted(t *testing.T) {
	k := newKeyed(t)
	k.memory = 200 << 10
	k.load(nil)
	for i := range 5000 {
		k.append(fmt.Sprint(i))
	}
	rejected := 0
	for jobs := k.fetch("w", 2); len(jobs) > 0; jobs = k.fetch("w", 2) {
		for _, offset := range jobs {
			k.end("w", offset, []Outcome{Accept, Reject}[offset%2])
			rejected += int(offset % 2)
		}
	}
	require.Less(t, rejected, 2500)
	require.Equal(t, Blockage{Keys: rejected, Full: true}, BlockageOf(k.Machine, "g", 1))
	_, unlisted := k.Failures("g", 1)
	require.Zero(t, unlisted)
}

// orderModel checks each delivery against the history of its key.
type orderModel struct {
	*keyed
	rng     *rand.Rand
	running map[uint64]string // the holder of each locked job
	done    map[uint64]bool
	failed  map[uint64]bool
	reads   []KeyRead // that fetches have made, and not passed on yet
}

func (m *orderModel) deliver(holder string, offsets []uint64) {
	for _, offset := range offsets {
		require.False(m.t, m.done[offset] || m.failed[offset] || m.running[offset] != "", "offset %d again", offset)
		for other, key := range m.keys {
			other := uint64(other)
			if key == "" || key != m.keys[offset] || other == offset || !m.settings.Ordering.ByKey {
				continue
			}
			require.Empty(m.t, m.running[other], "offset %d while %d runs", offset, other)
			over := m.done[other] || !m.has(other) || m.failed[other] && !m.settings.Ordering.BlockOnFailure
			require.True(m.t, other > offset || over, "offset %d before %d", offset, other)
		}
		m.running[offset] = holder
	}
}

func (m *orderModel) pick(set []uint64) uint64 { return set[m.rng.IntN(len(set))] }

func (m *orderModel) step(i int) {
	running, failed := slices.Sorted(maps.Keys(m.running)), slices.Sorted(maps.Keys(m.failed))
	switch dice := m.rng.IntN(100); {
	case dice < 12:
		m.append([]string{"", "a", "a", "b", "c"}[m.rng.IntN(5)])
	case dice < 40:
		holder := fmt.Sprint(i)
		a := m.acquire(holder, 1+m.rng.IntN(3))
		m.deliver(holder, m.settle(holder, &a))
		for _, r := range a.KeyReads {
			m.read(&r, 1+m.rng.IntN(8))
			m.reads = append(m.reads, r)
		}
	case dice < 62 && len(m.reads) > 0:
		at := len(m.reads) - 1 - m.rng.IntN(min(len(m.reads), 3))
		LearnKeys(m.Machine, "g", &m.reads[at])
		m.reads = slices.Delete(m.reads, at, at+1)
	case dice < 84 && len(running) > 0:
		offset, outcome := m.pick(running), []Outcome{Accept, Accept, Accept, Postpone, Release, Reject}[m.rng.IntN(6)]
		m.end(m.running[offset], offset, outcome)
		delete(m.running, offset)
		if m.done[offset] = outcome == Accept; outcome == Reject {
			m.failed[offset] = true
		}
	case dice < 88 && len(failed) > 0:
		offset := m.pick(failed)
		delete(m.failed, offset)
		if m.done[offset] = dice == 87 || !m.has(offset); m.done[offset] {
			m.forget(offset)
		} else {
			m.redrive(offset)
		}
	case dice < 92:
		m.wait(time.Second)
	case dice < 94:
		m.load(nil)
	case dice == 94:
		m.settings.Ordering = []Ordering{{}, {true, false}, {true, true}, {true, true}}[m.rng.IntN(4)]
	case dice == 95 && len(m.keys) > 0:
		m.removed[uint64(m.rng.IntN(len(m.keys)))] = true
	case dice == 96 && m.rng.IntN(3) == 0:
		m.partition.Start = min(m.partition.Start+uint64(m.rng.IntN(5)), m.partition.End)
	}
}

func TestOrderByKeyAgainstAModel(t *testing.T) {
	for seed := range uint64(300) {
		m := orderModel{
			keyed: newKeyed(t), rng: rand.New(rand.NewPCG(seed, 0)),
			running: map[uint64]string{}, done: map[uint64]bool{}, failed: map[uint64]bool{},
		}
		m.t = seeded{t, seed}
		m.settings.DeliveryLimit, m.settings.LockDuration = 1000, time.Hour
		m.settings.Backoff = Backoff{First: time.Second, Max: time.Second}
		for i := range 500 {
			m.step(i)
		}
		// Every job must get its turn, without a failover to help it.
		for offset := range m.failed {
			if m.redrive(offset); m.has(offset) {
				delete(m.failed, offset)
			}
		}
		for range len(m.keys) + 2 {
			for offset, holder := range m.running {
				m.end(holder, offset, Accept)
				m.done[offset] = true
			}
			clear(m.running)
			m.wait(time.Second)
			m.deliver("last", m.fetch("last", 5))
		}
		for offset := range uint64(len(m.keys)) {
			require.True(m.t, m.done[offset] || !m.has(offset), "offset %d has never run", offset)
		}
		require.Zero(m.t, new(m.progress()).Backlog(m.partition.End))
		_, _, err := m.Delete("g")
		require.NoError(m.t, err)
		require.Zero(m.t, m.config.Queues.Taken())
	}
}

// seeded names the seed in each failure.
type seeded struct {
	testing.TB
	seed uint64
}

func (s seeded) Errorf(format string, args ...any) {
	s.TB.Errorf("seed %d: "+format, append([]any{s.seed}, args...)...)
}
