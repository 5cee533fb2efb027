package config

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/zuetest"
)

func TestSetUnsetAndList(t *testing.T) {
	f := start(t, zuetest.Nodes(3))
	f.fill("default")
	require.Regexp(t, `\nretention-age +\S+ +default\n`, f.must("root", "list"))
	for _, c := range []struct {
		code          int
		args          []string
		stderrContain string
	}{
		{1, []string{"set", "retention-size=1"}, `of topic "default": add --allow-deletion`},
		{1, []string{"set", "retention-age=soon"}, "soon"},
		{1, []string{"set", "retension-age=7d"}, "retension-age"},
		{2, []string{"set", "retention-age"}, "must be <setting>=<value>"},
		{2, []string{"unset", "retention-age=7d"}, "only the name"},
		{0, []string{"set", "retention-age=7d", "--dry-run"}, ""},
	} {
		code, _, stderr := f.run("root", c.args...)
		require.Equal(t, c.code, code, "%s: %s", c.args, stderr)
		require.Contains(t, stderr, c.stderrContain)
	}
	require.Contains(t, f.must("root", "export"), "\nsettings: {}\n")
	require.Contains(t, f.must("root", "set", "retention-age=168h"), "retention-age=7d (was ")
	require.Equal(t, noChanges, f.must("root", "set", "retention-age=7d"))
	require.Regexp(t, `\nretention-age +7d +stored`, f.must("root", "list"))
	require.Contains(t, f.must("root", "unset", "retention-age"), "reset retention-age to ")
	require.Contains(t, f.must("root", "export"), "\nsettings: {}\n")
	require.Contains(t, f.must("root", "set", "retention-size=1", "--allow-deletion"), "\n  deletes ")
}

func TestApplySettings(t *testing.T) {
	f := start(t)
	const text = `scope: ["*"]
settings: {retention-age: 168h, auto-create-topics: False, default-partitions: 3}
topics: [{name: a, settings: {retention.ms: 30d}}]`
	f.fill("default")
	const tiny = "settings: {retention-size: 1}"
	require.Contains(t, f.refuses("root", tiny, "add --allow-deletion"), ` records of topic "default"`)
	f.refuses("root", "topics: [{name: b}]\nsettings:\n  default-partitions: 2\n  retension-age: 1d", "f.yaml:4: ")
	f.apply("root", text)
	require.Equal(t, noChanges, f.apply("root", text, "--prune"))
	exported := f.must("root", "export")
	require.Contains(t, exported, "\n  auto-create-topics: false\n  default-partitions: 3\n  retention-age: 7d\n")
	require.Equal(t, noChanges, f.apply("root", exported, "--prune"))

	// Without its own retention, the topic would get the shorter default.
	f.refuses("root", "scope: [a]\ntopics: [{name: a}]", "add --allow-deletion", "--prune")
	require.Equal(t, noChanges, f.apply("root", "scope: [a]\nsettings:", "--prune"))
	f.apply("root", "scope: ['*']\nsettings:", "--prune")
	require.Contains(t, f.must("root", "export"), "\nsettings: {}\n")
	f.apply("root", tiny, "--allow-deletion")
}

func TestProtectedTopicIsNotPruned(t *testing.T) {
	f := start(t)
	f.apply("root", "topics: [{name: a, settings: {deletion.protection: true}}, {name: b}]")
	require.Equal(t, noChanges, f.apply("root", "scope: [a]\ntopics: [{name: a}]", "--prune"))
	const nothing = "scope: ['*']\ntopics:"
	f.refuses("root", nothing, "a would be pruned, but has deletion.protection", "--prune", "--allow-deletion")
	f.apply("root", "topics: [{name: a, settings: {deletion.protection: false}}]")
	require.Contains(t, f.apply("root", nothing, "--prune", "--allow-deletion"), "made 2 changes")
}
