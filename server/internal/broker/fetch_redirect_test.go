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
		{time.Hour, slow, idle},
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

func TestMovesAreRememberedForAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r Redirector
		require.False(t, r.movedRecently(7))
		require.Equal(t, time.Minute, r.limitWait(time.Minute))
		r.noteMove(7)
		require.Equal(t, maxWaitAfterMove, r.limitWait(time.Minute))
		time.Sleep(moveInterval - time.Second)
		require.True(t, r.movedRecently(7))
		require.False(t, r.movedRecently(8))
		time.Sleep(time.Second)
		require.False(t, r.movedRecently(7))
	})
}
