package broker

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWriteLoad(t *testing.T) {
	const fast, slow = 2 * busyAppendRate, busyAppendRate / 2
	now, appended := time.Now(), uint64(0)
	sampler := loadSampler{sampledAt: now}
	for i, step := range []struct {
		elapsed        time.Duration
		bytesPerSecond float64
		want           writeLoad
	}{
		{time.Hour, 1, idle},
		{10 * time.Second, slow, idle},
		{time.Hour, slow, maybeBusy}, // all of it may have been appended in the last minutes
		{time.Second, 0, idle},
		{time.Minute, fast, maybeBusy},
		{time.Second, 0, idle}, // the burst was over
		{time.Second, fast, maybeBusy},
		{time.Millisecond, 0, maybeBusy}, // too short for a sample
		{time.Second, fast, busy},
		{10 * time.Second, fast, busy},
		{time.Hour, fast, maybeBusy}, // the previous sample is too old to confirm this one
	} {
		now = now.Add(step.elapsed)
		appended += uint64(step.bytesPerSecond * step.elapsed.Seconds())
		require.Equal(t, step.want, sampler.sample(now, func() uint64 { return appended }), "step %d", i)
	}
}

func TestPausesBetweenMoves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const partition, other, longWait = 7, 8, time.Hour
		var r Redirector
		requirePause := func(pause time.Duration) {
			time.Sleep(pause - time.Second)
			require.False(t, r.mayMove(partition))
			require.True(t, r.mayMove(other))
			time.Sleep(time.Second)
			require.True(t, r.mayMove(partition))
		}
		r.served = true
		r.noteMove(partition, 100)
		r.noteFetch(partition+trackedPartitions, 100)
		require.Equal(t, maxWaitAfterMove, r.limitWait(longWait))
		r.noteFetch(partition, 101)
		require.Equal(t, longWait, r.limitWait(longWait))
		requirePause(moveInterval)

		// The pause after a failed move begins with the return, however long the consumer has tried.
		r.noteMove(partition, 200)
		time.Sleep(time.Hour)
		r.noteFetch(partition, 200)
		requirePause(failedMovePause)
	})
}
