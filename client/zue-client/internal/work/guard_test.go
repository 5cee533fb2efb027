package work

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestGuardTellsABrokenCommandFromBadJobs(t *testing.T) {
	var guard failureGuard
	spared := func(offset uint64) bool {
		j := &job{deliveries: 1, lastAttempt: true}
		j.Offset = offset
		return guard.fail(time.Time{}, j).spares(j)
	}
	for offset := range uint64(20) {
		require.True(t, spared(offset), "the command has never worked")
	}
	guard.succeed()
	for offset := range uint64(20) {
		require.False(t, spared(offset), "the job has failed before and after a success")
	}
	for i := range uint64(20) {
		require.Equal(t, i+1 >= longStreak, spared(100+i), "an outage begins")
	}
}
