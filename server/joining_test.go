package server

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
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

// A new node is a voter as soon as it has applied its promotion, but its log becomes readable only when the membership
// is saved. In between, it must not conclude from the empty log that the cluster has no users.
func TestJoiningNodeNeverServesAnonymousClients(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 3, false)
	wiped := c.followers(c.led)[0]
	wiped.stop()
	wiped.startEmpty(func(o *MemberOptions) { o.Storage.FS = slowState{} })
	c.eventually("the node asks for authentication", func() error {
		err := wiped.listUsersAnonymously()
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
	c := startSecure(t, 3, false)
	for _, n := range c.nodes {
		n.stop()
	}
	wiped := c.nodes[2]
	wiped.startEmpty(func(o *MemberOptions) { writeFile(t, o.SecretFile, "changeme") })
	require.NoError(t, wiped.listUsersAnonymously())

	writeFile(t, wiped.opts.SecretFile, testSecret+"\nchangeme\n")
	require.Eventually(t, func() bool { return len(wiped.keys.Secrets()) == 2 }, patience, 10*time.Millisecond)
	var refusal *wire.Error
	require.ErrorAs(t, wiped.listUsersAnonymously(), &refusal)
	require.Equal(t, wire.CodeOverloaded, refusal.Code)
}

// startEmpty starts a stopped node without its data.
func (n *testNode) startEmpty(tune func(*MemberOptions)) {
	require.NoError(n.t, os.RemoveAll(n.dir))
	o := n.options(n.listen())
	tune(&o)
	var err error
	n.Member, err = StartMember(o)
	require.NoError(n.t, err)
}

func (n *testNode) listUsersAnonymously() error {
	conn := dial(n.t, n.addr)
	defer conn.Close()
	_, err := wire.Exchange(conn, callOf(api.ListUsers, api.NamePage{}).AppendTo(nil), wire.TypeCallResponse)
	return err
}
