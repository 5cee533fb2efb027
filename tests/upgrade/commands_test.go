//go:build upgrade

package upgrade

import (
	"encoding/json"
	"strings"

	"github.com/stretchr/testify/require"
)

// command is a command line of zue-client, in which NAME stands for a name that no other command has used.
type command struct {
	line  string
	stdin string
	// output must be in the command's standard output. It has only data, because texts may change between versions.
	output string
	only   string // "text" or "json" if the command is run only without or only with --json
}

var commands = []command{
	{line: "status", output: "leader"},
	{line: "topic create NAME --partitions 2 cleanup.policy=compact"},
	{line: "topic alter NAME delete.retention.ms=12345"},
	{line: "topic describe NAME", output: "delete.retention.ms"},
	{line: "topic list", output: "NAME"},
	{line: "produce NAME --key-separator =", stdin: "colour=green", only: "text"},
	{line: "produce NAME", stdin: `{"key":"colour","value":"green"}`, only: "json"},
	{line: "consume NAME", output: "green"},
	{line: "get NAME colour", output: "green"},
	{line: "consume NAME --group NAME --count 1", output: "green"},
	{line: "consume " + tieredTopic + " --count 1", output: tieredTopic},
	{line: "group list", output: "NAME"},
	{line: "group describe classic-pipeline", output: inputTopic},
	{line: "group reset NAME --to earliest"},
	{line: "group delete NAME --yes"},
	{line: "work NAME --group NAME-workers --from start --until-empty -- cat", output: "green", only: "text"},
	{line: "group failed " + httpQueue.group, output: jobsTopic},
	{line: "transaction list"},
	{line: "user add NAME", stdin: password},
	{line: "grant NAME read NAME"},
	{line: "token create NAME"},
	{line: "quota set user:NAME consumer_byte_rate=1MiB"},
	{line: "quota list", output: "NAME"},
	{line: "user list", output: "NAME"},
	{line: "user delete NAME"},
	{line: "schema register NAME -", stdin: `{"type":"enum","name":"Colour","symbols":["green"]}`},
	{line: "schema show NAME", output: "green"},
	{line: "schema list", output: "NAME"},
	{line: "topic delete NAME --yes"},
	{line: "cluster verify"},
}

// runCommands runs the main commands of a version's zue-client, with and without --json, against a cluster that has
// only the other version.
func (u *upgradeTest) runCommands(v *version) {
	for _, n := range u.nodes {
		require.Equal(u.t, u.other(v), n.version)
	}
	for _, format := range []string{"text", "json"} {
		name := strings.NewReplacer("NAME", v.name+"-"+format)
		for _, c := range commands {
			if c.only != "" && c.only != format {
				continue
			}
			args := strings.Fields(name.Replace(c.line))
			if format == "json" {
				args = append([]string{"--json"}, args...)
			}
			output, err := u.runClient(v, u.nodes, c.stdin, args...)
			require.NoError(u.t, err)
			require.Contains(u.t, output, name.Replace(c.output), "%s zue-client %q", v.name, args)
			for line := range strings.Lines(output) {
				isValid := format == "text" || json.Valid([]byte(line))
				require.True(u.t, isValid, "%s zue-client %q has printed: %s", v.name, args, line)
			}
		}
	}
	u.note(v, runsCommands)
}
