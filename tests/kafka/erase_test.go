package kafka

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
)

// find returns an error if a file of a node has a text.
func (c *cluster) find(text string) error {
	for _, n := range c.nodes {
		if err := n.CheckErased(text); err != nil {
			return err
		}
	}
	return nil
}

// The offsets of a deleted group leave the files, and the next leader loads only the offsets of the other group.
func TestEraseGroup(t *testing.T) {
	t.Parallel()
	c := newClusterOf(t, 3, "--max-compaction-lag=1s")
	c.createTopic("orders", 1)
	for _, commit := range [][2]string{{"kept", "SECRET-older"}, {"deleted", "SECRET-deleted"}, {"kept", "KEPT"}} {
		var offsets kadm.Offsets
		offsets.Add(kadm.Offset{Topic: "orders", At: 7, LeaderEpoch: -1, Metadata: commit[1]})
		c.eventually("the commit", func(ctx context.Context) error {
			return c.admin.CommitAllOffsets(ctx, commit[0], offsets)
		})
	}
	require.Error(t, c.find("SECRET-deleted"))
	_, err := c.admin.DeleteGroup(t.Context(), "deleted")
	require.NoError(t, err)
	c.eventually("the removal", func(context.Context) error { return c.find("SECRET") })

	c.killLeader()()
	c.eventually("the offsets", func(ctx context.Context) error {
		kept, err := c.admin.FetchOffsets(ctx, "kept")
		deleted, otherErr := c.admin.FetchOffsets(ctx, "deleted")
		if err := errors.Join(err, otherErr); err != nil {
			return err
		}
		require.Empty(t, deleted)
		require.Equal(t, "KEPT", kept["orders"][0].Metadata)
		return nil
	})
}
