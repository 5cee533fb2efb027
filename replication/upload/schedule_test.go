package upload

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Buckets charge for each request, so these tests pin when the uploader makes them. Their clock is simulated.

func seconds(times ...time.Duration) *[]time.Duration {
	for i := range times {
		times[i] *= time.Second
	}
	return &times
}

// startArchiving returns a server that has just taken over its bucket, and tiers no further records.
func startArchiving(t *testing.T) *server {
	s := startTiered(t).fork()
	s.opts.Tier.ManyObjects = 1
	s.runInSteps(time.Second, time.Second)
	return s
}

func TestIdleNodesCheckOnceAMinute(t *testing.T) {
	leader := startArchiving(t)
	requests := leader.bucket.watch("", nil)
	leader.runInSteps(3*time.Minute, time.Second)
	require.Equal(t, *seconds(60, 120, 180), slices.Compact(*requests))

	f := leader.newFollower()
	requests = f.bucket.watch("", nil)
	f.runInSteps(3*time.Minute, time.Second)
	require.Equal(t, seconds(1, 1, 61, 61, 121, 121), requests, "one request for the mark, and one for the claim")

	requests = f.bucket.watch("", errDown)
	f.restart()
	f.runInSteps(time.Minute, time.Second)
	require.Equal(t, seconds(1, 2, 4, 8, 16, 32), requests)
}

// A record is archived after two thirds of the interval. The head follows when the log has been quiet for twice as
// long.
func TestTimesOfArchiveAndHead(t *testing.T) {
	for prefix, want := range map[string]time.Duration{"put log/": 10, "put head/": 30} {
		s := startArchiving(t)
		requests := s.bucket.watch(prefix, nil)
		s.appendRecord()
		s.runInSteps(5*time.Second, time.Second)
		require.Equal(t, 5*time.Second, s.Status().Lag)
		s.runInSteps(time.Minute, time.Second)
		require.Equal(t, seconds(want), requests, prefix)
		s.clock.elapsed += time.Second
		require.Zero(t, s.Status().Lag)
	}
}

func TestEachOutageBeginsWithShortPauses(t *testing.T) {
	s := startArchiving(t)
	for range 2 {
		s.clock.elapsed += maxListingInterval
		attempts := s.bucket.watch("list segments", errDown)
		s.runInSteps(200*time.Second, time.Second)
		require.Equal(t, seconds(1, 2, 4, 8, 16, 32, 64, 124, 184), attempts)
		s.bucket.before = nil
		s.settle()
		require.NoError(t, s.Status().Err)
	}
}

func TestFailedTieringIsRetriedEachSecond(t *testing.T) {
	s := startTiered(t)
	attempts := s.bucket.watch("put tier/", errDown)
	s.appendRecord()
	s.runInSteps(time.Second, time.Second)
	s.runInSteps(2*time.Second, time.Second/2)
	require.Equal(t, seconds(1, 2, 3), attempts)
	require.Equal(t, 2*time.Second, s.Status().Tier.Lag)
	require.Greater(t, s.Status().Tier.BacklogBytes, int64(1000))
}

func TestNewLeaderWaitsForClocksBeforeItWarns(t *testing.T) {
	s := startTiered(t)
	s.restart()
	s.knowsNoTime = true
	s.runInSteps(clockWait, time.Second)
	require.NoError(t, s.Status().Err)
	s.runInSteps(time.Second, time.Second)
	require.ErrorIs(t, s.Status().Err, errNoTime)

	s.knowsNoTime = false
	s.settle()
	require.NoError(t, s.Status().Err)
	require.Equal(t, s.contents().BaseBackups[0].Time, s.Status().OldestBaseBackup)
}

// Once more bytes were appended since the last base backup than the log has, restoring from a new one is cheaper than
// replaying them.
func TestBaseAfterTheLogHasTurnedOver(t *testing.T) {
	s := startTiered(t)
	log := s.log.Metrics()
	for excess := range 2 {
		s.maintainer.appendedBytes = log.Bytes - uint64(log.EntryBytes) - uint64(excess)
		s.run(2 * time.Hour)
		require.Len(t, s.contents().BaseBackups, 1+excess)
	}
}

// Transfers at full speed would delay appends. Only a node that stops must hurry.
func TestTransfersArePaced(t *testing.T) {
	s := newServer(t)
	paced := func(work func(context.Context)) (sum int) {
		s.opts.Pace = func(_ context.Context, bytes int) { sum += bytes }
		s.opts.Tier.Pace = s.opts.Pace
		work(t.Context())
		return sum
	}
	const recordBytes = 1000
	ship := func(ctx context.Context) { s.Ship(ctx, false) }
	tier := func(ctx context.Context) { s.Tier(ctx) }
	s.appendRecord()
	ship(t.Context())
	require.Greater(t, paced(s.Maintain), recordBytes, "a base backup")
	require.Greater(t, s.Status().SentBytes, int64(recordBytes))
	tier(t.Context())

	s.appendRecord()
	s.clock.elapsed += 10 * time.Second
	require.Greater(t, paced(ship), recordBytes, "an archived segment")
	require.Greater(t, paced(tier), recordBytes, "a tiered object")
	s.appendRecord()
	require.Zero(t, paced(func(ctx context.Context) { s.Ship(ctx, true) }))

	s.scrubber = scrubber{u: s.Uploader, term: s.Term(), due: s.contents().DataObjects()}
	scrubbed := paced(s.Scrub)
	require.Positive(t, scrubbed)
	require.EqualValues(t, scrubbed, s.Status().ScrubbedBytes)

	s.moveToNewPrefix()
	s.opts.Tier.ManyObjects = 1
	ship(t.Context())
	s.Maintain(t.Context())
	tier(t.Context()) // waits for the majority
	require.Greater(t, paced(tier), recordBytes, "a copy from the former bucket")
}
