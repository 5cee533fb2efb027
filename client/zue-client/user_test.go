package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

func TestAddUserMentionsPermissions(t *testing.T) {
	_, run := startWithUsers(t)
	const hint = "zue-client: user shop has no permissions yet: add some with \"zue-client grant\"\n"
	require.Equal(t, result{exitOK, "added user shop\n", hint}, run(userPassword, "user add shop --user root"))
	require.Equal(t, ok("changed the password of shop\n"), run(userPassword, "user password shop --user root"))
}

func TestNewPasswordRevokesTheTokensThatTheUserHasCreated(t *testing.T) {
	_, run := startWithUsers(t)
	create := func(line string) (id string) {
		created := run("", "token create "+line)
		require.Equal(t, exitOK, created.code, created.stderr)
		return api.HashToken(strings.TrimSpace(created.stdout)).ID()
	}
	own, issued := create("--label stolen --user ann"), create("ann --label till --user root")
	require.Equal(t, ok("changed the password of ann\nrevoked token "+own+" of ann (stolen)\n"),
		run(userPassword, "user password ann --user ann"))
	left := run("", "token list --user root").stdout
	require.NotContains(t, left, own)
	require.Contains(t, left, issued)

	require.Equal(t, ok("changed the password of root\n"), run(userPassword, "user password root --keep-tokens --user root"))
	got := run(userPassword, "user password root --json --user root")
	require.Contains(t, got.stdout, `"revoked_tokens":[{"user":"ann","id":"`+issued)
	require.Contains(t, got.stdout, `"user":"root"`)
	require.NotContains(t, run("", "token list --user root").stdout, issued)
}

func TestDeletionRevokesTheTokensThatTheUserHasCreated(t *testing.T) {
	_, run := startWithUsers(t)
	require.Equal(t, exitOK, run("", "role assign zue-admin ann --user root").code)
	id := api.HashToken(strings.TrimSpace(run("", "token create root --user ann").stdout)).ID()
	require.Contains(t, run("", "token list --user root").stdout, id)
	got := run("", "user delete ann --user root")
	require.Equal(t, exitOK, got.code)
	require.Contains(t, got.stderr, "revoked token "+id+" of root")
	require.NotContains(t, run("", "token list --user root").stdout, id)
}
