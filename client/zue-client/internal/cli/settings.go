package cli

import (
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

// SplitSettings separates settings, such as "retention.ms=7d", from the other arguments, and converts values with a
// unit to milliseconds or bytes. All other validation is left to the server.
func SplitSettings(args []string) (others []string, settings client.Settings, err error) {
	settings = client.Settings{}
	for _, arg := range args {
		name, value, ok := strings.Cut(arg, "=")
		if !ok {
			others = append(others, arg)
			continue
		}
		if _, twice := settings[name]; twice {
			return nil, nil, program.Usagef("%s: is given twice", name)
		}
		if settings[name], err = withoutUnit(name, value); err != nil {
			return nil, nil, program.Usagef("%s: %w", arg, err)
		}
	}
	return others, settings, nil
}

// FormatSettings returns settings as a user writes them, sorted by name.
func FormatSettings(settings client.Settings) string {
	var all []string
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		all = append(all, Printable(name)+"="+WithUnit(name, settings[name]))
	}
	return strings.Join(all, " ")
}

// withoutUnit returns the value of a setting as the server needs it: in milliseconds or bytes.
func withoutUnit(name, value string) (string, error) {
	if _, err := strconv.ParseInt(value, 10, 64); err == nil || value == "" {
		return value, nil
	}
	switch {
	case value == "forever" && strings.HasPrefix(name, "retention."):
		return "-1", nil
	case strings.HasSuffix(name, ".ms"):
		d, err := units.ParseDuration(value)
		if d%time.Millisecond != 0 {
			return "", errors.New("must be a whole number of milliseconds")
		}
		return strconv.FormatInt(d.Milliseconds(), 10), err
	case strings.HasSuffix(name, ".bytes"):
		n, err := units.ParseSize(value)
		return strconv.Itoa(n), err
	}
	return value, nil
}

// WithUnit formats the value of a setting for people, without rounding: a retention.ms of 604800000 becomes "7d".
func WithUnit(name, value string) string {
	n, err := strconv.Atoi(value)
	switch {
	case err != nil || n <= 0:
	case strings.HasSuffix(name, ".ms") && n <= math.MaxInt64/int(time.Millisecond):
		return units.Duration(time.Duration(n) * time.Millisecond)
	case strings.HasSuffix(name, ".bytes"):
		return units.ExactSize(n)
	}
	return Printable(value)
}
