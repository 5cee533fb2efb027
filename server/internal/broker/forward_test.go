package broker

import (
	"reflect"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/tests/harness/reference"
)

// Nodes of different releases forward requests to each other, so the names of these Go fields are part of a protocol.
func TestForwardingInterface(t *testing.T) {
	reference.CheckInterface(t, "forwarding", slices.Concat(
		reference.RequestFacts("request", reflect.TypeFor[forwardedRequest]()),
		reference.ResponseFacts("response", reflect.TypeFor[forwardedResponse]())))
}

// A newer leader may add fields to a response. The change has been applied by then, so the follower must not fail.
func TestResponseOfANewerLeader(t *testing.T) {
	var response forwardedResponse
	require.NoError(t, decodeResponse([]byte(`{"result":{"Offsets":[7],"Later":1},"later":true}`), &response))
	var outcome appendOutcome
	require.NoError(t, decodeResponse(response.Result, &outcome))
	require.Equal(t, []uint64{7}, outcome.Offsets)
}

// A leader refuses a request that it does not fully understand, and says that it has changed nothing.
func TestRequestOfANewerFollower(t *testing.T) {
	var request forwardedRequest
	err := decodeRequest([]byte(`{"operation":"append","later":true}`), &request)
	require.ErrorIs(t, err, errcode.InvalidRequest)
}
