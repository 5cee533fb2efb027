package cluster

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

func TestParseInventory(t *testing.T) {
	inv, err := ParseInventory("dir/zue-deploy.conf", []byte(`
all jump=admin@gate,inner:2222 --sync=always --max-connections=10   # for all nodes
node 1 10.0.0.1:9000
node 2 10.0.0.2:9000 ssh=me@two:2200 dir=/srv/zue/ --sync=never
node 3 log3.example:9000 --listen=0.0.0.0 jump=other
secret zue.secret
programs /opt/zue
`))
	require.NoError(t, err)
	gate, inner := machine.Hop{User: "admin", Address: "gate:22"}, machine.Hop{User: "root", Address: "inner:2222"}
	require.Equal(t, &Inventory{Secret: "dir/zue.secret", Programs: "/opt/zue", Nodes: []Node{
		{1, "10.0.0.1:9000", []machine.Hop{gate, inner, {User: "root", Address: "10.0.0.1:22"}}, DefaultDir,
			map[string]string{"sync": "always", "max-connections": "10"}},
		{2, "10.0.0.2:9000", []machine.Hop{gate, inner, {User: "me", Address: "two:2200"}}, "/srv/zue",
			map[string]string{"sync": "never", "max-connections": "10"}},
		{3, "log3.example:9000", []machine.Hop{{User: "root", Address: "other:22"}, {User: "root", Address: "log3.example:22"}}, DefaultDir,
			map[string]string{"sync": "always", "max-connections": "10", "listen": "0.0.0.0"}},
	}}, inv)
}

func TestTemplate(t *testing.T) {
	inv, err := ParseInventory("zue-deploy.conf",
		[]byte(Template([]string{"admin@10.0.0.1", "10.0.0.2", "root@[fd00::3]", "10.0.0.4:2222"}, false)))
	require.NoError(t, err)
	require.Len(t, inv.Nodes, 4)
	require.Equal(t, "10.0.0.4:9000", inv.Nodes[3].Address)
	require.Equal(t, []machine.Hop{{User: "root", Address: "10.0.0.4:2222"}}, inv.Nodes[3].Route)
	require.Equal(t, []machine.Hop{{User: "admin", Address: "10.0.0.1:22"}}, inv.Nodes[0].Route)
	require.Equal(t, []machine.Hop{{User: "root", Address: "10.0.0.2:22"}}, inv.Nodes[1].Route)
	require.Equal(t, "[fd00::3]:9000", inv.Nodes[2].Address)
	initialVoters, err := inv.bootstrapConf()
	require.NoError(t, err)
	require.Contains(t, string(initialVoters), "node 1 10.0.0.1 9000 leader\nnode 2 10.0.0.2 9000 follower\n")
}

// Each error names the line.
func TestInvalidInventory(t *testing.T) {
	for text, want := range map[string]string{
		"machine 1":                          `f:1: "machine": must be node, all, secret, tls or programs`,
		"\nnode 1":                           `f:2: node: must have a number and an address`,
		"node 0 10.0.0.1:9000":               `f:1: node "0": must be a number from 1`,
		"node 1 10.0.0.1":                    `f:1: address "10.0.0.1": must be host:port`,
		"node 1 log1:9000":                   `f:1: address log1:9000: must have an IP address, or the node needs --listen=<address>`,
		"node 1 1.1.1.1:1\nnode 1 1.1.1.2:1": `f:2: node 1 is already on line 1`,
		"node 1 1.1.1.1:1\nnode 2 1.1.1.1:1": `f:2: address 1.1.1.1:1 is already on line 1`,
		"node 1 1.1.1.1:1\nnode 2 1.1.1.1:2": `f:2: machine 1.1.1.1:22 is already on line 1`,
		"node 1 1.1.1.1:1 --join=3":          `f:1: --join: zue-deploy sets this flag itself`,
		"node 1 1.1.1.1:1 --sync=a$b":        `f:1: option "--sync=a$b": must not have quotes`,
		"node 1 1.1.1.1:1 dir=srv":           `f:1: dir "srv": must be an absolute path below /`,
		"node 1 1.1.1.1:1 dir=/home/zue":     `f:1: dir "/home/zue": must not be in /home`,
		"node 1 1.1.1.1:1 ssh=@x":            `f:1: ssh server "@x": must be user@host or user@host:port`,
		"node 1 1.1.1.1:1 user=x":            `f:1: option "user": must be ssh, jump, dir or a flag of zue-server`,
		"all --tls=optional":                 `f:1: --tls=optional: must be optional or required, and needs a line`,
		"tls d\nall --tls=off":               `f:2: --tls=off: must be optional or required`,
		"all ssh=x":                          `f:1: option "ssh": must be`,
		"secret a b":                         `f:1: secret: must have one value, not 2`,
		"":                                   `f: no nodes: add a line`,
	} {
		_, err := ParseInventory("f", []byte(text))
		require.ErrorContains(t, err, want, text)
	}
}
