package cluster

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

func TestDamageThatAFollowerHasListed(t *testing.T) {
	t.Parallel()
	poll := fixed(nil)
	for _, n := range poll.Nodes {
		n.Status.Bucket = &api.BucketStatus{Location: "b", Damage: "an object is missing"}
	}
	poll.Leader.Bucket = &api.BucketStatus{Location: "b", Uploading: true}
	require.Contains(t, fmt.Sprint(poll.Problems()), "the bucket b is damaged (an object is missing)")
}
