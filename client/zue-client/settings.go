package main

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
)

// splitSettings separates settings, such as "retention.ms=1000", from the other arguments. An invalid setting is
// reported by the server, except one that is given twice, and a value with a unit.
func splitSettings(args []string) (others []string, settings client.Settings, err error) {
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
		if explanation := explainUnit(name, value); explanation != "" {
			return nil, nil, program.Usagef("%s: %s", arg, explanation)
		}
		settings[name] = value
	}
	return others, settings, nil
}

// unit is a unit that people write, but which settings do not have.
type unit struct {
	name   string
	factor uint64
}

var (
	timeUnits = map[string]unit{
		"ms": {"millisecond", 1}, "s": {"second", 1000}, "m": {"minute", 60_000}, "min": {"minute", 60_000}, "h": {"hour", 3_600_000},
		"d": {"day", 86_400_000}, "w": {"week", 604_800_000},
	}
	sizeUnits = map[string]unit{
		"b": {"byte", 1}, "kb": {"kilobyte", 1e3}, "mb": {"megabyte", 1e6}, "gb": {"gigabyte", 1e9}, "tb": {"terabyte", 1e12},
		"k": {"kibibyte", 1 << 10}, "m": {"mebibyte", 1 << 20}, "g": {"gibibyte", 1 << 30}, "t": {"tebibyte", 1 << 40},
		"kib": {"kibibyte", 1 << 10}, "mib": {"mebibyte", 1 << 20}, "gib": {"gibibyte", 1 << 30}, "tib": {"tebibyte", 1 << 40},
	}
)

// explainUnit returns the value that the user means if it has a unit, such as "7d", and otherwise "".
func explainUnit(name, value string) string {
	units, plain := timeUnits, "milliseconds"
	if strings.HasSuffix(name, ".bytes") {
		units, plain = sizeUnits, "bytes"
	} else if !strings.HasSuffix(name, ".ms") {
		return ""
	}
	digits := strings.TrimRightFunc(value, func(r rune) bool { return !unicode.IsDigit(r) })
	u, known := units[strings.ToLower(strings.TrimSpace(value[len(digits):]))]
	n, err := strconv.ParseUint(digits, 10, 20) // a larger product could overflow
	if !known || err != nil {
		return ""
	}
	if strings.HasPrefix(name, "retention.") {
		plain += ", or -1 for no limit"
	}
	are := "s are"
	if n == 1 {
		are = " is"
	}
	return fmt.Sprintf("must be a number of %s; %d %s%s %d", plain, n, u.name, are, n*u.factor)
}
