package cli

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

// unitFlag is the value of a flag with a unit. It implements pflag.Value.
type unitFlag[T any] struct {
	value  *T
	kind   string
	parse  func(string) (T, error)
	format func(T) string
}

func (f unitFlag[T]) Type() string   { return f.kind }
func (f unitFlag[T]) String() string { return f.format(*f.value) }

func (f unitFlag[T]) Set(text string) (err error) {
	*f.value, err = f.parse(text)
	return err
}

// DurationFlag returns a flag for a duration such as 2h or 7d.
func DurationFlag(d *time.Duration) pflag.Value {
	return unitFlag[time.Duration]{d, "duration", units.ParseDuration, units.Duration}
}

// SizeFlag returns a flag for a size such as 16MiB.
func SizeFlag(bytes *int) pflag.Value {
	return unitFlag[int]{bytes, "size", units.ParseSize, units.ExactSize}
}

// TimeFlag returns a flag for a point in time, such as 2026-01-05 or 2h (two hours ago). The help shows no default.
func TimeFlag(t *time.Time) pflag.Value {
	return unitFlag[time.Time]{t, "time", units.ParseTime, func(time.Time) string { return "" }}
}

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
	message := flagMessage(err)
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

// flagMessage returns a readable message for an error of the flag parser. It replaces the parser's message for an
// invalid value, which would mention functions of strconv.
func flagMessage(err error) string {
	var invalid *pflag.InvalidValueError
	if !errors.As(err, &invalid) {
		return err.Error()
	}
	flag := invalid.GetFlag()
	must := map[string]string{
		"bool":        "must be true or false",
		"float64":     "must be a number",
		"int":         "must be a whole number",
		"int64":       "must be a whole number",
		"intSlice":    "must be comma-separated numbers",
		"int32Slice":  "must be comma-separated numbers",
		"stringSlice": "must be host:port",
		"uint64":      "must be a whole number, 0 or more",
	}[flag.Value.Type()]
	return fmt.Sprintf("--%s %s: %s", flag.Name, invalid.GetValue(), cmp.Or(must, invalid.Unwrap().Error()))
}
