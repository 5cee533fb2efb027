package main

import (
	"testing"

	"github.com/zue-log/zue/tests/harness/reference"
	"github.com/zue-log/zue/tests/harness/spelling"
)

const flagsHead = `# zue-deploy reference

[The guide](../guides/deploy.md) shows them at work. The flags in the first table apply to all commands.
`

func TestFlagsReferencePage(t *testing.T) {
	reference.Check(t, "flags-deploy.md", flagsHead+reference.Commands(new(app).rootCommand()))
}

func TestSpellingsInFlags(t *testing.T) { spelling.CheckFlags(t, new(app).rootCommand()) }
