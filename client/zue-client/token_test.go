package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

func TestTokenCommands(t *testing.T) {
	dir, passwordFile := t.TempDir(), filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(passwordFile, []byte("battery-staple\n"), 0o600))
	port, _ := startServerIn(t, dir)
	t.Setenv("ZUE_NODES", "127.0.0.1:"+port)
	key, shop := []string{"--key-file", filepath.Join(dir, "admin.key")}, []string{"--user", "shop", "--password-file", passwordFile}
	as := func(authFlags []string, code int, command string) result {
		t.Helper()
		got := runCommand(t.Context(), strings.NewReader("battery-staple\n"),
			append(strings.Fields(command), authFlags...)...)
		require.Equal(t, code, got.code, "%s: %s", command, got.stderr)
		return got
	}
	as(key, exitOK, "user add root")
	as(key, exitOK, "user add shop")

	created := as(shop, exitOK, "token create --label till")
	require.Regexp(t, `^zue_[\w-]{43}\n$`, created.stdout)
	id := api.HashToken(strings.TrimSpace(created.stdout)).ID()
	require.Contains(t, created.stderr, "created token "+id+" for shop\nhint: ")
	var other struct{ Token, ID, User, Expires string }
	require.NoError(t, json.Unmarshal([]byte(as(key, exitOK, "token create root --expires 720h --json").stdout), &other))
	require.Equal(t, api.HashToken(other.Token).ID(), other.ID)

	require.Regexp(t, `^id +user +created +expires +label +roles +created by\n`+id+` +shop +\S+Z +never +till +- +\w+\n$`,
		as(shop, exitOK, "token list").stdout)
	require.Regexp(t, `(?s)`+other.ID+`.*`+id, as(key, exitOK, "token list").stdout)
	require.Regexp(t, `^{"id":"`+other.ID+`","label":"","created":"\S+","expires":"`+strings.TrimSuffix(other.Expires, "Z")+`[.\d]*Z","created_by":"@key","user":"root","expired":false}\n$`,
		as(key, exitOK, "token list root --json").stdout)
	completed := runCommand(t.Context(), nil, append(append([]string{"__complete", "token", "revoke"}, shop...), "")...)
	require.Equal(t, id+"\n:4\n", completed.stdout)

	require.Contains(t, as(key, exitUsage, "token create").stderr, "missing: <user>")
	require.Contains(t, as(shop, exitUsage, "token create --expires 0s").stderr, "must be more than 0")
	require.Contains(t, as(shop, exitFailed, "token create --label "+strings.Repeat("x", 65)).stderr, "at most 64")
	require.Empty(t, as(shop, exitFailed, "token create root").stdout)
	as(shop, exitFailed, "token list root")
	as(shop, exitFailed, "token revoke "+other.ID)

	require.Equal(t, "revoked token "+id+" of shop\n", as(shop, exitOK, "token revoke "+id).stdout)
	require.Equal(t, "revoked token "+other.ID+" of root\n", as(key, exitOK, "token revoke "+other.Token).stdout)
	require.Empty(t, as(key, exitOK, "token list --json").stdout)
}
