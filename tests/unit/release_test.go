// Package unit tests all libraries together. The tests of each package are next to its code.
package unit

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/storage"
)

// Each library must report the version that go.mod requires, because a release tags it with that version.
func TestVersions(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", "..", "go.mod"))
	require.NoError(t, err)
	for module, version := range map[string]string{
		"storage":     storage.Version,
		"net":         wire.Version,
		"replication": replication.Version,
	} {
		require.Contains(t, string(text), "github.com/zue-log/zue/"+module+" v"+version+"\n")
	}
}
