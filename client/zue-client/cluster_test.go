package main

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/wiretest"
)

// at runs a command on a server, with three lines of input.
func at(t *testing.T, s *wiretest.Server, command, args string) result {
	t.Helper()
	return lines(t, s, "1\n2\n3\n", command, strings.Fields(args)...)
}

// lines runs a command on a server, with standard input.
func lines(t *testing.T, s *wiretest.Server, stdin, command string, args ...string) result {
	t.Helper()
	return runCommand(t.Context(), strings.NewReader(stdin), harness.ClientArgs(command, s.Address(), args...)...)
}

// fill appends records in entries of four.
func fill(t *testing.T, c *wiretest.Cluster, records int) {
	cl, err := client.Dial(t.Context(), c.Addresses(), client.Options{})
	require.NoError(t, err)
	defer cl.Close()
	for entry := range slices.Chunk(slices.Repeat([]client.Record{{Value: []byte("v")}}, records), 4) {
		b, err := client.EncodeBatch(entry, batch.CodecNone)
		require.NoError(t, err)
		_, err = cl.AppendBatch(t.Context(), b)
		require.NoError(t, err)
	}
}

// forge makes node 2 return other chains from the entry with an offset on, as if its log differed.
func forge(t *testing.T, c *wiretest.Cluster, direct *client.Client, offset uint64) {
	c.Hook(func(node int, f wire.Frame) *wiretest.Action {
		if node != 2 || !wiretest.Calls(f, api.GetHash) {
			return nil
		}
		request, err := wiretest.Argument[api.GlobalOffset](f)
		require.NoError(t, err)
		at, err := direct.HashAt(t.Context(), request.Offset)
		require.NoError(t, err)
		if at.Next > offset {
			at.ChainHash++
		}
		return wiretest.Result(at)
	})
}

func TestAppendsGoToTheLeader(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 3)
	require.Equal(t, ok("0\n"), at(t, c.Nodes[2], "append", "k v"))
	require.Equal(t, ok("stored 3 records in default/0, at offsets 1 to 3\n"), at(t, c.Nodes[1], "produce", "default"))
	got := at(t, c.Nodes[1], "bench", "--workload produce --clients 2 --duration 20ms")
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Equal(t, ok("1\n"), at(t, c.Nodes[2], "read", "1"))

	c.Lead(0) // an election
	time.AfterFunc(200*time.Millisecond, func() { c.Lead(2) })
	before := len(c.Nodes[0].Records())
	require.Equal(t, ok(fmt.Sprintf("stored 3 records in default/0, at offsets %d to %d\n", before, before+2)),
		at(t, c.Nodes[0], "produce", "default"))
	require.Equal(t, exitOK, at(t, c.Nodes[0], "append", "k v").code)

	c.Lead(0)
	for range 20 {
		got = at(t, c.Nodes[0], "append", "k v --timeout 2s")
		if !strings.Contains(got.stderr, "may have been") { // otherwise the timeout ended a retry
			break
		}
	}
	require.Equal(t, exitFailed, got.code)
	// The timeout ends either the pause before an attempt, or the attempt to connect.
	const timedOut = "append( to .*)?: not appended: (connect to .*: )?(context deadline exceeded|i/o timeout)"
	require.Regexp(t, "^zue-client: gave up after 2s: "+timedOut+"; last error: not_leader: no leader is known\nhint: start more nodes: electing a leader needs a majority", got.stderr)
	got = at(t, c.Nodes[0], "produce", "default --timeout 2s")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "\nstored: nothing\nnot stored: line 1 and later\n")
}

// The hint names a leader that this machine cannot reach, also if the timeout ends while a later attempt is in flight.
func TestHintNamesUnreachableLeader(t *testing.T) {
	t.Parallel()
	leader := fmt.Sprint("127.0.0.1:", harness.FreePorts(t, 1)[0])
	for _, command := range [][2]string{{"topic create", "orders"}, {"append", "k v"}} {
		c, refused := wiretest.StartCluster(t, 1), false
		c.Hook(func(_ int, f wire.Frame) *wiretest.Action {
			switch {
			case f.Type == wire.TypeHelloRequest || wiretest.Calls(f, api.GetStatus):
				return nil
			case refused:
				return &wiretest.Action{Ignore: true}
			}
			refused = true
			return wiretest.NotLeader(leader)
		})
		got := at(t, c.Nodes[0], command[0], command[1]+" --timeout 2s")
		require.Contains(t, got.stderr, "hint: this machine cannot reach the leader at "+leader)
		require.Equal(t, strings.Contains(got.stderr, "may have been appended"),
			strings.Contains(got.stderr, "before you append again"), got.stderr)
	}
}

// TestNodeThatIsDown names a node that is down, with and without others.
func TestNodeThatIsDown(t *testing.T) {
	c := wiretest.StartCluster(t, 3)
	fill(t, c, 1)
	c.Nodes[2].Close()
	others := "--nodes " + c.Nodes[1].Address() + "," + c.Nodes[0].Address()
	for _, args := range [][2]string{
		{"append", "k v"}, {"produce", "default"}, {"consume", "default"}, {"read", "0"}, {"status", ""},
		{"bench", "--workload read --clients 1 --duration 5ms"}, {"cluster transfer", "1"}, {"cluster remove", "9"},
	} {
		got := at(t, c.Nodes[2], args[0], args[1]+" "+others)
		require.Equal(t, exitOK, got.code, "%v: %s", args, got.stderr)
		got = at(t, c.Nodes[2], args[0], args[1])
		require.Equal(t, exitFailed, got.code, args)
		require.Contains(t, got.stderr, "refused", args)
	}
	t.Setenv(cli.NodesVariable, c.Nodes[1].Address()+", "+c.Nodes[0].Address())
	require.Equal(t, exitOK, runCommand(t.Context(), nil, "status").code)
	require.Equal(t, exitFailed, at(t, c.Nodes[2], "append", "k v").code, "the variable may name another cluster")
	t.Setenv(cli.NodesVariable, "localhost")
	got := runCommand(t.Context(), nil, "status")
	require.Equal(t, exitUsage, got.code)
	require.Contains(t, got.stderr, `ZUE_NODES "localhost": must be host:port`)
	require.Equal(t, exitUsage, at(t, c.Nodes[0], "read", "0 --nodes h:0").code)
	require.Equal(t, exitOK, at(t, c.Nodes[0], "status", "").code, "--nodes wins over ZUE_NODES")
}

func TestStatusOfACluster(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 3)
	fill(t, c, 7)
	got := at(t, c.Nodes[1], "status", "--check")
	require.Equal(t, exitOK, got.code, got.stderr)
	for i, n := range c.Nodes {
		require.Regexp(t, fmt.Sprintf(`(?m)^%d +%s +(leader|follower) +3 +0 +7 +7 `, i+1, n.Address()), got.stdout)
	}
	require.NotContains(t, got.stdout, "WARNING")

	c.Nodes[2].Close()
	got = at(t, c.Nodes[1], "status", "")
	require.Equal(t, exitOK, got.code, got.stderr)
	require.Regexp(t, `(?m)^3 +\S+ +no response `, got.stdout)
	require.Contains(t, got.stdout,
		"WARNING: node 3 does not respond (connection refused): start it, or check its address\n")
	require.Equal(t, exitFailed, at(t, c.Nodes[1], "status", "--check").code)
	require.Empty(t, got.stderr)

	got = at(t, c.Nodes[1], "status", "--json")
	require.Equal(t, exitOK, got.code)
	var all struct {
		Leader   int
		Warnings []string
		Nodes    []struct {
			Node    int
			Address string
			Status  *api.Status
			Error   string
		}
	}
	require.NoError(t, json.Unmarshal([]byte(got.stdout), &all), got.stdout)
	require.Equal(t, 1, all.Leader)
	require.Len(t, all.Warnings, 1)
	require.Len(t, all.Nodes, 3)
	require.Equal(t, c.Nodes[0].Address(), all.Nodes[0].Address)
	require.Equal(t, "leader", all.Nodes[0].Status.Role)
	require.Nil(t, all.Nodes[2].Status)
	require.Contains(t, all.Nodes[2].Error, "refused")
}

// TestStatusOfNodesWithOtherConfigurations checks that status finds nodes through the cluster.conf of other nodes, and
// reports wrong and missing addresses.
func TestStatusOfNodesWithOtherConfigurations(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 4)
	c.ChangeStatus(func(node int, s *api.Status) {
		switch s.Cluster.Voters = []uint16{1, 2, 3, 4, 5}; node {
		case 1:
			s.Cluster.Nodes = s.Cluster.Nodes[:2]
		case 2:
			s.Cluster.Nodes[3].Address = c.Nodes[2].Address()
		}
		s.Warnings = []string{"cluster.conf lacks node 5"}
	})
	got := at(t, c.Nodes[0], "status", "--check")
	require.Equal(t, exitFailed, got.code)
	require.Regexp(t, `(?m)^3 .* follower `, got.stdout)
	require.Contains(t, got.stdout,
		"node 4 does not respond ("+c.Nodes[2].Address()+" is node 3): start it, or check its address\n")
	require.Contains(t, got.stdout,
		"node 5 does not respond (no node knows the address of this member): start it, or check its address\n")
	require.Contains(t, got.stdout, "WARNING: nodes 1, 2, 3: cluster.conf lacks node 5\n")
}

func TestStatusCheckStandalone(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	require.Equal(t, exitOK, runCommand(t.Context(), nil, "status", "--nodes", "127.0.0.1:"+port, "--check").code)
	for _, command := range []string{"cluster can-stop --nodes 127.0.0.1:%s 1", "cluster verify --nodes 127.0.0.1:%s"} {
		got := runCommand(t.Context(), nil, strings.Fields(fmt.Sprintf(command, port))...)
		require.Equal(t, exitFailed, got.code)
		require.Contains(t, got.stderr, "this server is not part of a cluster")
	}
}

func TestCanStopCommand(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 3)
	require.Equal(t, ok("yes: without node 2, 2 of 3 voters are in sync, and appends need 2\n"),
		at(t, c.Nodes[1], "cluster can-stop", "2"))
	require.Equal(t, ok("yes: without node 1, 2 of 3 voters are in sync, and appends need 2; it leads, and hands over to another node when you stop it\n"),
		at(t, c.Nodes[1], "cluster can-stop", "1"))
	c.ChangeStatus(func(node int, s *api.Status) { s.Cluster.Changing = node == 3 })
	require.Equal(t, result{code: exitFailed, stdout: "no: node 3 has not completed a change of the membership\n"},
		at(t, c.Nodes[1], "cluster can-stop", "2"))
	require.Equal(t, result{
		code:   exitFailed,
		stdout: `{"node":2,"can_stop":false,"reasons":["node 3 has not completed a change of the membership"]}` + "\n",
	},
		at(t, c.Nodes[1], "cluster can-stop", "2 --json"))
	for _, args := range []string{"", "0", "two", "65535"} {
		require.Equal(t, exitUsage, at(t, c.Nodes[1], "cluster can-stop", args).code, args)
	}
	c.Nodes[1].Close()
	require.Equal(t, exitFailed, at(t, c.Nodes[1], "cluster can-stop", "2").code)
}

func TestChangesOfAClusterCommands(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 3)
	require.Equal(t, ok("node 3 leads\n"), at(t, c.Nodes[1], "cluster transfer", "3"))
	require.Equal(t, ok("{\"leader\":1}\n"), at(t, c.Nodes[1], "cluster transfer", "0 --json"))
	require.Equal(t, ok("removed: 3. Stop these nodes, if they are running\n"),
		at(t, c.Nodes[1], "cluster remove", "3"))
	require.Equal(t, ok("not in the cluster: 3\n"), at(t, c.Nodes[1], "cluster remove", "3"))
	require.Equal(t, ok("{\"removed\":[3,4]}\n"), at(t, c.Nodes[1], "cluster remove", "3 4 --json"))
	got := at(t, c.Nodes[1], "cluster transfer", "9")
	require.Equal(t, result{exitFailed, "", "zue-client: transfer leadership via " + c.Nodes[0].Address() + ": change_refused: node 9 is no voter that is in sync\n" +
		"hint: \"zue-client status\" shows the nodes, and \"zue-client doctor\" their problems\n"}, got)

	c.Hook(func(_ int, f wire.Frame) *wiretest.Action { // node 2 never becomes the leader
		if wiretest.Calls(f, api.Transfer) {
			return wiretest.Result(api.NodeID{Node: 2})
		}
		return nil
	})
	got = at(t, c.Nodes[1], "cluster transfer", "2 --timeout 2s")
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "timed out after 2s waiting for node 2 to become leader; according to "+c.Nodes[1].Address()+", the leader is node 1")
	for _, args := range []string{"cluster", "cluster status", "cluster remove 0", "cluster add 4", "cluster add 4 host", "cluster remove", "cluster verify --from 5 --to 5"} {
		got := runCommand(t.Context(), nil, strings.Fields(args)...)
		require.Equal(t, exitUsage, got.code, args)
		require.Contains(t, got.stderr, "Examples:", args)
	}
}

func TestVerifyFindsADifference(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 3)
	fill(t, c, 1000)
	direct, err := client.Dial(t.Context(), []string{c.Member.Addr().String()}, client.Options{})
	require.NoError(t, err)
	defer direct.Close()
	require.Equal(t, ok("the same: nodes 1, 2, 3, at global offsets 0 to 999\n"),
		at(t, c.Nodes[1], "cluster verify", ""))
	require.Equal(t, ok(`{"same":true,"from":100,"to":200,"nodes":[1,2,3],"not_compared":[]}`+"\n"),
		at(t, c.Nodes[1], "cluster verify", "--from 100 --to 200 --json"))
	for _, planted := range []uint64{0, 3, 4, 517, 998, 999} {
		forge(t, c, direct, planted)
		got := at(t, c.Nodes[0], "cluster verify", "")
		require.Equal(t, exitFailed, got.code)
		require.Empty(t, got.stderr)
		first := planted / 4 * 4 // of its entry
		index := planted/4 + 3   // the records follow the two control entries with which the log begins
		require.Regexp(t, fmt.Sprintf(`^nodes 1, 2, 3 DIFFER from global offset %d on \(compared 0 to 999\)
  nodes 1, 3: entry %d of term 2, global offsets %d to %d, chain hash [0-9a-f]{16}
  node 2: entry %d of term 2, global offsets %d to %d, chain hash [0-9a-f]{16}
  first copy the data directories`, first, index, first, first+3, index, first, first+3), got.stdout)
	}

	forge(t, c, direct, 517) // in the entry of 516 to 519
	got := at(t, c.Nodes[0], "cluster verify", "--json")
	var v struct {
		Offset    *uint64 `json:"offset"`
		Positions []struct {
			ChainHash string `json:"chain_hash"`
		} `json:"positions"`
	}
	require.NoError(t, json.Unmarshal([]byte(got.stdout), &v))
	require.EqualValues(t, 516, *v.Offset)
	require.Len(t, v.Positions, 3)
	require.NotEqual(t, v.Positions[0].ChainHash, v.Positions[1].ChainHash)
	require.Equal(t, exitOK, at(t, c.Nodes[0], "cluster verify", "--to 516").code)
	require.Contains(t, at(t, c.Nodes[0], "cluster verify", "--from 600").stdout, "DIFFER from global offset 600 on (compared 600 to 999)\n  this is the first compared offset: they may also differ before it\n")
}

// TestVerifyChoosesOffsets gives each node other first and last offsets.
func TestVerifyChoosesOffsets(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 4)
	fill(t, c, 100)
	c.ChangeStatus(func(node int, s *api.Status) {
		s.FirstOffset, s.CommittedOffset = uint64(node)*10, 90-uint64(node)
		if node == 4 {
			s.Role = api.RoleJoining
		}
	})
	got := at(t, c.Nodes[0], "cluster verify", "")
	require.Equal(t, result{exitOK, "the same: nodes 1, 2, 3, at global offsets 10 to 86\n", "zue-client: node 4 not compared: it is joining\n"}, got)
	require.Contains(t, at(t, c.Nodes[0], "cluster verify", "--to 5").stderr,
		"nothing to compare: node 1 has global offsets 10 to before 89, node 2 ")

	asked := 0
	c.Hook(func(node int, f wire.Frame) *wiretest.Action { // as if retention had removed the offset
		if wiretest.Calls(f, api.GetHash) {
			if asked++; asked == 1 {
				return wiretest.Refuse(wire.CodeInvalidOffset, "before the first")
			}
		}
		return nil
	})
	require.Equal(t, exitOK, at(t, c.Nodes[0], "cluster verify", "").code)
	c.Nodes[2].Close()
	got = at(t, c.Nodes[0], "cluster verify", "")
	require.Equal(t, exitFailed, got.code, "a node did not respond")
	require.Equal(t, "the same: nodes 1, 2, at global offsets 10 to 87\n", got.stdout)
	require.Contains(t, got.stderr, "node 3 not compared: connect to ")
	c.Nodes[1].Close()
	require.Contains(t, at(t, c.Nodes[0], "cluster verify", "").stderr,
		"cannot compare: only 1 of 4 nodes responded with a log")
}
