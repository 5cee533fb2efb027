package server

import (
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
)

// An operator has removed the state file, with which this server refused the log of an earlier version, and has
// salvaged the log.
func TestFormerUsersAreNotIgnored(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log, err := storage.Open(dir, storage.Options{ManualCommit: true})
	require.NoError(t, err)
	noop := storage.NewEntry(1, 1, storage.KindControl, []byte{1}) // the first entry never creates a topic
	body, _ := catalog.New(10, catalog.DefaultPolicy).Change([]catalog.Change{{Op: catalog.Create, Name: "__users", Partitions: 1}})
	require.NoError(t, log.WriteEntries(noop, storage.NewEntry(2, 1, storage.KindControl, body)))
	require.NoError(t, log.Close())
	require.NoError(t, os.Remove(filepath.Join(dir, "state")))
	src, err := rebuild.Open(t.Context(), dir, rebuild.Options{Salvage: true})
	require.NoError(t, err)
	_, err = src.Replace(t.Context(), dir, filepath.Join(dir, rebuild.OldDir, "damaged"))
	require.NoError(t, err)
	_, err = StartMember(MemberOptions{Dir: dir, Listener: harness.Listen(t).(*net.TCPListener)})
	require.ErrorContains(t, err, "users in an earlier format")
}
