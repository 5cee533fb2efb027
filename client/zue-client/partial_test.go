package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// Each of these commands can do only a part of what it was asked for.
func TestPartialResultsAreFailures(t *testing.T) {
	t.Parallel()
	source, target, from, _ := startSchemaImport(t)

	source.ok("group reset billing orders --to earliest --create")
	source.fails("group reset audit orders users --to-group billing --create", `no offset for these partitions of topic "users"`)

	source.register("users-key", `"string"`)
	source.fails("produce users --key ann --tombstone", "add --key-subject users-key")
	require.Empty(t, source.ok("consume users"))

	finish := finishQuickly + from + " --topics orders"
	target.ok(finish)
	target.ok(finish)
	source.run(exitOK, "forgotten", "produce orders")
	target.fails(finish, "a producer has written to the source after the finish")
}

func TestImportDoesNotDropAllACLs(t *testing.T) {
	address, source := startWithUsers(t)
	require.Equal(t, exitOK, source("", "topic create orders --user root").code)
	require.Equal(t, exitOK, source("", "grant ann read orders --user root").code)
	password := os.Getenv("ZUE_PASSWORD_FILE")
	t.Setenv("ZUE_PASSWORD_FILE", "")
	target := startRegistryNode(t)
	finish := finishQuickly + " --topics orders --from " + address + " --from-user root --from-password-file " + password
	target.fails(finish, "Zue has no users")
	target.ok(finish + " --allow-missing-acls")
}
