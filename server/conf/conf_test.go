package conf

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	c, err := Parse("f", []byte("# a cluster\nnode 1 192.168.1.10 9001 leader\r\n\tnode  2 [::1]\t9002 follower # two\nnode 3 c.example 9003 follower\n\n"+
		"quorum 3\ntimeout 0.5 s\nmax_lag 10\nheartbeat 200\nelection auto\nelection_timeout 300"))
	require.NoError(t, err)
	require.Equal(t, Conf{
		Nodes:  []Node{{1, "192.168.1.10", 9001, true}, {2, "::1", 9002, false}, {3, "c.example", 9003, false}},
		Quorum: 3, Timeout: 500 * time.Millisecond, MaxLag: 10, Heartbeat: 200 * time.Millisecond, ElectionTimeout: 300 * time.Millisecond,
	}, c)
	require.Equal(t, "[::1]:9002", c.Nodes[1].Address())
	require.EqualValues(t, 1, c.Preferred())
	n, ok := c.Node(3)
	require.True(t, ok)
	require.Equal(t, "c.example", n.Host)
	_, ok = c.Node(4)
	require.False(t, ok)
}

func TestDefaults(t *testing.T) {
	c, err := Parse("f", []byte("node 5 h 1 leader\nnode 2 h 2 follower\nnode 3 h 3 follower\nnode 4 h 4 follower"))
	require.NoError(t, err)
	require.Zero(t, c.Quorum, "a majority of the members")
	require.Equal(t, 5*time.Second, c.Timeout)
	require.EqualValues(t, 1000, c.MaxLag)
	require.Equal(t, 2*time.Second, c.Heartbeat)
	require.Equal(t, time.Second, c.ElectionTimeout)
}

// Parse returns all faults at once, each with its line.
func TestFaults(t *testing.T) {
	for text, want := range map[string]string{
		"": `f: no nodes: add a line such as "node 1 127.0.0.1 9001 leader"`,
		"node 1 h 9001 follower\nnode 1 h 9001 follower\nquorum 3": `f:2: node 1 is already on line 1
f:2: address h:9001 is already on line 1
f: no leader: exactly one node must be marked as leader
f:3: quorum 3 of 2: must be a majority of the nodes, from 2 to 2`,
		"node x h 0 boss\nnode 2 h 9\nwhat 3\nnode 3 h 70000 leader\nnode 4 h 1 leader\nquorum\nquorum 0\nquorum 2\ntimeout -1\nelection maybe\nelection_timeout 1": `f:1: node "x": must be a number from 1 to 65534
f:1: port "0": must be a number from 1 to 65535
f:1: "boss": must be leader or follower
f:2: node: must have 4 values, not 3: a number, a host, a port, and leader or follower
f:3: "what": must be node, quorum, timeout, max_lag, heartbeat, election or election_timeout
f:4: port "70000": must be a number from 1 to 65535
f:5: the leader is already on line 4
f:6: quorum: must have a value
f:7: quorum "0": must be a number from 1 to 31
f:8: quorum is already on line 7
f:9: timeout "-1": must be from 1ms to 1d
f:10: election "maybe": must be auto
f:11: election_timeout "1": must be from 50ms to 1d`,
	} {
		_, err := Parse("f", []byte(text))
		require.EqualError(t, err, want)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte("node 1 h 9001 leader\nquorum 1"))
	f.Fuzz(func(t *testing.T, text []byte) {
		c, err := Parse("f", text)
		if err != nil {
			require.NotEmpty(t, err.Error())
			return
		}
		require.NotZero(t, c.Preferred())
		require.True(t, c.Quorum == 0 || c.Quorum >= len(c.Nodes)/2+1)
		require.LessOrEqual(t, c.Quorum, len(c.Nodes))
	})
}

func TestStaticElectionIsRefused(t *testing.T) {
	_, err := Parse("f", []byte("node 1 a 9001 leader\nelection static\n"))
	require.ErrorContains(t, err, `f:2: election "static": is no longer supported`)
	require.ErrorContains(t, err, "the node marked leader stays the preferred leader")
}
