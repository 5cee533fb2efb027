package recordtext

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// A worker must accept the records of a newer server, whereas a user's mistyped member must be refused.
func TestResponseOfALaterRelease(t *testing.T) {
	text := []byte(`{"value":"v","later":1,"headers":[{"key":"k","value":"h","later":2}]}`)
	r, err := ParseResponse(text)
	require.NoError(t, err)
	require.Equal(t, "v", string(r.Value))
	require.Len(t, r.Headers, 1)

	_, err = new(Encoding).ParseJSON(text, 0)
	require.ErrorContains(t, err, "unknown member")
}
