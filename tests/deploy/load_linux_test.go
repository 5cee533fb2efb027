//go:build packaging

package deploy

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
)

// appendInterval is the time between two appends of a client. It leaves the processors to the upgrade.
const appendInterval = 5 * time.Millisecond

// load appends records until stop is called.
type load struct {
	client *client.Client
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	mu     sync.Mutex
	stored map[uint64]string // acknowledged records by their offsets
	errs   []error           // that the client returned although it retries
	slow   time.Duration     // the longest time that an append took
}

// startLoad starts clients that append one record after the other, and never try again themselves.
func startLoad(t *testing.T, options client.Options, addresses ...string) *load {
	t.Helper()
	c, err := client.Dial(t.Context(), addresses, options)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{client: c, cancel: cancel, stored: map[uint64]string{}}
	for i := range 4 {
		l.tasks.Go(func() {
			ticker := time.NewTicker(appendInterval)
			defer ticker.Stop()
			for n := 0; ctx.Err() == nil; n++ {
				l.append(fmt.Sprintf("client %d record %d", i, n))
				<-ticker.C
			}
		})
	}
	t.Cleanup(func() { cancel(); l.tasks.Wait() })
	return l
}

func (l *load) append(value string) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	start := time.Now()
	offset, err := l.client.Append(ctx, nil, []byte(value))
	took := time.Since(start)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.slow = max(l.slow, took); err != nil {
		l.errs = append(l.errs, err)
		return
	}
	if old, ok := l.stored[offset]; ok {
		value = old + " and " + value // one of them is lost, which stop reports
	}
	l.stored[offset] = value
}

// pause returns the longest time that an append took since the last call.
func (l *load) pause() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	slow := l.slow
	l.slow = 0
	return slow.Round(time.Millisecond)
}

// errors returns the errors of all appends so far.
func (l *load) errors() []error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.errs)
}

// stop ends the load, and checks that the log has all records that were acknowledged.
func (l *load) stop(t *testing.T) {
	t.Helper()
	l.cancel()
	l.tasks.Wait()
	end, err := l.client.EndOffset(t.Context())
	require.NoError(t, err)
	tail := l.client.Tail(0, client.TailOptions{To: []uint64{end}})
	defer tail.Close()
	left := len(l.stored)
	for tail.Next(t.Context()) {
		r := tail.Record()
		if want, ok := l.stored[r.Offset]; ok {
			require.Equal(t, want, string(r.Value), "record %d", r.Offset)
			left--
		}
	}
	require.NoError(t, tail.Err())
	require.Zero(t, left, "acknowledged records are missing")
	t.Logf("the log has all %d acknowledged records", len(l.stored))
}
