//go:build upgrade

package upgrade

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/network"
)

const (
	// adminUser sets up the workload, changes users and reads the results. appUser has only ACLs, and does the rest.
	adminUser, appUser = "root", "app"
	password           = "the password of all users"

	// clusterSettings keep a busy machine from causing elections and timeouts, either of which fails appends.
	clusterSettings = "heartbeat 500\ntimeout 30000\nelection_timeout 3000\n"
)

// busyFlags make a node clean, tier, back up and scrub within seconds instead of days.
var busyFlags = []string{
	"--segment-size=256KiB", "--segment-age=2s", "--max-compaction-lag=2s", "--scrub-interval=10s",
	"--bucket-interval=1s", "--bucket-keep=3m", "--bucket-scrub-interval=5m",
}

// cluster is a cluster of real servers, with TLS, users and a bucket.
type cluster struct {
	t       *testing.T
	nodes   []*node // without standbys
	network network.Network
	dir     string       // has the certificates, the secrets and the bucket
	store   *objectStore // nil if the bucket is a directory
	tls     *tls.Config
	http    *http.Client
}

// node is a server whose version can change.
type node struct {
	*harness.Node
	version *version // takes effect at the next start
	// inService is read-locked by each HTTP request of the workload, and locked during a graceful restart. That does
	// the job of a load balancer, without which a request could be sent just as the node closes the connection.
	inService sync.RWMutex
}

// newCluster prepares a cluster without starting it. The flags are added to those of each node.
func newCluster(t *testing.T, size int, v *version, flags ...string) *cluster {
	c := &cluster{t: t, dir: t.TempDir()}
	c.writeSecrets()
	c.http = &http.Client{Transport: &http.Transport{TLSClientConfig: c.tls, MaxIdleConnsPerHost: 8}}
	t.Cleanup(c.http.CloseIdleConnections)
	require.NoError(t, os.MkdirAll(c.path("bucket"), 0o700))
	flags = slices.Concat(busyFlags, flags, []string{
		"--bucket", c.bucket(), "--cluster-secret-file", c.path("secret"),
		"--tls-cert", c.path("node.pem"), "--tls-key", c.path("node.key"), "--tls-ca", c.path("ca.pem"),
		"--admin-user", adminUser, "--admin-password-file", c.path("password"),
	})
	for id := 1; id <= size; id++ {
		n := &node{Node: harness.NewNode(t, id, flags...), version: v}
		n.Launch = func(cmd *exec.Cmd) error {
			cmd.Path = n.version.server
			return cmd.Start()
		}
		c.nodes = append(c.nodes, n)
	}
	return c
}

func (c *cluster) path(name string) string { return filepath.Join(c.dir, name) }

// writeSecrets writes the files with the password, the cluster secret and the certificates, which all nodes share.
func (c *cluster) writeSecrets() {
	expires := time.Now().AddDate(1, 0, 0)
	ca, err := pki.NewCA(expires)
	require.NoError(c.t, err)
	certificate, err := pki.Issue(ca, pki.Request{Hosts: []string{"127.0.0.1"}, Node: true, Expires: expires})
	require.NoError(c.t, err)
	for name, contents := range map[string][]byte{
		"ca.pem": ca.Cert, "node.pem": certificate.Cert, "node.key": certificate.Key,
		"password": []byte(password), "secret": []byte("a secret with 32 or more characters"),
	} {
		require.NoError(c.t, os.WriteFile(c.path(name), contents, 0o600))
	}
	c.tls = &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1"}
	require.True(c.t, c.tls.RootCAs.AppendCertsFromPEM(ca.Cert))
}

// bucket returns the location of the bucket.
func (c *cluster) bucket() string {
	if c.store != nil {
		return "s3://zue/soak"
	}
	return "file://" + c.path("bucket")
}

func (c *cluster) harnessNodes() (nodes []*harness.Node) {
	for _, n := range c.nodes {
		nodes = append(nodes, n.Node)
	}
	return nodes
}

// bootstrap starts the nodes for the first time.
func (c *cluster) bootstrap() {
	c.network.Start(c.harnessNodes(), clusterSettings)
	c.awaitHealthy()
}

// others returns all nodes but n.
func (c *cluster) others(n *node) []*node {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(other *node) bool { return other == n })
}

func addresses(nodes []*node) (list []string) {
	for _, n := range nodes {
		list = append(list, n.Address())
	}
	return list
}

// connect connects a client directly to a node, even if the client has learned the address of the node's proxy.
func (c *cluster) connect(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", c.network.Direct(address))
}

func (c *cluster) clientOptions(user string) client.Options {
	return client.Options{User: user, Password: password, TLS: c.tls, Dial: c.connect, DialTimeout: harness.Timeout}
}

// dial returns a client of the whole cluster, which is closed when the test ends.
func (c *cluster) dial(user string) *client.Client {
	cl, err := client.Dial(c.t.Context(), addresses(c.nodes), c.clientOptions(user))
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = cl.Close() })
	return cl
}

// dialOnly returns an administrator's client that talks only to one node. An ordinary client would hide a node that
// cannot serve its records by asking another one. The caller must close the client.
func (c *cluster) dialOnly(ctx context.Context, n *node) *client.Client {
	options := c.clientOptions(adminUser)
	options.Dial = func(ctx context.Context, _ string) (net.Conn, error) { return c.connect(ctx, n.Address()) }
	cl, err := client.Dial(ctx, []string{n.Address()}, options)
	require.NoError(c.t, err)
	return cl
}

// status returns the status of a node. If the node has exited by itself, it fails the test.
func (c *cluster) status(n *node) (status api.Status, err error) {
	select {
	case <-n.Done:
		c.t.Fatalf("node %d has exited: %v", n.ID, n.Cmd.ProcessState)
	default:
	}
	err = c.send(c.t.Context(), n, request{method: "GET", path: "/v1/node/status", result: &status})
	if err == nil && status.Cluster == nil {
		err = fmt.Errorf("node %d is not in a cluster", n.ID)
	}
	return status, err
}

// awaitStatus waits until the status of a node satisfies a condition, and returns that status.
func (c *cluster) awaitStatus(n *node, description string, holds func(api.Status) bool) (status api.Status) {
	c.t.Helper()
	harness.Eventually(c.t, description, func() (err error) {
		status, err = c.status(n)
		if err == nil && !holds(status) {
			return fmt.Errorf("node %d has the status %+v, %+v, %+v", n.ID, status, status.Cluster, status.Bucket)
		}
		return err
	})
	return status
}

// currentStatus returns the status of a node, as soon as the node responds.
func (c *cluster) currentStatus(n *node) api.Status {
	c.t.Helper()
	return c.awaitStatus(n, "a status", func(api.Status) bool { return true })
}

// awaitHealthy waits until all nodes are voters, are in sync and agree on the leader. It returns the leader.
func (c *cluster) awaitHealthy() (leader *node) {
	c.t.Helper()
	harness.Eventually(c.t, "a healthy cluster", func() (err error) {
		leader, err = c.checkHealth()
		return err
	})
	return leader
}

func (c *cluster) checkHealth() (leader *node, err error) {
	for _, n := range c.nodes {
		status, err := c.status(n)
		if err != nil {
			return nil, err
		}
		s := status.Cluster
		hasAllVoters := len(s.Voters) == len(c.nodes) && slices.Equal(s.Learners, s.Standbys) && !s.Changing
		agreesOnLeader := s.Leader != 0 && (leader == nil || leader.ID == int(s.Leader))
		leadsLaggingNode := int(s.Leader) == n.ID && s.InSync < len(c.nodes)
		if !hasAllVoters || !agreesOnLeader || leadsLaggingNode || status.Role == "joining" {
			return nil, fmt.Errorf("node %d is %s: %+v", n.ID, status.Role, *s)
		}
		leader = c.nodes[s.Leader-1]
	}
	return leader, nil
}

// makeLeader transfers the leadership to a node, unless the node has it.
func (c *cluster) makeLeader(n *node) {
	c.t.Helper()
	harness.Eventually(c.t, fmt.Sprintf("node %d to lead", n.ID), func() error {
		leader := c.awaitHealthy()
		if leader == n {
			return nil
		}
		transfer := request{method: "POST", path: "/v1/cluster/transfer", body: api.NodeID{Node: uint16(n.ID)}}
		err := c.send(c.t.Context(), leader, transfer)
		return fmt.Errorf("node %d leads, and its response to the transfer was: %v", leader.ID, err)
	})
}

// restartGracefully restarts a node with a version, as docs/guides/upgrading.md describes it. It does not wait for the
// node to catch up, because that guide relies on "cluster can-stop" to protect the next restart.
func (c *cluster) restartGracefully(n *node, v *version) {
	c.t.Helper()
	harness.Eventually(c.t, "cluster can-stop", func() error {
		_, err := c.runClient(v, c.nodes, "", "cluster", "can-stop", strconv.Itoa(n.ID))
		return err
	})
	n.inService.Lock()
	defer n.inService.Unlock()
	n.Stop()
	n.version = v
	n.Start()
}
