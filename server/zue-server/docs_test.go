package main

import (
	"io"
	"testing"

	"github.com/zue-log/zue/tests/harness/reference"
)

const flagsHead = `# zue-server reference

[Configuration](configuration.md) has the environment variables, the units, cluster.conf, and notes on some flags.
`

func TestFlagsReferencePage(t *testing.T) {
	reference.Check(t, "flags-server.md", flagsHead+reference.Commands(command(io.Discard)))
}

func TestFlagsInterface(t *testing.T) {
	reference.CheckInterface(t, "zue-server", reference.CommandFacts(command(io.Discard)))
}
