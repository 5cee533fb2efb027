package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAddUserMentionsPermissions(t *testing.T) {
	_, run := startWithUsers(t)
	const hint = "zue-client: user shop has no permissions yet: add some with \"zue-client grant\"\n"
	require.Equal(t, result{exitOK, "added user shop\n", hint}, run(userPassword, "user add shop --user root"))
	require.Equal(t, ok("changed the password of shop\n"), run(userPassword, "user password shop --user root"))
}
