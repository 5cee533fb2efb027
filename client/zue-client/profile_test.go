package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

func TestProfiles(t *testing.T) {
	config := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", config)
	t.Chdir(config)
	run := func(line string) result {
		return runCommand(t.Context(), strings.NewReader("a password\n"), strings.Fields(line)...)
	}
	one, _ := startServer(t, "one")
	two, _ := startServer(t, "two")
	require.Equal(t, exitOK, run("profile set one --nodes 127.0.0.1:"+one).code)
	require.Equal(t, exitOK, run("profile set two --nodes 127.0.0.1:"+two).code)
	require.Equal(t, ok("the current profile is one, with 127.0.0.1:"+one+"\n"), run("profile use one"))
	require.Equal(t, ok("one\n"), run("consume default"))
	require.Equal(t, ok("two\n"), run("consume default --profile two"))
	t.Setenv(cli.NodesVariable, "127.0.0.1:"+two)
	require.Equal(t, ok("two\n"), run("consume default"))
	require.Equal(t, ok("one\n"), run("consume default --profile one"))
	require.Equal(t, ok("one\n"), run("consume default --profile two --nodes 127.0.0.1:"+one))

	require.Equal(t, ok("saved profile one\n"), run("profile set one --tls --user ann --save-password"))
	require.Regexp(t, `^profile +current +nodes +tls +user\none +yes +\S+ +yes +ann\ntwo +no +\S+ +no +-\n$`,
		run("profile ls").stdout)
	require.Equal(t, ok("two\n"), run("consume default"), "the current profile does not count")
	require.Equal(t, ok("one\n"), run("read 127.0.0.1 "+one+" 0"), "the current profile does not count")
	for _, name := range []string{"zue", "zue/profiles.json", "zue/one.saved-password"} {
		info, err := os.Stat(name)
		require.NoError(t, err)
		require.Zero(t, info.Mode()&0o077, name)
	}
	stored, err := os.ReadFile("zue/profiles.json")
	require.NoError(t, err)
	require.NotContains(t, string(stored), "a password")

	require.NoError(t, os.WriteFile("secret", []byte("a password"), 0o600))
	require.NoError(t, os.Chmod("secret", 0o640))
	require.Contains(t, run("profile set two --user bob --password-file secret").stderr, "other users can read")
	require.NoError(t, os.Chmod("secret", 0o600))
	require.Equal(t, exitOK, run("profile set two --user bob --password-file secret").code)
	require.Contains(t, run("profile list --json").stdout,
		`"user":"bob","password_file":"`+filepath.Join(config, "secret")+`"}`)
	require.Equal(t, exitOK, run("profile set two --user carl").code)
	require.Contains(t, run("profile list --json").stdout, `"user":"carl"}`, "the password belongs to bob")
	require.Equal(t, exitOK, run("profile set two --user=").code)
	require.Equal(t, ok("two\n"), run("consume default --profile two"))

	require.Equal(t, exitOK, run("profile set two --user dan --save-password").code)
	require.Equal(t, exitOK, run("profile set two --user eve").code)
	require.NoFileExists(t, "zue/two.saved-password")
	var commands sync.WaitGroup
	for i := range 10 {
		commands.Go(func() { run(fmt.Sprint("profile set -b h:1 concurrent", i)) })
	}
	commands.Wait()
	require.Equal(t, 10, strings.Count(run("profile list").stdout, "concurrent"))

	require.Equal(t, ok("deleted profile one\n"), run("profile rm one"))
	require.NoFileExists(t, "zue/one.saved-password")
	t.Setenv(cli.NodesVariable, "")
	s, _, err := new(cli.App).ChooseServer()
	require.NoError(t, err)
	require.Equal(t, cli.Server{Nodes: []string{"127.0.0.1:9001"}}, s)
	for line, want := range map[string]string{
		"profile use one": `profile "one" does not exist`, "status --profile one": `profile "one" does not exist`, "profile set new": "missing: --nodes",
		"profile set ../x -b h:1": "must have 1 to 64", "profile set new -b h": "must be host:port", "profile set new -b h:1 --save-password": "needs --user",
	} {
		require.Contains(t, run(line).stderr, want)
	}
	require.NoError(t, os.WriteFile("zue/profiles.json", []byte("{"), 0o600))
	require.Contains(t, run("status").stderr, "correct or remove this file")
}

func TestCompletion(t *testing.T) {
	port, _ := startServer(t)
	t.Setenv(cli.NodesVariable, "127.0.0.1:"+port)
	require.Equal(t, exitOK,
		runCommand(t.Context(), strings.NewReader("orders\norigins\n"), "topic", "create", "--stdin").code)
	commitOffset(t, port, "billing", 0)
	for line, want := range map[string]string{
		"consume ": "default orders origins", "consume orders or": "origins", "produce ord": "orders", "produce orders ": "", "topic rm ori": "origins",
		"consume orders --group ": "billing", "group describe b": "billing", "group reset billing d": "default", "group reset billing --to l": "latest",
		"consume --user ann ": "", "consume -b 127.0.0.1:1 ": "",
	} {
		got := runCommand(t.Context(), nil, strings.Split("__complete "+line, " ")...)
		require.Equal(t, append(strings.Fields(want), ":4"), strings.Fields(got.stdout), line)
	}
}
