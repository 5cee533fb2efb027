package main

import (
	"slices"
	"testing"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/tests/harness/reference"
)

const flagsHead = `# Which flags does zue-client have for records?

The flags in the first table apply to all commands, also to [those for administration](flags-client-admin.md).
[The command line](../start/command-line.md) has examples, units and exit codes.
`

const adminFlagsHead = `# Which commands and flags does zue-client have for administration?

All commands also have [the common flags](flags-client.md#zue-client).
[The command line](../start/command-line.md) has examples, units and exit codes.
`

func TestFlagsReferencePage(t *testing.T) {
	t.Parallel()
	root := newRoot(new(cli.App))
	records, admin := flagsHead+reference.Command(root), adminFlagsHead
	for _, cmd := range root.Commands() {
		if slices.Contains([]string{"append", "bench", "consume", "get", "produce", "read", "work"}, cmd.Name()) {
			records += reference.Commands(cmd)
		} else {
			admin += reference.Commands(cmd)
		}
	}
	reference.Check(t, "flags-client.md", records)
	reference.Check(t, "flags-client-admin.md", admin)
}
