package main

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness/sparse"
	"github.com/zue-log/zue/tests/wiretest"
)

// importSparse begins the import of the topic orders, with gaps. It returns a line for each record.
func importSparse(t *testing.T, address string) (c *client.Client, lines []string) {
	c, err := client.Dial(t.Context(), []string{address}, client.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	require.NoError(t, c.BeginImport(t.Context(), "orders", "c1/t1", 1, nil))
	topic, err := c.Topic(t.Context(), "orders")
	require.NoError(t, err)
	batches, offsets, _ := sparse.Import(topic.Partitions()[0].Number())
	require.NoError(t, c.Import(t.Context(), batches...))
	for _, offset := range offsets {
		lines = append(lines, fmt.Sprintln(offset))
	}
	return c, lines
}

// outputOn is like runOn, for commands that must succeed.
func outputOn(t *testing.T, port string) func(line string) string {
	return func(line string) string {
		t.Helper()
		r := runOn(t, port)("", line)
		require.Equal(t, exitOK, r.code, "%s: %s", line, r.stderr)
		return r.stdout
	}
}

func TestTopicCommandsShowImports(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	c, _ := importSparse(t, "127.0.0.1:"+port)
	output := outputOn(t, port)
	output("topic alter orders retention.ms=7d")
	require.Regexp(t, `orders .* being imported\n`, output("topic list"))
	require.Contains(t, output("topic list --json"), `"importing":true`)
	require.Contains(t, output("topic describe orders"), "(ids of the source: c1/t1)")
	require.Contains(t, output("topic describe orders --json"), `"import_source":"c1/t1","importing":true`)
	r := runOn(t, port)("line\n", "produce orders")
	require.Equal(t, exitFailed, r.code)
	require.Contains(t, r.stderr, "the topic is being imported")

	topic, err := c.Topic(t.Context(), "orders")
	require.NoError(t, err)
	require.NoError(t, c.FinishImports(t.Context(), map[string]uint32{"orders": topic.Partitions()[0].Number()}))
	require.NotContains(t, output("topic list")+output("topic list --json")+output("topic describe orders"), "import")
	require.Contains(t, output("topic describe orders --json"), `"import_source":"c1/t1"}`)
}

func TestCommandsReadImportedGaps(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	_, lines := importSparse(t, "127.0.0.1:"+port)
	output, all := outputOn(t, port), strings.Join(lines, "")
	for _, args := range []string{"orders", "--all"} {
		require.Equal(t, all, output("consume "+args))
		for n := 1; n <= len(lines)+1; n++ {
			require.Equal(t, strings.Join(lines[max(0, len(lines)-n):], ""),
				output(fmt.Sprintf("consume %s --last %d", args, n)), args)
		}
	}
	require.Equal(t, strings.Join(lines[1:3], ""), output("consume orders --from 1000000000001 --to 1000000000007"))
	require.Equal(t, all, output("consume orders --group g"))
	require.Empty(t, output("consume orders --group g"))

	require.Contains(t, output("topic copy orders --as copy --from 127.0.0.1:"+port), "6 records")
	require.Equal(t, all, output("consume copy"))
	require.NotContains(t, output("topic describe copy --json"), "importing")
	require.Equal(t, output("consume orders --format %o,"), output("consume copy --format %o,"))
}

func TestRestoreKeepsImport(t *testing.T) {
	t.Parallel()
	port, _ := startServer(t)
	_, lines := importSparse(t, "127.0.0.1:"+port)
	archive, dir := filepath.Join(t.TempDir(), "a.tar"), filepath.Join(t.TempDir(), "restored")
	output := outputOn(t, port)
	output("backup " + archive)
	src, err := openBackup(t, archive)
	require.NoError(t, err)
	require.Empty(t, src.Damage)
	_, err = src.Install(t.Context(), dir)
	require.NoError(t, err)
	require.NoError(t, src.Close())

	restored, _ := startServerIn(t, dir)
	require.Equal(t, strings.Join(lines, ""), outputOn(t, restored)("consume orders"))
	require.Equal(t, output("topic describe orders"), outputOn(t, restored)("topic describe orders"))
}

func TestVerifyAcceptsImportedGaps(t *testing.T) {
	t.Parallel()
	c := wiretest.StartCluster(t, 3)
	importSparse(t, c.Addresses()[0])
	r := runCommand(t.Context(), nil, "cluster", "verify", "--nodes", strings.Join(c.Addresses(), ","))
	require.Equal(t, exitOK, r.code, r.stderr)
}
