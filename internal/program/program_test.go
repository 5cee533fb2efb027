package program

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
)

func TestVersion(t *testing.T) {
	defer func(c string) { commit = c }(commit)
	commit = "{STABLE_GIT_COMMIT}" // Bazel without --stamp
	require.Equal(t, "1.2.3", Version("1.2.3"))
	commit = "8ff4119"
	require.Equal(t, "1.2.3 (commit 8ff4119)", Version("1.2.3"))
}

func TestDocs(t *testing.T) {
	t.Setenv("SOURCE_DATE_EPOCH", "1790000000")
	root := &cobra.Command{Use: "program", Short: "Do things", Version: "1.2.3 (commit 8ff4119)"}
	sub := &cobra.Command{
		Use:   "copy <from_file> [<to>]",
		Short: "Copy a file",
		Long:  "copy reads <from_file>.",
		Run:   func(*cobra.Command, []string) {},
	}
	sub.Flags().String("limit", "", "copy *at most* this `size`")
	root.CompletionOptions.DisableDefaultCmd = true
	root.AddCommand(sub, DocsCommand())
	dir := filepath.Join(t.TempDir(), "docs")
	root.SetArgs([]string{"docs", dir})
	require.NoError(t, root.Execute())

	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	names := make([]string, len(files))
	for i, f := range files {
		names[i] = f.Name()
	}
	require.Equal(t, []string{"program-copy.1", "program.1", "program.bash", "program.fish", "program.zsh"}, names)
	page, err := os.ReadFile(filepath.Join(dir, "program-copy.1"))
	require.NoError(t, err)
	for _, text := range []string{
		`"Sep 2026" "Zue 1.2.3" "Zue"`,
		`program copy <from_file> [<to>]`,
		"copy reads <from_file>.",
		"copy *at most* this",
	} {
		require.Contains(t, string(page), text)
	}
}
