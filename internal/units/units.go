// Package units parses and formats durations, times, sizes and counts, so that all of Zue's programs use the same
// style. Its errors name the valid forms, as in "must be a size, such as 500".
package units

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

const day = 24 * time.Hour

var (
	errDuration = errors.New("must be a duration, such as 10s, 2h or 7d")
	errTime     = errors.New(
		"must be a time, such as 2026-01-05T10:00:00Z or 2026-01-05, or a duration before now, such as 2h or 7d")
	errSize = errors.New("must be a size, such as 500, 64KiB or 10GB")

	// weeksAndDays splits a duration such as "1w2d3h30m" into the weeks "1", the days "2" and the rest "3h30m".
	weeksAndDays = regexp.MustCompile(`^(?:([\d.]+)w)?(?:([\d.]+)d)?([\d.].*)?$`)
)

// ParseDuration is like time.ParseDuration without a sign, and with the units w and d.
func ParseDuration(text string) (time.Duration, error) {
	parts := weeksAndDays.FindStringSubmatch(text)
	if parts == nil || text == "" {
		return 0, errDuration
	}
	var sum time.Duration
	// The parts are the weeks, the days and the rest, as in "1w", "2d" and "3h30m". time.ParseDuration knows neither
	// weeks nor days, so their numbers are parsed as hours, and then multiplied.
	for i, factor := range []time.Duration{7 * 24, 24, 1} {
		part := parts[i+1]
		if part == "" {
			continue
		}
		if factor > 1 {
			part += "h"
		}
		d, err := time.ParseDuration(part)
		if err != nil || d > (math.MaxInt64-sum)/factor {
			return 0, errDuration
		}
		sum += d * factor
	}
	return sum, nil
}

// Duration returns text such as "7d", "1h30m" or "250ms", which ParseDuration reads. It omits fractions of a
// millisecond.
func Duration(d time.Duration) (text string) {
	if d >= day {
		text, d = fmt.Sprint(int64(d/day), "d"), d%day
	}
	if d >= time.Hour {
		text, d = fmt.Sprint(text, int64(d/time.Hour), "h"), d%time.Hour
	}
	if d >= time.Minute {
		text, d = fmt.Sprint(text, int64(d/time.Minute), "m"), d%time.Minute
	}
	if d = d.Truncate(time.Millisecond); d > 0 || text == "" {
		text += max(d, 0).String()
	}
	return text
}

// ParseTime parses a time, or a duration before now. A time without a zone is local.
func ParseTime(text string) (time.Time, error) {
	layouts := []string{time.RFC3339, "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateTime, time.DateOnly}
	for _, layout := range layouts {
		if t, err := time.ParseInLocation(layout, text, time.Local); err == nil {
			return t, nil
		}
	}
	ago, err := ParseDuration(text)
	if err != nil {
		return time.Time{}, errTime
	}
	return time.Now().Add(-ago), nil
}

// ParseSize parses a number of bytes, which may have a unit.
func ParseSize(text string) (int, error) {
	n, err := humanize.ParseBytes(text)
	if err != nil || n > math.MaxInt {
		return 0, errSize
	}
	return int(n), nil
}

// Integer is the type of a size or a count.
type Integer interface {
	~int | ~int16 | ~int32 | ~int64 | ~uint32 | ~uint64
}

// Size returns a rounded size, such as "1.5 GiB".
func Size[N Integer](bytes N) string { return humanize.IBytes(uint64(max(bytes, 0))) }

// ExactSize returns a size such as "10GiB" or "1000", which ParseSize reads.
func ExactSize(bytes int) string {
	for i, name := range []string{"TiB", "GiB", "MiB", "KiB"} {
		if unit := 1 << (40 - 10*i); bytes > 0 && bytes%unit == 0 {
			return fmt.Sprint(bytes/unit, name)
		}
	}
	return strconv.Itoa(bytes)
}

// Count returns text such as "1 node" or "3 nodes".
func Count[N Integer](n N, thing string) string {
	return fmt.Sprint(n, " ", english.PluralWord(int(n), thing, ""))
}

// Verb returns the form of a verb whose subject is n things, as in "1 of 3 nodes is running".
func Verb(n int, singular, plural string) string { return english.PluralWord(n, singular, plural) }
