package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHiddenTokensAreNoEmptyList(t *testing.T) {
	dir, passwordFile := t.TempDir(), filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(passwordFile, []byte("battery-staple\n"), 0o600))
	port, _ := startServerIn(t, dir)
	run := func(command string, authFlags ...string) result {
		args := append(strings.Fields(command+" --nodes 127.0.0.1:"+port), authFlags...)
		return runCommand(t.Context(), strings.NewReader("battery-staple\n"), args...)
	}
	for _, command := range []string{"user add root", "user add lead",
		"grant lead describe cluster:kafka-cluster", "token create root"} {
		got := run(command, "--key-file", filepath.Join(dir, "admin.key"))
		require.Equal(t, exitOK, got.code, got.stderr)
	}
	lead := []string{"--user", "lead", "--password-file", passwordFile}
	got := run("token list root", lead...)
	require.Equal(t, exitFailed, got.code)
	require.Contains(t, got.stderr, "the tokens of root are hidden")
	require.Equal(t, exitOK, run("token list lead", lead...).code)
}
