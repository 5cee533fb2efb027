package share

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// story runs a machine with the group "g", which has a queue in partition 1.
type story struct {
	*Machine
	t         testing.TB
	now       time.Time
	settings  Settings
	memory    int64
	partition Partition
	log       []batch.Record

	receipts     bool          // of all holders
	safeDefaults bool          // of new groups
	uncertainty  time.Duration // of the clocks
	drops        []Drop
}

func newStory(t testing.TB, end uint64) *story {
	s := &story{t: t, now: time.Unix(1, 0), memory: 1 << 30, partition: Partition{Number: 1, Stable: end, End: end}, settings: Settings{
		Session: 45 * time.Second, Heartbeat: time.Second, LockDuration: 30 * time.Second, Renew: true, DeliveryLimit: 5, MaxLocks: 2000,
	}}
	s.load(nil)
	c, err := s.Start(s.now, "g", "o", []Position{{Partition: 1, PartitionCount: 1}})
	require.NoError(t, err)
	s.commit(c)
	return s
}

// load replaces the machine by one with the records so far. It inherits the locks, unless they are nil.
func (s *story) load(locks *Locks) {
	if s.Machine != nil {
		s.Close()
	}
	s.Machine = New(Config{
		Members: limit.NewQuota(s.memory, new(limit.Counter)), Queues: limit.NewQuota(s.memory, new(limit.Counter)), Locks: locks,
		Settings: func(string) Settings { return s.settings }, CheckName: func(string) error { return nil },
		Clocks: func(now time.Time) (earliest, latest int64) {
			return now.Add(-s.uncertainty).UnixMilli(), now.Add(s.uncertainty).UnixMilli()
		},
		Dropped:      func(drops []Drop) { s.drops = append(s.drops, drops...) },
		SafeDefaults: func() bool { return s.safeDefaults },
	})
	for i := range s.log {
		require.NoError(s.t, s.Apply(&s.log[i]))
	}
	var c statelog.Change
	s.Tick(s.now, &c)
	require.Empty(s.t, c.Control)
}

func (s *story) commit(c statelog.Change) statelog.Change {
	s.log = append(s.log, c.Control...)
	for _, respond := range c.Responses {
		respond(nil)
	}
	return c
}

func (s *story) wait(d time.Duration) {
	var c statelog.Change
	s.now = s.now.Add(d)
	s.Tick(s.now, &c)
	s.commit(c)
}

func (s *story) acquire(holder string, n int) Acquisition {
	var c statelog.Change
	a := s.Acquire(s.now, "g", Holder{Name: holder, IsHTTPWorker: s.receipts}, []Partition{s.partition}, n, &c)
	s.commit(c)
	return a
}

// take locks up to n offsets, and returns them like "0-2#1 5-6#2".
func (s *story) take(holder string, n int) string {
	var texts []string
	for _, d := range s.acquire(holder, n).Deliveries {
		for _, r := range d.Locked {
			texts = append(texts, fmt.Sprintf("%d-%d#%d", r.First, r.End, r.Deliveries))
		}
	}
	return strings.Join(texts, " ")
}

func ackRequest(holder string, list ...Ack) *AckRequest {
	return &AckRequest{Group: "g", Atomic: true, Acks: []Acks{{Partition: 1, Holder: holder, List: list}}}
}

func (s *story) ack(holder string, list ...Ack) error {
	r := ackRequest(holder, list...)
	s.commit(s.Acknowledge(s.now, r))
	return r.Acks[0].Err
}

func (s *story) progress() Progress {
	p, exists := s.Progress("g", 1, s.partition.Start)
	require.True(s.t, exists)
	return p
}

// Partition 1 always has a few records. The others have a backlog, and each must get one of three fetches.
func TestPartitionsTakeTurns(t *testing.T) {
	s := newStory(t, 0)
	c, err := s.Start(s.now, "g", "o", []Position{{Partition: 2}, {Partition: 3}})
	require.NoError(t, err)
	partitions := []Partition{{Number: 1}, {Number: 2, End: 1000}, {Number: 3, End: 1000}}
	fetch := func(n int) []Delivery {
		partitions[0].End += 3
		return s.Acquire(s.now, "g", Holder{Name: "a"}, partitions, n, &c).Deliveries
	}
	counts := map[uint32]int{}
	for range 50 {
		for _, d := range fetch(10) {
			counts[d.Partition] += Count(d.Locked)
		}
	}
	require.InDelta(t, 150, counts[1], 20)
	require.GreaterOrEqual(t, min(counts[2], counts[3]), 50/3*10)

	// The first partition fills the response.
	all := fetch(3000)
	all[0].Found = all[0].Locked
	all[0].ReadUpTo = all[0].Locked[0].End
	s.Settle("g", Holder{Name: "a"}, all)
	require.NotEqual(t, all[0].Partition, fetch(3000)[0].Partition)
}

func TestLocksEnd(t *testing.T) {
	s := newStory(t, 3)
	require.Equal(t, "0-2#1", s.take("a", 2))
	require.Equal(t, "2-3#1", s.take("b", 2))
	freed := s.acquire("c", 1).Freed
	require.ErrorIs(t, s.ack("b", Ack{1, 3, Accept}), errcode.NotLocked)

	s.wait(20 * time.Second)
	require.NoError(t, s.ack("a", Ack{1, 2, Renew}))
	require.NoError(t, freed.Err())
	s.wait(10 * time.Second)
	require.Error(t, freed.Err())
	require.ErrorIs(t, s.ack("a", Ack{0, 1, Accept}), errcode.NotLocked)
	require.Equal(t, "0-1#2 2-3#2", s.take("c", 5))

	s.EndSession("g", Holder{Name: "c", Session: 7})
	require.Empty(t, s.take("d", 5), "another session of the member has ended")
	s.EndSession("g", Holder{Name: "c"})
	s.wait(0)
	s.load(nil)
	require.Equal(t, "0-1#3 1-2#1 2-3#3", s.take("d", 5), "the next leader counts only the deliveries that have ended")
}

func TestLastDeliveryIsAlone(t *testing.T) {
	s := newStory(t, 4)
	for n := 1; n <= 3; n++ {
		require.Equal(t, fmt.Sprint("0-4#", n), s.take("a", 9))
		for offset := range uint64(4) { // single acknowledgements must not make the next portions smaller
			require.NoError(t, s.ack("a", Ack{offset, offset + 1, Release}))
		}
	}
	s.partition.End = 5
	require.Equal(t, "0-2#4", s.take("a", 9), "half of them, and no new record")
	require.Equal(t, "2-4#4", s.take("a", 9))
	require.NoError(t, s.ack("a", Ack{0, 4, Release}))
	for offset := range 4 {
		require.Equal(t, fmt.Sprintf("%d-%d#5", offset, offset+1), s.take("a", 9))
	}
	require.NoError(t, s.ack("a", Ack{0, 1, Release}))
	require.Equal(t, "4-5#1", s.take("a", 9))
}

func TestSlowJobBlocksNothing(t *testing.T) {
	s := newStory(t, 1000)
	s.settings.MaxLocks = 10
	require.Equal(t, "0-1#1", s.take("slow", 1))
	for first := uint64(1); first < 1000; first += 9 {
		require.Equal(t, fmt.Sprintf("%d-%d#1", first, first+9), s.take("a", 100))
		freed := s.acquire("b", 1).Freed
		require.NoError(t, s.ack("a", Ack{first, first + 9, Accept}))
		require.Equal(t, first+9 < 1000, freed.Err() != nil, "capacity for locks ends a wait")
	}
	require.Equal(t, Progress{Partition: 1, Next: 1000, Pending: 1, Locked: 1}, s.progress())
}

func TestSettle(t *testing.T) {
	s := newStory(t, 1<<40)
	settle := func(holder string, n int, examined uint64, found ...Range) {
		d := s.acquire(holder, n).Deliveries
		d[0].Found, d[0].ReadUpTo = found, examined
		s.commit(s.Settle("g", Holder{Name: holder}, d))
	}
	settle("a", 10, 6, Range{2, 4, 1})
	require.Equal(t, Progress{Partition: 1, Start: 2, Next: 10, Pending: 6, Locked: 2}, s.progress())
	settle("b", 4, 1<<30)
	s.load(s.config.Locks)
	require.Equal(t, fmt.Sprintf("%d-%d#1", 1<<30, 1<<30+1), s.take("c", 1))

	// A read has stalled for longer than its lock.
	late := s.acquire("d", 1).Deliveries
	s.wait(time.Minute)
	s.partition.Start = 1<<30 + 1
	require.Equal(t, fmt.Sprintf("%d-%d#2", 1<<30+1, 1<<30+2), s.take("e", 1))
	s.commit(s.Settle("g", Holder{Name: "d"}, late))
	require.Equal(t, 1, s.progress().Locked)
}

func TestInheritedLocks(t *testing.T) {
	s := newStory(t, 9)
	require.Equal(t, "0-3#1", s.take("a", 3))
	require.Equal(t, "3-5#1", s.take("b", 2))
	inDoubt := s.Acknowledge(s.now, ackRequest("a", Ack{0, 1, Accept}))
	s.load(s.config.Locks)
	require.Equal(t, "0-1#1 5-6#1", s.take("c", 2))

	s.commit(inDoubt)
	s.load(s.config.Locks)
	require.ErrorIs(t, s.ack("c", Ack{0, 1, Accept}), errcode.NotLocked, "a second result would be appended")
	require.NoError(t, s.ack("b", Ack{3, 5, Accept}))
	s.wait(time.Minute)
	require.Equal(t, "1-3#2 5-6#2", s.take("d", 3))
}

func TestLocksAreInheritedAfterATrim(t *testing.T) {
	s := newStory(t, 1_000_001)
	s.partition.Start = 1_000_000
	require.Equal(t, "1000000-1000001#1", s.take("a", 1))
	s.load(s.config.Locks)
	require.Empty(t, s.take("b", 1))
}

func TestDeadLetters(t *testing.T) {
	s := newStory(t, 4)
	s.settings.DeadLetters.Topic, s.settings.DeliveryLimit = "dead", 1
	s.take("a", 4)
	r := ackRequest("a", Ack{0, 1, Reject}, Ack{1, 2, Accept}, Ack{2, 3, Release})
	doomed := s.PredictDeadLetters(r)
	require.Equal(t, []DeadLetter{{1, Dead{0, 1, true}}, {1, Dead{2, 1, false}}}, doomed)
	result, deadLetter := &statelog.Batch{Partition: 7}, &statelog.Batch{Partition: 8}
	r.Appends, r.DeadLetters = []*statelog.Batch{result}, []DeadLetters{
		{doomed[:1], deadLetter}, {doomed[1:], &statelog.Batch{Partition: 7}},
	}
	require.Equal(t, []*statelog.Batch{result, deadLetter}, s.commit(s.Acknowledge(s.now, r)).Batches,
		"a partition gets one batch")
	require.Empty(t, s.Acknowledge(s.now, r))

	s.wait(time.Minute)
	s.load(nil)
	waiting := s.DeadLetters("g")
	require.Equal(t, []DeadLetter{doomed[1], {1, Dead{3, 1, false}}}, waiting)
	require.Equal(t, map[string]int{"g": 2}, s.UnwrittenDeadLetters(func(uint32) bool { return false }))
	require.Empty(t, s.WriteDeadLetters("g", []DeadLetters{{doomed, deadLetter}}), "one dead letter is written already")
	require.Len(t, s.commit(s.WriteDeadLetters("g", []DeadLetters{{waiting, deadLetter}})).Batches, 1)
	s.load(nil)
	require.Equal(t, Progress{Partition: 1, Start: 4, Next: 4, DeadLettered: 3}, s.progress())
}

func TestMoveAndDelete(t *testing.T) {
	s := newStory(t, 9)
	s.take("a", 2)
	_, err := s.Move(s.now, "g", "o", []Position{{Partition: 1, Offset: 5}})
	require.ErrorIs(t, err, errcode.GroupNotEmpty)
	s.wait(time.Minute)
	c, err := s.Move(s.now, "g", "o", []Position{{Partition: 1, Offset: 5}})
	require.NoError(t, err)
	s.commit(c)
	s.load(nil)
	require.Equal(t, "5-9#1", s.take("a", 9))

	s.wait(time.Minute)
	c, more, err := s.Delete("g")
	require.NoError(t, err)
	require.False(t, more)
	s.commit(c)
	for range 2 {
		require.Zero(t, s.Count())
		require.Zero(t, s.config.Members.Taken()+s.config.Queues.Taken())
		s.load(nil)
	}
}

func TestHeartbeats(t *testing.T) {
	s := newStory(t, 0)
	topic := assignor.Topic{ID: [16]byte{1}, Partitions: 2}
	beat := func(member string, epoch int32, topics ...string) (Assignment, error) {
		return s.Heartbeat(s.now, "g", &Heartbeat{
			Member: member, Epoch: epoch, Topics: topics, TopicsVersion: uint64(topic.Partitions),
			Lookup: func(name string) (assignor.Topic, bool) { return topic, name == "t" },
		})
	}
	want := func(epoch int32, assigned bool, member string, sent int32, topics ...string) {
		t.Helper()
		a, err := beat(member, sent, topics...)
		require.NoError(t, err)
		require.Equal(t, epoch, a.Epoch)
		require.Equal(t, assigned, slices.Equal(a.Topics, []assignor.Topic{topic}))
	}
	want(2, true, "a", JoinEpoch, "missing", "t")
	want(2, false, "a", 2)
	topic.Partitions++
	want(3, true, "a", 2)
	want(3, true, "a", 2) // the response was lost
	_, err := beat("a", 4)
	require.ErrorIs(t, err, errcode.MemberFenced)
	s.wait(s.settings.Session)
	_, err = beat("a", 3)
	require.ErrorIs(t, err, errcode.UnknownMember)
	require.Zero(t, s.config.Members.Taken())
}

func TestMemoryBoundsLocks(t *testing.T) {
	s := newStory(t, 1000)
	s.memory = 200 * offsetMemory
	s.load(nil)
	for s.take("a", 1000) != "" {
	}
	require.Equal(t, 68, s.progress().Locked)
	require.True(t, s.config.Queues.Take("o", 68*offsetMemory), "the owner has memory for other groups")
	require.Zero(t, s.config.Members.Taken())
}

// The largest change has the longest names, the most queues, and the most runs with long distances.
func TestLargestChangeFitsIntoAnEntry(t *testing.T) {
	s, name := newStory(t, 0), strings.Repeat("g", 1024)
	g := s.addGroup(name, strings.Repeat("o", 300))
	c := statelog.Change{Batches: []*statelog.Batch{{Body: make([]byte, MaxBatchBytes)}}}
	for p := range uint32(MaxQueues) {
		q := g.addQueue(p)
		for i := range uint64(maxPending / MaxQueues) {
			q.extend(inFlightRun{first: i << 56, end: i<<56 + 1, failures: 1000, lock: &lock{holderHash: 1}})
		}
		for i := range uint64(maxFailedRanges/MaxQueues + minFailedRanges) {
			q.park(parkedSpan{first: i<<56 + 1, end: i<<56 + 1<<20, state: Expired})
		}
		q.save(&c)
	}
	require.Less(t, len(c.BuildAppend(0, 0, 1).Data)+batch.TableBytes(2*MaxQueues), storage.MaxEntryBytes)
}

// modelled is the state of an offset in TestAgainstModel.
type modelled struct {
	failures int
	holder   string
	done     bool
}

// TestAgainstModel compares the runs with a state for each offset.
func TestAgainstModel(t *testing.T) {
	for seed := range uint64(300) {
		rng, s, model := rand.New(rand.NewPCG(seed, 0)), newStory(t, 60), make([]modelled, 60)
		s.settings.DeliveryLimit = 2
		conclude := func(m *modelled, o Outcome) {
			*m = modelled{failures: m.failures + 1, done: o != Release || m.failures == 1}
		}
		for range 200 {
			holder, first := fmt.Sprint(rng.IntN(2)), uint64(rng.IntN(57))
			switch a := (Ack{first, first + 1 + rng.Uint64N(3), Accept + Outcome(rng.IntN(3))}); rng.IntN(40) {
			case 0:
				s.wait(0)
				s.load(s.config.Locks)
			case 1:
				s.EndSession("g", Holder{Name: holder})
				for i := range model {
					if model[i].holder == holder {
						conclude(&model[i], Release)
					}
				}
			case 2, 3, 4, 5, 6:
				var want, got []Range
				for i := range model {
					if m := &model[i]; !m.done && m.holder == "" && Count(want) < 7 {
						m.holder, want = holder, AppendRange(want, Range{uint64(i), uint64(i + 1), m.failures + 1})
					}
				}
				for _, d := range s.acquire(holder, 7).Deliveries {
					got = d.Locked
				}
				require.Equal(t, want, got, "seed %d", seed)
			default:
				held := !slices.ContainsFunc(model[a.First:a.End], func(m modelled) bool { return m.holder != holder })
				require.Equal(t, held, s.ack(holder, a) == nil, "seed %d", seed)
				for i := a.First; held && i < a.End; i++ {
					conclude(&model[i], a.Outcome)
				}
			}
			p := s.progress()
			require.Len(t, slices.DeleteFunc(slices.Clone(model), func(m modelled) bool { return m.done }),
				int(p.Backlog(60)), "seed %d", seed)
			require.EqualValues(t, p.Pending*offsetMemory+s.failedRangesByOwner["o"]*spanMemory+queueMemory,
				s.config.Queues.Taken()-groupBytes("g"), "seed %d", seed)
		}
	}
}

// BenchmarkAcceptAndAcquire is the machine's work for one request of one of 64 workers.
func BenchmarkAcceptAndAcquire(b *testing.B) {
	s := newStory(b, 1<<60)
	var held [64]*AckRequest
	b.ReportAllocs()
	for i := 0; b.Loop(); i = (i + 7) % len(held) {
		if held[i] != nil {
			s.Acknowledge(s.now, held[i])
		}
		r := s.acquire("a", 1).Deliveries[0].Locked[0]
		held[i] = ackRequest("a", Ack{r.First, r.End, Accept})
	}
}
