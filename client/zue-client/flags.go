package main

import (
	"time"

	"github.com/spf13/cobra"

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

func durationFlag(d *time.Duration) unitFlag[time.Duration] {
	return unitFlag[time.Duration]{d, "duration", units.ParseDuration, units.Duration}
}

func sizeFlag(bytes *int) unitFlag[int] {
	return unitFlag[int]{bytes, "size", units.ParseSize, units.ExactSize}
}

// timeFlag returns a flag without a default.
func timeFlag(t *time.Time) unitFlag[time.Time] {
	return unitFlag[time.Time]{t, "time", units.ParseTime, func(time.Time) string { return "" }}
}

// exclusive returns an error if a flag is given together with one of the others.
func exclusive(cmd *cobra.Command, flag string, others ...string) error {
	for _, other := range others {
		if given(cmd, flag) && given(cmd, other) {
			return program.Usagef("--%s and --%s cannot be combined", flag, other)
		}
	}
	return nil
}

// needs returns an error if a flag is given without another one.
func needs(cmd *cobra.Command, flag, other string) error {
	if given(cmd, flag) && !given(cmd, other) {
		return program.Usagef("--%s: needs --%s", flag, other)
	}
	return nil
}

// given reports whether the command line sets a flag, and does not turn it off.
func given(cmd *cobra.Command, flag string) bool {
	on, notBool := cmd.Flags().GetBool(flag)
	return cmd.Flags().Changed(flag) && (on || notBool != nil)
}
