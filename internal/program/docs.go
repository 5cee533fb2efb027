package program

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

// DocsCommand returns the hidden command "docs <directory>". It writes the man pages of all commands of the program,
// and its completions for bash, zsh and fish. The packages contain these files.
func DocsCommand() *cobra.Command {
	return &cobra.Command{
		Use:    "docs <directory>",
		Short:  "Write man pages and shell completions to a directory",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return writeDocs(cmd.Root(), args[0])
		},
	}
}

// writeDocs writes the man pages and shell completions of root to dir. As a side effect, it escapes the help texts of
// all commands for Markdown.
func writeDocs(root *cobra.Command, dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	name := filepath.Join(dir, root.Name())
	if err := root.GenBashCompletionFileV2(name+".bash", true); err != nil {
		return fmt.Errorf("write the completion for bash: %w", err)
	}
	if err := root.GenZshCompletionFile(name + ".zsh"); err != nil {
		return fmt.Errorf("write the completion for zsh: %w", err)
	}
	if err := root.GenFishCompletionFile(name+".fish", true); err != nil {
		return fmt.Errorf("write the completion for fish: %w", err)
	}
	version, _, _ := strings.Cut(root.Version, " ")
	root.DisableAutoGenTag = true
	escapeTexts(root)
	// The date is that of SOURCE_DATE_EPOCH, if it is set.
	header := &doc.GenManHeader{Section: "1", Source: "Zue " + version, Manual: "Zue"}
	if err := doc.GenManTree(root, header, dir); err != nil {
		return fmt.Errorf("write the man pages: %w", err)
	}
	return nil
}

// escapeTexts escapes the texts of a command and its subcommands, which package doc reads as Markdown. Markdown would
// omit <port>, because it looks like HTML.
func escapeTexts(cmd *cobra.Command) {
	escape := strings.NewReplacer("<", `\<`, "[", `\[`, "*", `\*`, "_", `\_`).Replace
	cmd.Use, cmd.Short, cmd.Long = escape(cmd.Use), escape(cmd.Short), escape(cmd.Long)
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) { f.Usage = escape(f.Usage) })
	for _, c := range cmd.Commands() {
		escapeTexts(c)
	}
}
