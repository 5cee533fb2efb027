package api

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

// A client must be able to list the ACLs of a newer server, but not mistake a new permission for one that it knows.
func TestPermissionOfALaterRelease(t *testing.T) {
	var acls []ACL
	require.NoError(t, json.Unmarshal([]byte(`[{"permission":"later","on":"a"},{"permission":"read","on":"b"}]`), &acls))
	require.Equal(t, "unknown on a", acls[0].String())
	require.False(t, acls[0].Permission.Valid())
	require.Equal(t, PermissionRead, acls[1].Permission)

	_, known := ParsePermission("unknown")
	require.False(t, known)
}
