package share

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/errcode"
)

func (s *story) failures() []Failure {
	listed, _ := s.Failures("g", 1)
	return listed
}

func (s *story) redrive() []Failure {
	c, moved := s.Redrive("g", 1, []Range{{First: s.partition.Start, End: math.MaxInt64}})
	s.commit(c)
	return moved
}

func TestBackoffDoublesUpToItsMaximum(t *testing.T) {
	s := newStory(t, 1)
	s.settings.Backoff = Backoff{First: time.Second, Max: 5 * time.Second, AppliesToKafkaClients: true}
	s.take("a", 1)
	for i, seconds := range []time.Duration{1, 2, 4, 5} {
		require.NoError(t, s.ack("a", Ack{0, 1, Release}))
		s.wait(seconds*time.Second - time.Millisecond)
		early := s.acquire("a", 1)
		require.Empty(t, early.Deliveries)
		s.wait(time.Millisecond)
		require.Error(t, early.Freed.Err(), "the end of a delay ends a wait")
		require.Equal(t, fmt.Sprint("0-1#", i+2), s.take("a", 1))
	}
	require.NoError(t, s.ack("a", Ack{0, 1, Postpone}))
	s.wait(5 * time.Second)
	require.Equal(t, "0-1#5", s.take("a", 1))
}

func TestDelaysSurviveTheLeader(t *testing.T) {
	for uncertainty, remaining := range map[time.Duration]time.Duration{
		0: 35 * time.Second, time.Second: 37 * time.Second, time.Hour: time.Minute,
	} {
		s := newStory(t, 1)
		s.uncertainty = uncertainty
		s.take("a", 1)
		r := ackRequest("a", Ack{0, 1, Release})
		r.Acks[0].Delay = new(time.Minute)
		s.commit(s.Acknowledge(s.now, r))
		s.wait(40 * time.Second)
		s.load(nil)
		s.wait(remaining - time.Millisecond)
		require.Empty(t, s.take("a", 1))
		s.wait(time.Millisecond)
		require.Equal(t, "0-1#2", s.take("a", 1))
	}
}

// A leader knows the other clocks from reports. If these were long on their way, even its upper bound lies in the past.
func TestLateClockReportsShortenNoDelay(t *testing.T) {
	s := newStory(t, 1)
	s.wait(time.Minute) // the story begins in 1970
	s.uncertainty = -5 * time.Second
	s.take("a", 1)
	r := ackRequest("a", Ack{0, 1, Release})
	r.Acks[0].Delay = new(time.Minute)
	s.commit(s.Acknowledge(s.now, r))
	s.wait(40 * time.Second)
	s.uncertainty = 0
	s.load(nil)
	s.wait(20*time.Second - time.Millisecond)
	require.Empty(t, s.take("a", 1))
}

func TestDelayedJobsHaveTheirOwnBound(t *testing.T) {
	s := newStory(t, 2*maxDelayed)
	s.settings.MaxLocks = 100
	s.settings.Backoff = Backoff{First: time.Hour, AppliesToKafkaClients: true}
	for first := uint64(0); first < maxDelayed; first += 100 {
		require.Equal(t, fmt.Sprintf("%d-%d#1", first, first+100), s.take("a", 1000))
		require.NoError(t, s.ack("a", Ack{first, first + 100, Release}))
	}
	require.Equal(t, maxDelayed, s.progress().Delayed)
	require.Equal(t, 1, s.FullOfDelays(noneDeleted))
	require.Zero(t, s.FullOfDelays(allDeleted))
	require.Empty(t, s.take("a", 1))
	s.wait(time.Hour)
	require.Equal(t, "0-100#2", s.take("a", 1000))
}

// newRetryingStory returns a story with HTTP workers, whose group keeps retrying.
func newRetryingStory(t *testing.T, end uint64) *story {
	s := newStory(t, end)
	s.receipts = true
	s.settings.KeepRetrying = true
	s.settings.Backoff = Backoff{First: time.Second, Max: time.Minute}
	return s
}

func TestHTTPWorkersKeepRetrying(t *testing.T) {
	s := newRetryingStory(t, 2)
	s.take("a", 2)
	for failures := 1; failures < 9; failures++ {
		require.NoError(t, s.ack("a", Ack{0, 2, Release}))
		s.wait(min(time.Second<<(failures-1), time.Minute) - time.Millisecond)
		require.Empty(t, s.take("a", 2))
		s.wait(time.Millisecond)
		if failures == FailingAfter-1 {
			require.Empty(t, s.Failing(noneDeleted))
			require.Equal(t, "0-1#5", s.take("a", 2), "it may be the job that crashes the worker")
		}
		s.take("a", 2)
	}
	s.load(nil)
	require.Equal(t, map[string]int{"g": 2}, s.Failing(noneDeleted))
	require.Empty(t, s.Failing(allDeleted))
	require.NoError(t, s.ack("a", Ack{0, 1, Reject}, Ack{1, 2, Renew}))

	// The lock expires, after more failures than the log can count.
	s.queue("g", 1).inFlight[0].failures = maxFailures
	s.wait(s.settings.LockDuration)
	s.load(nil)
	require.Equal(t, Unfinished{Delayed: 1, Failing: 1}, s.acquire("a", 1).Unfinished)
	s.wait(time.Minute)

	s.receipts = false
	require.Equal(t, "1-2#32767", s.take("member", 1))
	require.NoError(t, s.ack("member", Ack{1, 2, Release}))
	require.Equal(t, []Failure{{0, 1, Rejected}, {1, 2, Exhausted}}, s.failures(), "Kafka's clients have a limit")
}

// The jobs below bad always fail. Each of the others fails once, and must then get its retry.
func TestFailingJobsStopNoPartition(t *testing.T) {
	for name, c := range map[string]struct {
		bad     uint64
		memory  int64
		backoff time.Duration
		limit   int
	}{
		"many":                      {bad: 12_000, memory: 1 << 30, backoff: time.Second, limit: 1000},
		"more than fit into memory": {bad: 1000, memory: 200 * offsetMemory, backoff: time.Second, limit: 10},
		"a slow worker":             {bad: 200, memory: 1 << 30, backoff: time.Millisecond, limit: 1},
		"no backoff":                {bad: 200, memory: 1 << 30, limit: 10},
	} {
		const good = 100
		s := newRetryingStory(t, c.bad+good)
		s.settings.Backoff = Backoff{First: c.backoff, Max: 60 * c.backoff}
		s.memory = c.memory
		s.load(nil)
		for accepted, fetches := 0, 0; accepted < good; fetches++ {
			require.Less(t, fetches, 20_000, "%s: %+v", name, s.progress())
			for _, d := range s.acquire("a", c.limit).Deliveries {
				for _, r := range d.Locked {
					firstGood := r.End
					if r.Deliveries > 1 {
						firstGood = min(max(r.First, c.bad), r.End)
					}
					require.NoError(t, s.ack("a", Ack{r.First, firstGood, Release}, Ack{firstGood, r.End, Accept}))
					accepted += int(r.End - firstGood)
				}
			}
			s.wait(time.Second)
		}
		s.load(nil)
		require.EqualValues(t, c.bad, s.progress().Pending, name)
		require.Empty(t, s.drops, name)
	}
}

func TestFailingJobsMakeRoom(t *testing.T) {
	s := newRetryingStory(t, 2*maxPending)
	fill := func(partition uint32, n uint64) {
		c, err := s.Start(s.now, "g", "o", []Position{{Partition: partition, PartitionCount: 1}})
		require.NoError(t, err)
		s.commit(c)
		q := s.queue("g", partition)
		q.deliveredUpTo = n
		q.park(parkedSpan{end: n, state: delayed, failures: FailingAfter, due: s.uptime() + time.Minute})
	}
	fill(2, maxPending) // no worker reads this partition
	require.Equal(t, 2*maxPending, s.acquire("a", 1).Unfinished.Delayed, "the queue is not finished")
	s.wait(time.Minute)
	require.Equal(t, "0-1#1", s.take("a", 1))
	require.NoError(t, s.ack("a", Ack{0, 1, Accept}))

	fill(1, maxRetrying)
	s.wait(time.Minute)
	require.Equal(t, "0-1#1", s.take("a", 1))
	require.Equal(t, "90000-90001#1", s.take("a", 1))
}

func TestOnlyNewGroupsHaveSafeDefaults(t *testing.T) {
	s := newStory(t, 1)
	s.safeDefaults = true
	for _, name := range []string{"g", "new"} {
		c, err := s.Start(s.now, name, "o", []Position{{Partition: 2, PartitionCount: 1}})
		require.NoError(t, err)
		s.commit(c)
	}
	s.load(nil)
	require.False(t, s.HasSafeDefaults("g"))
	require.True(t, s.HasSafeDefaults("new"))
}

func TestReceiptsSurviveTheLeader(t *testing.T) {
	s := newStory(t, 3)
	s.receipts = true
	s.take("a", 3)
	s.Acknowledge(s.now, ackRequest("a", Ack{0, 1, Accept})) // a full disk refuses this change
	s.load(s.config.Locks)
	require.NoError(t, s.ack("a", Ack{0, 1, Accept}))

	s.now = s.now.Add(time.Hour) // without a leader
	s.load(nil)
	s.wait(s.settings.LockDuration - time.Second)
	require.Empty(t, s.take("b", 3))
	require.ErrorIs(t, s.ack("b", Ack{1, 2, Accept}), errcode.NotLocked)
	require.NoError(t, s.ack("a", Ack{1, 2, Renew}))
	s.wait(s.settings.LockDuration)
	s.load(nil)
	require.Equal(t, "1-2#2 2-3#1", s.take("b", 3), "only a renewal shows that the worker has got the record")
}

func TestDroppedJobsAreListedAndRedrivenOnce(t *testing.T) {
	s := newStory(t, 4)
	s.settings.DeliveryLimit = 1
	s.take("a", 4)
	require.NoError(t, s.ack("a", Ack{0, 1, Reject}, Ack{1, 2, Accept}, Ack{2, 3, Release}))
	s.wait(time.Minute)
	require.Equal(t, []Drop{{"g", 1, Rejected, 1, 0, 0}, {"g", 1, Exhausted, 1, 2, 2}, {"g", 1, Exhausted, 1, 3, 3}}, s.drops)
	s.load(nil)
	require.Equal(t, map[string]int{"g": 3}, s.Dropped(noneDeleted))
	require.Empty(t, s.Dropped(allDeleted))
	freed := s.acquire("a", 1).Freed
	require.Equal(t, []Failure{{0, 1, Rejected}, {2, 4, Exhausted}}, s.redrive())
	require.Error(t, freed.Err())
	s.load(nil)
	require.Empty(t, s.redrive())
	require.Empty(t, s.Dropped(noneDeleted))
	require.Equal(t, "0-1#1 2-4#1", s.take("a", 9))
}

func TestExpiredJobsAreListed(t *testing.T) {
	s := newStory(t, 100)
	s.take("a", 4)
	require.NoError(t, s.ack("a", Ack{0, 1, Release}, Ack{3, 4, Reject}))
	s.settings.Backoff = Backoff{First: time.Hour, AppliesToKafkaClients: true}
	require.NoError(t, s.ack("a", Ack{1, 2, Release}))
	s.redrive()
	s.Expire("g", func(uint32) uint64 { return 10 })
	require.NoError(t, s.ack("a", Ack{2, 3, Accept}))
	require.Equal(t, []Failure{{0, 2, Expired}, {3, 10, Expired}}, s.failures())

	// Retention comes between the lock and the read.
	d := s.acquire("a", 5).Deliveries
	d[0].LogStart, d[0].ReadUpTo = 50, 50
	s.commit(s.Settle("g", Holder{Name: "a"}, d))
	s.load(nil)
	require.Equal(t, []Failure{{0, 2, Expired}, {3, 50, Expired}}, s.failures())
	require.Empty(t, s.redrive())
}

func TestUnwrittenDeadLettersAreNotLostQuietly(t *testing.T) {
	s := newStory(t, 3)
	s.settings.DeadLetters.Topic = "dead"
	s.take("a", 3)
	require.NoError(t, s.ack("a", Ack{0, 3, Reject}))
	s.commit(s.WriteDeadLetters("g", []DeadLetters{{Of: s.DeadLetters("g")[:1]}})) // the setting was removed
	c, err := s.Move(s.now, "g", "o", []Position{{Partition: 1, Offset: 2}})
	require.NoError(t, err)
	s.commit(c)
	require.Equal(t, []Failure{{0, 2, Rejected}}, s.failures())
	require.Equal(t, "2-3#1", s.take("a", 3))
}

func TestFullListCountsItsOldestFailures(t *testing.T) {
	s := newStory(t, 1000)
	s.memory = 200 * offsetMemory
	s.load(nil)
	for i := uint64(0); i < 1000; i += 2 {
		s.take("a", 2)
		require.NoError(t, s.ack("a", Ack{i, i + 1, Reject}, Ack{i + 1, i + 2, Accept}))
	}
	s.load(nil)
	listed, unlisted := s.Failures("g", 1)
	require.NotZero(t, unlisted)
	require.Equal(t, 2*unlisted, listed[0].First)
	require.Equal(t, map[string]int{"g": 500}, s.Dropped(noneDeleted))
	c, _ := s.ForgetFailures("g", 1, false, nil)
	s.commit(c)
	s.load(nil)
	require.Empty(t, s.Dropped(noneDeleted))
}

func TestQueueWorksWhenOthersHaveUsedUpTheMemory(t *testing.T) {
	s := newStory(t, 1000)
	s.config.Queues.Add("o", s.memory)
	require.Equal(t, "0-8#1", s.take("a", 16))
}

// TestParkingAgainstModel compares the spans with a state for each offset, through snapshots, edits and loads.
func TestParkingAgainstModel(t *testing.T) {
	const end = 200
	rng := rand.New(rand.NewPCG(1, 0))
	s := newStory(t, end)
	s.queue("g", 1).deliveredUpTo = end
	var want [end]State
	for range 1000 {
		first := rng.Uint64N(end - 5)
		edit := parkedSpan{first: first, end: first + 1 + rng.Uint64N(5), state: State(rng.IntN(int(stateCount)))}
		s.queue("g", 1).park(edit)
		s.queue("g", 1).saveLater()
		s.wait(0)
		for i := edit.first; i < edit.end; i++ {
			want[i] = edit.state
		}
		if rng.IntN(20) == 0 {
			taken := s.config.Queues.Taken()
			s.load(nil)
			require.Equal(t, taken, s.config.Queues.Taken())
		}
		var got [end]State
		for _, parked := range s.queue("g", 1).parked.spans {
			for i := parked.first; i < parked.end; i++ {
				got[i] = parked.state
			}
		}
		require.Equal(t, want, got)
	}
}

func TestRetriesTakeTurnsWithNewJobs(t *testing.T) {
	s := newStory(t, 9)
	s.settings.Backoff = Backoff{First: time.Second, AppliesToKafkaClients: true}
	s.take("a", 2)
	require.NoError(t, s.ack("a", Ack{0, 2, Release}))
	s.wait(time.Second)
	for _, want := range []string{"0-1#2", "2-3#1", "1-2#2", "3-4#1"} {
		require.Equal(t, want, s.take("a", 1))
	}
}

func TestRedrivenJobThatIsCompactedAwayIsListed(t *testing.T) {
	s := newStory(t, 2)
	s.take("a", 1)
	require.NoError(t, s.ack("a", Ack{0, 1, Reject}))
	s.redrive()
	s.take("a", 2)
	s.load(nil)
	d := s.acquire("a", 2).Deliveries
	d[0].ReadUpTo = 2
	s.commit(s.Settle("g", Holder{Name: "a"}, d))
	require.Equal(t, []Failure{{0, 1, Expired}}, s.failures())
}

func TestOldDeadLettersMakeSpaceForThoseOfOtherPartitions(t *testing.T) {
	s := newStory(t, 0)
	old := s.groups["g"].addQueue(2)
	for i := range uint64(maxFailedRanges) {
		old.markFailed(2*i, 2*i+1, DeadLettered)
	}
	for i := range uint64(100) {
		s.queue("g", 1).markFailed(2*i, 2*i+1, DeadLettered)
	}
	require.Len(t, s.failures(), 100)
	require.Equal(t, maxFailedRanges+minFailedRanges, s.ListedSpans("g"))
}

func noneDeleted(uint32) bool { return false }
func allDeleted(uint32) bool  { return true }

func TestReadPastTrimmedRecordsSparesRunningJobs(t *testing.T) {
	s := newStory(t, 100)
	s.take("a", 2)
	require.NoError(t, s.ack("a", Ack{0, 1, Release}))

	// The worker still runs job 1, when a trim comes between its next lock and the read.
	d := s.acquire("a", 1).Deliveries
	require.Equal(t, []Range{{0, 1, 2}}, d[0].Locked)
	d[0].LogStart, d[0].ReadUpTo = 10, 10
	s.commit(s.Settle("g", Holder{Name: "a"}, d))
	require.NoError(t, s.ack("a", Ack{1, 2, Accept}))
	require.Equal(t, []Failure{{0, 1, Expired}, {2, 10, Expired}}, s.failures())
}
