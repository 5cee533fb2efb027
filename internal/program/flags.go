package program

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/units"
)

// unitFlag is the value of a flag whose type pflag does not have. It implements pflag.Value.
type unitFlag[T any] struct {
	value  *T
	kind   string
	parse  func(string) (T, error)
	format func(T) string
}

func (f unitFlag[T]) Type() string   { return f.kind }
func (f unitFlag[T]) String() string { return f.format(*f.value) }

func (f unitFlag[T]) Set(text string) error {
	value, err := f.parse(text)
	if err == nil {
		*f.value = value
	}
	return err
}

// SizeFlag returns a flag for a size such as 16MiB.
func SizeFlag[N int | int64](bytes *N) pflag.Value {
	parse := func(text string) (N, error) {
		n, err := units.ParseSize(text)
		return N(n), err
	}
	return unitFlag[N]{bytes, "size", parse, units.ExactSize[N]}
}

// RateFlag returns a flag for bytes per second, such as 16MiB or 16MiB/s.
func RateFlag(bytes *int64) pflag.Value {
	return unitFlag[int64]{bytes, "size", units.ParseRate, units.ExactSize[int64]}
}

// TimeFlag returns a flag for a point in time, such as 2026-01-05 or 2h (two hours ago). The help shows no default.
func TimeFlag(t *time.Time) pflag.Value {
	parse := func(text string) (time.Time, error) { return units.ParseTime(text, units.LocalZone()) }
	return unitFlag[time.Time]{t, "time", parse, func(time.Time) string { return "" }}
}

// respellers convert a value of one of pflag's types from Zue's grammar to that of pflag, which for example takes 0150
// for an octal number, and has no days.
var respellers = map[string]func(string) (string, error){
	"int": respell(units.ParseInteger[int]), "int32": respell(units.ParseInteger[int32]),
	"int64": respell(units.ParseInteger[int64]), "uint16": respell(units.ParseInteger[uint16]),
	"uint32": respell(units.ParseInteger[uint32]), "uint64": respell(units.ParseInteger[uint64]),
	"duration": respell(units.ParseDuration), "intSlice": respellList, "int32Slice": respellList,
	"float64": func(text string) (string, error) {
		if n, err := units.ParseInteger[int64](text); err == nil {
			return fmt.Sprint(n), nil
		}
		if _, err := strconv.ParseFloat(text, 64); err != nil {
			return "", errors.New("must be a number, such as 1000 or 0.5")
		}
		return text, nil
	},
	"size": func(text string) (string, error) { return text, nil }, // it has the grammar, and needs only hasNever
	"bool": func(text string) (string, error) {
		if _, err := strconv.ParseBool(strings.TrimSpace(text)); err != nil {
			return "", errors.New("must be true or false")
		}
		return strings.TrimSpace(text), nil
	},
}

func respell[T any](parse func(string) (T, error)) func(string) (string, error) {
	return func(text string) (string, error) {
		value, err := parse(text)
		return fmt.Sprint(value), err
	}
}

func respellList(text string) (string, error) {
	var numbers []string
	for element := range strings.SplitSeq(text, ",") {
		n, err := units.ParseInteger[int32](element)
		if err != nil {
			return "", errors.New("must be comma-separated numbers")
		}
		numbers = append(numbers, fmt.Sprint(n))
	}
	return strings.Join(numbers, ","), nil
}

// respelledFlag is the value of a flag of one of pflag's types, with Zue's grammar.
type respelledFlag struct {
	pflag.Value
	hasNever bool // the flag's 0 means never, so it also takes the words with which a topic's retention says that
}

// String prints a duration as in 2h, where pflag prints 2h0m0s.
func (f respelledFlag) String() string {
	text := f.Value.String()
	if f.Type() != "duration" {
		return text
	}
	if d, err := time.ParseDuration(text); err == nil && d%time.Millisecond == 0 {
		return units.Duration(d)
	}
	return text
}

func (f respelledFlag) Set(text string) error {
	if f.hasNever && slices.Contains([]string{"never", "forever", "-1"}, strings.TrimSpace(text)) {
		text = "0"
	}
	text, err := respellers[f.Type()](text)
	if err != nil {
		return err
	}
	return f.Value.Set(text)
}

// UseGrammar makes the flags of cmd and its subcommands read numbers and durations as package units does. [Execute]
// calls it, so that a new flag cannot have another grammar by mistake.
func UseGrammar(cmd *cobra.Command) {
	for _, flags := range []*pflag.FlagSet{cmd.Flags(), cmd.PersistentFlags()} {
		flags.VisitAll(func(f *pflag.Flag) {
			if _, done := f.Value.(respelledFlag); done || respellers[f.Value.Type()] == nil {
				return
			}
			hasNever := strings.Contains(f.Usage, "default never") || strings.Contains(f.Usage, "0: never")
			f.Value = respelledFlag{f.Value, hasNever}
			switch {
			case f.DefValue == "0s" || f.DefValue == "[]":
				f.DefValue = "" // the help omits it
			case f.Value.Type() == "duration":
				f.DefValue = f.Value.String()
			}
		})
	}
	for _, sub := range cmd.Commands() {
		UseGrammar(sub)
	}
}

// FlagError rewords an error of the flag parser about an invalid value, as in "--from x: must be a whole number".
func FlagError(err error) error {
	invalid, ok := errors.AsType[*pflag.InvalidValueError](err)
	if !ok {
		return err
	}
	return fmt.Errorf("%s: %w", FormatFlag(invalid.GetFlag().Name, invalid.GetValue()), invalid.Unwrap())
}

// FlagUsageError is like [FlagError], but returns a [UsageError]. It is meant for cobra's SetFlagErrorFunc.
func FlagUsageError(_ *cobra.Command, err error) error { return UsageError{FlagError(err)} }

// FormatFlag returns text such as "--sync bad", for error messages.
func FormatFlag(flag, value string) string {
	return "--" + flag + " " + Visible(value)
}

// Visible quotes a value that is empty, or has characters that a terminal would hide, such as the CR of a CRLF.
func Visible(value string) string {
	if value == "" || strings.ContainsFunc(value, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return strconv.Quote(value)
	}
	return value
}
