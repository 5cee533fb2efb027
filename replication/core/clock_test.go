package core

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestClock(t *testing.T) {
	const start = 60 * 365 * 24 * time.Hour // in 2029
	uptime, step := time.Second, time.Duration(0)
	c := clock{now: func() (time.Duration, time.Duration) { return start + uptime + step, uptime }}
	check := func(step time.Duration, why string) {
		t.Helper()
		require.Equal(t, (start + uptime + step).Milliseconds(), c.read(), why)
	}
	check(0, "first reading")
	uptime += time.Hour
	check(0, "later")

	step = 30 * time.Second
	check(step, "a small step")
	step = 20 * 365 * 24 * time.Hour
	check(30*time.Second, "a mistyped year")
	uptime += 50 * time.Minute
	check(30*time.Second, "50 minutes later")
	step = 0
	check(0, "corrected")

	step = 24 * time.Hour
	check(0, "a machine that was suspended")
	uptime += 61 * time.Minute
	check(step, "an hour later")
	uptime += time.Minute
	check(step, "from then on")
	step = -time.Hour
	check(step, "a step back")
}

func TestUnknownTime(t *testing.T) {
	now := time.Hour
	c := clock{now: func() (time.Duration, time.Duration) { return now, time.Second }}
	require.Zero(t, c.read(), "a machine without a battery")
	now = 60 * 365 * 24 * time.Hour
	require.Equal(t, now.Milliseconds(), c.read(), "it has asked a time server")
}
