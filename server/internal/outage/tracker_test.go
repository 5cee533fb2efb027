package outage

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// fakeNode is all that a tracker observes.
type fakeNode struct {
	err        error
	leaderless time.Duration
}

func (n *fakeNode) Err() error          { return n.err }
func (n *fakeNode) Tick() time.Duration { return time.Second }

func (n *fakeNode) Observation() cluster.Observation {
	return cluster.Observation{At: time.Now(), LastHadLeader: time.Now().Add(-n.leaderless)}
}

func newFakeTracker() (*Tracker, *fakeNode) {
	n := new(fakeNode)
	return NewTracker(Options{Log: n, Node: n, Cluster: n, Limits: new(limit.Limits)}), n
}

func TestFailedAppendIsReportedForAWhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker, _ := newFakeTracker()
		tracker.NoteFailure(errcode.New(errcode.TooLarge, "the client's own error"))
		require.Empty(t, Warnings(tracker.Status()))

		tracker.NoteFailure(errcode.New(errcode.Timeout, "too slow"))
		require.Contains(t, tracker.Status()[timedOut].Problem, "too slow")
		time.Sleep(failureLasts)
		require.Empty(t, Warnings(tracker.Status()))
		require.EqualValues(t, 1, tracker.Status()[timedOut].Count)
	})
}

func TestRedirectCountsOnlyWithoutALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker, node := newFakeTracker()
		redirect := errcode.New(errcode.NotLeader, "ask node 2")
		node.leaderless = LeaderlessAfter
		require.Empty(t, Warnings(tracker.Status()))
		tracker.NoteFailure(redirect)

		node.leaderless++
		require.Len(t, Warnings(tracker.Status()), 1)
		tracker.NoteFailure(redirect)
		require.EqualValues(t, 1, tracker.Status()[noLeader].Count)
	})
}

func TestFailedLogIsNoWarning(t *testing.T) {
	tracker, node := newFakeTracker()
	node.err = errors.New("the disk is gone")
	require.Equal(t, node.err, tracker.Failure())
	require.Contains(t, tracker.Status()[logFailed].Problem, "the disk is gone")
	require.Empty(t, Warnings(tracker.Status()))
}
