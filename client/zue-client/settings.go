package main

import (
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
)

// splitSettings separates settings, such as "retention.ms=7d", from the other arguments, and converts their units. The server checks the rest.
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
		if settings[name], err = withoutUnit(name, value); err != nil {
			return nil, nil, program.Usagef("%s: %w", arg, err)
		}
	}
	return others, settings, nil
}

// withoutUnit returns the value of a setting as the server needs it: in milliseconds or bytes.
func withoutUnit(name, value string) (string, error) {
	if _, err := strconv.ParseInt(value, 10, 64); err == nil || value == "" {
		return value, nil
	}
	switch {
	case strings.HasSuffix(name, ".ms"):
		d, err := parseDuration(value)
		return strconv.FormatInt(d.Milliseconds(), 10), err
	case strings.HasSuffix(name, ".bytes"):
		n, err := parseSize(value)
		return strconv.Itoa(n), err
	}
	return value, nil
}

// withUnit is the inverse of withoutUnit. It does not round.
func withUnit(name, value string) string {
	n, err := strconv.Atoi(value)
	switch {
	case err != nil || n <= 0:
	case strings.HasSuffix(name, ".ms") && n <= math.MaxInt64/int(time.Millisecond):
		return formatDuration(time.Duration(n) * time.Millisecond)
	case strings.HasSuffix(name, ".bytes"):
		return exactSize(n)
	}
	return printable(value)
}
