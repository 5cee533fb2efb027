package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

func TestQuorumNeeds(t *testing.T) {
	// Each letter is a voter, of which the first leads and the last is to stop: ok, down, lagging, failed, rejoining as a
	// learner, or connected only to the last one.
	for voters, want := range map[string]bool{
		"ooo": false, "odo": true, "olo": true, "ofo": true, "oro": true, "oco": true, "ool": false, "oo": false,
		"odooo": false, "oddoo": true, "ocooo": false, "ocdoo": true,
	} {
		last := uint16(len(voters))
		leader := &api.ClusterStatus{Node: 1}
		var nodes []health.Node
		for id := uint16(1); id <= last; id++ {
			state := voters[id-1]
			n := health.Node{ID: id, Status: &api.Status{Cluster: &api.ClusterStatus{Node: id}}}
			replica := api.ReplicaStatus{Node: id, Kind: "voter", InSync: state != 'l'}
			if id == 1 {
				n.Status.Role, n.Status.Cluster = api.RoleLeader, leader
			}
			for to := uint16(1); to <= last; to++ {
				connected := to == id || to == last || id == last || state != 'c' && voters[to-1] != 'c'
				n.Status.Cluster.Nodes = append(n.Status.Cluster.Nodes, api.NodeStatus{Node: to, Connected: connected})
			}
			switch state {
			case 'd':
				n.Status, n.Err = nil, errors.New("down")
			case 'f':
				n.Status.Failed = "the disk"
			case 'r':
				replica.Kind = "learner"
			}
			leader.Voters, leader.Replicas = append(leader.Voters, id), append(leader.Replicas, replica)
			nodes = append(nodes, n)
		}
		c := health.NewCluster(nodes)
		require.Equal(t, want, c.QuorumNeeds(last), voters)
	}
}

// keeper is a node that runs with --keep-quorum.
type keeper struct {
	address string
	args    []string
	signal  context.CancelFunc
	log     *harness.Output
	done    chan struct{}
}

// startKeepers starts three nodes, and waits until they are ready.
func startKeepers(t *testing.T) (nodes [3]keeper) {
	ports := harness.FreePorts(t, len(nodes))
	var addresses []string
	for _, port := range ports {
		addresses = append(addresses, fmt.Sprint("127.0.0.1:", port))
	}
	file := write(t, "cluster.conf", harness.ClusterConf(addresses...))
	for i, port := range ports {
		args := []string{fmt.Sprint(port), t.TempDir(), file, fmt.Sprint(i + 1), "--keep-quorum"}
		nodes[i] = keeper{address: addresses[i], args: args}.start(t)
	}
	for _, n := range nodes {
		n.awaitReady(t)
	}
	return nodes
}

func (n keeper) start(t *testing.T) keeper {
	ctx, signal := context.WithCancel(t.Context())
	n.signal, n.log, n.done = signal, new(harness.Output), make(chan struct{})
	go func() {
		defer close(n.done)
		run(ctx, n.args, io.Discard, n.log)
	}()
	t.Cleanup(func() { <-n.done })
	return n
}

func (n keeper) awaitLog(t *testing.T, text string) {
	t.Helper()
	harness.Eventually(t, text, func() error {
		if log := n.log.String(); !strings.Contains(log, text) {
			return errors.New(log)
		}
		return nil
	})
}

func (n keeper) awaitReady(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "readiness", func() error { return checkReady(t.Context(), "http://"+n.address+"/readyz") })
}

// stopKeepers signals the nodes together, and waits until they have stopped.
func stopKeepers(t *testing.T, nodes ...keeper) {
	t.Helper()
	for _, n := range nodes {
		n.signal()
	}
	for _, n := range nodes {
		n.awaitLog(t, "msg=stopped")
		<-n.done
	}
}

func TestKeepQuorum(t *testing.T) {
	t.Parallel()
	nodes := startKeepers(t)
	stopKeepers(t, nodes[0])

	nodes[2].awaitReady(t)
	nodes[2].signal()
	nodes[2].awaitLog(t, "the quorum needs this node")
	nodes[1].awaitReady(t)
	require.NotContains(t, nodes[2].log.String(), "msg=stopping")
	nodes[0] = nodes[0].start(t)
	nodes[2].awaitLog(t, "msg=stopped")

	// Each of the last two nodes needs the other, and the very last one has no leader.
	stopKeepers(t, nodes[0], nodes[1])
}
