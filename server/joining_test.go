package server_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/servertest"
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

// A new node is a voter as soon as it has applied its promotion, but its log becomes readable only when the membership
// is saved. In between, it must not conclude from the empty log that the cluster has no users.
func TestJoiningNodeNeverServesAnonymousClients(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	wiped := c.Followers(c.Led)[0]
	wiped.Shutdown()
	startEmptyWith(wiped, func(o *server.MemberOptions) { o.Storage.FS = slowState{} })
	c.Eventually("the node asks for authentication", func() error {
		err := listUsersAnonymously(wiped)
		var refusal *wire.Error
		require.ErrorAs(t, err, &refusal, "an anonymous client has the permissions of an administrator")
		if refusal.Code != wire.CodeUnauthenticated {
			return err
		}
		return nil
	})
}

// A node with only a weak secret cannot belong to a cluster with users. That changes when the operator adds the right
// one to the file.
func TestJoiningNodeWithCorrectedSecretRefusesAnonymousClients(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 3, false)
	for _, n := range c.Nodes {
		n.Shutdown()
	}
	wiped := c.Nodes[2]
	startEmptyWith(wiped, func(o *server.MemberOptions) { servertest.WriteFile(t, o.SecretFile, "changeme") })
	require.NoError(t, listUsersAnonymously(wiped))

	servertest.WriteFile(t, wiped.Instance().Options.SecretFile, servertest.Secret+"\nchangeme\n")
	require.Eventually(t, func() bool {
		return len(wiped.Instance().Keys.Secrets()) == 2
	}, servertest.Patience, 10*time.Millisecond)
	var refusal *wire.Error
	require.ErrorAs(t, listUsersAnonymously(wiped), &refusal)
	require.Equal(t, wire.CodeOverloaded, refusal.Code)
}

// startEmptyWith starts a stopped node without its data.
func startEmptyWith(n *servertest.Node, tune func(*server.MemberOptions)) {
	require.NoError(n.T, os.RemoveAll(n.Dir))
	o := n.Options(n.Listen())
	tune(&o)
	var err error
	n.Member, err = server.StartMember(o)
	require.NoError(n.T, err)
}

func listUsersAnonymously(n *servertest.Node) error {
	conn := servertest.Dial(n.T, n.Address)
	defer conn.Close()
	_, err := wire.Exchange(conn, servertest.CallOf(api.ListUsers, api.NamePage{}).AppendTo(nil), wire.TypeCallResponse)
	return err
}
