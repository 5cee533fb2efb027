package cluster

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRollingUpgradeNeedsMinLevel(t *testing.T) {
	check := func(level int) error {
		v, err := parseView(fmt.Sprintf(`{"nodes": [{"node": 1, "status": {"format_level": %d}}]}`, level), nil)
		require.NoError(t, err)
		return v.checkMinLevel()
	}
	require.ErrorContains(t, check(1), `run "zue-client cluster raise-level 3" first`)
	require.Error(t, check(2))
	require.NoError(t, check(3))
	require.NoError(t, check(0), "a node that does not know the level must not prevent the upgrade")
}
