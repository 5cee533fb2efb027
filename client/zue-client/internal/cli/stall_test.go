package cli

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestStallTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := WithStallTimeout(t.Context(), 10*time.Second)
		defer stop()
		derived, cancel := context.WithCancel(ctx)
		defer cancel()
		for range 10 {
			require.NoError(t, Pause(derived, 9*time.Second))
			ctx.Progress()
		}
		require.Error(t, Pause(derived, 11*time.Second))
		require.Equal(t, context.DeadlineExceeded, derived.Err())
	})
}
