package server

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/vfs"
)

// slowState is a disk on which each sync of a new log's state file takes a long time.
type slowState struct{ vfs.OS }

func (fs slowState) Create(name string) (vfs.File, error) {
	f, err := fs.OS.Create(name)
	if err != nil || filepath.Base(name) != "state" {
		return f, err
	}
	return slowFile{f}, nil
}

type slowFile struct{ vfs.File }

func (f slowFile) Sync() error {
	time.Sleep(250 * time.Millisecond)
	return f.File.Sync()
}

// A new node is a voter as soon as it has applied its promotion, but its log becomes readable only when the membership is saved.
// In between, it must not conclude from the empty log that the cluster has no users.
func TestJoiningNodeNeverServesAnonymousClients(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	wiped := c.followers(c.led)[0]
	wiped.stop()
	require.NoError(t, os.RemoveAll(wiped.dir))
	o := wiped.options(wiped.listen())
	o.Storage.FS = slowState{}
	var err error
	wiped.Member, err = StartMember(o)
	require.NoError(t, err)

	c.eventually("the node asks for authentication", func() error {
		conn := dial(t, wiped.addr)
		defer conn.Close()
		_, err := wire.Exchange(conn, wire.UsersRequest{}.AppendTo(nil), wire.TypeUsersResponse)
		var refusal *wire.Error
		require.ErrorAs(t, err, &refusal, "an anonymous client has the permissions of an administrator")
		if refusal.Code != wire.CodeUnauthenticated {
			return err
		}
		return nil
	})
}
