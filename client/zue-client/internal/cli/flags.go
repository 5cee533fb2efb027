package cli

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
)

// Exclusive returns an error if a flag is given together with one of the others.
func Exclusive(cmd *cobra.Command, flag string, others ...string) error {
	for _, other := range others {
		if Given(cmd, flag) && Given(cmd, other) {
			return program.Usagef("--%s and --%s cannot be combined", flag, other)
		}
	}
	return nil
}

// Needs returns an error if a flag is given without another one.
func Needs(cmd *cobra.Command, flag, other string) error {
	if Given(cmd, flag) && !Given(cmd, other) {
		return program.Usagef("--%s: needs --%s", flag, other)
	}
	return nil
}

// Given reports whether a flag appears on the command line. A boolean flag that is set to false does not count.
func Given(cmd *cobra.Command, flag string) bool {
	on, err := cmd.Flags().GetBool(flag)
	isFalseBool := err == nil && !on
	return cmd.Flags().Changed(flag) && !isFalseBool
}

// flagAdvice tells users what to write instead of flags that they know from other programs or versions. Each key is a
// command's name followed by a prefix of the flag parser's error message.
var flagAdvice = map[string]string{
	"append: unknown flag: --stdin":        `"zue-client produce" appends lines`,
	"read: unknown flag: --from":           `"zue-client consume" prints several records`,
	"consume: --from":                      "--last 10 starts before the end",
	"consume: unknown shorthand flag: 't'": "topics are arguments",
	"consume: unknown shorthand flag: 'e'": "consume ends unless you add --follow",
	"produce: unknown shorthand flag: 't'": "the topic is an argument",
}

// flagError turns an error of the flag parser into a usage error, with advice for common mistakes.
func flagError(cmd *cobra.Command, err error) error {
	message := program.FlagError(err).Error()
	for start, advice := range flagAdvice {
		if strings.HasPrefix(cmd.Name()+": "+message, start) {
			return program.Usagef("%s; %s", message, advice)
		}
	}
	switch {
	case message == "unknown flag: --node":
		message += "; write --nodes"
	case strings.HasPrefix(message, "unknown") && (cmd.Name() == "append" || cmd.Name() == "get"):
		message += `; if it is the key or the value, write "--" before the key`
	}
	return program.Usagef("%s", message)
}
