package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestGroupCommands(t *testing.T) {
	port, _ := startServer(t, "a", "b", "c")
	run := func(args ...string) result {
		return runCommand(t.Context(), nil, append([]string{"group", args[0], "127.0.0.1", port}, args[1:]...)...)
	}
	require.Equal(t, ok("GROUP  STATE  MEMBERS  LAG\n"), run("list"))
	c, err := kgo.NewClient(kgo.SeedBrokers("127.0.0.1:" + port))
	require.NoError(t, err)
	defer c.Close()
	offsets := kadm.Offsets{}
	offsets.AddOffset("default", 0, 1, -1)
	require.NoError(t, kadm.NewClient(c).CommitAllOffsets(t.Context(), "billing", offsets))

	require.Equal(t, ok("GROUP    STATE  MEMBERS  LAG\nbilling  Empty  0        2\n"), run("list"))
	got := run("describe", "billing")
	require.Equal(t, []string{"default", "0", "1", "3", "2"}, strings.Fields(strings.Split(got.stdout, "\n")[3]), got.stdout)
	for to, lag := range map[string]string{"earliest": "3", "latest": "0", "2": "1", "2001-01-01T00:00:00Z": "3"} {
		require.Equal(t, ok("reset 1 partitions of default\n"), run("reset", "billing", "default", "--to", to))
		require.Equal(t, ok(`{"group":"billing","state":"Empty","members":0,"lag":`+lag+"}\n"), run("list", "--json"), to)
	}
	got = run("reset", "billing", "default", "--to", "soon")
	require.Contains(t, got.stderr, `--to "soon": must be earliest, latest, an offset, or a time`)
	require.Equal(t, ok("deleted group billing\n"), run("delete", "billing"))
	require.Equal(t, result{exitFailed, "", "zue-client: group \"billing\" does not exist\n"}, run("describe", "billing"))
	require.Equal(t, exitUsage, run("dance").code)
}
