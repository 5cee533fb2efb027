package integration

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/tests/harness"
)

// writeCertificates creates ca.pem, node.pem and node.key in dir.
func writeCertificates(t *testing.T, dir string) {
	expires := time.Now().Add(time.Hour)
	ca, err := pki.NewCA(expires)
	require.NoError(t, err)
	node, err := pki.Issue(ca, pki.Request{Hosts: []string{"127.0.0.1"}, Node: true, Expires: expires})
	require.NoError(t, err)
	for name, data := range map[string][]byte{"ca.pem": ca.Cert, "node.pem": node.Cert, "node.key": node.Key} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), data, 0o600))
	}
}

// A node with --admin-password-file shows its status only to users, and has none until it has joined.
func TestPasswordAddsNodesWithTheSameFlags(t *testing.T) {
	t.Parallel()
	sh := newShell(t)
	writeCertificates(t, sh.dir)
	sh.run(0, `umask 077; echo 0123456789abcdef0123456789abcdef >secret; echo long password >password
cat >zue.yaml <<END
admin-password-file: password
cluster-secret-file: secret
tls-cert: node.pem
tls-key: node.key
tls-ca: ca.pem
bucket: file://$PWD/bucket
END`)
	var addresses []string
	nodes := make([]*harness.Node, 5)
	for i := range nodes {
		nodes[i] = harness.NewNode(t, i+1, "--config", filepath.Join(sh.dir, "zue.yaml"))
		addresses = append(addresses, nodes[i].Address())
	}
	start := func(i int, flags ...string) {
		nodes[i].Flags = append(nodes[i].Flags[:2], flags...)
		nodes[i].Log = new(harness.Output) // so that Await does not find an earlier start
		nodes[i].Start()
		nodes[i].Await("msg=listening")
	}
	admin := func(code int, format string, args ...any) string {
		t.Helper()
		return sh.run(code, fmt.Sprintf("zue-client "+format, args...)+
			" --user admin --password-file password --tls-ca ca.pem --nodes "+addresses[0])
	}
	start(0)
	harness.Eventually(t, "the first user", func() error {
		return sh.command("zue-server health --config zue.yaml " + fmt.Sprint(nodes[0].Port)).Run()
	})
	nodes[0].Stop()
	start(0, "--join", "1")

	start(1, "--join", "2")
	require.Contains(t, admin(0, "cluster add 2 %s", addresses[1]), "node 2 has joined")
	start(2, "--peers", strings.Join(addresses[:3], ","), "--node-id", "3")
	require.Contains(t, admin(0, "cluster add 3 %s", addresses[2]), "voters: 1, 2, 3")
	start(3, "--join", "4")
	require.Contains(t, admin(0, "cluster add 4 %s --standby", addresses[3]), "node 4 is a standby")

	// The leader finds a mistake that the client cannot see.
	nodes[1].Kill()
	start(4, "--join", "7")
	require.Contains(t, admin(1, "cluster replace 2 %s", addresses[4]), "this is node 7")
	require.Contains(t, admin(1, "cluster add 6 %s", addresses[4]), "this is node 7")
	require.NotContains(t, admin(0, "status"), addresses[4], "the member list is unchanged")
	nodes[4].Stop()
	start(4, "--join", "2")
	require.Contains(t, admin(0, "cluster replace 2 %s", addresses[4]), "voters: 1, 2, 3")

	// A node that has lost its disk, at its old address.
	nodes[2].Kill()
	nodes[2].Wipe()
	start(2, "--join", "3")
	require.Contains(t, admin(0, "cluster replace 3 %s", addresses[2]), "voters: 1, 2, 3")
}
