package broker

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestDeadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		parent, stop := context.WithCancel(t.Context())
		d := newDeadlines(parent)
		for wait := time.Millisecond; wait < 2*time.Second; wait += 7 * time.Millisecond {
			start := time.Now()
			<-d.after(wait).Done()
			require.WithinRange(t, time.Now(), start.Add(wait*9/10), start.Add(wait+time.Millisecond))
		}
		first := d.after(time.Second)
		<-time.After(deadlineStep / 2)
		require.Same(t, first, d.after(time.Second))

		stop()
		synctest.Wait()
		require.Error(t, first.Err())
		require.Empty(t, d.pending)
	})
}
