package reference

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/program"
)

// Commands returns a Markdown reference section for each of the commands and their subcommands, except hidden ones. An
// inherited flag is listed only under the command that declares it.
func Commands(commands ...*cobra.Command) (text string) {
	for _, cmd := range commands {
		if cmd.IsAvailableCommand() {
			text += Command(cmd) + Commands(cmd.Commands()...)
		}
	}
	return text
}

// Command returns the Markdown reference section for a command, without its subcommands.
func Command(cmd *cobra.Command) string {
	program.UseGrammar(cmd) // for the defaults as the help shows them
	text := "\n## " + cmd.CommandPath() + "\n\n" + Text(cmd.Short) + "."
	if len(cmd.Aliases) > 0 {
		text += " Alias: `" + strings.Join(cmd.Aliases, "`, `") + "`."
	}
	text += "\n"
	if _, args, found := strings.Cut(cmd.Use, " "); found {
		text += "\n    " + cmd.CommandPath() + " " + args + "\n"
	}
	rows := ""
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			rows += flagRow(f)
		}
	})
	if rows == "" {
		return text
	}
	return text + Header("flag", "default", "meaning") + rows
}

// zeroDefaults lists the default values of flags that the reference pages omit, as --help does.
var zeroDefaults = []string{"0", "0s", "false", "[]"}

// flagRow returns the Markdown table row with a flag's name, default and meaning.
func flagRow(f *pflag.Flag) string {
	argument, usage := pflag.UnquoteUsage(f)
	name := Code(strings.TrimSpace("--" + f.Name + " " + argument))
	if f.Shorthand != "" {
		name = Code("-"+f.Shorthand) + ", " + name
	}
	value := ""
	if !slices.Contains(zeroDefaults, f.DefValue) {
		value = Code(strings.Trim(f.DefValue, "[]"))
	}
	// A default that the program computes is at the end of the usage.
	if meaning, computed, found := strings.Cut(usage, " (default "); found && strings.HasSuffix(computed, ")") {
		usage, value = meaning, Text(strings.TrimSuffix(computed, ")"))
	}
	return Row(name, value, Text(usage))
}
