package cli

import (
	"maps"
	"slices"
	"strings"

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
		if value != "" { // an empty value restores the default
			if value, err = units.ParseSetting(name, value); err != nil {
				return nil, nil, program.Usagef("%s: %w", arg, err)
			}
		}
		settings[name] = value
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

// WithUnit formats the value of a setting for a terminal, as [units.Setting] does.
func WithUnit(name, value string) string { return Printable(units.Setting(name, value)) }
