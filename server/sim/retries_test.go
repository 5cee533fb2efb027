package sim

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The leader of term 3 is paused, and does not know that its successor has released the job.
func TestReceiptAtDeposedLeader(t *testing.T) {
	var w world
	var j job
	w.jobs = map[job]jobState{j: {reservations: []reservation{{holder: "a", until: time.Second, term: 2}, {term: 4}}}}
	require.True(t, w.hasReceipt(j, "a", 3))
	require.False(t, w.hasReceipt(j, "b", 3))
	require.False(t, w.hasReceipt(j, "a", 4))
	require.False(t, w.hasReceipt(j, "a", 1))
}
