package main

import (
	"slices"
	"testing"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/tests/harness/reference"
	"github.com/zue-log/zue/tests/harness/spelling"
)

const flagsHead = `# zue-client reference: producing and consuming

This page lists the commands of zue-client that write and read records, with their flags. The flags in the first table
apply to every command, including the [administration commands](flags-client-admin.md).
For examples, units and exit codes, see [the command-line guide](../start/command-line.md).
`

const adminFlagsHead = `# zue-client reference: administration

This page lists the commands of zue-client that manage topics, groups, users, backups and clusters, with their flags.
Every command also accepts [the common flags](flags-client.md#zue-client).
For examples, units and exit codes, see [the command-line guide](../start/command-line.md).
`

func TestFlagsReferencePage(t *testing.T) {
	t.Parallel()
	root := newRoot(new(cli.App))
	records, admin := flagsHead+reference.Command(root), adminFlagsHead
	for _, cmd := range root.Commands() {
		if slices.Contains([]string{"append", "bench", "consume", "get", "produce", "read", "schedule", "work"}, cmd.Name()) {
			records += reference.Commands(cmd)
		} else {
			admin += reference.Commands(cmd)
		}
	}
	reference.Check(t, "flags-client.md", records)
	reference.Check(t, "flags-client-admin.md", admin)
}

func TestFlagsInterface(t *testing.T) {
	t.Parallel()
	reference.CheckInterface(t, "zue-client", reference.CommandFacts(newRoot(new(cli.App))))
}

func TestSpellingsInFlags(t *testing.T) { spelling.CheckFlags(t, newRoot(new(cli.App))) }
