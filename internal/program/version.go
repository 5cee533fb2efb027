// Package program has what Zue's programs share: exit codes and errors of usage, interruptible input, periodic tasks,
// the commit in --version, and the hidden command that writes man pages and shell completions.
package program

import (
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"
)

// commit is the Git commit, which the linker sets in stamped Bazel builds. In unstamped ones, it is a placeholder in
// braces.
var commit string

// Version adds the commit from which the program was built to a version, as in "0.2.0 (commit 8ff4119)". Without a
// known commit, it returns the version alone.
func Version(version string) string {
	if c := Commit(); c != "" {
		return version + " (commit " + c + ")"
	}
	return version
}

// Commit returns the commit that Bazel or the go command has stored in the program. It ends with "-modified" if the
// work tree had other changes.
func Commit() string {
	// Bazel sets commit at link time. In an unstamped build, it leaves a placeholder in braces.
	if commit != "" && !strings.HasPrefix(commit, "{") {
		return commit
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	revision, suffix := "", ""
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			revision = s.Value
		case s.Key == "vcs.modified" && s.Value == "true":
			suffix = "-modified"
		}
	}
	if revision == "" {
		return ""
	}
	return revision + suffix
}

// VersionCommand returns the subcommand "version", which prints the same line as the flag --version.
func VersionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			root := cmd.Root()
			root.SetArgs([]string{"--version"})
			return root.Execute()
		},
	}
}
