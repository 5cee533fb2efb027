package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestScriptCanRunTwice(t *testing.T) {
	_, run := startWithUsers(t)
	const create = "topic create --if-not-exists --user root "
	require.Equal(t, ok("created topic a\n"), run("", create+"a"))
	require.Equal(t, ok("topic a exists already\n"), run("", create+"a --partitions 2"))
	require.Equal(t, ok("created 1 topic\n"), run("a\nb\n", create+"--stdin"))
	require.Equal(t, exitFailed, run("a\nnot/valid\n", create+"--stdin").code)

	for who, principal := range map[string]string{"ann": "User:ann", "role:r": "Role:r", "*": "User:*"} {
		require.Equal(t, ok("added for "+principal+": read on a\n"), run("", "grant "+who+" read a --user root"))
		require.Equal(t, ok("exists already for "+principal+": read on topic:a\nadded for "+principal+": read on b\n"),
			run("", "grant "+who+" read topic:a b --user root"))
	}
}
