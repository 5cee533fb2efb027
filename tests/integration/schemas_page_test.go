package integration

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestSchemasGuide runs the commands of docs/guides/schemas.md, and compares their output and exit codes.
func TestSchemasGuide(t *testing.T) {
	t.Parallel()
	sh, address := newShell(t), startServer(t, t.TempDir()).Address()
	sh.env = []string{"ZUE_NODES=" + address}
	page := strings.ReplaceAll(document(t, "docs/guides/schemas.md"), "127.0.0.1:9001", address)
	blocks := regexp.MustCompile("(?s)```(sh|console)(\n.*?)\n```").FindAllStringSubmatch(page, -1)
	require.NotEmpty(t, blocks)
	for _, block := range blocks {
		if block[1] == "sh" {
			sh.run(0, block[2])
			continue
		}
		for _, step := range strings.Split(block[2], "\n$ ")[1:] {
			command, want, _ := strings.Cut(step, "\n")
			got, err := sh.command(command).CombinedOutput()
			assert.Equal(t, want+"\n", string(got), command)
			assert.Equal(t, strings.HasPrefix(want, "zue-client: "), err != nil, "%s: %v", command, err)
		}
	}
}
