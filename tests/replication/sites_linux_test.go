//go:build faults

package replication

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// siteRoundTrip is the round trip time between two sites.
const siteRoundTrip = 100 * time.Millisecond

// sites is a cluster whose nodes are at two sites, each node on a host of its own. Clients and the operator are on
// host 0, from which they reach both sites even if the link between the sites is cut.
type sites struct {
	*cluster
	hosts         *hosts
	first, second []*node
	keyFile       string // has the cluster secret, if there is one
}

// newSites prepares the nodes of both sites without starting them.
func newSites(t testing.TB, network topology, flags ...string) *sites {
	t.Helper()
	hs := newHostsIn(t, network)
	s := &sites{cluster: &cluster{t: t, connect: hs.all[0].dial}, hosts: hs}
	for _, h := range hs.all[1:] {
		n := s.add(slices.Concat(flags, []string{"--listen", h.address}))
		n.Host, n.Port, n.Launch = h.address, 9001, h.start
	}
	s.first, s.second = s.nodes[:network.SecondSite-1], s.nodes[network.SecondSite-1:]
	for _, n := range s.second {
		n.Flags = append(n.Flags, "--join", strconv.Itoa(n.ID))
	}
	return s
}

// useSecret gives all nodes a cluster secret, with which the operator then authenticates.
func (s *sites) useSecret() {
	s.secret, s.keyFile = rand.Text()+rand.Text(), filepath.Join(s.t.TempDir(), "secret")
	require.NoError(s.t, os.WriteFile(s.keyFile, []byte(s.secret), 0o600))
	for _, n := range s.nodes {
		n.Flags = append(n.Flags, "--cluster-secret-file", s.keyFile)
	}
}

// bootstrap starts the first site: a cluster or, if the site has only one node, a single server.
func (s *sites) bootstrap() {
	s.t.Helper()
	if len(s.first) == 1 {
		s.first[0].Start()
	} else {
		s.network.Start(s.harnessNodes()[:len(s.first)], "")
	}
	s.awaitRoles(s.first, nil)
}

// join starts a node, and adds it to the cluster of the node via. flags are for "cluster add".
func (s *sites) join(n, via *node, flags ...string) {
	s.t.Helper()
	n.Start()
	n.currentStatus() // waits until the node listens
	s.operate(via, append([]string{"cluster", "add", strconv.Itoa(n.ID), n.Address()}, flags...)...)
}

// command returns a command of zue-client that contacts the node via first.
func (s *sites) command(via *node, args ...string) *exec.Cmd {
	cmd := exec.Command(harness.Client, args...)
	cmd.Args = append(cmd.Args, "--nodes", via.Address(), "--timeout", harness.Timeout.String())
	if s.keyFile != "" {
		cmd.Args = append(cmd.Args, "--key-file", s.keyFile)
	}
	return cmd
}

// try runs zue-client on host 0, and logs and returns its output.
func (s *sites) try(via *node, args ...string) (string, error) {
	s.t.Helper()
	var out strings.Builder
	cmd := s.command(via, args...)
	cmd.Stdout, cmd.Stderr = &out, &out
	began := time.Now()
	require.NoError(s.t, s.hosts.all[0].start(cmd))
	err := cmd.Wait()
	s.t.Logf("%s (%.1f s): %s", strings.Join(args, " "), time.Since(began).Seconds(), &out)
	return out.String(), err
}

// operate is like try, for a command that must succeed.
func (s *sites) operate(via *node, args ...string) string {
	s.t.Helper()
	out, err := s.try(via, args...)
	require.NoError(s.t, err, out)
	return out
}

// awaitRoles waits until the given nodes agree on who votes and who is a standby, and the leader finds all of them in
// sync. It returns the leader.
func (s *sites) awaitRoles(voters, standbys []*node) *node {
	s.t.Helper()
	for _, n := range slices.Concat(voters, standbys) {
		n.awaitStatus("the voters and the standbys", func(st api.Status) bool {
			c := st.Cluster
			return slices.Equal(c.Voters, nodeIDs(voters)) && slices.Equal(c.Standbys, nodeIDs(standbys)) && !c.Changing
		})
	}
	leader := s.leader(voters...)
	leader.awaitStatus("all nodes to be in sync", func(st api.Status) bool {
		return !slices.ContainsFunc(st.Cluster.Replicas, func(r api.ReplicaStatus) bool { return !r.InSync })
	})
	return leader
}

// awaitStatus waits until the node's status satisfies a condition, and returns that status.
func (n *node) awaitStatus(what string, holds func(api.Status) bool) (st api.Status) {
	n.t.Helper()
	n.eventually(what, func() (err error) {
		st, err = n.status()
		if err == nil && !holds(st) {
			return fmt.Errorf("node %d is %s: %+v, %+v, %+v", n.ID, st.Role, st.Cluster, st.Standby, st.Bucket)
		}
		return err
	})
	return st
}

// currentStatus returns the node's status, as soon as the node responds.
func (n *node) currentStatus() api.Status {
	n.t.Helper()
	return n.awaitStatus("a status", func(api.Status) bool { return true })
}

// awaitOffset waits until the node knows that the records before a global offset are committed.
func (n *node) awaitOffset(end uint64) {
	n.t.Helper()
	harness.AwaitCount(n.t, "committed records", end, func() uint64 { return n.currentStatus().CommittedOffset })
}

func nodeIDs(nodes []*node) (ids []uint16) {
	for _, n := range nodes {
		ids = append(ids, uint16(n.ID))
	}
	return ids
}
