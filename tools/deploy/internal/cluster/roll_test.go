package cluster

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNodeIsStoppedOnlyAfterExplicitYes(t *testing.T) {
	exited := errors.New("exit status 1")
	reasons, err := reasonsNotToStop(`{"can_stop":true}`, nil)
	require.NoError(t, err)
	require.Empty(t, reasons)

	reasons, err = reasonsNotToStop(`{"can_stop":false,"reasons":["node 2 is down"]}`, exited)
	require.NoError(t, err)
	require.Equal(t, "node 2 is down", reasons)

	for _, output := range []string{"", "Welcome to the machine", `{"error":"timeout"}`} {
		_, err = reasonsNotToStop(output, nil)
		require.ErrorContains(t, err, "unexpected output")
		_, err = reasonsNotToStop(output, exited)
		require.ErrorIs(t, err, exited)
	}
}

// Otherwise a rolling restart would wait forever for a successor of the leader.
func TestLeaderOfOnlyStandbysNeedsNoSuccessor(t *testing.T) {
	for standbys, want := range map[string]bool{"[2, 3]": true, "[3]": false, "[]": false} {
		v, err := parseView(`{"nodes": [{"node": 2}, {"node": 3},
			{"node": 1, "status": {"role": "leader", "cluster": {"node": 1, "standbys": `+standbys+`}}}]}`, nil)
		require.NoError(t, err)
		require.Equal(t, want, v.leadsOnlyStandbys(), standbys)
	}
}
