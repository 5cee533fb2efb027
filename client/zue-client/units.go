package main

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
)

// This file has the one style for durations, times, sizes and numbers of things.

const day = 24 * time.Hour

var (
	errDuration = errors.New("must be a duration, such as 10s, 2h or 7d")
	errTime     = errors.New("must be a time, such as 2026-01-05T10:00:00Z or 2026-01-05, or a duration before now, such as 2h or 7d")
	errSize     = errors.New("must be a size, such as 500, 64KiB or 10GB")

	weeksAndDays = regexp.MustCompile(`^(?:([\d.]+)w)?(?:([\d.]+)d)?([\d.].*)?$`)
)

// parseDuration is like time.ParseDuration without a sign, and with the units w and d.
func parseDuration(text string) (time.Duration, error) {
	parts := weeksAndDays.FindStringSubmatch(text)
	if parts == nil || text == "" {
		return 0, errDuration
	}
	var sum time.Duration
	for i, hours := range []time.Duration{7 * 24, 24, 1} {
		part := parts[i+1]
		if part == "" {
			continue
		}
		if hours > 1 {
			part += "h"
		}
		d, err := time.ParseDuration(part)
		if err != nil || d > (math.MaxInt64-sum)/hours {
			return 0, errDuration
		}
		sum += d * hours
	}
	return sum, nil
}

// formatDuration returns text such as "7d", "1h30m" or "250ms", which parseDuration reads. It omits fractions of a millisecond.
func formatDuration(d time.Duration) (text string) {
	for _, unit := range []struct {
		length time.Duration
		name   string
	}{{day, "d"}, {time.Hour, "h"}, {time.Minute, "m"}, {time.Second, "s"}, {time.Millisecond, "ms"}} {
		if d >= unit.length {
			text, d = fmt.Sprint(text, int64(d/unit.length), unit.name), d%unit.length
		}
	}
	if text == "" {
		return "0s"
	}
	return text
}

// parseTime parses a time, or a duration before now. A time without a zone is local.
func parseTime(text string) (time.Time, error) {
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05", time.DateTime, time.DateOnly} {
		if t, err := time.ParseInLocation(layout, text, time.Local); err == nil {
			return t, nil
		}
	}
	ago, err := parseDuration(text)
	if err != nil {
		return time.Time{}, errTime
	}
	return time.Now().Add(-ago), nil
}

// parseSize parses a number of bytes, which may have a unit.
func parseSize(text string) (int, error) {
	n, err := humanize.ParseBytes(text)
	if err != nil || n > math.MaxInt {
		return 0, errSize
	}
	return int(n), nil
}

type integer interface {
	~int | ~int32 | ~int64 | ~uint32 | ~uint64
}

// formatSize returns a rounded size, such as "1.5 GiB".
func formatSize[N integer](bytes N) string { return humanize.IBytes(uint64(max(bytes, 0))) }

// exactSize returns a size such as "10GiB" or "1000", which parseSize reads.
func exactSize(bytes int) string {
	for i, name := range []string{"TiB", "GiB", "MiB", "KiB"} {
		if unit := 1 << (40 - 10*i); bytes > 0 && bytes%unit == 0 {
			return fmt.Sprint(bytes/unit, name)
		}
	}
	return strconv.Itoa(bytes)
}

// count returns text such as "1 node" or "3 nodes".
func count[N integer](n N, thing string) string {
	return fmt.Sprint(n, " ", english.PluralWord(int(n), thing, ""))
}

// span returns text such as "line 3" or "lines 3 to 5".
func span(unit string, from, to uint64) string {
	if from == to {
		return fmt.Sprintf("%s %d", unit, from)
	}
	return fmt.Sprintf("%ss %d to %d", unit, from, to)
}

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
	return unitFlag[time.Duration]{d, "duration", parseDuration, formatDuration}
}

func sizeFlag(bytes *int) unitFlag[int] { return unitFlag[int]{bytes, "size", parseSize, exactSize} }

// timeFlag returns a flag without a default.
func timeFlag(t *time.Time) unitFlag[time.Time] {
	return unitFlag[time.Time]{t, "time", parseTime, func(time.Time) string { return "" }}
}
