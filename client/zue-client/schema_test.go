package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// registryNode runs commands against a server.
type registryNode struct {
	t    *testing.T
	port string
}

func startRegistryNode(t *testing.T) registryNode {
	port, _ := startServer(t)
	return registryNode{t, port}
}

func (n registryNode) address() string { return "127.0.0.1:" + n.port }

// run returns all output of a command, which must end with the exit code.
func (n registryNode) run(code int, stdin, line string) string {
	n.t.Helper()
	got := runOn(n.t, n.port)(stdin, line+" --timeout 1m")
	require.Equal(n.t, code, got.code, "%s\n%s%s", line, got.stdout, got.stderr)
	return got.stdout + got.stderr
}

func (n registryNode) ok(line string) string {
	n.t.Helper()
	return n.run(exitOK, "", line)
}

func (n registryNode) fails(line, want string) {
	n.t.Helper()
	require.Contains(n.t, n.run(exitFailed, "", line), want)
}

func (n registryNode) register(subjectAndFlags, text string) string {
	n.t.Helper()
	return n.run(exitOK, text, "schema register "+subjectAndFlags+" -")
}

// recordWith returns an Avro record with one field, n, of the given type.
func recordWith(name, fieldType string) string {
	return fmt.Sprintf(`{"type":"record","name":%q,"fields":[{"name":"n","type":%q}]}`, name, fieldType)
}

func TestSchemaCommands(t *testing.T) {
	t.Parallel()
	n := startRegistryNode(t)
	first, second := recordWith("Money", "int"), recordWith("Money", "long")
	require.Contains(t, n.run(exitFailed, first, "schema check money -"), "has no version to compare with")
	require.NotContains(t, n.run(exitFailed, first, "schema check money - -J"), `"compatible"`)
	require.Equal(t, "valid as the first version of money\n", n.run(exitOK, first, "schema check money - --allow-new"))
	require.Equal(t, "registered as version 1 of money, with id 1\n", n.register("money", first))
	shown := runOn(t, n.port)("", "schema show money").stdout
	require.Equal(t, "already registered as version 1 of money, with id 1\n", n.register("money", shown))
	require.JSONEq(t, `{"compatible":true,"incompatibilities":[]}`, n.run(exitOK, second, "schema check money - -J"))
	n.fails("schema show money --version 2", `hint: "zue-client schema list"`)
	require.Contains(t, n.ok("schema alter money --compatibility full"), "level FULL and")
	require.Contains(t, n.ok("schema alter"), "the registry has the compatibility level BACKWARD")
	require.Contains(t, n.run(exitFailed, second, "schema check money -"), "not compatible with money:\n- ")
	require.Contains(t, n.run(exitFailed, second, "schema check money - -J"), `"compatible":false`)
	n.run(exitFailed, second, "schema register money -")
	n.run(exitFailed, "{", "schema check money -")
	require.Contains(t, n.ok("schema alter money --normalize true"), "level FULL and the mode READWRITE, and normalizes")
	require.NotContains(t, n.ok("schema alter money --compatibility default --normalize default"), "normalizes")
	n.register("money", second)
	n.register("orders-value --reference Money=money:latest", recordWith("Order", "Money"))
	require.Contains(t, n.ok("schema show --id 3"), "of orders-value, id 3, type AVRO, reference Money=money:2")

	file := filepath.Join(t.TempDir(), "pay.proto")
	require.NoError(t, os.WriteFile(file, []byte(`syntax = "proto3"; message Pay { int32 n = 1; }`), 0o600))
	require.Contains(t, n.ok("schema register pay "+file+" -J"), `"type":"PROTOBUF"`)
	require.Contains(t, n.run(exitFailed, strings.Repeat(" ", 1<<20+1), "schema check pay -"), "larger than the limit")
	completed := runCommand(t.Context(), nil, "__complete", "schema", "check", "--nodes", n.address(), "m")
	require.Equal(t, "money\n:4\n", completed.stdout)

	require.Equal(t, "soft-deleted version 1 of money\n", n.ok("schema delete money --version 1 --yes"))
	require.Regexp(t, `1 \(deleted\) +1 +AVRO\n2 +2 +AVRO\n.*\nreferenced by orders-value`, n.ok("schema list money"))
	require.Contains(t, n.ok("schema show money --version 1"), "soft-deleted")
	n.ok("schema delete pay --yes")
	require.NotContains(t, n.ok("schema list"), "pay")
	require.Contains(t, n.ok("schema list --deleted"), "pay")
	n.ok("schema delete pay --yes --permanent")
	require.NotContains(t, n.ok("schema list --deleted"), "pay")
}

func TestSchemaUsage(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"delete s":                     "missing: --yes",
		"delete s --yes --version=":    "must be a positive number",
		"delete s --yes --version 0":   "must be a positive number",
		"alter  --mode READONLY":       "must not be empty",
		"alter --compatibility strict": "must be BACKWARD, ",
		"show":                         "missing: <subject> or --id",
		"show s --id 1":                "cannot be combined",
		"register s s.json":            "missing: --type",
		"register s - --reference a":   "must be name=subject:version",
	} {
		got := runCommand(t.Context(), nil, strings.Split("schema "+line, " ")...)
		require.Equal(t, exitUsage, got.code, line)
		require.Contains(t, got.stderr, want, line)
	}
}

func TestTopicCopyNeedsTheSameSchemas(t *testing.T) {
	t.Parallel()
	source, target := startRegistryNode(t), startRegistryNode(t)
	source.register("com.example.Payment", `"int"`) // a subject need not be named after its topic
	source.run(exitOK, "plain\n", "produce default")
	source.run(exitOK, "\x00\x00\x00\x00\x01\x31\x2d\x01\n", "produce default") // the integer 20,000,001
	target.ok("topic copy default --as integers --from " + source.address())
	source.run(exitOK, "17\n", "produce default --value-subject com.example.Payment")
	command := "topic copy default --as copy --from " + source.address()
	source.ok(command)
	target.fails(command, "its id 1 is unknown")
	target.register("other", `"string"`)
	target.fails(command, "belongs to another schema")
	target.ok(command + " --skip-schemas")
}
