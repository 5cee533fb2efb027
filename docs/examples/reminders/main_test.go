package main

import (
	"context"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/zuetest"
)

// lines passes each write to a channel.
type lines chan string

func (l lines) Write(p []byte) (int, error) {
	l <- string(p)
	return len(p), nil
}

func TestReminders(t *testing.T) {
	node := zuetest.Start(t, zuetest.Topic("reminders", 1)).Addrs()[0]
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	var worker sync.WaitGroup
	defer worker.Wait()
	defer stop()
	do := func(args ...string) error { return run(ctx, node, io.Discard, args...) }
	delivered := make(lines, 10)
	next := func() string {
		select {
		case line := <-delivered:
			return line
		case <-ctx.Done():
			return "nothing"
		}
	}

	require.NoError(t, do("set", "rent", "1h", "pay the rent"))
	require.NoError(t, do("set", "tea", "1h", "replaced"))
	require.NoError(t, do("set", "tea", "1ms", "the tea is ready"))
	worker.Go(func() { assert.ErrorIs(t, run(ctx, node, delivered, "deliver"), context.Canceled) })
	require.Equal(t, "tea: the tea is ready\n", next())
	require.ErrorIs(t, do("cancel", "tea"), errNotPending)
	require.ErrorContains(t, do("snooze", "rent", "0s"), "has fallen due")
	require.NoError(t, do("cancel", "rent"))
	require.NoError(t, do("snooze", "tea", "0s"))
	require.Equal(t, "tea: the tea is ready\n", next())
}
