package sim

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

// confirmedIn has its own parser, which ignores errors. If the format of a head changed, the checker would otherwise
// accept restores that end too early, and no seed would fail.
func TestCheckerUnderstandsHead(t *testing.T) {
	objects := store{}
	require.NoError(t, repository.WriteHead(t.Context(), objects, 1, storage.Position{Index: 42}))
	require.EqualValues(t, 42, confirmedIn(objects, ""))
}
