package upload

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// newFollower returns a node that follows the server, and has its log up to now.
func (s *server) newFollower() *server {
	f := s.clone()
	f.follows = true
	return f
}

func TestFollowerWithUnmountedBucket(t *testing.T) {
	f := startTiered(t).newFollower()
	f.settle()
	require.Equal(t, f.bucketState().Current.Serial, f.sawClaim)

	mount := f.bucket.unmount()
	f.settle()
	require.Zero(t, f.sawClaim)
	require.ErrorIs(t, f.Status().FollowerErr, ErrDifferentBuckets)

	mount()
	f.settle()
	require.NotZero(t, f.sawClaim)
	require.NoError(t, f.Status().FollowerErr)

	f.bucket.fail("")
	f.settle()
	require.Zero(t, f.sawClaim)
	require.ErrorIs(t, f.Status().FollowerErr, errDown)
}

// A synchronized copy of the bucket may have the small claim long before the large object.
func TestFollowerLooksForNewestObject(t *testing.T) {
	f := startTiered(t).newFollower()
	delete(f.bucket.objects, f.bucket.keys("tier/")[0])
	f.settle()
	require.Zero(t, f.sawClaim)
	require.NoError(t, f.Status().FollowerErr)
}

// The leader has replaced the claim that the follower knows. That is no reason to alarm the operator.
func TestLaggingFollowerReportsNoError(t *testing.T) {
	leader := startTiered(t)
	f := leader.newFollower()
	leader.restart()
	leader.settle()
	f.readIndex = func() error {
		f.core = leader.core
		return nil
	}
	f.settle()
	require.Zero(t, f.Status().Failures)
	require.Equal(t, leader.bucketState().Current.Serial, f.sawClaim)
}
