package upload

import (
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// replaceDuring gives the bucket other objects for the first request with a prefix, like an object store that has
// restarted without its volume. The objects stay for the given number of further requests.
func (b *memBucket) replaceDuring(prefix string, further int, objects map[string]storedObject) {
	volume, began := b.objects, false
	b.before = func(request string) error {
		switch {
		case !began && strings.HasPrefix(request, prefix):
			b.objects, began = objects, true
		case began && further == 0:
			b.objects, b.before = volume, nil
		case began:
			further--
		}
		return nil
	}
}

func TestListingWithoutClaimShowsNoLoss(t *testing.T) {
	s := startDirect(t)
	require.NoError(t, s.appendStub(s.uploadBundle()))
	require.NoError(t, s.tierer.setIncomplete(t.Context(), true))
	s.tierer.bundles.compared = false
	s.bucket.replaceDuring("list direct/", 2, map[string]storedObject{})
	s.Tier(t.Context())
	require.NoError(t, s.Status().Direct.Damage)
	require.False(t, s.Status().Direct.Compared)
	s.settle()
	require.Equal(t, DirectStatus{Compared: true}, s.Status().Direct)
}

// The copies have gone to a store without its volume, so the former bucket is still needed.
func TestListingWithoutClaimDoesNotEndTheCopy(t *testing.T) {
	s := startDirect(t)
	require.NoError(t, s.appendStub(s.uploadBundle()))
	copies := maps.Clone(s.bucket.objects)
	maps.DeleteFunc(copies, func(key string, _ storedObject) bool { return !strings.HasPrefix(key, "direct/") })
	s.moveToNewPrefix()
	s.bucket.replaceDuring("list direct/1/", 2, copies)
	s.settle()
	require.True(t, s.Status().Direct.Compared)
	require.Len(t, s.bucket.keys("direct/"), 1)
}
